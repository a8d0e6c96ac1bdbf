"""The simulated WAN links (*lines*) between two hosts, and the measurement on each line.

A line is a context manager. It builds its own lab and starts one overlay in it. It yields a
function that measures, and that returns figures by key. The second host opens the connection.
Datagrams go from a container on the second host to a container on the first.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from socket import IPPROTO_IP
from typing import Final

import anyio

from bench.rivals.overlays import RIVALS
from bench.system.load import LoadError, Pair
from bench.wan.bursts import Bursts, udp_socket
from tests.lab.numbered import NumberedTraffic
from weftnet.lab import plan, references
from weftnet.lab.container import Container
from weftnet.lab.lab import SWITCH, Lab
from weftnet.lab.node import Node

VARIANTS: Final = ("weft", "vxlan", "wireguard_go")

_PASSWORD: Final = "a benchmark's password"
_WIREGUARD_MTU: Final = 1420
_START_S: Final = 60
_ONE_WAY_MS: Final = 25
_IP_MTU: Final = 14


@dataclass(slots=True, frozen=True)
class WanSettings:
    """The tool ``delay_line``, and the lengths of the measurements."""

    delay_tool: Path
    rounds: int = 3
    #: Long enough for stray fragments to fill the receiving host's memory for reassembly.
    bursts_s: float = 20
    #: Longer than the timeout of a mesh connection.
    route_s: float = 40
    #: An overlay has this long to notice loss, or to finish its start, before anything counts.
    settle_s: float = 20
    lossy_s: float = 20
    policed_s: float = 40
    #: One period of the router's rarest probe, the fragmentation test.
    idle_s: float = 300


Measure = Callable[[], Awaitable[dict[str, float]]]
Line = Callable[[str, WanSettings], AbstractAsyncContextManager[Measure]]


async def _connect(lab: Lab, variant: str, overlay: str = "sleeve") -> Pair:
    """Start an overlay with its default MTU; return two containers that reach each other by it."""
    if variant == "weft":
        # without the lab's --host, which would pin the source address
        await lab.start_weft("--host=", password=_PASSWORD)
        await lab.converged(overlay=overlay)
        server, client = lab.containers[:2]
    elif variant == "vxlan":
        server, client = _unpinned_vxlan(lab)
    else:
        (rival,) = (each for each in RIVALS if each.variant == variant)
        return await rival.connect(lab, (lab.hosts[1], lab.hosts[0]), _WIREGUARD_MTU)
    await client.run("ping", "-c", "1", "-w", str(_START_S), server.ipv4)
    return Pair(variant, client, server)


def _unpinned_vxlan(lab: Lab) -> tuple[Container, Container]:
    """Return the lab's VXLAN pair, with a tunnel whose source and uplink follow the route."""
    pair = lab.vxlan_pair()
    for near, far in (pair, pair[::-1]):
        tunnel = f"vxlan id 42 remote {far.host.address} dstport {references.VXLAN_PORT}"
        near.host.ip(
            "link del vxlan42",
            f"link add vxlan42 mtu {near.mtu(near.interface)} master vxlan up type {tunnel}",
        )
    return pair


async def _send(pair: Pair, bursts: Bursts, seconds: float) -> float:
    if bursts.count > 1:
        # The neighbour's entry may have expired while other labs started, and the kernel keeps only
        # a part of a burst while it waits for ARP.
        await pair.client.ping(pair.server, count=1, wait_s=5)
    return await bursts.send(pair.client, pair.server, pair.server.ipv4, seconds)


async def _shape(node: Node, device: str, rate: str, buffer_bytes: int) -> None:
    bucket = ("tbf", "rate", rate, "burst", "32k", "limit", str(buffer_bytes))
    await node.run("tc", "qdisc", "add", "dev", device, "root", *bucket)


async def _drop(lab: Lab, match: str) -> None:
    """Drop the packets on the switch that match an expression of nftables."""
    chain = f"chain forward {{ type filter hook forward priority 0; {match} drop; }}"
    await lab.switch.run("nft", f"table bridge wan {{ {chain}; }}")


@asynccontextmanager
async def slow_uplink(variant: str, settings: WanSettings) -> AsyncIterator[Measure]:
    """Load the host's own uplink to 75 % with large datagrams; then try reassembly without load."""

    async def measure() -> dict[str, float]:
        return {
            "wan_uplink_arrived": await _send(pair, Bursts(15, 60_000, 2), settings.bursts_s),
            "wan_reassembly_arrived": await _send(pair, Bursts(1, 3000, 10), 2),
        }

    async with Lab(2) as lab:
        pair = await _connect(lab, variant)
        await _shape(pair.client.host, pair.client.host.uplink, "20mbit", 1_500_000)
        yield measure


@asynccontextmanager
async def long_line(variant: str, settings: WanSettings) -> AsyncIterator[Measure]:
    """Send bursts over 100 Mbit/s and 50 ms. UDP is blocked for Weftnet; the others need it."""

    async def measure() -> dict[str, float]:
        return {"wan_stream_arrived": await _send(pair, Bursts(200, 1200, 1), settings.bursts_s)}

    async with Lab(2) as lab:
        lab.switch.ip(
            "link add access up type bridge mcast_snooping 0",
            f"link set {lab.hosts[1].port} master access",
            *(f"tuntap add {tap} mode tap" for tap in ("near", "far")),
            "link set near txqueuelen 10000 master access up",
            f"link set far txqueuelen 10000 master {SWITCH} up",
        )
        lab.switch.spawn(str(settings.delay_tool), "near", "far", str(_ONE_WAY_MS))
        for host in lab.hosts:  # behind the delay, where a queue cannot push back on the sender
            await _shape(lab.switch, host.port, "100mbit", 1_000_000)
        if variant == "weft":
            await _drop(lab, "meta l4proto udp")
        pair = await _connect(lab, variant, "tcp")
        if (rtt_ms := (await pair.client.ping(pair.server)).median_ms) < 2 * _ONE_WAY_MS:
            raise LoadError(f"{variant}: a round trip of {rtt_ms} ms has bypassed the line")
        yield measure


