"""Tests of direct paths between hosts that cannot connect to each other.

Ref: docs/protocol/paths.md.
"""

from __future__ import annotations

import signal
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import anyio
import pytest

from tests.lab.nat import public_address, put_behind_nat
from tests.netns.mesh.routes import drop, until_route
from tests.netns.node.successors import ENDED_S, GAP_S, stand_by
from tests.netns.support import PASSWORD, Pinging, TcpFlow, http_get, netns, send
from tests.waiting import until
from weftnet.base import timer_scale
from weftnet.base.ip import RECURSIVE_ROUTE
from weftnet.control.paths.keeper import PASSWORD_CHANGED, REMOVED
from weftnet.lab import plan
from weftnet.lab.host import BRIDGE, Host
from weftnet.lab.lab import Lab
from weftnet.router.direct_paths.path import IDLE_S

pytestmark = netns()

STREAM_BYTES = 30_000_000


async def start(lab: Lab, *options: str, password: str | None = None) -> None:
    """Start the nodes, and wait until the others know each other through the first."""
    await lab.start_weft(*options, password=password, connect_timeout_s=None)
    for one, other in zip(lab.hosts[1:], (*lab.hosts[2:], lab.hosts[1]), strict=True):
        await until_route(one, other, "idle", "direct", "relayed")


def received_by(host: Host) -> int:
    return int(host.read(f"/sys/class/net/{host.uplink}/statistics/rx_bytes"))


async def check_stream_avoids(relay: Host, one: Host, other: Host, tool: Path) -> None:
    before, (source,), (target,) = received_by(relay), one.containers, other.containers
    await send(tool, TcpFlow(source, target, target.ipv4, bytes_=STREAM_BYTES))
    assert received_by(relay) - before < STREAM_BYTES / 100


@asynccontextmanager
async def without_tcp(*options: str, password: str | None = None) -> AsyncIterator[Lab]:
    """Start three hosts on one switch, of which the last two cannot dial each other."""
    async with Lab(3) as lab:
        _, one, other = lab.hosts
        await drop(one, f"ip saddr {other.address} meta l4proto tcp")
        await start(lab, *options, password=password)
        yield lab


@pytest.mark.parametrize(
    ("password", "drops_strangers"),
    [(None, True), pytest.param(PASSWORD, False, marks=pytest.mark.smoke)],
    ids=["clear", "encrypted"],
)
async def test_through_two_nats(password, drops_strangers, stream_tool):
    async with Lab(3) as lab:
        relay, one, other = lab.hosts
        for host in (one, other):
            await put_behind_nat(lab, [host], drops_strangers=drops_strangers)
        await start(lab, password=password)
        async with Pinging(one.containers[0], other.containers[0]) as ping:
            path = (await until_route(one, other, "direct"))["Path"]
            await until_route(other, one, "direct")
            await ping.back()
        assert (ping.missing, ping.duplicates) == ([], 0)
        assert (path["Address"], path["NAT"]) == (f"{public_address(other)}:6783", True)
        assert (path["Overlay"], path["MTU"]) == ("sleeve", 1414 if password else 1438)
        assert (path["Cipher"] != "none") == bool(password)
        await check_stream_avoids(relay, one, other, stream_tool)
        assert f"<> {path['Address']:<21} direct " in await one.weft_status("connections")
        assert 'route="direct"' in await http_get(one, "/metrics")


@pytest.mark.daily
async def test_random_ports_are_relayed_and_a_shared_lan_is_not(stream_tool):
    async with Lab(4) as lab:
        relay, one, beside, far = lab.hosts
        await put_behind_nat(lab, [one, beside])
        await put_behind_nat(lab, [far], random_ports=True)
        await drop(one, f"ip saddr {beside.address} meta l4proto tcp")
        await start(lab)

        async def has_given_up() -> bool:
            return "random ports" in ((await one.path_to(far))["Reason"] or "")

        async with Pinging(one.containers[0], far.containers[0]) as ping:
            await until(has_given_up, "the attempt fails", poll_s=0.2)
        assert ping.missing == []
        assert f"via={relay.peer_name}(h1) reason=" in await one.weft_status("connections")

        assert (await one.containers[0].ping(beside.containers[0], count=2)).ok
        path = (await until_route(one, beside, "direct"))["Path"]
        assert (path["Address"], path["NAT"]) == (f"{beside.address}:6783", False)

        one.ip(f"route add {beside.address} dev {BRIDGE}")
        assert (await until_route(one, beside, "relayed"))["Reason"] == RECURSIVE_ROUTE


