"""Tests of bursts of CNI calls on a node with a slow disk or a low limit of open files."""

from __future__ import annotations

import json
import subprocess
from collections.abc import AsyncIterator, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from typing import Any

import anyio
import pytest

from tests.cni.calls.runtime import STUB, Outcome, Pod
from tests.netns.containers.cni_calls import call
from weftnet.base.threads import run_in_thread
from weftnet.lab.host import Host
from weftnet.lab.lab import Lab

pytestmark = [pytest.mark.netns, pytest.mark.anyio, pytest.mark.timeout(180)]

#: Each flush appends a byte to the file COUNT, and takes as long as the file DELAY says.
_SLOW_DISK = """
#include <stdio.h>
#include <sys/syscall.h>
#include <unistd.h>
static int flush(long call, int fd) {
    unsigned delay_us = 0;
    FILE *file = fopen(DELAY, "r");
    if (file) { fscanf(file, "%u", &delay_us); fclose(file); }
    if ((file = fopen(COUNT, "a"))) { fputc('.', file); fclose(file); }
    usleep(delay_us);
    return syscall(call, fd);
}
int fsync(int fd) { return flush(SYS_fsync, fd); }
int fdatasync(int fd) { return flush(SYS_fdatasync, fd); }
"""


class SlowNode:
    """A node, the disk under it, and its containers."""

    def __init__(self, host: Host, directory: Path, held: ExitStack) -> None:
        self.host = host
        self._held = held
        self._plugin = directory / "weave-net"
        self._plugin.symlink_to(STUB)
        self._delay, self._count = directory / "delay", directory / "count"

    async def start(self, monkeypatch: pytest.MonkeyPatch, files: int) -> None:
        library = self._plugin.with_name("slow.so")
        paths = f'-DDELAY="{self._delay}"', f'-DCOUNT="{self._count}"'
        build = ("cc", "-shared", "-fPIC", *paths, "-o", library, "-xc", "-")
        await anyio.run_process(build, input=_SLOW_DISK.encode(), stderr=subprocess.STDOUT)
        argv = self.host.launch_argv(peers=[])
        wrapper = ["prlimit", f"--nofile={files}", "env", f"LD_PRELOAD={library}"]
        monkeypatch.setattr(self.host, "launch_argv", lambda **_: [*wrapper, *argv])
        await self.host.start_weft(peers=[], attach=False)
        first = self.pods("first", 1)  # it seeds the ring, and gives the bridge its address
        assert (await self.burst("ADD", first))[0].result
        (await self.burst("DEL", first))[0].assert_empty()

    def pods(self, prefix: str, count: int) -> list[Pod]:
        return [self._held.enter_context(closing(Pod(f"{prefix}{n}"))) for n in range(count)]

    def slow_down(self, flush_s: float) -> None:
        self._delay.write_text(str(int(flush_s * 1e6)))
        self._count.write_text("")

    @property
    def flushes(self) -> int:
        return self._count.stat().st_size

    async def burst(self, command: str, pods: Iterable[Pod], **keys: Any) -> list[Outcome]:
        def call_all() -> list[Outcome]:
            with ThreadPoolExecutor(250) as threads:
                return [*threads.map(partial(call, self._plugin, self.host, command, **keys), pods)]

        return await run_in_thread(call_all)

    async def check_nothing_is_left(self) -> None:
        assert not [port for port in self.host.ports() if port.startswith("vethwepl")]
        assert (await self.host.audit())["Leaks"] == []


@pytest.fixture
async def node(tmp_path: Path) -> AsyncIterator[SlowNode]:
    async with Lab(1) as lab:
        with ExitStack() as held:
            yield SlowNode(lab.hosts[0], tmp_path, held)


@pytest.mark.daily
async def test_a_burst_shares_the_flushes_of_a_slow_disk(
    node: SlowNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    await node.start(monkeypatch, files=4096)
    pods = node.pods("pod", 60)
    node.slow_down(0.3)
    added = await node.burst("ADD", pods)
    assert len({json.dumps(each.result["ips"][0]["address"]) for each in added}) == len(pods)
    assert node.flushes < len(pods)
    node.slow_down(0.3)
    assert await node.burst("DEL", pods) == [Outcome(0, b"", "")] * len(pods)
    assert node.flushes < len(pods)
    await node.check_nothing_is_left()


async def test_calls_wait_their_turn_beyond_their_timeout(
    node: SlowNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Calls for one container share no flush, so these take 12 s or more; 16 fit into control."""
    await node.start(monkeypatch, files=512)
    pods = node.pods("pod", 20)
    for pod in pods:
        pod.container = "restarts"  # each ADD moves its interface to another namespace
    node.slow_down(0.3)
    assert all(each.result for each in await node.burst("ADD", pods, timeout=5))
    assert sum("eth0" in pod.links() for pod in pods) == 1


@pytest.mark.daily
async def test_a_burst_needs_more_files_than_the_node_may_open(
    node: SlowNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    await node.start(monkeypatch, files=256)
    pods = node.pods("pod", 120)
    node.slow_down(0.05)
    assert all(each.result for each in await node.burst("ADD", pods))
    assert await node.burst("DEL", pods) == [Outcome(0, b"", "")] * len(pods)
    await node.check_nothing_is_left()


async def test_a_timeout_names_the_slow_disk_and_leaks_nothing(
    node: SlowNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    await node.start(monkeypatch, files=4096)
    pods = node.pods("pod", 5)
    node.slow_down(4)
    for each in await node.burst("ADD", pods, timeout=3):
        assert each.error["details"].startswith("the disk is slow: flushes of ")
    node.slow_down(0)
    for each in await node.burst("CHECK", pods, prevResult={"cniVersion": "1.1.0"}):
        assert "is not attached" in each.error["msg"]  # it has waited for the undo
    await node.check_nothing_is_left()
