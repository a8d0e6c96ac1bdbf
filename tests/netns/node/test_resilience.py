"""Tests of killed processes and of changed links and bridges: traffic goes on or returns.

The containers' namespaces, interfaces, addresses and bridge ports must not change. Ref:
docs/protocol/packet-filter.md#layout.
"""

from __future__ import annotations

import signal
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Literal

import anyio
import pytest

from tests.netns.support import (
    OVERHEAD,
    TIMER_SCALE,
    Pinging,
    TcpFlow,
    attachment,
    has_interface,
    netns,
    received_bytes,
    send,
    until_logged,
)
from tests.waiting import until
from weftnet.lab import cgroups
from weftnet.lab.host import Host, weft_argv, weft_environment
from weftnet.lab.lab import Lab
from weftnet.lab.process import Process

pytestmark = netns()

#: How long traffic may pause when the router is killed.
ROUTER_BACK_S = 2.0
UNDERLAY_MTU = 1500
LOWER_MTU = 1400
#: The router asks again for a path's MTU this often while it is narrower than it was.
RECHECK_S = 30.0


@pytest.fixture(scope="module")
async def shared_lab(anyio_backend: object) -> AsyncIterator[Lab]:
    """Start two nodes for the tests whose damage the router repairs without a restart."""
    async with Lab(2) as built:
        await built.start_weft()
        await built.converged()
        yield built


@pytest.fixture
async def lab() -> AsyncIterator[Lab]:
    """Start routers on two hosts."""
    async with Lab(2) as built:
        await built.start_weft()
        await built.converged()
        yield built


@pytest.mark.alone
async def test_a_killed_control_costs_no_frame(lab: Lab) -> None:
    one, other = lab.containers
    host = lab.hosts[0]
    routers = host.pids("router")
    async with Pinging(one, other) as ping:
        await anyio.sleep(0.5)
        killed = host.kill_control()

        def replaced() -> bool:
            return host.pids("control") not in ([], [killed])

        await until(replaced, "another control runs")

        # the killed one has left its socket's file, so only a response tells
        await until(lambda: _answers(host), "the API is back")
        await anyio.sleep(1.0)
    assert ping.sent > 100
    assert ping.missing == []
    assert host.pids("router") == routers
    # The new control has its router again, and the table is applied as before.
    await until(lambda: _is_ready(host), "the report is whole again")


async def _is_ready(host: Host) -> bool:
    report = await host.report()
    return bool(report["Ready"]) and bool(report["Counters"])


@pytest.mark.daily
@pytest.mark.alone
async def test_a_router_without_control_forwards_on(lab: Lab) -> None:
    """Control and router run as two services here, and control is unreachable for some time."""
    one, other = lab.containers
    host = lab.hosts[0]
    assert await host.stop_weft() == 0
    control = _alone(host, "control")
    router = _alone(host, "router")
    await lab.wait_connected()
    async with Pinging(one, other) as ping:
        control.kill(signal.SIGKILL)
        await anyio.sleep(2.0)
        assert host.pids("control") == []
        control = _alone(host, "control")
        await until(lambda: _answers(host), "control is back")
        await until(lambda: _is_ready(host), "the report is whole again")
    assert ping.missing == []
    assert await router.stop() == 0
    assert await control.stop() == 0


def _alone(host: Host, role: Literal["control", "router"]) -> Process:
    argv = [*weft_argv(), role, "--control-socket", host.control_socket]
    if role == "control":
        argv += ["--host", host.address, "--nickname", host.name]
        argv += ["--http-addr", host.http_socket, "--db-prefix", host.state_prefix]
    else:
        argv += ["--host", host.address]
    return host.spawn(*argv, env=weft_environment())


async def _answers(host: Host) -> bool:
    argv = (*weft_argv(), "status", "--http-addr", host.http_socket)
    return (await host.run(*argv, check=False, env=weft_environment())).returncode == 0


