"""Checks of the flow cache on the NICs of each driver, with the offloads that they have."""

from __future__ import annotations

from typing import Final

from tests.netns.flow_cache import network as plans
from tests.netns.flow_cache.changes import Change, Command, Policy, nft
from tests.netns.flow_cache.endings import check_endings
from tests.netns.flow_cache.flows import Plan
from tests.netns.flow_cache.pair import FOLLOWS_S, ComparedTraffic, find_broken
from tests.netns.flow_cache.streams import transfer_cached
from tests.vm import uplinks
from tests.vm.probes import expect
from tests.waiting import until
from weftnet.lab.node import Node

_BULK_LEN: Final = 2_000_000


async def flows_are_cached(traffic: ComparedTraffic, driver: str) -> None:
    """Run TCP and UDP of both families, to pods and to Services of iptables and nftables."""
    uplinks.use(traffic.cached.lab, driver)
    traffic.warm_up()


async def cached_streams_arrive_intact(traffic: ComparedTraffic, driver: str) -> None:
    """Send super-frames, which the uplinks segment and coalesce, and compare each byte."""
    network = traffic.cached
    uplinks.use(network.lab, driver)
    errors = {name: _checksum_errors(node) for name, node in network.nodes.items()}
    counter = f"/sys/class/net/{driver}/statistics/rx_bytes"
    before = {host: int(host.read(counter)) for host in network.lab.hosts}
    for plan in (plans.REMOTE_TCP, plans.TCP6_OVER_4, plans.MASQUERADED_TCP):
        traffic.warm_up()
        for direction in (0, 1):
            transfer_cached(network, plan, _BULK_LEN, direction)
    expect({name: _checksum_errors(node) for name, node in network.nodes.items()}, errors)
    for host, received in before.items():
        assert int(host.read(counter)) - received > 3 * _BULK_LEN, f"{host.name} uses another NIC"


def _checksum_errors(node: Node) -> int:
    rows = [line.split() for line in node.read("/proc/net/snmp").splitlines()]
    return sum(
        int(values[names.index("InCsumErrors")])
        for names, values in zip(rows[::2], rows[1::2], strict=True)
        if "InCsumErrors" in names
    )


async def connections_end_as_usual(traffic: ComparedTraffic) -> None:
    """Check the entries that they leave in this kernel's conntrack."""
    traffic.warm_up()
    check_endings(traffic.networks, [plans.SERVICE_TCP], patience_s=60)


async def only_ports_with_a_qdisc_are_hooked(traffic: ComparedTraffic) -> None:
    """Check that the router, without tcx, adds no qdisc to a port in use."""
    host, port = traffic.cached.hosts["h1"], traffic.cached.pods["b"].port

    async def is_left_out() -> bool:
        ports = (await host.report())["FlowCache"]["RefusedPorts"]
        return any(each["Reason"].startswith(f"{port} has no clsact qdisc") for each in ports)

    qdisc = f"dev {port} clsact"
    with traffic.changed(Command("h1", f"tc qdisc del {qdisc}", f"tc qdisc add {qdisc}")):
        await until(is_left_out, "the port is left out")
    traffic.warm_up()


async def a_drop_rule_stops_cached_flows(traffic: ComparedTraffic) -> None:
    """Add a rule of another program."""
    dropped = {plans.REMOTE_TCP, plans.LOCAL_UDP, plans.UDP6_OVER_4}
    rules = (f"{plan.protocol} dport {plan.port} drop" for plan in dropped)
    _check_stopped(traffic, nft("h1", "inet", "forward", *rules), dropped)


async def a_policy_ends_cached_flows(traffic: ComparedTraffic) -> None:
    """Deny two of the flows to a pod."""
    denied = plans.REMOTE_UDP, plans.TCP6_OVER_4
    _check_stopped(traffic, Policy(*denied, is_egress=False), set(denied))


def _check_stopped(traffic: ComparedTraffic, change: Change, stopped: set[Plan]) -> None:
    try:
        with traffic.changed(change):
            traffic.run(FOLLOWS_S)
            expect(find_broken(*traffic.observe()), stopped)
    finally:
        traffic.reopen(stopped)
