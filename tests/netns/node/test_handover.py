"""Tests of a new node that replaces the running one without lost traffic."""

from __future__ import annotations

import signal
import sys
from collections.abc import AsyncIterator
from contextlib import closing
from pathlib import Path

import anyio
import pytest

from tests.cni.calls.runtime import Pod
from tests.netns.kube import Cluster
from tests.netns.node.successors import ENDED_S, GAP_S, stand_by
from tests.netns.support import (
    PASSWORD,
    Pinging,
    TcpFlow,
    attachment,
    counters,
    netns,
    received_bytes,
    send,
)
from tests.waiting import until
from weftnet.base.standby import STANDBY, SUCCESSOR, WITHDRAW
from weftnet.cni.install import CONFLIST
from weftnet.lab.host import weft_environment
from weftnet.lab.lab import Lab

pytestmark = netns()


@pytest.fixture(params=[None, PASSWORD], ids=["clear", "encrypted"])
async def lab(request: pytest.FixtureRequest) -> AsyncIterator[Lab]:
    """Connect two hosts in a mesh."""
    async with Lab(2) as built:
        await built.start_weft(password=request.param)
        for host in built.hosts:
            await host.wait_established(1)
        yield built


@pytest.mark.daily
@pytest.mark.alone
async def test_a_node_is_replaced_while_it_works(lab: Lab, stream_tool: Path) -> None:
    one, other = lab.containers
    host = lab.hosts[0]
    assert host.weft is not None
    old, before = host.weft, [attachment(container) for container in lab.containers]
    host.weft = await stand_by(lab, host)
    routers = host.pids("router")

    async with anyio.create_task_group() as group, Pinging(one, other) as ping:
        flow = TcpFlow(one, other, other.ipv4, seconds=20.0)
        group.start_soon(send, stream_tool, flow)
        await until(lambda: received_bytes(other) > 1_000_000, "TCP flows")
        assert await old.stop(signal.SIGTERM, ENDED_S) == 0
        assert "handed over" in old.stderr()
        old.close()
        came = received_bytes(other)
        await until(lambda: received_bytes(other) > came + 1_000_000, "TCP goes on")
    print(f"longest gap {ping.longest_gap_s:.3f} s, {len(ping.missing)} of {ping.sent} lost")
    assert ping.longest_gap_s < GAP_S
    assert [attachment(container) for container in lab.containers] == before
    assert len(host.pids("router")) == 1
    assert host.pids("router")[0] in routers
    await host.wait_established(1)


#: A successor router that is withdrawn at the last moment: it has the descriptors, has used the
#: keys, and has replaced the BPF programs.
WITHDRAWN = """
import signal, sys
from weftnet.base.standby import WITHDRAW
from weftnet.router import daemon, handover
handover.Handover.confirm = lambda _: signal.raise_signal(WITHDRAW)
sys.exit(daemon.main(sys.argv[1]))
"""


async def test_the_router_resumes_when_its_successor_dies(lab: Lab) -> None:
    host, other = lab.hosts
    (router,) = host.pids("router")
    *_, options, _ = (await anyio.Path(f"/proc/{router}/cmdline").read_text()).split("\0")
    argv = [sys.executable, "-P", "-c", WITHDRAWN, options]
    environment = weft_environment() | {STANDBY: SUCCESSOR}

    async def is_fast() -> bool:
        return "fastdp" in await host.weft_status("connections")

    if is_clear := not (await host.report())["Router"]["Encryption"]:
        await until(is_fast, "the fast path")
    async with Pinging(*lab.containers) as ping:
        for _ in range(2):
            with closing(host.spawn(*argv, env=environment)) as successor:
                assert await successor.wait(ENDED_S) == -WITHDRAW, successor.describe()
            await ping.back()
    if is_clear:
        await until(is_fast, "the fast path is back")
    assert host.pids("router") == [router]
    assert host.weft.stderr().count("resuming") == 2
    assert "connection gone" not in other.weft.stderr()
    assert not (await counters(other))["drop_replay"]


@pytest.mark.smoke
async def test_a_killed_node_is_replaced_at_once(lab: Lab) -> None:
    one, other = lab.containers
    host = lab.hosts[0]
    assert host.weft is not None
    old = host.weft
    host.weft = await stand_by(lab, host)
    async with Pinging(one, other) as ping:
        await old.stop(signal.SIGKILL)
        old.close()
        await ping.back()
    print(f"longest gap {ping.longest_gap_s:.2f} s")
    await host.wait_established(1)


@pytest.mark.daily
async def test_a_second_node_that_is_not_needed_ends(lab: Lab) -> None:
    host = lab.hosts[0]
    assert host.weft is not None
    second = await stand_by(lab, host)
    assert await second.stop() == 0
    second.close()
    assert len(host.pids("control")) == 1
    assert not (host.run_path / "ready").exists()
    assert await host.stop_weft() == 0, "and the first waits for nobody"


@pytest.mark.daily
async def test_a_pod_of_kubernetes_is_replaced(tmp_path: Path) -> None:
    """Runtimes are served all the time, apart from a moment that they do not notice."""
    async with Lab(2) as lab:
        host = lab.hosts[0]
        with (
            Cluster(lab, tmp_path) as cluster,
            closing(Pod("one")) as one,
            closing(Pod("two")) as two,
        ):
            await cluster.start_all()
            address = cluster.call(lab.hosts[1], "ADD", one).result["ips"][0]["address"]
            written = (host.run_path / "net.d" / CONFLIST).stat()
            old, ready = host.weft, host.run_path / "ready"
            assert old is not None
            cluster.start(host, "--standby", "--ready-file", f"/run/{host.name}/ready")
            await until(ready.exists, "the second pod stands by")
            cluster.call(host, "STATUS", two).assert_empty()  # the grace period counts from here
            old.kill(signal.SIGTERM)
            while old.returncode is None:
                cluster.call(host, "STATUS", two).assert_empty()
                await anyio.sleep(0.2)
            assert old.returncode == 0, old.describe()
            old.close()
            cluster.call(host, "ADD", two)
            two.run("ping", "-c", "1", "-W", "5", address.partition("/")[0])
            assert (host.run_path / "net.d" / CONFLIST).stat() == written, "the list stays as it is"
            assert cluster.api.condition(host.name) == "False"