@pytest.mark.parametrize(
    "victim", [0, pytest.param(1, marks=pytest.mark.daily)], ids=["sender", "receiver"]
)
@pytest.mark.alone
async def test_a_killed_router_is_back_soon(lab: Lab, victim: int) -> None:
    one, other = lab.containers
    host = lab.hosts[victim]
    before = [attachment(container) for container in lab.containers]
    async with Pinging(one, other) as ping:
        await anyio.sleep(0.3)
        killed = host.kill_router()
        await until(lambda: host.pids("router") not in ([], [killed]), "another router runs")
        await ping.back()
    print(f"longest gap {ping.longest_gap_s:.2f} s")
    assert 0 < ping.longest_gap_s < ROUTER_BACK_S
    assert [attachment(container) for container in lab.containers] == before
    assert await _is_ready(host)


@pytest.mark.daily
@pytest.mark.alone
async def test_a_router_killed_again_and_again(lab: Lab) -> None:
    """The delay before a restart must stay short, even for the third one."""
    one, other = lab.containers
    host = lab.hosts[0]
    async with Pinging(one, other) as ping:
        for _ in range(3):
            host.kill_router()
            await ping.back()
    print(f"longest gap {ping.longest_gap_s:.2f} s")
    assert ping.longest_gap_s < 5.0


async def test_tcp_survives_a_killed_router(lab: Lab, stream_tool: Path) -> None:
    one, other = lab.containers
    async with anyio.create_task_group() as group:
        group.start_soon(send, stream_tool, TcpFlow(one, other, other.ipv4, seconds=4.0))
        await anyio.sleep(1.0)
        lab.hosts[0].kill_router()


@pytest.mark.daily
@pytest.mark.alone
async def test_underlay_mtu_lowered_and_raised_while_tcp_runs(lab: Lab, stream_tool: Path) -> None:
    one, other = lab.containers

    async def goes_on(what: str) -> None:
        before = received_bytes(other)
        waited = await until(lambda: received_bytes(other) > before + 10_000_000, what)
        assert waited < 4.0

    async with anyio.create_task_group() as group:
        group.start_soon(send, stream_tool, TcpFlow(one, other, other.ipv4, seconds=10.0))
        await goes_on("TCP flows")
        for host in lab.hosts:
            host.set_underlay_mtu(LOWER_MTU)
        await goes_on("TCP goes on over a narrower underlay")
        await until(lambda: _mtu_towards(lab.hosts[0], LOWER_MTU - OVERHEAD), "the MTU is known")
        for host in lab.hosts:
            host.set_underlay_mtu(UNDERLAY_MTU)
        await goes_on("TCP goes on over the wider underlay")
    answer = await one.ping(other, size=1300, dont_fragment=True)
    assert answer.received >= 1


async def _mtu_towards(host: Host, mtu: int) -> bool:
    found = {forwarder["MTU"] for forwarder in (await host.report())["Forwarders"]}
    return found == {mtu}


@pytest.mark.daily
@pytest.mark.usefixtures("short_timers")
async def test_a_wider_underlay_is_noticed(lab: Lab) -> None:
    host = lab.hosts[0]
    one, other = lab.containers
    host.set_underlay_mtu(LOWER_MTU)
    await one.ping(other, size=1380, dont_fragment=True)
    await until(lambda: _mtu_towards(host, LOWER_MTU - OVERHEAD), "the MTU has fallen")
    host.set_underlay_mtu(UNDERLAY_MTU)
    waited = await until(
        lambda: _mtu_towards(host, UNDERLAY_MTU - OVERHEAD), "the MTU has risen", poll_s=1.0
    )
    assert waited < RECHECK_S * TIMER_SCALE + 10


async def _repairs(host: Host) -> int:
    return int((await host.report())["BridgeRepairs"])