@asynccontextmanager
async def second_uplink(variant: str, settings: WanSettings) -> AsyncIterator[Measure]:
    """Add a better default route by another provider. Each drops foreign sources (BCP 38)."""

    async def measure() -> dict[str, float]:
        ends = (pair.client, pair.server)
        with NumberedTraffic(ends, [each.ipv4 for each in ends], per_s=50) as traffic:
            await anyio.sleep(1)
            mobile.ip("route add default via 192.168.2.1 metric 100")
            await anyio.sleep(settings.route_s)
        if mobile.read("/sys/class/net/eth1/statistics/tx_packets") == "0":
            raise LoadError(f"{variant}: nothing has left by the second uplink")
        return {"route_change_ms": 1000 * max(each.gap_s for each in traffic.flows())}

    async with Lab(2) as lab:
        fixed, mobile = lab.hosts
        gateway, mobile.address = plan.underlay_address(254), "192.168.1.2"
        lab.switch.ip(
            f"addr add {gateway}/{plan.UNDERLAY_PREFIX_LEN} dev {SWITCH}",
            f"link set {mobile.port} nomaster",
            f"addr add 192.168.1.1/24 dev {mobile.port}",
            f"link add lte up type veth peer name eth1 netns {mobile.namespace.net_path}",
            "addr add 192.168.2.1/24 dev lte",
        )
        strict = {f"net/ipv4/conf/{each}/rp_filter": 1 for each in ("all", mobile.port, "lte")}
        lab.switch.sysctl({"net/ipv4/ip_forward": 1, **strict})
        fixed.ip(f"route add default via {gateway}")
        mobile.sysctl({"net/ipv4/conf/all/rp_filter": 2, "net/ipv6/conf/eth1/disable_ipv6": 1})
        mobile.ip(
            f"addr flush dev {mobile.uplink}",
            f"addr add {mobile.address}/24 dev {mobile.uplink}",
            "addr add 192.168.2.2/24 dev eth1",
            "link set eth1 up",
            "route add default via 192.168.1.1 metric 600",
        )
        pair = await _connect(lab, variant)
        yield measure


@asynccontextmanager
async def lossy_link(variant: str, settings: WanSettings) -> AsyncIterator[Measure]:
    """Lose 60 % in one direction, while a third host reaches both ends without loss."""

    async def measure() -> dict[str, float]:
        link = f"iifname {pair.client.host.port} oifname {pair.server.host.port}"
        await _drop(lab, f"{link} ether type ip numgen random mod 100 < 60")
        steady = Bursts(1, 200, 50)
        await _send(pair, steady, settings.settle_s)
        return {"wan_lossy_arrived": await _send(pair, steady, settings.lossy_s)}

    async with Lab(3, underlay_offloads=False) as lab:
        pair = await _connect(lab, variant)
        yield measure


@asynccontextmanager
async def policer(variant: str, settings: WanSettings) -> AsyncIterator[Measure]:
    """Police UDP to 1 Mbit/s while another machine sends twice that; the path MTU stays."""

    def path_mtu() -> int:
        with pair.client.call(udp_socket) as probe:
            probe.connect((pair.server.ipv4, 9))
            return probe.getsockopt(IPPROTO_IP, _IP_MTU)

    async def measure() -> dict[str, float]:
        before, policed = path_mtu(), lab.hosts[0]
        await _drop(
            lab, f"oifname {policed.port} meta l4proto udp limit rate over 125 kbytes/second"
        )
        async with anyio.create_task_group() as group:
            group.start_soon(Bursts(2, 300, 400).send, other, policed, policed.address, seconds)
            await _send(pair, Bursts(1, 1300, 2), seconds)
        return {"wan_mtu_kept": path_mtu() / before}

    seconds = settings.policed_s
    async with Lab(2, underlay_offloads=False) as lab:
        other = lab.new_node("other")
        lab.switch.ip(
            f"link add other type veth peer name eth0 netns {other.namespace.net_path}",
            f"link set other master {SWITCH} up",
        )
        address = f"{plan.underlay_address(3)}/{plan.UNDERLAY_PREFIX_LEN}"
        other.ip(f"addr add {address} dev eth0", "link set eth0 up")
        other.sysctl({"net/ipv6/conf/eth0/disable_ipv6": 1})
        pair = await _connect(lab, variant)
        yield measure


@asynccontextmanager
async def idle_line(variant: str, settings: WanSettings) -> AsyncIterator[Measure]:
    """Count the bytes of both directions, with Ethernet headers, while containers are silent."""

    def wire_bytes() -> int:
        counters = f"/sys/class/net/{lab.hosts[1].port}/statistics"
        return sum(int(lab.switch.read(f"{counters}/{side}_bytes")) for side in ("rx", "tx"))

    async def measure() -> dict[str, float]:
        await anyio.sleep(settings.settle_s)
        before, begun = wire_bytes(), anyio.current_time()
        await anyio.sleep(settings.idle_s)
        return {"idle_pair_bytes_per_s": (wire_bytes() - before) / (anyio.current_time() - begun)}

    async with Lab(2, underlay_offloads=False) as lab:  # or a GSO batch would count one header
        await _connect(lab, variant)
        yield measure
