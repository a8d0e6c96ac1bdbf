"""The layout that a container needs for its endpoints, and their rank as its gateway.

Source of truth: docs/protocol/docker.md#routes, #published-ports.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from ipaddress import IPv4Address

from msgspec.structs import replace

from weftnet.base.address_plan import AddressPlan
from weftnet.base.ip import Address, Family
from weftnet.containers.records import Attachment
from weftnet.containers.runtimes.description import Description
from weftnet.docker.endpoint_table import Endpoint, Setup, port_of
from weftnet.docker.ports import container_ports, ipv6_forwards
from weftnet.docker.routes import Layout, Veth
from weftnet.networks.service import NetworkService


def desired_layout(
    joined: Mapping[Endpoint, Attachment], plan: AddressPlan, networks: NetworkService
) -> Layout:
    """Return the layout of a container with these endpoints; the empty one if it needs none."""
    if not any(each.has_setup for each in joined):
        return Layout()
    routed = (each for each in joined if each.setup.has_hop)
    first = min(
        routed, key=lambda one: (not one.setup.leads, not one.setup.hop, one.network), default=None
    )
    publishing = sorted(joined, key=lambda one: not one.setup.bindings)
    return Layout(
        tuple(
            _veth(each.setup, record, plan, networks, is_first=each is first)
            for each, record in joined.items()
        ),
        container_ports(publishing[0].setup.bindings),
        tuple(one.ip for each in publishing for one in joined[each].addresses if one.version == 4),
    )


def _veth(
    setup: Setup, record: Attachment, plan: AddressPlan, networks: NetworkService, *, is_first: bool
) -> Veth:
    network = networks.network_of(record.addresses[0])
    outsiders = _both_families(plan, () if network is None else network.outsiders)
    veth = Veth(record.host_ifname, record.addresses, setup.placed, frozenset(outsiders))
    if is_first and (hop := setup.link_hop) is not None:
        return replace(veth, hops=(hop,), leads=bool(setup.leads), fallback=hop)
    if not is_first or setup.hop is None:
        return veth
    fallback = plan.mapped(setup.host or setup.hop) if Family.IPV6 in plan.families else None
    hops = _both_families(plan, [setup.hop])
    return replace(veth, hops=hops, leads=setup.leads, fallback=fallback)


def _both_families(plan: AddressPlan, numbers: Collection[IPv4Address]) -> tuple[Address, ...]:
    return (*numbers, *(plan.mapped(each) for each in numbers if Family.IPV6 in plan.families))


def described(
    container: Description, endpoints: Collection[Endpoint]
) -> Iterator[tuple[Endpoint, Setup]]:
    """Yield the setups with what Docker passes to no driver: chosen ports, and priorities."""
    ours = {each.port: each for each in endpoints if each.setup.has_hop}
    ranked = sorted(container.networks.items(), key=lambda one: (-one[1].priority, one[0]))
    members = {port_of(one.endpoint): one for _, one in ranked if one.endpoint}

    def competes(port: str) -> bool:
        setup, one = ours[port].setup if port in ours else Setup(), members[port]
        return bool(one.gateway or setup.hop or (setup.link_hop and one.priority > 0))

    first = next(filter(competes, members), "")
    for port in ours.keys() & members.keys():
        setup, reserved = ours[port].setup, container.network_settings.ports
        forwards = ipv6_forwards(setup.bindings, reserved) if setup.ipv6 else ()
        yield ours[port], replace(setup, leads=port == first, forwards=forwards)