@pytest.mark.parametrize(
    "trusted",
    [pytest.param(False, marks=pytest.mark.daily), True],
    ids=["no password", "trusted subnet"],
)
async def test_the_kernel_forwards_and_silence_falls_back(trusted, stream_tool):
    options = ["--trusted-subnets=10.99.0.0/24"] if trusted else []
    async with without_tcp(*options, password=PASSWORD if trusted else None) as lab:
        relay, one, other = lab.hosts
        async with Pinging(one.containers[0], other.containers[0]) as ping:
            path = (await until_route(one, other, "direct", overlay="fastdp"))["Path"]
            await until_route(other, one, "direct", overlay="fastdp")
        assert (ping.missing, path["Cipher"]) == ([], "none")
        before = (await other.report())["Counters"]["received_bytes"]
        await check_stream_avoids(relay, one, other, stream_tool)
        assert (await other.report())["Counters"]["received_bytes"] - before < STREAM_BYTES / 100
        if trusted:
            return

        async def is_cached() -> bool:
            await check_stream_avoids(relay, one, other, stream_tool)
            return (await other.report())["FlowCache"]["Packets"] > 0

        await until(is_cached, "the flow cache takes the path's flows")
        async with Pinging(one.containers[0], other.containers[0]) as ping:
            lab.partition(one, other)
            await until_route(one, other, "relayed")
            await ping.back()
            lab.heal()
            await until_route(one, other, "direct")
        assert ping.longest_gap_s < 3 + GAP_S


@pytest.mark.daily
async def test_a_third_party_tc_filter_is_named_for_paths_and_connections():
    """With frames under way, echoes notice the filter before heartbeats do."""
    async with without_tcp() as lab:
        relay, one, other = lab.hosts
        (source,) = one.containers
        place = ("dev", "vethwe-vx6784", "ingress", "pref", "1")

        async def reason() -> str:
            return "".join(each["NotFast"] or "" for each in await one.connections())

        async def is_fast() -> bool:
            return not await reason()

        async with Pinging(source, other.containers[0]), Pinging(source, relay.containers[0]):
            await until_route(one, other, "direct", overlay="fastdp")
            await until(is_fast, "the connection takes VXLAN")
            await one.run("tc", "filter", "add", *place, "bpf", "bytecode", "1,6 0 0 1")
            await until(reason, "the connection leaves VXLAN")
            of_connection = await reason()
            of_path = (await until_route(one, other, "direct", overlay="sleeve"))["Path"]["NotFast"]
        assert of_path.startswith("VXLAN echoes have stopped")
        for each in (of_connection, of_path):
            assert "comes first on vethwe-vx6784 ingress (bpf, pref 1)" in each


@pytest.mark.daily
async def test_a_path_outlives_control_and_router(stream_tool):
    async with without_tcp(password=PASSWORD) as lab:
        relay, one, other = lab.hosts
        assert (await one.containers[0].ping(other.containers[0], count=2)).ok
        await until_route(other, one, "direct")
        await check_stream_avoids(relay, one, other, stream_tool)
        old, one.weft = one.weft, await stand_by(lab, one)
        async with Pinging(one.containers[0], other.containers[0]) as ping:
            assert await old.stop(signal.SIGTERM, ENDED_S) == 0
            assert "handed over" in old.stderr()
            old.close()
            await ping.back()
        print(f"longest gap {ping.longest_gap_s:.3f} s")
        assert ping.longest_gap_s < GAP_S
        path = (await until_route(other, one, "direct"))["Path"]
        assert path["ReceivedBytes"] > STREAM_BYTES, "it is still the first path"

        async with Pinging(other.containers[0], one.containers[0]) as ping:
            one.kill_router()

            async def is_replaced() -> bool:
                path = (await other.path_to(one)).get("Path")
                return bool(path) and path["ReceivedBytes"] < STREAM_BYTES

            await until(is_replaced, "a new router gets a new key")
            await ping.back()


@pytest.mark.parametrize("reason", [REMOVED, PASSWORD_CHANGED], ids=["rmpeer", "new password"])
async def test_a_path_outlasts_its_introducer_until_it_is_revoked(reason, monkeypatch):
    scale = 0.1 if reason is REMOVED else 1.0  # a restart of control must not outlast the timers
    monkeypatch.setenv(timer_scale.VARIABLE, str(scale))
    seeds = "--ipalloc-init=seed=" + ",".join(plan.peer_name(index) for index in (1, 2, 3))
    async with without_tcp("--ipalloc-range=10.200.0.0/16", seeds, password=PASSWORD) as lab:
        relay, one, other = lab.hosts
        (source,), (target,) = one.containers, other.containers

        async def is_found() -> bool:
            for each in (source, target):
                each.ip(f"neigh flush dev {each.interface}")
            return (await source.ping(target, count=1, wait_s=2.0)).ok

        async def is_alone() -> bool:
            return len((await one.report())["Router"]["Peers"]) == 1

        async with Pinging(source, target):
            await until_route(one, other, "direct")
            await until_route(other, one, "direct")
            await other.weft_command(
                "dns-add", target.ipv4, "-h", "far.weave.local", f"--http-addr={other.http_socket}"
            )
            await relay.stop_weft()
            await until(is_alone, "the peer leaves the topology")
        if reason is REMOVED:
            await anyio.sleep(IDLE_S * scale + 2)  # beyond each timer that closes paths
            assert await is_found()
            assert (await one.path_to(other))["Path"]["KeyAgeSeconds"] < IDLE_S * scale
            assert "far" in await http_get(one, "/status/dns")
            await one.weft_command("rmpeer", other.peer_name, f"--http-addr={one.http_socket}")
        else:
            (one.run_path / "password").write_text(PASSWORD[::-1])
            one.kill_control()
        await until(lambda: reason in one.weft.stderr(), "control revokes the path")
        assert not await is_found()
