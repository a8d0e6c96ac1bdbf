"""Bridge rules that keep isolated networks apart. Sans-IO.

A frame has no header field that names its network, so its IP or ARP addresses decide. A frame
belongs to the network of its source address. If the source is outside the allocation range, as when
a container routes for others, the frame belongs to the network of its destination. The sender's
host checks that the sender is a member of that network, and the receiver's host checks the same for
the receiver.

Terms in this file:

- A *named* address is one that belongs to an isolated network.
- An *open* frame belongs to no isolated network.
- A *member* is a bridge port on an isolated network. A *closed* port is on isolated networks only,
  and may neither send nor receive open frames.
- An *internal* network is one without outbound access.
- A *foreign address* lies in an isolated subnet, but its interface is on no isolated network.
- An *absent* subnet is a custom subnet (one outside the range) that only other hosts have.

Checking every frame would lower the rate of short connections by a fifth. So once a frame has
passed, its addresses are cached in a set, and later frames need only one lookup at each hook.

Some kernels cannot match the bridge to which a port belongs, so the rules match ports by name.

Ref: docs/protocol/packet-filter.md#isolated-networks.
"""

from __future__ import annotations

import itertools
import math
import socket
import struct
from collections.abc import Callable, Iterator
from ipaddress import IPv6Network
from typing import Final

from weftnet.base.ip import Family
from weftnet.host.firewall import network_sets as sets
from weftnet.host.firewall.advertisements import UNMANAGED_SET
from weftnet.host.firewall.chain_flows import PORTS
from weftnet.host.firewall.expressions import (
    DROP,
    IIFNAME,
    OIFNAME,
    RETURN,
    Rules,
    chain,
    goto,
    jump,
    match,
    meta,
    payload,
    saddr,
    transport_bytes,
)
from weftnet.host.firewall.network_spans import (
    Isolation,
    Spans,
    interval,
    solicited,
    span_of,
    without,
)
from weftnet.host.firewall.ruleset import LINK_LOCAL, HostRules
from weftnet.host.joined_bridges import THEIR_END
from weftnet.linux import uapi
from weftnet.linux.devices import PORT
from weftnet.linux.packet_filter.nft import Command
from weftnet.linux.packet_filter.tables import Table, name_in

#: The priority of the chains. They run after port security, and before br_netfilter applies NAT.
_PRIORITY: Final = -240
_FROM_ROUTER, _TO_ROUTER = match(IIFNAME, PORT), match(OIFNAME, PORT)
_FROM_CLOSED, _TO_CLOSED = match(IIFNAME, f"@{sets.CLOSED}"), match(OIFNAME, f"@{sets.CLOSED}")
#: The frame was sent to the host's MAC address.
_FOR_HOST: Final = meta("pkttype", "host")
# The kernel skips at most one or two VLAN tags when it looks for the IP header, but a receiver
# strips any number of tags with VLAN ID 0. Stacked tags could therefore bypass the address checks.
_ETHER_TYPE: Final = payload("ether", "type")
_TAGS: Final = {"set": [uapi.ETH_P_8021Q, uapi.ETH_P_8021AD]}
_IS_TAGGED: Final = match(_ETHER_TYPE, _TAGS)
_HAS_SECOND_TAG: Final = match({"payload": {"base": "ll", "offset": 128, "len": 16}}, _TAGS)
_IS_OTHER: Final = match(
    _ETHER_TYPE, {"set": [uapi.ETH_P_IP, uapi.ETH_P_ARP, uapi.ETH_P_IPV6]}, "!="
)
_ICMPV6: Final = (meta("protocol", "ip6"), meta("l4proto", socket.IPPROTO_ICMPV6))
_TYPE: Final = transport_bytes(0, 1)
_SOLICITATION, _ADVERTISEMENT = 135, 136
_MLD_REPORT: Final = (*_ICMPV6, match(_TYPE, {"set": [131, 132, 143]}))
#: The source address that the MLD reports of closed ports get when they leave the host. Other hosts
#: recognise such a report by this address. They deliver it to their router process, which needs it,
#: but not to containers.
_REPORTER: Final = "fe80::ffff:ffff:ffff:fffe"
_SOURCE6: Final = payload("ip6", "saddr")


