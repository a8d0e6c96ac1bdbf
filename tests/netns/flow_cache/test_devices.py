"""Tests of the flow cache on devices with offloads, traffic shaping or other programs' filters."""

from __future__ import annotations

import itertools
import json
import re
import socket
import time
from pathlib import Path

import pytest

from tests.cni.calls.runtime import run_plugin
from tests.netns.flow_cache.changes import Command, DropByXdp, Sysctl, ip, nft
from tests.netns.flow_cache.flows import INNER_AT, LENGTHS, VXLAN_PORT, Headers, Plan
from tests.netns.flow_cache.network import (
    HOSTS,
    LOCAL_SERVICE_UDP,
    LOCAL_UDP,
    MASQUERADED_TCP,
    PLANS,
    REMOTE_TCP,
    REMOTE_UDP,
    SERVICE_TCP,
    SERVICE_UDP,
    TCP4_OVER_6,
    TCP6_OVER_4,
    TCP6_OVER_6,
    UDP4_OVER_6,
    FlowLab,
)
from tests.netns.flow_cache.pair import FOLLOWS_S, MESSAGES, NetworkPair, find_broken
from tests.netns.flow_cache.streams import connected, drain, transfer, transfer_cached, transfer_for
from tests.netns.support import netns, new_container
from weftnet.base.ip import Family
from weftnet.lab.container import Container
from weftnet.lab.node import Node
from weftnet.linux.devices import VXLAN

pytestmark = [*netns(), pytest.mark.alone]

_BANDWIDTH = Path("/usr/lib/cni/bandwidth")
_RATE_BITS, _BURST_BITS = 40_000_000, 800_000
_SEGMENTING = "tx-udp_tnl-segmentation off tx-udp_tnl-csum-segmentation off"
#: The features to change on uplinks, on the switch's ports, and in pods.
_OFFLOADS = {
    "no tunnel offload": (_SEGMENTING, "", ""),
    "GRO": ("gro on tso off", "tso off", ""),
    "GRO by lists": ("tx off rx off gro on rx-gro-list on rx-udp-gro-forwarding on", "tx off", ""),
    "no checksum offload on uplinks": ("tx off rx off", "", ""),
    "no checksum offload at all": ("tx off rx off", "", "tx off rx off"),
}


def _ethtool(node: str, device: str, features: str) -> Command:
    inverse = " ".join({"on": "off", "off": "on"}.get(word, word) for word in features.split())
    return Command(node, f"ethtool -K {device} {features}", f"ethtool -K {device} {inverse}")


def _count_checksum_errors(node: Node) -> int:
    rows = [line.split() for line in node.read("/proc/net/snmp").splitlines()]
    tables = (dict(zip(*pair, strict=True)) for pair in zip(rows[::2], rows[1::2], strict=True))
    of_ipv6 = re.findall(r"InCsumErrors\s+(\d+)", node.read("/proc/net/snmp6"))
    return sum(int(table.get("InCsumErrors", 0)) for table in tables) + sum(map(int, of_ipv6))


def _assert_outer_checksums(network: FlowLab) -> None:
    """Check the datagrams over IPv6 at the switch; a cache would accept its own mistakes."""
    found = map(Headers, network.taps["switch"].read())
    datagrams = [each for each in found if each.family is Family.IPV6 and each.inner]
    assert len(datagrams) > 20
    assert all(each.transport[6:8] == each.compute_checksum() for each in datagrams)


@pytest.mark.daily
@pytest.mark.parametrize("name", _OFFLOADS)
async def test_offloads(pair: NetworkPair, name: str) -> None:
    network, (uplinks, ports, pods) = pair.cached, _OFFLOADS[name]
    changes = [_ethtool(host, "eth0", uplinks) for host in network.hosts]
    changes += [_ethtool("switch", host.port, ports) for host in network.lab.hosts if ports]
    changes += [_ethtool(pod, "eth0", pods) for pod in network.pods if pods]
    errors = sum(map(_count_checksum_errors, network.nodes.values()))
    with pair.changed(*changes):
        pair.warm_up()
        cached, plain = pair.observe()
        assert cached == plain
        for plan in (REMOTE_TCP, SERVICE_TCP, MASQUERADED_TCP):
            for direction in (0, 1):
                transfer_cached(network, plan, 10_000_000, direction)
        for plan, direction in itertools.product((TCP6_OVER_4, TCP4_OVER_6, TCP6_OVER_6), (0, 1)):
            network.empty_taps()
            pair.run(0.02)  # single packets of all flows, before the super-frames
            transfer_cached(network, plan, 5_000_000, direction)
            if "tx off" in uplinks and plan is not TCP6_OVER_4:
                _assert_outer_checksums(network)
    assert sum(map(_count_checksum_errors, network.nodes.values())) == errors


