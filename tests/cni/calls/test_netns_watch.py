"""Tests that the node performs the DEL when a container of another plugin ends without one."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import anyio
import pytest

from tests.cni.calls.runtime import Pod, RealCniService
from tests.cni.calls.watched import Watched
from weftnet.cni.pending_releases import PendingReleases
from weftnet.cni.request import CniRequest
from weftnet.containers.liveness.sources import ENDED_S


def call(netns: Path, container: str = "c1", plugin: str = "weave-ipam") -> CniRequest:
    variables = {
        "CNI_COMMAND": "ADD",
        "CNI_CONTAINERID": container,
        "CNI_IFNAME": "eth0",
        "CNI_NETNS": str(netns),
    }
    return CniRequest(plugin, variables, b'{"name": "net"}')


def released(directory: Path) -> list[tuple[str, str]]:
    """Command and container of the releases that wait."""
    entries = anyio.run(PendingReleases(directory / "pending-del").entries)
    found = [entry.request.variables for entry in entries]
    return sorted((each["CNI_COMMAND"], each["CNI_CONTAINERID"]) for each in found)


def test_addresses_are_released_after_the_netns_is_gone(tmp_path: Path) -> None:
    netns = [tmp_path / name for name in ("one", "two", "three")]
    for path in netns:
        path.touch()
    ended = Watched(tmp_path)
    for number, path in enumerate(netns):
        ended.calls.begin(call(path, f"c{number}"), None)
    ended.calls.begin(call(netns[0], "ours", "weave-net"), None)
    ended.calls.end(call(netns[2], "c2"))
    netns[0].unlink()
    netns[2].unlink()
    ended.poll(100.0)
    ended.poll(99.0 + ENDED_S)
    assert released(tmp_path) == []
    ended.poll(100.0 + ENDED_S)
    assert released(tmp_path) == [("DEL", "c0")]
    # also after a restart, and where another namespace has the path
    again = Watched(tmp_path)
    (tmp_path / "other").touch()
    (tmp_path / "other").replace(netns[1])
    again.poll(0.0)
    again.poll(ENDED_S)
    assert released(tmp_path) == [("DEL", "c0"), ("DEL", "c1")]
    assert not list((tmp_path / "cni-calls").iterdir())


def test_an_invisible_netns_is_not_watched(tmp_path: Path) -> None:
    (tmp_path / "run").mkdir()
    (tmp_path / "run" / "one").touch()
    (tmp_path / "other").touch()
    ended = Watched(tmp_path)
    fd = os.open(tmp_path / "other", os.O_RDONLY)
    try:
        ended.calls.begin(call(tmp_path / "run" / "one"), fd)
    finally:
        os.close(fd)
    ended.calls.begin(call(tmp_path / "nowhere"), None)
    assert not list((tmp_path / "cni-calls").iterdir())
    # a node that is started in another container may lack the whole directory
    ended.calls.begin(call(tmp_path / "run" / "one"), None)
    (tmp_path / "run").rename(tmp_path / "elsewhere")
    ended.poll(0.0)
    ended.poll(ENDED_S)
    assert released(tmp_path) == []


def test_an_unreadable_netns_ends_only_with_its_process(tmp_path: Path) -> None:
    netns, stat = tmp_path / "7/ns/net", tmp_path / "7/stat"
    netns.parent.mkdir(parents=True)
    netns.touch()
    stat.write_bytes(Path("/proc/self/stat").read_bytes())
    first = Watched(tmp_path, proc=str(tmp_path))
    first.calls.begin(call(Path("/proc/7/ns/net"), "by-process"), None)
    first.calls.begin(call(netns, "by-path"), None)
    netns.unlink()
    netns.symlink_to(netns)  # unreadable for root, too
    ended = Watched(tmp_path, proc=str(tmp_path))
    assert ended.poll(0.0) == ended.poll(ENDED_S) == []
    stat.write_bytes(subprocess.check_output(["cat", "/proc/self/stat"]))
    assert ended.poll(2 * ENDED_S) == []
    assert ended.poll(3 * ENDED_S) == ["by-process"]


def test_an_add_in_an_invisible_netns_ends_the_earlier_watch(tmp_path: Path) -> None:
    (tmp_path / "one").touch()
    ended = Watched(tmp_path)
    ended.calls.begin(call(tmp_path / "one"), None)
    (tmp_path / "one").unlink()
    ended.calls.begin(call(tmp_path / "nowhere"), None)
    for each in (ended, Watched(tmp_path)):
        assert each.poll(0.0) == each.poll(ENDED_S) == []


@pytest.mark.slow
@pytest.mark.netns
def test_a_netns_is_watched_from_add_to_del(node: RealCniService, pod: Pod) -> None:
    directory = node.directory / "state" / "cni-calls"
    config = node.config(type="weave-net", ipam={"type": "weave-ipam"})
    assert node.call("ADD", config, pod, plugin="weave-ipam").status == 0
    assert len(list(directory.iterdir())) == 1
    node.delete(pod, config, plugin="weave-ipam")
    assert not list(directory.iterdir())
