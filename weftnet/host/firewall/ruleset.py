"""Builds the node's ``ip`` and ``ip6`` tables from :class:`HostRules`.

The same code builds the tables of both families.

In nftables, *accept* ends only the current base chain, while *drop* is final. So these tables
cannot override another program's chain that drops forwarded packets. Such a chain needs accept
rules of its own (:mod:`weftnet.host.firewall.third_party`).

Every rule has a unique comment, which says what it is for.

Sans-IO. Ref: docs/protocol/packet-filter.md#exposed-addresses,
docs/protocol/packet-filter.md#tables; ``man 5 libnftables-json``.
"""

from __future__ import annotations

import itertools
import socket
from collections.abc import Iterator
from dataclasses import dataclass, field
from functools import partial
from ipaddress import IPv4Address, IPv6Network
from typing import Final

import msgspec

from weftnet.base.ip import Family, Interface, Network
from weftnet.host.firewall import drops, publishing
from weftnet.host.firewall.expressions import (
    ACCEPT,
    BRIDGED,
    DROP,
    ESTABLISHED,
    INVALID,
    MASQUERADE,
    MULTICAST,
    NO_FLOW,
    NOT_TO_HOST,
    NOTRACK,
    REPLY,
    RETURN,
    TCP_OR_UDP,
    TO_HOST,
    Rules,
    chain,
    daddr,
    dport,
    match,
    meta,
    payload,
    saddr,
    transport_bytes,
)
from weftnet.host.firewall.gateway import Gateway
from weftnet.host.firewall.network_sets import LOCAL, empty_sets
from weftnet.host.firewall.network_spans import Isolation
from weftnet.host.firewall.outbound import Outbound
from weftnet.host.firewall.ports import Ports, Published, Reach
from weftnet.linux.interface_names import GATEWAY_BRIDGE, HOST_PREFIX
from weftnet.linux.packet_filter.nft import Command
from weftnet.linux.packet_filter.revoked_flows import MARK as REVOKED_MARK
from weftnet.linux.packet_filter.tables import ADDRESSES, EMPTY, Element, Set, Table
from weftnet.options.common import DEFAULT_BRIDGE, DEFAULT_HTTP_PORT, DEFAULT_PORT

#: Name and families of the tables for network policy (:mod:`weftnet.policy.kernel.layout`).
POLICY_TABLE: Final = "weave_npc"
#: Name of the tables that divert DNS responses to network policy. The prefix "weave-" marks them
#: as a node's own. The table of a bridge is called "weave-BRIDGE". "domain-responses" is too long
#: for an interface name, so the names cannot clash.
DIVERSION_TABLE: Final = "weave-domain-responses"
POLICY_FAMILIES: Final = ("inet", "bridge")
#: Set of the addresses that are exposed without masquerade. No rule uses the set. It only lets the
#: node recover this information after a restart.
PLAIN_SET: Final = "exposed-without-masquerade"
#: Set of the addresses that are closed gateways. No rule uses this set either. It keeps them closed
#: if the node has lost its state file.
CLOSED_SET: Final = "closed-gateways"
#: The bridges of Docker and podman that are known by their default names.
_RUNTIME_BRIDGES: Final = ("docker0", GATEWAY_BRIDGE, "podman*", "cni-podman*")
LINK_LOCAL: Final = IPv6Network("fe80::/10")
_LINK_GROUPS: Final = IPv6Network("ff02::/16")
#: The ICMPv6 types of MLD queries, neighbour solicitations and neighbour advertisements.
_DISCOVERY: Final = (130, 135, 136)
# The priorities of the node's chains differ from those of the kernel's own hooks, such as iptables'
# tables. With equal priorities, the order of registration would decide which runs first.
# Ref: linux/netfilter_ipv4.h.
_SRCNAT: Final = 100
_DSTNAT: Final = -100
#: After kube-proxy's DNAT, and after the hooks of IPVS.
_AFTER_SERVICES: Final = -97
_CONNTRACK: Final = -200
#: Just before the tables "filter" and "raw"; the latter comes before connection tracking.
_FILTER: Final = -1
_RAW: Final = -301
#: Just after the table "mangle", where the operator sets marks.
GUARD_PRIORITY: Final = -149
#: After any filter of the operator.
_AFTER_FILTERS: Final = 10_001
#: The mark of a new connection to a guarded port (see :class:`Published`). CNI's portmap and
#: kube-proxy do not use this bit.
_GUARDED_MARK: Final = 0x1000