async def test_a_container_that_forwards(pair: NetworkPair) -> None:
    """It has to segment super-frames, and also listens on the port itself."""
    network, port = pair.cached, REMOTE_TCP.port
    gateway, behind = network.pods["c"], network.lab.new_node("behind")
    gateway.ip(
        f"link add inner type veth peer eth0 netns {behind.namespace.net_path}",
        "address add 192.0.2.1/24 dev inner",
        "link set inner up",
    )
    behind.ip(
        "address add 192.0.2.2/24 dev eth0", "link set eth0 up", "route add default via 192.0.2.1"
    )
    await gateway.set_offloads("inner", on=False)
    with (
        pair.changed(Sysctl("c", {"net/ipv4/ip_forward": 1}), ip("a", "route", "192.0.2.2 via $c")),
        gateway.call(lambda: socket.create_server(("", port))),
        connected(network.pods["a"], behind, "192.0.2.2", port) as ends,
    ):
        transfer_for(ends, FOLLOWS_S)  # a flow that is admitted busy may miss its first period
        network.count_uncached()
        transfer_for(ends, FOLLOWS_S)
        uncached = network.count_uncached()
    gateway.ip("link del inner")
    assert uncached["h1", REMOTE_TCP.number] * 10 < uncached["h2", REMOTE_TCP.number]


async def test_containers_that_bridge_and_shape(pair: NetworkPair) -> None:
    """The shaper segments super-frames that have the offload flags of their tunnel."""
    redirect = "u32 match u32 0 0 action mirred egress redirect dev shaper"
    mac = pair.cached.pods["d"].mac
    with pair.changed(
        Command("c", "ip link add shaper up type ifb", "ip link del shaper"),
        Command("c", f"tc qdisc add dev shaper root tbf rate {_RATE_BITS} burst 20k limit 1m"),
        Command("c", "tc qdisc add dev eth0 ingress", "tc qdisc del dev eth0 ingress"),
        Command("c", f"tc filter add dev eth0 ingress {redirect}"),
        Command("d", f"ip link add inner address {mac} up type bridge", "ip link del inner"),
        Command("d", "ip link set eth0 master inner"),
        Command("d", "ip route add $b dev inner src $d"),
    ):
        assert not find_broken(pair.compare((REMOTE_TCP, REMOTE_UDP, SERVICE_TCP, SERVICE_UDP)))
        transfer_cached(pair.cached, SERVICE_TCP, 10_000_000)
        for plan in (REMOTE_TCP, TCP6_OVER_4):
            drain(pair.cached.flows[plan].ends)
            _assert_shaped(pair.cached.flows[plan].ends)
    pair.reopen(PLANS)


async def test_containers_that_filter(pair: NetworkPair) -> None:
    rule = f"udp dport {REMOTE_UDP.port} numgen inc mod 2 0 drop"
    with pair.changed(DropByXdp("b"), nft("c", "netdev", "ingress device eth0", rule)):
        broken = find_broken(pair.compare([plan for plan in PLANS if plan.protocol == "udp"]))
        (port,) = (await pair.cached.hosts["h1"].report())["FlowCache"]["RefusedPorts"]
    assert broken == {REMOTE_UDP, LOCAL_UDP, SERVICE_UDP, UDP4_OVER_6}
    assert port["Reason"].endswith("has an XDP program")


async def test_a_lower_mtu_inside_a_container(pair: NetworkPair) -> None:
    mtu = pair.cached.hosts["h1"].mtu("weave")
    for network in pair.networks:
        network.flows[LOCAL_UDP].lengths = (mtu - 28, 500)
    with pair.changed(Command("b", "ip link set eth0 mtu 1280", f"ip link set eth0 mtu {mtu}")):
        pair.run(FOLLOWS_S / 2)  # the router polls for it
        outcome = pair.compare()
    for network in pair.networks:
        network.flows[LOCAL_UDP].lengths = LENGTHS
    assert outcome[LOCAL_UDP, 0].count == MESSAGES / 2