class _Field:
    """Builds the nft conditions on one address field of a frame: its source or its destination."""

    def __init__(
        self, load: Command, family: Family, named: str, universe: Spans, has_custom: bool = False
    ) -> None:
        self._load, self._family = load, family
        self.is_named, self.is_unnamed = self.among(named), self.among(named, "!=")
        whole, last = universe[0], universe[0][1]
        self.in_range = match(load, interval(family, whole))
        self.off_range = match(load, interval(family, whole), "!=")
        if has_custom:
            self.in_range, self.off_range = self.among(sets.RANGES), self.among(sets.RANGES, "!=")
        #: Matches the broadcast address of the allocation range. That address may also be the
        #: broadcast address of an isolated network.
        self.is_broadcast = match(load, interval(family, (last, last)))
        self.is_not_broadcast = match(load, interval(family, (last, last)), "!=")

    def among(self, name: str, op: str = "==") -> Command:
        """Match if the field's address is in the set ``name``."""
        return match(self._load, f"@{name_in(self._family, name)}", op)

    def of(self, port: Command) -> Command:
        """Match if the field's address belongs to one of the networks that ``port`` is on."""
        name = name_in(self._family, sets.PORT_NETWORKS)
        return match({"concat": [port, self._load]}, f"@{name}")


#: One kind of frame (ip, nd, ip6 or arp): the conditions that select it, and its address fields.
_Kind = tuple[list[Command], _Field, _Field]


def isolate(rules: HostRules) -> Table:
    """Return the sets and chains for the table of the family bridge.

    The sets are left empty. :mod:`weftnet.host.firewall.network_sets` fills them.
    """
    if (isolation := rules.isolation) is None:
        return Table()
    kinds = dict(_kinds(isolation))
    bases = {
        "prerouting": _prerouting(rules, isolation),
        "input": _on_bridge(rules, IIFNAME, goto("for-host")),
        "forward": _forward(rules, isolation),
        "output": _on_bridge(rules, OIFNAME, goto("from-host")),
    }
    chains = {"new-sender": _check_and_remember(isolation, "sent", sets.SENT)}
    chains["sent"] = _sent(isolation, kinds)
    chains["for-host"] = _for_host(kinds)
    chains["received"] = _delivered("received", kinds)
    chains["from-host"] = itertools.chain(
        _to_other_hosts(isolation), _solicited_by_host(isolation), _delivered("from-host", kinds)
    )
    if isolation.absent:
        chains["to-other-hosts"] = _absent(kinds, "from", "to")
    steps: dict[str, Callable[[_Field, _Field], Rules]] = {
        "sent": _check_sender,
        "remote": _check_remote,
        "received": _check_receiver,
        "from-host": _check_hosts_receiver,
    }
    for step, check in steps.items():
        chains |= {f"{step}-{name}": check(*kind[1:]) for name, kind in kinds.items()}
    if Family.IPV6 in isolation.families:
        chains["advertised"] = _advertised(rules, isolation)
    made = {f"networks-{hook}": chain(each, hook, _PRIORITY) for hook, each in bases.items()}
    made |= {name: chain(each) for name, each in chains.items()}
    return Table(sets=sets.empty_sets(sets.BRIDGE, isolation), chains=made)


def _kinds(isolation: Isolation) -> Iterator[tuple[str, _Kind]]:
    universe = (span_of(isolation.universe),)

    def kind(protocol: str, family: Family, suffix: str = "") -> _Kind:
        spans = isolation.spans_in(family, universe)
        source, destination = (
            _Field(
                payload(protocol, each + suffix),
                family,
                sets.NAMED,
                spans,
                isolation.has_custom(family),
            )
            for each in ("saddr", "daddr")
        )
        return [meta("protocol", protocol)], source, destination

    yield "ip", kind("ip", Family.IPV4)
    if Family.IPV6 in isolation.families:
        # nft 1.0.2 cannot look up the target of a neighbour solicitation in a set. So the rules use
        # the destination instead, which is the target's solicited-node multicast group.
        ipv6, to = kind("ip6", Family.IPV6), payload("ip6", "daddr")
        is_to_group = match(to, interval(Family.IPV6, solicited(((0, 0xFFFFFFFF),))[0]))
        group = _Field(to, Family.IPV6, sets.SOLICITED, solicited(universe))
        yield "nd", ([*_discovery(isolation, _SOLICITATION), is_to_group], ipv6[1], group)
        yield "ip6", ipv6
    yield "arp", kind("arp", Family.IPV4, " ip")


def _discovery(isolation: Isolation, message: int) -> list[Command]:
    """Return the conditions for neighbour discovery whose target is a mapped address.

    A mapped address is the overlay's IPv6 prefix, followed by an IPv4 address of the range.
    """
    start = isolation.range_in(Family.IPV6).network_address.packed[:12]
    return [*_ICMPV6, match(_TYPE, message), match(transport_bytes(8, 12), f"0x{start.hex()}")]