class Exposed(msgspec.Struct, frozen=True):
    """An address of the bridge, which connects its subnet to the host and beyond.

    Unless ``is_open`` is true, it is a closed gateway (:mod:`weftnet.host.firewall.outbound`).
    """

    address: Interface
    masquerade: bool = True
    is_open: bool = True


@dataclass(frozen=True, slots=True)  # unlike with a Struct, mypy checks the fields of replace()
class HostRules:
    """The desired state of a bridge's packet filter.

    - ``no_masq_local``: true if packets to the containers in ``ports`` are not masqueraded.
    - ``no_masq_cidrs``: the destinations to which exposed subnets are not masqueraded.
    - ``control_ports``: TCP ports of the HTTP API on 127.0.0.1.
    - ``router_port``: the port of the mesh and the data path. VXLAN uses the next port.
    - ``other_routers``: address and port of each neighbour whose port is not ``router_port``.
    - ``pods_to_router``: true if containers may reach the ports of routers.
    - ``expect_npc``: true if a network policy controller decides about packets to containers.
    - ``docker_bridge``: name of Docker's bridge, "" for none.
    - ``docker_driver``: whether the node is a network driver for Docker.
    - ``has_docker``: whether that driver has found Docker, and so may publish guarded ports (see
      :class:`Published`).
    - ``has_prefix``: true if the network has an IPv6 prefix.
    - ``ranges``: the address range of the network, and its IPv6 prefix.
    - ``strict``: the families in which the node has added accept rules for the bridge to a
      third-party chain that drops packets. The node's table then drops the unsolicited packets to
      the overlay that this chain would have dropped.
    - ``foreign_nat``: the families in which another program has a NAT chain.
    - ``mac``: the bridge's MAC address, "" if it is not known.
    - ``joined``: other bridges of this host that are joined to the overlay's bridge. The programs
      that own them, such as Docker, must not masquerade packets between these bridges.
    - ``unmanaged_ports``: ports of the bridge that the node did not create.
    - ``uplinks``: those unmanaged ports that lead to hosts.
    - ``ports``: the containers on the bridge.
    - ``published``: ports of the host that are forwarded to containers. If two entries have the
      same host port, the first one applies.
    - ``services_first``: true if kube-proxy's rules take precedence over the published ports.
    - ``port_security``: see :mod:`weftnet.host.firewall.port_security`.
    - ``revoked_flows``: true if packets of revoked flows are rejected; see
      :mod:`weftnet.linux.packet_filter.revoked_flows`.
    - ``untracked``: the families in which VXLAN datagrams are not tracked; see
      :mod:`weftnet.host.firewall.firewall`.
    - ``outbound``: see :mod:`weftnet.host.firewall.outbound`.
    - ``isolation``: the isolated networks of all hosts, None if there are none.
    - ``rewrites``: false if rules may not write to a packet, as in a user namespace.
    - ``isolated_bridges``: the bridges that container runtimes name in their isolation rules.
    - ``network_addresses``: the host's own addresses in the isolated networks.
    - ``anycast``: the isolated networks' gateway addresses that every host has, in IPv4 form.
    """

    bridge: str = DEFAULT_BRIDGE
    exposed: tuple[Exposed, ...] = ()
    no_masq_local: bool = False
    no_masq_cidrs: tuple[Network, ...] = ()
    control_ports: tuple[int, ...] = (DEFAULT_HTTP_PORT,)
    router_port: int = DEFAULT_PORT
    other_routers: tuple[tuple[str, int], ...] = ()
    pods_to_router: bool = False
    expect_npc: bool = False
    docker_bridge: str = ""
    docker_driver: bool = False
    has_docker: bool = False
    has_prefix: bool = False
    ranges: tuple[Network, ...] = ()
    strict: frozenset[Family] = frozenset()
    foreign_nat: frozenset[Family] = frozenset()
    mac: str = ""
    joined: tuple[str, ...] = ()
    unmanaged_ports: tuple[str, ...] = ()
    uplinks: tuple[str, ...] = ()
    ports: Ports = field(default_factory=dict)
    published: tuple[Published, ...] = ()
    services_first: bool = False
    port_security: bool = False
    revoked_flows: bool = False
    untracked: frozenset[Family] = frozenset()
    outbound: tuple[Network, ...] = ()
    isolation: Isolation | None = None
    rewrites: bool = True
    isolated_bridges: frozenset[str] = frozenset()
    network_addresses: tuple[Interface, ...] = ()
    anycast: tuple[IPv4Address, ...] = ()

    @property
    def host_addresses(self) -> tuple[Interface, ...]:
        """The host's own addresses on the bridge."""
        return (*(each.address for each in self.exposed), *self.network_addresses)

    def gateway(self, family: Family) -> Gateway | None:
        """Return the rules for isolated networks, if a family has any."""
        if self.isolation is None or family not in self.isolation.families:
            return None
        exposed = {each.address: each.masquerade for each in self.exposed}
        closed = [each.address for each in self.exposed if not each.is_open]
        return Gateway(self.isolation, family, self.bridge, self.host_addresses, exposed, closed)

    @property
    def table(self) -> str:
        """The name of the node's tables, which no other program uses."""
        return table_name(self.bridge)

    @property
    def with_ipv6(self) -> bool:
        """True if the network has a prefix, or the host is exposed by IPv6."""
        return self.has_prefix or bool(_networks(self, Family.IPV6))

    @property
    def networks(self) -> tuple[Network, ...]:
        """The networks in which containers are known to have addresses."""
        used = {each.network for port in self.ports.values() for each in port.addresses}
        return tuple({*self.ranges, *used, *(each.address.network for each in self.exposed)})

    @property
    def has_unrouted_ipv6(self) -> bool:
        """True if containers have IPv6 addresses, but the host has no IPv6 route to the bridge.

        Only an overlay with an IPv6 prefix is considered.
        """
        routed = {each.network for each in self.network_addresses}
        addresses = (
            address for port in self.ports.values() for address in port.addresses_in(Family.IPV6)
        )
        has_mapped = self.has_prefix and any(each.network not in routed for each in addresses)
        return has_mapped and not _networks(self, Family.IPV6)


