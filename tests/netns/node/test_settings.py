"""Tests that a node without systemd keeps its options and password, and writes no core dump."""

from __future__ import annotations

import resource
import signal

import pytest

from tests.netns.support import PASSWORD, netns
from tests.waiting import until
from weftnet.lab.host import weft_argv, weft_environment
from weftnet.lab.lab import Lab

pytestmark = netns(400)

FORGOTTEN = "this node has had a password"


async def test_options_and_password_last() -> None:
    async with Lab(1, containers=0) as lab:
        (host,) = lab.hosts

        async def weft(words: str, code: int = 0) -> str:
            argv = (*weft_argv(), *words.split())
            done = await host.run(*argv, env=weft_environment(), check=False, timeout_s=120)
            assert done.returncode == code, done.stderr
            return done.stdout + done.stderr

        for directory in ("/var/log", "/var/lib"):
            await host.run("mount", "-t", "tmpfs", "tmpfs", directory)
        await weft(f"launch -d --nickname kept --password-file {host.write_password(PASSWORD)}")
        for role in ("launch", "control", "router"):
            (pid,) = host.pids(role)
            soft, hard = resource.prlimit(pid, resource.RLIMIT_CORE)
            assert soft == (1 if hard else 0)
        await weft("stop")
        assert FORGOTTEN in await weft("launch --no-stored-options", 78)

        records = ("/var/lib/weave/weft-encrypted", "/var/lib/weave/weft-locked")
        await host.run("rm", *records)  # the stored options may be older than the records
        assert "leaves out" in await weft("launch --no-dns", 1)
        assert FORGOTTEN in await weft("launch -d --no-stored-options --no-dns", 1)
        await weft("launch -d")
        await host.run("rm", records[0])
        assert FORGOTTEN in await weft("launch --no-stored-options --standby", 78)
        assert "Encryption: enabled" in await weft("status")
        await weft("stop")

        assert "removed: --password-file" in await weft("launch -d --no-password")
        status = await weft("status")
        assert "Encryption: disabled" in status
        assert "(kept)" in status
        await weft("reset --yes")
        assert (await host.run("find", "/var/lib/weave", "-type", "f")).stdout == ""


@pytest.mark.daily
async def test_a_refused_or_terminated_launch_leaves_no_node() -> None:
    async with Lab(1, containers=0) as lab:
        (host,) = lab.hosts
        for directory in ("/var/log", "/var/lib"):
            await host.run("mount", "-t", "tmpfs", "tmpfs", directory)
        launch, environ = (*weft_argv(), "launch"), weft_environment()
        refused = await host.run(*launch, "--mtu=5", env=environ, check=False)
        assert (refused.returncode, refused.stderr.count("\n")) == (1, 1)
        assert (await host.run("sh", "-c", "nft list tables; ls /var/lib")).stdout == ""

        detaching = host.spawn(*launch, "--detach", env=environ)
        await until(lambda: host.pids("control"), "control starts", poll_s=0.01)
        assert await detaching.stop() == 128 + signal.SIGTERM
        await until(lambda: not host.pids("launch"), "the node ends")