# Hooks -------------------------------------------------------------------------------------------


def _on_bridge(rules: HostRules, port: Command, verdict: Command) -> Rules:
    yield "the node's ports", [match(port, PORTS), match(port, f"{THEIR_END}*", "!="), verdict]
    if rules.unmanaged_ports:
        yield "unmanaged ports", [match(port, f"@{UNMANAGED_SET}"), verdict]


def _remembered(isolation: Isolation, cache: str) -> Iterator[tuple[list[Command], Command, str]]:
    """Yield for each family the conditions for cacheable frames, the cache key, and the set."""
    link = [IIFNAME, payload("ether", "saddr"), {"meta": {"key": "pkttype"}}]
    for family in isolation.families:
        ends = [payload(family.nft, each) for each in ("saddr", "daddr")]
        plain = [match(_ETHER_TYPE, family.nft)]
        if family is Family.IPV6:
            plain.append(meta("l4proto", socket.IPPROTO_ICMPV6, "!="))
        key = {"concat": [*(link if cache == sets.SENT else [OIFNAME]), *ends]}
        yield plain, key, f"@{name_in(family, cache)}"


def _check_and_remember(isolation: Isolation, checks: str, cache: str) -> Rules:
    yield "all checks", [jump(checks)]
    for plain, key, name in _remembered(isolation, cache):
        yield f"add to {name}", [*plain, {"set": {"op": "add", "elem": key, "set": name}}]


def _prerouting(rules: HostRules, isolation: Isolation) -> Rules:
    for plain, key, name in _remembered(isolation, sets.SENT):
        yield f"in {name}", [*plain, match(key, name), RETURN]
    yield from _on_bridge(rules, IIFNAME, goto("new-sender"))


def _to_other_hosts(isolation: Isolation) -> Rules:
    """Yield the check of frames that leave this host, whether it bridges or routes them."""
    if isolation.absent:
        yield "custom subnets of other hosts", [_TO_ROUTER, jump("to-other-hosts")]


def _forward(rules: HostRules, isolation: Isolation) -> Rules:
    yield from _to_other_hosts(isolation)
    for plain, key, name in _remembered(isolation, sets.RECEIVED):
        checked = [match(IIFNAME, PORTS), *plain]
        yield f"no need for {name}", [_TO_ROUTER, *checked, RETURN]
        yield f"in {name}", [*checked, match(key, name), RETURN]
    unmanaged = match(IIFNAME, PORTS, "!=")
    yield "other bridges", [unmanaged, match(OIFNAME, PORTS, "!="), RETURN]
    if rules.joined:
        for name, port in (("from", IIFNAME), ("to", OIFNAME)):
            yield f"joined bridges, {name} the network", [match(port, f"{THEIR_END}*"), RETURN]
    unknown = [match(IIFNAME, f"@{UNMANAGED_SET}", "!=")] if rules.unmanaged_ports else []
    yield "ports that the node has not seen yet", [unmanaged, *unknown, jump("sent")]
    # If DNAT sends a packet back to the bridge, br_netfilter bridges it. The rules of the ip and
    # ip6 tables check such a packet, so here it is treated like one from the host.
    yield "translated by the host", [_FOR_HOST, goto("from-host")]
    if Family.IPV6 in isolation.families:
        rename = {"mangle": {"key": _SOURCE6, "value": _REPORTER}}
        # If rules may not rewrite the source, drop the report, or it would reach other hosts'
        # containers. To make up for the lost reports, this host's router subscribes to all groups.
        verdict = rename if rules.rewrites else DROP
        yield "MLD for routers", [_TO_ROUTER, *_MLD_REPORT, _FROM_CLOSED, verdict]
    yield "the receiver's host decides", [_TO_ROUTER, RETURN]
    if Family.IPV6 in isolation.families:
        yield "MLD of closed ports", [*_MLD_REPORT, _FROM_CLOSED, DROP]
        yield "MLD of other hosts' closed ports", [*_ICMPV6, match(_SOURCE6, _REPORTER), DROP]
    yield from _check_and_remember(isolation, "received", sets.RECEIVED)


# Senders -----------------------------------------------------------------------------------------