def dns_table_name(bridge: str) -> str:
    """Return the name of the tables that redirect port 53."""
    return f"{table_name(bridge)}_dns"


def table_name(bridge: str) -> str:
    """Return the name of the tables for a bridge: ``weave`` for the default one."""
    return bridge if bridge == DEFAULT_BRIDGE else f"weave-{bridge}"


def table(rules: HostRules, family: Family = Family.IPV4) -> Table:
    """Return the table of a family. :mod:`weftnet.host.firewall.network_sets` fills some sets."""
    exposed = [each for each in rules.exposed if Family.of(each.address) is family]
    addresses: dict[str, frozenset[Element]] = {
        LOCAL: EMPTY,
        PLAIN_SET: frozenset(str(each.address.ip) for each in exposed if not each.masquerade),
        CLOSED_SET: frozenset(str(each.address.ip) for each in exposed if not each.is_open),
    }
    sets: dict[str, Set] = {name: (ADDRESSES[family], each) for name, each in addresses.items()}
    sets |= empty_sets(family.nft, rules.isolation) | drops.SETS
    chains = {
        name: chain(content, hook, priority, kind)
        for name, hook, kind, priority, content in _chains(rules, family)
    }
    return Table(family.nft, rules.table, sets=sets, chains=chains)


# Chains ------------------------------------------------------------------------------------------


