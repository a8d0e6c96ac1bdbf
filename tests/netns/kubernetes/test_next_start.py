"""Tests that an Event reports problems that would otherwise show only at a node's next start.

The problems are a changed Secret and missing privileges.
"""

from __future__ import annotations

import os
import signal
from pathlib import Path

import pytest

from tests.kube_pod.test_secret import mounted
from tests.netns.kube import Cluster
from tests.netns.kubernetes.nodes import NodePod, connected, event
from tests.netns.support import netns
from tests.waiting import until
from weftnet.lab.lab import Lab

pytestmark = [*netns(300), pytest.mark.usefixtures("short_timers")]

OLD, NEW = ({"weave-passwd": each} for each in ("the old password", "the new password"))


def with_mount(path: str, option: str) -> tuple[str, ...]:
    """Return a wrapper that gives a path a mount option, in a mount namespace of its own."""
    return (
        "unshare",
        "--mount",
        "sh",
        "-ec",
        f'mount --bind -o {option} {path} {path}; exec "$@"',
        "-",
    )


@pytest.mark.daily
async def test_the_next_start_works_or_an_event_says_why_not(tmp_path: Path) -> None:
    async with Lab(2, containers=0) as lab:
        host, other = lab.hosts
        with Cluster(lab, tmp_path) as cluster:
            for each in lab.hosts:
                cluster.join(each)
            pods = [NodePod(cluster, each, "first", OLD) for each in lab.hosts]
            for pod in pods:
                await pod.ready()
            await connected(host, other)

            def logged(text: str) -> int:
                return sum(pod.process.stderr().count(text) for pod in pods)

            closed = logged("connection gone")
            for each in lab.hosts:
                mounted(each.run_path / "first/secret", {"weave-passwd": b"the new password"})

            no_tun = with_mount("/dev/net/tun", "nodev")
            await NodePod(cluster, other, "tun", NEW, *no_tun).fails()
            await event(cluster, other, "/dev/net/tun", "privileged=true")
            foreign = ("sh", "-c", 'exec "$@" --host=192.0.2.222', "-")
            await NodePod(cluster, other, "address", NEW, *foreign).fails()
            await event(cluster, other, "192.0.2.222 is not an address")
            for word, wrapper in (
                ("NET_RAW", ("setpriv", "--bounding-set=-net_raw", "--inh-caps=-net_raw")),
                ("sysctls", with_mount("/proc/sys", "ro")),
            ):
                pod = NodePod(cluster, other, word, NEW, *wrapper)
                await pod.unready(word)
                await pod.delete()

            await until(lambda: logged("passwords changed") == 4, "the old password has expired")
            assert logged("connection gone") == closed

            mounted(host.run_path / "first/secret", {})
            await pods[1].delete()
            for pid in (*host.pids("control"), *host.pids("router")):
                os.kill(pid, signal.SIGKILL)
            assert "privileged=true" in await NodePod(cluster, other, "cold", NEW, *no_tun).fails()
            await NodePod(cluster, other, "second", NEW).ready()
            await connected(other, host)
            await event(cluster, host, "the Secret with the password is gone")
