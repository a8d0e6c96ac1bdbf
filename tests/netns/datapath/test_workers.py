"""Tests of whole routers under bulk traffic: TAP queues, and the backlog for a slow uplink."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from pathlib import Path
from typing import Any

import anyio
import pytest

from tests.busy_router import count_diverted, load_tap_queues
from tests.netns.node.successors import stand_by
from tests.netns.support import (
    PASSWORD,
    Pinging,
    TcpFlow,
    UdpFlow,
    counters,
    has_interface,
    netns,
    received_bytes,
    send,
)
from tests.releases import PREVIOUS, built
from tests.waiting import until
from weftnet.lab.container import IPERF_PORT, Container
from weftnet.lab.host import Host
from weftnet.lab.lab import Lab
from weftnet.linux.devices import PORT, TAP_QUEUES

pytestmark = netns()

EIGHT = ("--workers", "8")


@asynccontextmanager
async def bulk(one: Container, other: Container) -> AsyncIterator[None]:
    """Run 16 TCP streams during the block."""
    argv = ("-c", other.ipv4, "-p", str(IPERF_PORT), "-P", "16", "-C", "cubic")
    with closing(await other.serve_iperf()), closing(one.spawn("iperf3", *argv, "-t", "120")):
        await flows_on(other)
        yield


async def flows_on(other: Container) -> None:
    before = received_bytes(other)
    await until(lambda: received_bytes(other) > before + 2_000_000, "TCP flows")


async def link(host: Host, name: str) -> dict[str, Any]:
    return json.loads((await host.run("ip", "-j", "-d", "-s", "link", "show", name)).stdout)[0]


def open_queues(host: Host, one: Container, other: Container) -> None:
    paths = one.namespace.net_path, other.namespace.net_path
    load_tap_queues(host.pids("router")[0], *paths, other.ipv4)


async def test_a_busy_router_reads_several_queues_and_leaves_the_port_as_it_was(
    stream_tool: Path,
) -> None:
    old_code = await built(PREVIOUS)
    async with Lab(2) as lab:
        await lab.start_weft(*EIGHT, password=PASSWORD)
        host, (one, other) = lab.hosts[0], lab.containers
        await host.wait_established(1)
        assert not has_interface(host, TAP_QUEUES)
        open_queues(host, one, other)
        assert (await link(host, TAP_QUEUES))["linkinfo"]["info_data"]["numqueues"] == 4
        assert not (await link(host, PORT))["linkinfo"]["info_data"]["multi_queue"]

        flows = [
            flow
            for seed, address in enumerate((other.ipv4, other.ipv6) * 2)
            for flow in (
                TcpFlow(one, other, address, 4_000_000, seed=seed),
                UdpFlow(one, other, address, 100, 8000, seed, df=False),
            )
        ]
        (router,) = host.pids("router")
        before = count_diverted(router)
        async with anyio.create_task_group() as group:
            for number, flow in enumerate(flows):
                group.start_soon(send, stream_tool, flow, 120.0, str(7100 + number))
        assert count_diverted(router) > before + 400

        host.code = old_code
        standby = await stand_by(lab, host)
        async with Pinging(one, other) as ping:
            await host.hand_over(standby)
            await ping.back()
        assert not ping.missing
        await until(lambda: not has_interface(host, TAP_QUEUES), "the queues are gone")


@pytest.mark.daily
@pytest.mark.parametrize("options", [(), ("--no-fastdp",)], ids=["fast path", "none"])
async def test_the_queues_give_way_to_the_operator_and_to_a_crash(options: tuple[str, ...]) -> None:
    async with Lab(2) as lab:
        await lab.start_weft(*EIGHT, *options, password=PASSWORD)
        host, (one, other) = lab.hosts[0], lab.containers
        await host.wait_established(1)
        open_queues(host, one, other)
        async with Pinging(one, other) as ping:
            host.ip(f"link del {TAP_QUEUES}")
            await ping.back()
            open_queues(host, one, other)

            shaper = ("root", "tbf", "rate", "1gbit", "burst", "1m", "limit", "4m")
            await host.run("tc", "qdisc", "add", "dev", PORT, *shaper)
            host.ip("link add event type bridge")  # or the router's next check is in half a minute
            await until(lambda: not has_interface(host, TAP_QUEUES), "the queues give way")
            await ping.back()
            await host.run("tc", "qdisc", "del", "dev", PORT, "root")
            host.ip("link del event")
            open_queues(host, one, other)

            host.kill_router()
            await until(lambda: not has_interface(host, TAP_QUEUES), "the queues are gone")
            await ping.back()


async def test_the_backlog_for_a_slow_uplink_stays_in_the_flow_queues() -> None:
    async with Lab(2) as lab:
        await lab.start_weft(password=PASSWORD)
        host, (one, other) = lab.hosts[0], lab.containers
        await host.wait_established(1)
        fifo = ("root", "tbf", "rate", "50mbit", "burst", "100k", "limit", "20m")
        await host.run("tc", "qdisc", "add", "dev", host.uplink, *fifo)
        backlogs = []
        async with bulk(one, other):
            for _ in range(5):
                await flows_on(other)
                shown = await host.run("tc", "-j", "-s", "qdisc", "show", "dev", host.uplink)
                backlogs.append(max(each["backlog"] for each in json.loads(shown.stdout)))
        assert sorted(backlogs)[2] < 400_000  # the streams' windows together are megabytes
        found = await counters(host)
        assert found["drop_queue_delay"] > 0
        assert not found.get("drop_peer_busy")