def _chains(rules: HostRules, family: Family) -> Iterator[tuple[str, str, str, int, Rules]]:
    """Yield name, hook, type, priority and rules of each chain."""
    published = publishing.in_family(rules.published, family)
    if rules.mac and family in rules.foreign_nat and (family is Family.IPV4 or rules.with_ipv6):
        for name, hook in (("bridged-in", "prerouting"), ("bridged-out", "postrouting")):
            yield name, hook, "nat", _CONNTRACK + 1, _bridged(rules, family, hook)
    for name, priority, content in (
        ("joined", _SRCNAT - 1, list(_from_joined(rules, family))),
        # The first source NAT that matches wins, so run after the operator's NAT chains.
        ("postrouting", _SRCNAT + 1, list(_postrouting(rules, family))),
    ):
        # Add a NAT chain only if it translates something. Even an empty NAT chain makes the kernel
        # create a NAT binding for every new connection of the family. Besides, a kernel may lack
        # IPv6 NAT, which many networks do not need.
        if any(statements[-1].keys() & {"snat", "masquerade"} for _, statements in content):
            yield name, "postrouting", "nat", priority, iter(content)
    yield "forward", "forward", "filter", _FILTER, _forward(rules, family)
    yield "input", "input", "filter", _FILTER, _input(rules, family)
    if rules.joined and not rules.pods_to_router:
        yield "spoofed", "prerouting", "filter", _FILTER, _spoofed(rules)
    if published:
        # A container may also be on a network of its runtime, which publishes the same ports. Our
        # rules must come before the runtime's, because the container sends its replies by its
        # default route, which goes through the overlay. But a pod must not capture a Service that
        # uses an address of the host.
        priority = _AFTER_SERVICES if rules.services_first else _DSTNAT - 1
        for name, hook in (("published", "prerouting"), ("published-local", "output")):
            yield name, hook, "nat", priority, publishing.destination_nat(published, family, hook)
    if any(each.reach is Reach.ALL for each in published):
        loopback = publishing.protect_loopback(rules.bridge, family)
        yield "loopback", "prerouting", "filter", _RAW, loopback
    if hidden := [each.host_ip for each in published if each.reach is Reach.FROM_HOST]:
        yield "proxied", "prerouting", "filter", _RAW, publishing.protect_proxied(hidden)
    if guarded := [each.address for each in published if each.is_guarded]:
        swap = partial(publishing.swap_mark, guarded)
        yield "guard", "forward", "filter", GUARD_PRIORITY, swap(0, _GUARDED_MARK)
        yield "unguard", "forward", "filter", _AFTER_FILTERS, swap(_GUARDED_MARK, 0)
    if rules.revoked_flows:
        # Reject before NAT, because the reset for a bridged packet is sent back untranslated.
        for name, hook in (("revoked", "prerouting"), ("revoked-local", "output")):
            yield name, hook, "filter", _CONNTRACK + 1, _revoked(family)
    if transit := list(_transit(rules, family)):
        yield "transit", "prerouting", "filter", _RAW, iter(transit)
    if family in rules.untracked:
        yield "arriving", "prerouting", "filter", _RAW, _arriving(rules, family)
        yield "leaving", "output", "filter", _RAW, _leaving(rules, family)


def _bridged(rules: HostRules, family: Family, hook: str) -> Rules:
    """Yield the rule that keeps the host's NAT rules from translating bridged frames.

    The frames must pass the host's chains, for the operator's denies and for the replies of
    Services. An accept would not stop a later NAT chain. But the kernel translates each end of a
    connection only once, so the rule pre-empts that chain by translating the address to itself.

    Packets for Services and published ports are sent to the host, and do not match.
    """
    if hook == "prerouting":
        to_others = [match(payload("ether", "daddr"), rules.mac, "!="), NOT_TO_HOST]
        same = {"dnat": {"addr": payload(family.nft, "daddr")}}
        yield "bridged destinations stay", [meta("iifname", rules.bridge), *to_others, same]
    else:
        same = {"snat": {"addr": payload(family.nft, "saddr")}}
        yield "bridged sources stay", [meta("oifname", rules.bridge), *BRIDGED, same]


