"""Tests that real nodes route around links that stop responding, within seconds.

Ref: docs/protocol/echoes.md.
"""

from __future__ import annotations

import time

import anyio
import pytest

from tests.lab.numbered import BROADCAST, NumberedTraffic
from tests.netns.mesh.routes import drop
from tests.netns.stopping import stopped
from tests.netns.support import http_get, netns
from tests.waiting import until
from weftnet.lab.host import Host
from weftnet.lab.lab import Lab

pytestmark = netns()

FAILOVER_S = 3.0


def traffic_of(*hosts: Host) -> NumberedTraffic:
    containers = [host.containers[0] for host in hosts]
    destinations = [each.ipv4 for each in containers] + [BROADCAST]
    return NumberedTraffic(containers, destinations, per_s=20)


async def arrives(traffic: NumberedTraffic) -> None:
    since = time.monotonic()
    await until(lambda: traffic.is_arriving(since), "all flows arrive")


async def start(lab: Lab, *options: str) -> None:
    await lab.start_weft(*options)
    await lab.converged(overlay="fastdp")


@pytest.mark.daily
async def test_frames_get_around_blocked_udp() -> None:
    """Three links of one mesh lose both ports, only the sleeve's, and only that of VXLAN."""
    async with Lab(4) as lab:
        await start(lab)
        _, two, three, four = lab.hosts
        with traffic_of(two, three, four) as traffic:
            await arrives(traffic)
            await drop(two, f"ip saddr {three.address} meta l4proto udp")
            await drop(three, f"ip saddr {four.address} udp dport 6783")
            await drop(four, f"ip saddr {two.address} udp dport 6784")
            await arrives(traffic)
        assert max(each.gap_s for each in traffic.flows()) < FAILOVER_S

        async def is_reported() -> bool:
            status = await two.weft_status("connections")
            return "silent: echo requests" in status and "VXLAN echoes have stopped" in status

        await until(is_reported, "status names both faults")
        metrics = await http_get(two, "/metrics")
        assert f'weft_peer_silent{{nickname="h3",peer="{three.peer_name}"}} 1' in metrics
        assert 'weft_warnings{code="link-silent",severity="warning"} 1' in metrics
        for host in (two, three, four):
            await host.run("nft", "delete table inet test")
        assert await lab.converged(overlay="fastdp") < 15


@pytest.mark.daily
async def test_a_hung_relay_is_avoided_and_keeps_its_fast_path() -> None:
    async with Lab(4, "ring") as lab:
        await start(lab)
        one, _, three, _ = lab.hosts
        via = (await one.path_to(three))["Via"]
        relay = next(host for host in lab.hosts if host.peer_name == via)
        with stopped(relay, "router"):
            with traffic_of(one, three) as traffic:
                await arrives(traffic)
            assert max(each.gap_s for each in traffic.flows()) < FAILOVER_S
            assert (await one.containers[0].ping(relay.containers[0])).ok
        await lab.converged(overlay="fastdp")


@pytest.mark.daily
async def test_the_only_link_is_used_while_it_is_silent() -> None:
    async with Lab(2) as lab:
        await start(lab, "--no-tcp-fallback")
        one, two = lab.hosts

        async def is_silent() -> bool:
            return "silent: echo requests" in await one.weft_status("connections")

        for host in lab.hosts:  # ARP needs both directions
            (container,) = host.containers
            container.sysctl({f"net/ipv4/neigh/{container.interface}/ucast_solicit": 100})
        with traffic_of(one, two) as traffic:
            await drop(one, f"ip saddr {two.address} meta l4proto udp")
            await until(is_silent, "the link is given up")
            await anyio.sleep(1)
        sent = [each for each in traffic.flows() if each.sender == one.containers[0].name]
        assert [each.lost for each in sent] == [0, 0]


@pytest.mark.daily
async def test_frames_get_around_loss() -> None:
    """One link of a mesh loses a third on both ports, and another only on that of VXLAN."""
    async with Lab(4) as lab:
        await start(lab)
        _, two, three, four = lab.hosts
        third = "numgen random mod 3 0"

        async def is_left() -> bool:
            status = await two.weft_status("connections")
            return "frames take a detour" in status and status.count("VXLAN loses many") == 2

        async def loses_nothing() -> bool:
            pings = [await two.containers[0].ping(each.containers[0], count=20) for each in ends]
            return all(each.received == 20 for each in pings)

        ends = (three, four)
        with traffic_of(two, *ends) as traffic:
            await arrives(traffic)
            await drop(two, f"ip saddr {three.address} meta l4proto udp {third}")
            await drop(four, f"ip saddr {two.address} udp dport 6784 {third}")
            await until(is_left, "both links are left", timeout_s=60)
            await until(loses_nothing, "the other ends have left them too")