def _sent(isolation: Isolation, kinds: dict[str, _Kind]) -> Rules:
    """Yield the checks of a frame before the bridge learns its source."""
    mac = payload("ether", "saddr")
    not_own = match({"concat": [IIFNAME, mac]}, f"@{sets.PORT_MACS}", "!=")
    yield "a member's MAC", [not_own, match(mac, f"@{sets.MACS}"), DROP]
    yield "other EtherTypes", [_IS_OTHER, _FROM_CLOSED, DROP]
    yield from _external_to_internal(kinds, _FOR_HOST)
    for comment, statements in _absent(kinds, "from") if isolation.absent else ():
        yield comment, [_FROM_ROUTER, *statements]
    for subnet6 in isolation.subnets6.values():
        advertises = [*_ICMPV6, match(_TYPE, _ADVERTISEMENT), *_target_in(subnet6)]
        yield f"targets in {subnet6}", [*advertises, saddr(subnet6, "!="), DROP]
    for name, (conditions, source, _) in kinds.items():
        if name == "nd":
            yield "advertisements", [*_discovery(isolation, _ADVERTISEMENT), jump("advertised")]
            to_link = match(payload("ip6", "daddr"), {"prefix": {"addr": "ff00::", "len": 8}})
            yield "MLD", [*_MLD_REPORT, source.off_range, to_link, RETURN]
        yield f"{name} of other hosts", [_FROM_ROUTER, *conditions, goto(f"remote-{name}")]
        yield name, [*conditions, goto(f"sent-{name}")]
    yield "IPv6 without a prefix", [_FROM_CLOSED, DROP]


def _absent(kinds: dict[str, _Kind], *ends: str) -> Rules:
    """Yield the rules that drop frames from or to custom subnets that only other hosts have."""
    for name, (conditions, source, to) in kinds.items():
        for end in ends if name != "nd" else ():
            field = source if end == "from" else to
            yield f"{name} {end} an absent subnet", [*conditions, field.among(sets.ABSENT), DROP]


def _target_in(subnet: IPv6Network) -> Iterator[Command]:
    """Yield conditions that match a neighbour discovery target in ``subnet``, 32 bits at a time."""
    first, last = (struct.unpack("!4I", each.packed) for each in (subnet[0], subnet[-1]))
    for index in range(math.ceil(subnet.prefixlen / 32)):
        low, high = first[index], last[index]
        yield match(
            transport_bytes(8 + 4 * index, 4), {"range": [low, high]} if low < high else low
        )


def _external_to_internal(kinds: dict[str, _Kind], *for_host: Command) -> Rules:
    """Yield the rules that drop packets to an internal network from a source outside the range.

    By forging such a source, a container could send data out of an internal network. The host would
    send its replies and ICMP errors to the forged address, and would forward DNS queries that seem
    to come from that address.
    """
    for name, routable in (("ip", []), ("ip6", [saddr(LINK_LOCAL, "!=")])):
        if name in kinds:
            conditions, source, to = kinds[name]
            forged = [*conditions, source.off_range, *routable, to.among(sets.INTERNAL)]
            yield f"external {name} in an internal network", [*for_host, *forged, DROP]


def _check_sender(source: _Field, to: _Field) -> Rules:
    yield "the gateway's address", [source.among(sets.ANYCAST), DROP]
    yield "within a network", [source.of(IIFNAME), to.of(IIFNAME), RETURN]
    yield "to a router or a group", [to.off_range, source.of(IIFNAME), RETURN]
    yield "to the host", [_FOR_HOST, source.of(IIFNAME), to.is_unnamed, to.among(sets.HOST), RETURN]
    yield "out of a network", [source.is_named, DROP]
    yield "from a router", [source.off_range, to.is_named, to.of(IIFNAME), RETURN]
    yield "into a network", [source.off_range, to.is_named, DROP]
    yield "open frames", [_FROM_CLOSED, DROP]
    yield from _check_open_for_host(source, to)


def _check_remote(source: _Field, to: _Field) -> Rules:
    yield "the gateway's address", [source.among(sets.ANYCAST), DROP]
    foreign = [source.among(sets.FOREIGN_RANGES), source.is_named]
    yield "within another network", [*foreign, to.is_named, DROP]
    yield "to its routers and groups", [to.off_range, *foreign, DROP]
    yield "from its routers", [source.off_range, to.among(sets.FOREIGN_RANGES), to.is_named, DROP]
    yield from _check_open_for_host(source, to)


def _check_open_for_host(source: _Field, to: _Field) -> Rules:
    yield "by the host into a network", [_FOR_HOST, *_is_intruding(source, to), DROP]
    routed = [_FOR_HOST, to.is_named, to.among(sets.HOST, "!=")]
    yield "the same from an outsider", [*routed, source.among(sets.FOREIGN_ADDRESSES), DROP]


