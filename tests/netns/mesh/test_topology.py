"""Tests of how a mesh forms: discovery, relays, lost nodes, restarts, partitions.

Ref: docs/protocol/mesh.md#connections, docs/protocol/mesh.md#dialling,
docs/protocol/mesh.md#topology; docs/internals/testing.md#weave-nets-smoke-tests, rows 101, 120.
"""

from __future__ import annotations

import re
import signal
from functools import partial
from typing import Any

import anyio
import pytest

from tests.netns.support import Pinging, counters, has_interface, http_get, netns
from tests.waiting import until
from weftnet.lab import plan
from weftnet.lab.container import Container
from weftnet.lab.host import BRIDGE, Host, weft_environment
from weftnet.lab.lab import Lab

pytestmark = netns()

#: Promised for two parts that see each other again.
HEAL_S = 15.0


async def peers_of(host: Host) -> list[dict[str, Any]]:
    """Return all peers that a node knows, with the connections of each."""
    found: list[dict[str, Any]] = (await host.report())["Router"]["Peers"]
    return found


async def topology(host: Host) -> set[tuple[str, str, bool]]:
    """Return all connections that a node knows, and whether each is established."""
    return {
        (peer["Name"], link["Name"], link["Established"])
        for peer in await peers_of(host)
        for link in peer["Connections"] or ()
    }


async def reaches(one: Container, other: Container) -> bool:
    """Return True if a single ping is answered soon."""
    return (await one.ping(other, count=1, wait_s=0.4)).ok


@pytest.mark.weave_smoke(101)
async def test_three_nodes_from_one_target() -> None:
    """Nodes that know only the first one connect to each other (row 101)."""
    async with Lab(3) as lab:
        await lab.start_weft()
        await lab.converged()
        _, second, third = lab.hosts
        # the third was given only the first, and so was the second
        assert (await second.weft_status("targets")).split() == [lab.hosts[0].address]
        assert {each["Name"] for each in await third.connections()} == {
            lab.hosts[0].peer_name,
            second.peer_name,
        }
        routes = (await third.report())["Router"]["UnicastRoutes"]
        assert {
            (each["Dest"], each["Via"]) for each in routes if each["Dest"] != third.peer_name
        } == {(host.peer_name, host.peer_name) for host in lab.hosts[:2]}
        metrics = await http_get(third, "/metrics")
        counted = re.findall(
            r'weave_connections\{encryption="",state="established",type="(?:sleeve|fastdp)"\} (\d)',
            metrics,
        )
        assert sum(map(int, counted)) == 2, metrics


@pytest.mark.weave_smoke(120)
async def test_a_line_without_discovery_relays_frames_and_gossip() -> None:
    """The middle node relays between the ends (row 120, without discovery)."""
    async with Lab(3, "line") as lab:
        await lab.start_weft()
        first, middle, last = lab.hosts
        assert [each["Name"] for each in await first.connections()] == [middle.peer_name]
        # gossip crosses: the ends know of each other's only connection
        assert (last.peer_name, middle.peer_name, True) in await topology(first)
        before = await counters(middle)
        ping = await lab.containers[0].ping(lab.containers[2], count=5)
        assert ping.ok
        assert (await counters(middle))["relayed_frames"] >= before["relayed_frames"] + 10

        assert await middle.stop_weft() == 0
        waited = await until(lambda: alone(first), "the first has forgotten the others")
        assert waited < 15.0
        assert not await reaches(lab.containers[0], lab.containers[2])
        assert [each["Name"] for each in await peers_of(first)] == [first.peer_name]
        assert all(each["State"] != "established" for each in await first.connections())


async def alone(host: Host) -> bool:
    """Return True if a node knows no other peer."""
    return len(await peers_of(host)) == 1


@pytest.mark.weave_smoke(120)
@pytest.mark.daily
async def test_a_line_with_discovery_survives_its_middle() -> None:
    """The ends connect directly, so they do not need the middle node (row 120, with discovery)."""
    async with Lab(3) as lab:
        first, middle, last = lab.hosts
        await first.start_weft(peers=[])
        await middle.start_weft(peers=[first.address])
        await last.start_weft(peers=[middle.address])
        await lab.converged()
        async with Pinging(lab.containers[0], lab.containers[2]) as ping:
            assert middle.weft is not None
            await middle.weft.stop(signal.SIGKILL)
            await anyio.sleep(1.0)
        assert ping.missing == []
        waited = await lab.converged(first, last)
        assert waited < 15.0


@pytest.mark.daily
async def test_twelve_at_once() -> None:
    async with Lab(12) as lab:
        await lab.start_weft(connect_timeout_s=None)
        waited = await lab.converged()
        print(f"all agree {waited:.1f} s after the last was ready")
        for other in lab.containers[1:]:
            assert await reaches(lab.containers[0], other)
        assert not [line for host in lab.hosts for line in host.alarms() if " ERROR " in line]