@pytest.mark.parametrize(
    "damage",
    [
        pytest.param("link set weave down", id="bridge-down"),
        pytest.param("link set vethwe-bridge nomaster", id="port-removed"),
        pytest.param("link set vethwe-bridge down", id="port-down"),
        pytest.param("link delete vethwe-bridge", id="tap-deleted"),
    ],
)
@pytest.mark.alone
@pytest.mark.weave_smoke(191)
async def test_a_damaged_bridge_is_repaired_and_counted(shared_lab: Lab, damage: str) -> None:
    one, other = shared_lab.containers
    host = shared_lab.hosts[0]
    before = [attachment(container) for container in shared_lab.containers]
    repairs, logged = await _repairs(host), len(host.weft.stderr())
    async with Pinging(one, other) as ping:
        host.ip(damage)
        await ping.back()
    print(f"{damage}: longest gap {ping.longest_gap_s:.2f} s")
    assert ping.longest_gap_s < ROUTER_BACK_S
    assert await _repairs(host) > repairs
    assert [attachment(container) for container in shared_lab.containers] == before
    await until_logged(host, "bridge repaired", logged)
    # Both directions work, and super-frames too: offloads are set on a port made anew.
    assert (await other.ping(one)).lost == 0
    assert (await one.iperf(other)).gbps > 0.05


@pytest.mark.alone
async def test_settings_of_the_port_are_put_right_and_counted(shared_lab: Lab) -> None:
    """The kernel reports changed settings of the port, whoever changed them."""
    host = shared_lab.hosts[0]
    for setting in ("bcast_flood off", "mcast_flood off", "flood off", "state 0"):
        repairs = await _repairs(host)
        await host.run("bridge", "link", "set", "dev", "vethwe-bridge", *setting.split())

        async def counted(before: int = repairs) -> bool:
            return await _repairs(host) > before

        waited = await until(counted, f"{setting}: mended")
        assert waited < ROUTER_BACK_S
    shown = (await host.run("bridge", "-d", "link", "show", "dev", "vethwe-bridge")).stdout
    assert " flood off" not in shown
    assert "cast_flood off" not in shown
    assert "state forwarding" in shown


@pytest.mark.smoke
async def test_a_deleted_bridge_is_made_anew(lab: Lab) -> None:
    """The container ports disappear with the bridge, and have to be attached again."""
    one, other = lab.containers
    host = lab.hosts[0]
    mac = host.read("/sys/class/net/weave/address")
    host.ip("link delete weave")
    await until(lambda: has_interface(host, "weave"), "the bridge is back")
    await until(lambda: "vethwe-bridge" in host.ports(), "its port is back")
    assert host.read("/sys/class/net/weave/address") == mac
    host.attach()
    assert (await one.ping(other)).received >= 1
    assert await _repairs(host) >= 1


async def test_an_idle_bridge_is_left_alone(lab: Lab) -> None:
    """Changes of other links cause no repair."""
    host = lab.hosts[0]
    repairs = await _repairs(host)
    for number in range(3):
        host.ip(f"link add other{number} type bridge", f"link delete other{number}")
    await anyio.sleep(0.3)
    assert await _repairs(host) == repairs


@pytest.mark.daily
async def test_the_pipeline_forwards_while_no_worker_can_be_started() -> None:
    async with Lab(2) as lab:
        await lab.start_weft("--no-fastdp")
        await lab.converged()
        host, routers = lab.hosts[0], lab.hosts[0].pids("router")
        group = cgroups.ROOT if cgroups.is_v2() else cgroups.ROOT / "pids"
        for part in Path(host.control_group).parts:
            cgroups.delegate(group)
            (group := group / part).mkdir(exist_ok=True)
        (group / "cgroup.procs").write_text(str(routers[0]))
        (group / "pids.max").write_text("1")

        async def warns(*, expected: bool) -> bool:
            return ("cannot forward with worker threads" in str(await host.report())) == expected

        host.ip("link delete vethwe-bridge")  # the workers have to start again on the new port
        await until(lambda: warns(expected=True), "the router's failing task is shown")
        assert (await lab.containers[0].ping(lab.containers[1])).ok
        (group / "pids.max").write_text("max")
        await until(lambda: warns(expected=False), "the workers run again")
        assert (await lab.containers[0].ping(lab.containers[1])).ok
        assert host.pids("router") == routers