def _postrouting(rules: HostRules, family: Family) -> Rules:
    masqueraded, gateway = _masqueraded(rules, family), rules.gateway(family)
    published, outbound = publishing.in_family(rules.published, family), _outbound(rules, family)
    yield from publishing.source_nat(published, family, outbound, gateway)
    if masqueraded or (gateway and rules.exposed):
        yield "bridged packets keep their source", [*BRIDGED, RETURN]
    if gateway:
        yield from gateway.postrouting()
    yield from outbound.postrouting()
    if rules.no_masq_local:
        is_local = match(payload(family.nft, "daddr"), f"@{LOCAL}")
        yield "no masquerade to local containers", [is_local, RETURN]
    yield from _unmasqueraded(rules, family, RETURN)
    for inside in masqueraded:
        yield f"multicast from {inside}", [saddr(inside), daddr(MULTICAST[family]), RETURN]
        yield f"masquerade to {inside}", [saddr(inside, "!="), daddr(inside), MASQUERADE]
        yield f"masquerade from {inside}", [saddr(inside), daddr(inside, "!="), MASQUERADE]


def _exemptions(rules: HostRules, family: Family) -> Iterator[tuple[Network, Network]]:
    """Yield each pair of an exposed subnet and a destination to which it is not masqueraded."""
    outside = [each for each in rules.no_masq_cidrs if Family.of(each) is family]
    return itertools.product(_outbound(rules, family).exposed, outside)


def _unmasqueraded(rules: HostRules, family: Family, verdict: Command) -> Rules:
    leaving = [meta("iifname", rules.bridge), meta("oifname", rules.bridge, "!=")]
    for inside, outside in _exemptions(rules, family):
        yield f"{inside} to {outside}", [*leaving, saddr(inside), daddr(outside), verdict]


def _transit(rules: HostRules, family: Family) -> Rules:
    """Yield the rules for packets from ``no_masq_cidrs`` to the containers of other hosts.

    Such a container sends through its own host, so this host sees only one direction. Conntrack
    would take a reply for a new connection, which is masqueraded, or for an invalid packet, which
    kube-proxy drops.
    """
    own = (each.ip for each in rules.host_addresses if Family.of(each) is family)
    is_remote = [match(payload(family.nft, "daddr"), f"@{LOCAL}", "!=")]
    is_remote += (daddr(each, "!=") for each in own)
    for inside, outside in _exemptions(rules, family):
        arriving = [meta("iifname", rules.bridge, "!="), saddr(outside), saddr(inside, "!=")]
        yield f"{outside} to {inside}", [*arriving, daddr(inside), *is_remote, NOTRACK]


def _revoked(family: Family) -> Rules:
    """Yield the rules that reject revoked flows.

    Resets and ICMP errors may pass, so that both ends learn that the flow has ended.
    """
    # A packet without a conntrack entry has no ct mark. It would not match the rule "other flows",
    # and would be rejected.
    yield "no flow", [NO_FLOW, ACCEPT]
    yield "other flows", [match({"ct": {"key": "mark"}}, REVOKED_MARK, "!="), ACCEPT]
    yield "ICMP errors", [match({"ct": {"key": "state"}}, "related", "in"), ACCEPT]
    yield "resets", [match(payload("tcp", "flags"), "rst", "in"), ACCEPT]
    yield "revoked TCP", [meta("l4proto", socket.IPPROTO_TCP), {"reject": {"type": "tcp reset"}}]
    icmp = "icmp" if family is Family.IPV4 else "icmpv6"
    yield "other revoked flows", [{"reject": {"type": icmp, "expr": "port-unreachable"}}]
    yield "revoked flows, if the kernel cannot reject", [DROP]


def _from_joined(rules: HostRules, family: Family) -> Rules:
    """Yield the rules that keep other programs from masquerading packets of joined bridges.

    They pre-empt a later chain, such as Docker's, as :func:`_bridged` does.
    """
    if not rules.joined:
        return
    source = {"snat": {"addr": payload(family.nft, "saddr")}}
    into = meta("oifname", rules.bridge)
    if gateway := rules.gateway(family):
        yield from gateway.from_joined()
    for inside in _masqueraded(rules, family):
        yield (
            f"masquerade to {inside} all the same",
            [saddr(inside, "!="), daddr(inside), RETURN],
        )
    yield "joined bridges keep their sources", [into, source]