@pytest.mark.daily
async def test_a_node_restarted_with_its_name_is_taken_back() -> None:
    async with Lab(3) as lab:
        await lab.start_weft()
        await lab.converged()
        first, second, third = lab.hosts

        def uid_of_second(peers: list[dict[str, Any]]) -> int:
            return next(int(p["UID"]) for p in peers if p["Name"] == second.peer_name)

        for how in (signal.SIGTERM, signal.SIGKILL):
            before = uid_of_second(await peers_of(third))
            assert second.weft is not None
            await second.weft.stop(how)
            second.weft.close()
            second.weft = None
            await second.start_weft(peers=[first.address])
            await lab.converged()
            after = uid_of_second(await peers_of(third))
            assert after == uid_of_second(await peers_of(first)) != before
            for container in (lab.containers[0], lab.containers[2]):
                assert await reaches(container, lab.containers[1])


@pytest.mark.daily
async def test_control_dies_and_frames_go_on() -> None:
    async with Lab(2) as lab:
        await lab.start_weft()
        one, other = lab.containers
        host = lab.hosts[0]
        routers = host.pids("router")
        killed = host.kill_control()
        await until(lambda: host.pids("control") not in ([], [killed]), "another control runs")
        await lab.converged()
        assert host.pids("router") == routers
        assert await reaches(one, other)


@pytest.mark.daily
async def test_two_nodes_with_one_name() -> None:
    async with Lab(3) as lab:
        first, second, third = lab.hosts
        await first.start_weft(peers=[])
        # it would dial its namesake, whose start is refused if that comes first
        await second.start_weft("--no-discovery", peers=[first.address])
        third.peer_name = second.peer_name

        # its namesake itself is asked: the start is refused, and nothing is left of it
        argv = [*third.launch_argv(peers=[second.address]), "--no-password"]
        done = await third.run(*argv, check=False, env=weft_environment())
        lines = [line for line in done.stderr.splitlines() if line.startswith("weft: ")]
        assert done.returncode == 1
        assert len(lines) == 1
        assert f"--name: another router at {second.address}:6783" in lines[0]
        assert not has_interface(third, BRIDGE)
        await lab.converged(first, second)

        # somebody else is asked, who sees both: its status names them
        await third.start_weft(peers=[])  # a refusal before it is ready would end it, as above
        await third.weft_command("connect", first.address, "--http-addr", third.http_socket)
        where = f"{second.address} and {third.address}"
        text = f"routers at {where} share the name {second.peer_name}"
        await until(lambda: _says(first, text), "status names the two", poll_s=0.5)

        async def is_announced() -> bool:
            # the one that is refused just now
            said = [await host.weft_status("connections") for host in (second, third)]
            return any(f"has the name {second.peer_name}" in text for text in said)

        await until(is_announced, "the refused peer learns why")


async def _says(host: Host, text: str) -> bool:
    return text in await host.weft_status()


@pytest.mark.daily
async def test_two_nodes_with_one_name_learn_of_each_other() -> None:
    async with Lab(4, "line") as lab:
        lab.hosts[3].peer_name = lab.hosts[0].peer_name
        await lab.start_weft(connect_timeout_s=None)
        text = "another router in this network has the name of this one"
        for host in (lab.hosts[0], lab.hosts[3]):
            await until(lambda host=host: _says(host, text), "status names it", poll_s=0.5)
        assert not await _says(lab.hosts[1], text)


@pytest.mark.daily
async def test_both_dial_each_other_at_once() -> None:
    async with Lab(4) as lab:
        everybody = [plan.underlay_address(host.index) for host in lab.hosts]
        async with anyio.create_task_group() as group:
            for host in lab.hosts:
                others = [address for address in everybody if address != host.address]
                group.start_soon(partial(host.start_weft, peers=others))
        await lab.converged()
        for host in lab.hosts:
            await host.wait_established(3)
        # both ends mean the same connection: each is outbound at one end and inbound at the other
        ends = [
            (frozenset({host.peer_name, each["Name"]}), each["Outbound"])
            for host in lab.hosts
            for each in await host.connections()
        ]
        assert len(set(ends)) == len(ends) == 12
        await anyio.sleep(3.0)
        terminations = [(await host.report())["Router"]["TerminationCount"] for host in lab.hosts]
        await anyio.sleep(3.0)
        assert terminations == [
            (await host.report())["Router"]["TerminationCount"] for host in lab.hosts
        ]


@pytest.mark.daily
async def test_a_partition_heals() -> None:
    async with Lab(5) as lab:
        await lab.start_weft()
        await lab.converged()
        left, right = lab.hosts[:2], lab.hosts[2:]
        lab.split(left, right)
        for part in (left, right):  # a path that drops everything is noticed by a time-out
            await lab.converged(*part, timeout_s=75.0)
        assert not await reaches(lab.containers[0], lab.containers[4])
        lab.heal()
        one, other = lab.containers[0], lab.containers[4]
        waited = await until(lambda: reaches(one, other), "a ping between the parts")
        assert waited < HEAL_S
        print(f"ping between the parts {waited:.1f} s after healing")
        waited += await lab.converged()
        assert waited < 2 * HEAL_S
        print(f"topology equal everywhere {waited:.1f} s after healing")