async def test_qdiscs_on_the_ordinary_path(pair: NetworkPair) -> None:
    places = {"h2": "weave", "h3": VXLAN.format(VXLAN_PORT)}
    with pair.changed(
        *(
            Command(
                host, f"tc qdisc add dev {device} root pfifo", f"tc qdisc del dev {device} root"
            )
            for host, device in places.items()
        )
    ):
        assert not find_broken(pair.compare())
        pair.cached.count_uncached()
        pair.observe()
        uncached = pair.find_uncached()
        for host, device in places.items():
            cache = (await pair.cached.hosts[host].report())["FlowCache"]
            assert cache["Reason"] == f"{device} has the qdisc pfifo"
    ends = {(plan, HOSTS[pod]) for plan in PLANS for pod in (plan.client, plan.server)}
    assert set(uncached) == {f"{plan} on {host}" for plan, host in ends if host in places}


def _divert(host: str, device: str, side: str, plan: Plan, *, at: int = 0) -> list[Command]:
    """Return a tc filter, behind all others, that takes away what the client of a flow sends."""
    place = f"dev {device} {side} pref 65000"
    match = f"u32 match u16 {plan.port} 0xffff at {at + 22}"
    add = f"tc filter add {place} protocol ip {match} action mirred egress redirect dev lo"
    return [
        Command(host, f"tc qdisc replace dev {device} clsact"),
        Command(host, add, f"tc filter del {place}"),
    ]


async def test_filters_of_other_programs(pair: NetworkPair) -> None:
    with pair.changed(
        *_divert("h1", "$port_a", "ingress", LOCAL_UDP),
        *_divert("h2", "$port_d", "egress", LOCAL_SERVICE_UDP),
        *_divert("h2", "eth0", "ingress", REMOTE_UDP, at=INNER_AT),
        *_divert("h1", "eth0", "egress", SERVICE_UDP, at=INNER_AT),
    ):
        broken = find_broken(pair.compare())
    assert broken == {LOCAL_UDP, LOCAL_SERVICE_UDP, REMOTE_UDP, SERVICE_UDP}
    pair.warm_up()


def _call_bandwidth(command: str, pod: Container, *directions: str) -> None:
    sandbox = str(pod.namespace.net_path)
    interfaces = [{"name": pod.port}, {"name": pod.interface, "sandbox": sandbox}]
    config = {"cniVersion": "1.0.0", "name": "weave", "type": "bandwidth"}
    limits = {f"{each}Rate": _RATE_BITS for each in directions}
    limits |= {f"{each}Burst": _BURST_BITS for each in directions}
    previous = {"prevResult": {"cniVersion": "1.0.0", "interfaces": interfaces}}
    environment = {
        "CNI_COMMAND": command,
        "CNI_CONTAINERID": pod.name,
        "CNI_NETNS": sandbox,
        "CNI_IFNAME": pod.interface,
        "CNI_PATH": str(_BANDWIDTH.parent),
    }
    stdin = json.dumps(config | limits | previous).encode()
    outcome = run_plugin(_BANDWIDTH, stdin, environment, pod.host.namespace.net_path)
    assert outcome.status == 0, outcome


def _assert_shaped(ends: list[socket.socket]) -> None:
    length, begun = 3_000_000, time.monotonic()
    transfer(ends, length)
    assert 8 * length - _BURST_BITS <= _RATE_BITS * (time.monotonic() - begun)


async def test_the_bandwidth_plugin_shapes_a_new_container(pair: NetworkPair) -> None:
    network = pair.cached
    pod, other = new_container(network.lab, network.hosts["h1"], 9), network.pods["c"]
    # CNI adds no qdisc ahead of this plugin, but the lab does
    await pod.host.run("tc", "qdisc", "del", "dev", pod.port, "clsact")
    with connected(pod, other, other.ipv4, 5002) as ends:
        transfer(ends, 100_000)
    pair.run(0.6)  # the router sees an active port before the plugin runs
    _call_bandwidth("ADD", pod, "ingress", "egress")
    with connected(pod, other, other.ipv4, 5001) as ends:
        _assert_shaped(ends)
        _assert_shaped(ends[::-1])
    _call_bandwidth("DEL", pod, "ingress", "egress")
    pod.host.ip(f"link del {pod.port}")


async def test_the_bandwidth_plugin_shapes_a_cached_stream(pair: NetworkPair) -> None:
    pod, ends = pair.cached.pods["c"], pair.cached.flows[REMOTE_TCP].ends
    pair.warm_up()
    _call_bandwidth("ADD", pod, "ingress")
    try:
        pair.run(FOLLOWS_S)
        drain(ends)
        _assert_shaped(ends)
    finally:
        await pod.host.run("tc", "qdisc", "del", "dev", pod.port, "root")