def _is_intruding(source: _Field, to: _Field) -> list[Command]:
    # Foreign addresses are exempt. They lie in the network's subnet, so the host reaches them from
    # its own address in that network, and their replies go to that address.
    return [
        to.is_named,
        source.in_range,
        source.is_unnamed,
        source.among(sets.FOREIGN_ADDRESSES, "!="),
    ]


def _advertised(rules: HostRules, isolation: Isolation) -> Rules:
    """Yield rules that require a neighbour advertisement's target and source to share a network.

    Other rules have already checked the source. These rules protect the neighbour caches that
    several networks can reach, such as the host's. nft 1.0.2 cannot look up the target in a set, so
    there is one rule for each network of this host.
    """
    gateways = sorted(map(int, rules.anycast))
    subnets = filter(None, map(isolation.subnet_of, rules.host_addresses))
    spans = sorted({span for subnet in subnets for span in isolation.subnets[subnet]})
    parts = (part for each in spans for part in without(each, gateways))
    for first, last in (*parts, *zip(gateways, gateways, strict=True)):
        target = match(transport_bytes(20, 4), {"range": [first, last]} if first < last else first)
        (mapped,) = isolation.spans_in(Family.IPV6, ((first, last),))
        is_other = match(_SOURCE6, interval(Family.IPV6, mapped), "!=")
        yield f"targets from {first:08x}", [*_ICMPV6, target, is_other, DROP]


# Receivers ---------------------------------------------------------------------------------------


def _for_host(kinds: dict[str, _Kind]) -> Rules:
    yield "stacked VLAN tags", [_IS_TAGGED, _HAS_SECOND_TAG, DROP]
    yield "checked before NAT", [_FOR_HOST, RETURN]
    # Frames to 01:80:c2:00:00:0X skip the prerouting hook, so check their sender here.
    yield "link-local groups", [jump("sent")]
    yield from _external_to_internal(kinds)
    for name, (conditions, source, to) in kinds.items():
        intrudes = [*conditions, *_is_intruding(source, to), to.is_not_broadcast]
        yield f"{name} to the host in a network", [*intrudes, DROP]


def _solicited_by_host(isolation: Isolation) -> Rules:
    """Yield the rule that lets the host's neighbour solicitations into custom IPv6 subnets.

    When the host forwards a packet, it solicits from its link-local address, which is not a named
    address. In a custom subnet, the solicited-node group is not a named address either. So the
    frame would count as open, and be dropped at a closed port.
    """
    if isolation.subnets6:
        group = _Field(payload("ip6", "daddr"), Family.IPV6, sets.SOLICITED, ((0, 0),))
        solicits = [*_ICMPV6, match(_TYPE, _SOLICITATION), saddr(LINK_LOCAL)]
        yield "solicitations for a member", [*solicits, group.of(OIFNAME), RETURN]


def _delivered(step: str, kinds: dict[str, _Kind]) -> Rules:
    yield "other EtherTypes", [_IS_OTHER, match(OIFNAME, f"@{sets.PORTS}"), DROP]
    for name, (conditions, _, _) in kinds.items():
        yield name, [*conditions, goto(f"{step}-{name}")]
    yield "IPv6 without a prefix", [_TO_CLOSED, DROP]


def _check_receiver(source: _Field, to: _Field) -> Rules:
    yield "open frames of Weave Net", [_FROM_ROUTER, to.in_range, to.is_unnamed, _TO_CLOSED, DROP]
    yield "from a member", [source.of(OIFNAME), RETURN]
    yield "from a router", [source.off_range, to.is_named, to.of(OIFNAME), RETURN]
    yield from _check_open(source, to)


def _check_hosts_receiver(source: _Field, to: _Field) -> Rules:
    yield "the gateway's address", [_TO_ROUTER, source.among(sets.ANYCAST), DROP]
    yield "the receiver's host decides", [_TO_ROUTER, RETURN]
    yield "to a member", [to.is_named, to.of(OIFNAME), RETURN]
    yield "to a group", [to.off_range, source.of(OIFNAME), RETURN]
    yield from _check_open(source, to)


def _check_open(source: _Field, to: _Field) -> Rules:
    """Yield the rules for a frame that belongs to none of its receiver's isolated networks.

    A frame from a named address to an address of no isolated network may pass. If a member had sent
    it, the member's own host would have dropped it. So it must come from a peer without named
    networks, such as Weave Net, whose containers may have addresses in any subnet.
    """
    yield "to a network", [to.is_named, to.is_not_broadcast, DROP]
    yield "broadcast of a network", [to.is_broadcast, source.is_named, to.is_named, DROP]
    yield "to its routers and groups", [to.off_range, source.is_named, DROP]
    yield "open frames", [_TO_CLOSED, DROP]