def _forward(rules: HostRules, family: Family) -> Rules:
    into, out_of = meta("oifname", rules.bridge), meta("iifname", rules.bridge)
    # Leave IPv6 to the network policy controller only if the overlay has IPv6.
    is_delegated = rules.expect_npc and (family is Family.IPV4 or rules.with_ipv6)
    if gateway := rules.gateway(family):
        yield from gateway.translated()
    if gateway or not is_delegated:
        # Most packets end here, so this rule is early. The rules below for routers and for Docker
        # could not match these packets anyway.
        yield "overlay to overlay", [out_of, into, ACCEPT]
    yield from _to_other_routers(rules, family)
    of_runtimes = {*_RUNTIME_BRIDGES, *_container_bridges(rules), *rules.isolated_bridges}
    of_runtimes.discard(rules.bridge)
    if gateway:
        yield from gateway.forward(of_runtimes)
    outbound = _outbound(rules, family)
    yield from outbound.forward(of_runtimes)
    if rules.docker_bridge and rules.docker_bridge != rules.bridge:
        yield "docker to overlay", [meta("iifname", rules.docker_bridge), into, DROP]
    if not is_delegated:
        for network in outbound.exposed:
            yield f"exposed {network}", [into, daddr(network), ACCEPT]
    yield from _unmasqueraded(rules, family, ACCEPT)
    elsewhere = meta("oifname", rules.bridge, "!=")
    not_named = [gateway.not_from_named] if gateway else []
    for inside in _masqueraded(rules, family):
        leaving = [out_of, elsewhere, saddr(inside), *not_named]
        yield f"untranslatable from {inside}", [INVALID, *leaving, DROP]
    yield "overlay to elsewhere", [out_of, elsewhere, ACCEPT]
    yield "answers to overlay", [into, ESTABLISHED, ACCEPT]
    if family in rules.strict and not is_delegated:
        yield "what the host's policy drops", [into, DROP]


def _to_other_routers(rules: HostRules, family: Family) -> Rules:
    """Yield the rules that keep containers from the routers of other hosts.

    Masquerade would give the containers' packets this host's address, which those routers trust. We
    cannot know every address of the other hosts, so the routers' TCP and UDP port numbers are
    blocked for every destination.
    """
    if rules.pods_to_router:
        return
    ports = _router_ports(rules.router_port)
    targets = {"routers": [match(payload("th", "dport"), ports)]}
    if others := [each for each in rules.other_routers if Family.of(each[0]) is family]:
        ends = sorted({(addr, port + step) for addr, port in others for step in (0, 1)})
        pair = {"concat": [payload(family.nft, "daddr"), payload("th", "dport")]}
        listed = {"set": [{"concat": list(end)} for end in ends]}
        targets["routers on other ports"] = [match(pair, listed)]
    for bridge in dict.fromkeys((*_container_bridges(rules), *rules.joined)):
        routed = [meta("iifname", bridge), meta("oifname", bridge, "!="), TCP_OR_UDP]
        if bridge != rules.bridge:
            routed.append(meta("oifname", rules.bridge, "!="))
        for name, target in targets.items():
            yield f"{bridge} replies to ports of {name}", [*routed, *target, REPLY, ACCEPT]
            yield f"count {bridge} to {name}", [*routed, *target, drops.COUNT]
            yield f"{bridge} to {name}", [*routed, *target, DROP]


def _container_bridges(rules: HostRules) -> list[str]:
    """List the bridges that have containers.

    If the node is a Docker driver, the list ends with the bridge by which Docker gives containers
    outbound access.
    """
    names = (rules.bridge, rules.docker_bridge, GATEWAY_BRIDGE if rules.docker_driver else "")
    return list(filter(None, dict.fromkeys(names)))


def _spoofed(rules: HostRules) -> Rules:
    """Yield the rules that drop packets with a forged source from joined bridges to the router.

    The router's TCP and UDP ports cannot simply be blocked on those bridges, because a joined LAN
    may also be the underlay.
    """
    to_router = [
        TCP_OR_UDP,
        match(payload("th", "dport"), _router_ports(rules.router_port)),
        TO_HOST,
        match({"fib": {"result": "oif", "flags": ["saddr", "iif"]}}, False),
    ]
    for bridge in rules.joined:
        yield f"{bridge} to router, spoofed", [meta("iifname", bridge), *to_router, DROP]


def _router_ports(port: int) -> Command:
    return {"set": [port, port + 1]}


def _input(rules: HostRules, family: Family) -> Rules:
    yield "answers", [ESTABLISHED, ACCEPT]
    # The bridge does not process frames to certain link-local MAC addresses. They reach the host
    # directly on the container's port, and so bypass all rules for the bridge.
    yield "past the bridge", [meta("iifname", f"{HOST_PREFIX}*"), DROP]
    if gateway := rules.gateway(family):
        yield from gateway.input()
    if family is Family.IPV4:
        # route_localnet lets neighbours on the wire reach 127.0.0.1 (CVE-2020-8558)
        to_api = daddr(IPv4Address("127.0.0.1"))
        for port in rules.control_ports:
            yield (
                f"control port {port} from elsewhere",
                [to_api, dport("tcp", port), meta("iifname", "lo", "!="), DROP],
            )
    elif not rules.exposed:
        yield from _link_local(rules)
    if rules.pods_to_router:
        return
    ports = _router_ports(rules.router_port)
    for bridge in _container_bridges(rules):
        for protocol in ("tcp", "udp"):
            yield (
                f"{bridge} to router, {protocol}",
                [meta("iifname", bridge), dport(protocol, ports), DROP],
            )


def _link_local(rules: HostRules) -> Rules:
    """Yield the rules that keep containers from reaching an unexposed host by link-local IPv6.

    The bridge always has a link-local address. Neighbour discovery is still allowed, because the
    user may have put other addresses on the bridge.
    """
    out_of = meta("iifname", rules.bridge)
    discovery = match(payload("icmpv6", "type"), {"set": list(_DISCOVERY)})
    yield "neighbour discovery", [out_of, discovery, ACCEPT]
    yield "from link-local addresses", [out_of, saddr(LINK_LOCAL), DROP]
    yield "to link-local addresses", [out_of, daddr(LINK_LOCAL), DROP]
    yield "to link-local groups", [out_of, daddr(_LINK_GROUPS), DROP]


def _arriving(rules: HostRules, family: Family) -> Rules:
    # Keep tracking packets from containers, since policies and NAT need their state. Do not test
    # whether a datagram is addressed to this host, since that would cost as much as tracking it.
    outside = meta("iifname", rules.bridge, "!=")
    yield "VXLAN from routers", [*_vxlan(rules, family), outside, NOTRACK]


def _leaving(rules: HostRules, family: Family) -> Rules:
    yield "VXLAN to routers", [*_vxlan(rules, family), NOTRACK]


def _vxlan(rules: HostRules, family: Family) -> list[Command]:
    """Return conditions that match the routers' VXLAN, but not other UDP traffic to that port.

    Such other traffic is a reply to a client that happens to use the port as its source port. Over
    IPv4, VXLAN is recognised by its UDP checksum of zero. IPv6 requires a checksum, so there the
    first word of the VXLAN header is matched instead (RFC 7348, section 5).
    """
    port = dport("udp", rules.router_port + 1)
    if family is Family.IPV4:
        return [port, match(payload("udp", "checksum"), 0)]
    return [port, match(transport_bytes(8, 4), 0x08000000)]


def _networks(rules: HostRules, family: Family) -> list[Network]:
    """Return the subnets of ``rules.exposed`` in a family, each once, in the order of exposure."""
    found = dict.fromkeys(each.address.network for each in rules.exposed)
    return [each for each in found if Family.of(each) is family]


def _outbound(rules: HostRules, family: Family) -> Outbound:
    subnets = [each for each in rules.outbound if Family.of(each) is family]
    opened = {each.address.network for each in rules.exposed if each.is_open}
    gateways = [each for each in _networks(rules, family) if each not in opened]
    exposed = [each for each in _networks(rules, family) if each in opened]
    return Outbound(rules.bridge, subnets, gateways, exposed)


def _masqueraded(rules: HostRules, family: Family) -> list[Network]:
    wanted = {each.address.network for each in rules.exposed if each.masquerade}
    return [each for each in _networks(rules, family) if each in wanted]
