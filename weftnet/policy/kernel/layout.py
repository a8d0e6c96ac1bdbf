"""The fixed structure of the two nftables tables for network policy: hooks, maps, rules. Sans-IO.

The policies' own chains come from :mod:`weftnet.policy.kernel.chains`. This module adds the rules
that lead packets to them. A *selected* pod is a pod of this host that some policy selects.

The inet table filters new connections, after a Service's DNAT and before SNAT. Bridged packets
reach it through br_netfilter. Verdict maps lead from a selected pod's address to its chains: one
map for ingress, one for egress, and one for connections to the host itself. Egress and ingress have
separate base chains, so that a packet accepted for one end is still checked for the other end.

The bridge table blocks the traffic on the Ethernet segment that the inet table does not see:

- A selected pod can exchange only ARP, and IP of the families in which it has an address, with
  other pods and with its host.
- Multicast and broadcast, except IGMP, reach a selected pod only if its policies allow the sender.
- If bridged packets of a family bypass the inet table, all packets of that family between a
  selected pod and other pods are dropped.
- Every IPv6 interface also has a link-local address, which is in no map and no selector's set. So a
  selected pod may send and receive only with its assigned addresses, and never with a link-local
  peer. Neighbour discovery and MLD are exempt. Unlike ARP, these two also traverse the inet table,
  where they need an accept rule because conntrack does not track them.

A pod whose policies are all in audit mode is exempt from these restrictions.

The rules, sets and maps of a family exist only while a selected pod has an address in that family.
Both tables keep working when no Weftnet process runs.
"""

from __future__ import annotations

import socket
from collections.abc import Collection, Iterable, Iterator, Mapping
from ipaddress import IPv6Network, ip_address, ip_network
from typing import Final

import msgspec

from weftnet.base.ip import Family, Network, pack
from weftnet.host.firewall.expressions import (
    ACCEPT,
    IIFNAME,
    MULTICAST,
    OIFNAME,
    goto,
    jump,
    match,
    payload,
    prefix,
)
from weftnet.host.firewall.ruleset import POLICY_FAMILIES, POLICY_TABLE
from weftnet.linux.devices import PORT as ROUTER_PORT
from weftnet.linux.packet_filter.nft import Command
from weftnet.linux.packet_filter.nft_parts import Part, without
from weftnet.linux.packet_filter.tables import (
    ADDRESSES,
    PAIRS,
    PORT_ADDRESSES,
    PORTS,
    Chain,
    LiveSet,
    Set,
    SetOf,
    Table,
    name_in,
)
from weftnet.policy.kernel.chains import SELF_SET
from weftnet.policy.kernel.matches import DADDR, SADDR
from weftnet.policy.kernel.parts import Path, Traffic
from weftnet.policy.kernel.selection import LocalPod

NAME: Final = POLICY_TABLE
ROUTED, BRIDGED = POLICY_FAMILIES
#: The nftables features that full enforcement needs. If the kernel lacks one, running pods get
#: :func:`reduced` rules, and no new pod that a policy selects may start.
ESSENTIAL: Final = frozenset({Part.BRIDGE, Part.FIB_INET})
#: All features without which the tables can be installed. LOG and LIMIT serve only to log denials.
OPTIONAL: Final = ESSENTIAL | {Part.LOG, Part.LIMIT}
_MAPS: Final = {
    Path.INGRESS: "ingress",
    Path.EGRESS: "egress",
    Path.TO_NODE: "to-node",
    Path.GROUPS: "groups",
}
_PORTS_SET: Final = "ports"
_OWN_SET: Final = "own"
_FILTER: Final = -5
#: This priority is after IPVS, which takes the packets for Services from the input hook.
_INPUT_FILTER: Final = 105
#: This priority is just before the filter table of ebtables.
_BRIDGE_FILTER: Final = -201
_DROP: Final[list[Command]] = [{"counter": None}, {"drop": None}]
_NOT_FROM_HOST: Final = match({"fib": {"result": "type", "flags": ["saddr"]}}, "local", "!=")
_ETHER_TYPE: Final = payload("ether", "type")
_FROM_POD, _TO_POD = (match(end, f"@{_PORTS_SET}") for end in (IIFNAME, OIFNAME))
_LINK_LOCAL: Final = prefix(IPv6Network("fe80::/10"))
_MULTICAST: Final = prefix(IPv6Network("ff00::/8"))
#: The unspecified, loopback and IPv4-mapped addresses.
_SPECIAL: Final = prefix(IPv6Network("::/80"))
_DISCOVERY: Final = "discovery"
_TO_DISCOVERY: Final[list[Command]] = [
    match({"meta": {"key": "l4proto"}}, socket.IPPROTO_ICMPV6),
    jump(_DISCOVERY),
]
#: Accept IGMP, by which multicast routers learn a pod's groups. Like MLD, it is never routed.
_IGMP: Final[list[Command]] = [
    match(payload("ip", "protocol"), 2),
    match(payload("ip", "ttl"), 1),
    match(DADDR[Family.IPV4], prefix(MULTICAST[Family.IPV4])),
    ACCEPT,
]

_Rule = list[Command]
#: Kind of traffic → a pod's address or bridge port → the name of the pod's entry chain.
Entries = Mapping[Traffic, Mapping[str, str]]


class Tables(msgspec.Struct, frozen=True):
    """The inet and bridge tables, with the number and the address families of the selected pods."""

    routed: Table = msgspec.field(default_factory=lambda: Table(ROUTED, NAME))
    bridged: Table = msgspec.field(default_factory=lambda: Table(BRIDGED, NAME))
    pods: int = 0
    families: tuple[Family, ...] = ()

    @property
    def both(self) -> tuple[Table, Table]:
        """The two tables."""
        return self.routed, self.bridged

    @property
    def is_empty(self) -> bool:
        """True if no policy selects a pod of this host."""
        return not self.routed.chains

    def enforces(self, port: str) -> bool:
        """Return whether the pod at a bridge port is under a policy that is not in audit mode."""
        _, ports = self.bridged.sets.get(_PORTS_SET, _ports(()))
        return port in (ports.elements if isinstance(ports, LiveSet) else ports)


def reduced(commands: list[Command], missing: Collection[Part]) -> list[Command]:
    """Return a transaction for a kernel that lacks some of the ``OPTIONAL`` parts of nftables.

    Without ``fib``, the rules cannot distinguish the host's own packets from those that IPVS sends
    on for other clients. Policies then apply to the host's packets too.
    """
    if Part.FIB_INET in missing:
        commands = [_without_match(each, _NOT_FROM_HOST) for each in commands]
    return without(commands, missing)


def _without_match(command: Command, unwanted: Command) -> Command:
    match command:
        case {"add": {"rule": {"expr": statements} as rule}} if unwanted in statements:
            return {
                "add": {"rule": rule | {"expr": [each for each in statements if each != unwanted]}}
            }
    return command


def routed_table(content: Table, entries: Entries, pods: Collection[LocalPod]) -> Table:
    """Add base chains and verdict maps to ``content``, the policies' part of the inet table."""
    sets, chains = dict(content.sets), dict(content.chains)
    known = [[match({"ct": {"key": "state"}}, ["established", "related"], "in"), ACCEPT]]
    no_pods: list[_Rule] = []
    for family in (families := _families(entries)):
        addresses = [address for pod in pods for address in pod.addresses_in(family)]
        sets[name_in(family, SELF_SET)] = (
            PAIRS[family],
            frozenset((address, address) for address in addresses),
        )
        # two comparisons let VXLAN, and most other host traffic, skip all lookups
        around = prefix(_enclosing_network(addresses))
        no_pods.append([*(match(end[family], around, "!=") for end in (SADDR, DADDR)), ACCEPT])
    if Family.IPV4 in families:
        known.append(_IGMP)
    if Family.IPV6 in families:
        known.append(_TO_DISCOVERY)
        chains[_DISCOVERY] = _discovery()

    def lookups(path: Path, end: Mapping[Family, Command]) -> list[_Rule]:
        return [[_lookup(end[each], Traffic(path, each))] for each in families]

    ingress, egress = lookups(Path.INGRESS, DADDR), lookups(Path.EGRESS, SADDR)
    # kube-proxy in IPVS mode sends pods' packets through the output hook
    remote = ([*_is_relayed(each), *rule] for each, rule in zip(families, ingress, strict=True))
    chains["forward"] = _base("forward", _FILTER, *known, *ingress)
    chains["output"] = _base("output", _FILTER, *no_pods, *known, *remote)
    paths = {each.path for each in entries}
    if Path.EGRESS in paths:
        chains["forward-egress"] = _base("forward", _FILTER - 1, *known, *egress)
        chains["output-egress"] = _base("output", _FILTER - 1, *no_pods, *known, *egress)
    if Path.TO_NODE in paths:
        chains["input"] = _base("input", _INPUT_FILTER, *known, *lookups(Path.TO_NODE, SADDR))
    used = (
        Traffic(path, family) for family in families for path in Path if path is not Path.GROUPS
    )
    sets |= {_map(each): _verdicts(ADDRESSES[each.family], entries, each) for each in used}
    return msgspec.structs.replace(content, sets=sets, chains=chains)


def _is_relayed(family: Family) -> _Rule:
    """Return the conditions for a packet to a selected pod whose source is not this host's."""
    # a route lookup is slow, so do it only for packets to these pods
    to_pod = match({"concat": [DADDR[family]] * 2}, f"@{name_in(family, SELF_SET)}")
    return [to_pod, _NOT_FROM_HOST]


def bridged_table(
    content: Table,
    entries: Entries,
    pods: Collection[LocalPod],
    enforced: Collection[LocalPod],
    *,
    filtered: Collection[Family],
) -> Table:
    """Add base chains and verdict maps to ``content``, the policies' part of the bridge table.

    ``pods`` are all selected pods. ``enforced`` are those with a policy that is not in audit mode.
    """
    families = _families(entries)
    sets: dict[str, Set] = {_PORTS_SET: _ports(enforced), **content.sets}
    chains = dict(content.chains)
    forward: list[_Rule] = []
    arriving: list[_Rule] = []
    for family in families:
        own = (
            (port, address)
            for pod in pods
            for port in pod.ports
            for address in pod.addresses_in(family)
        )
        sets[name_in(family, _OWN_SET)] = PORT_ADDRESSES[family], frozenset(own)
        if lacking := [pod for pod in enforced if family not in pod.families]:
            sets[name := f"without-{family.nft}"] = _ports(lacking)
            drops = [[_is(family), match(end, f"@{name}"), *_DROP] for end in (IIFNAME, OIFNAME)]
            forward += drops
            arriving += drops[:1]
    not_ip, not_arp = (match(_ETHER_TYPE, each, "!=") for each in ("ip", "arp"))
    foreign = [not_ip, not_arp] if Family.IPV4 in families else [not_arp]
    others = foreign if Family.IPV4 in filtered else [not_arp]
    if Family.IPV4 in families and Family.IPV4 in filtered:
        forward += ([_is(Family.IPV4), *each] for each in _accept_unicast(Family.IPV4))
    if Family.IPV6 in families:
        chains |= _ipv6_chains(filtered=Family.IPV6 in filtered)
        forward.append([_is(Family.IPV6), goto("forward6")])
        arriving.append([_is(Family.IPV6), goto("input6")])
    forward += ([*others, end, *_DROP] for end in (_FROM_POD, _TO_POD))
    if Family.IPV4 in families:
        forward += [
            [not_ip, ACCEPT],
            _IGMP,
            [_lookup(OIFNAME, Traffic(Path.GROUPS, Family.IPV4))],
        ]
    chains["forward"] = _base("forward", _BRIDGE_FILTER, *forward)
    chains["input"] = _base("input", _BRIDGE_FILTER, *arriving, [*foreign, _FROM_POD, *_DROP])
    used = (Traffic(Path.GROUPS, each) for each in families)
    sets |= {_map(each): _verdicts(PORTS, entries, each) for each in used}
    return msgspec.structs.replace(content, sets=sets, chains=chains)


def _accept_unicast(family: Family) -> Iterator[_Rule]:
    """Yield two rules that accept unicast to the router or to a selected pod's own address.

    These are nearly all frames. The inet table filters them.
    """
    yield [match(OIFNAME, ROUTER_PORT), ACCEPT]
    yield [_is_own(OIFNAME, DADDR, family), ACCEPT]


def _ipv6_chains(*, filtered: bool) -> dict[str, Chain]:
    """Return the bridge table's IPv6 chains, which restrict pods to their assigned addresses."""
    family = Family.IPV6
    saddr, daddr = SADDR[family], DADDR[family]
    sent = [
        _TO_DISCOVERY,
        [_is_own(IIFNAME, SADDR, family, "!="), _FROM_POD, *_DROP],
        [match(daddr, _LINK_LOCAL), _FROM_POD, *_DROP],
    ]
    to_unknown = [match(daddr, _MULTICAST, "!="), _TO_POD, *_DROP]
    forward = [
        *sent,
        *([match(saddr, each), _TO_POD, *_DROP] for each in (_LINK_LOCAL, _SPECIAL)),
        *(_accept_unicast(family) if filtered else ([end, *_DROP] for end in (_FROM_POD, _TO_POD))),
        to_unknown,
        [_lookup(OIFNAME, Traffic(Path.GROUPS, family))],
    ]
    # the host would route to any address for which a pod answers a neighbour solicitation
    leaving = [
        [match(_ETHER_TYPE, family.nft, "!="), ACCEPT],
        *_accept_unicast(family),
        _TO_DISCOVERY,
        to_unknown,
    ]
    return {
        _DISCOVERY: _discovery(),
        "forward6": _chain(forward),
        "input6": _chain(sent),
        "output": _base("output", _BRIDGE_FILTER, *leaving),
    }


def _discovery() -> Chain:
    """Return the chain that accepts neighbour discovery and MLD, neither of which is routed.

    Ref: RFC 4861 §7.1; RFC 3810 §5.
    """
    kind, hop_limit = payload("icmpv6", "type"), payload("ip6", "hoplimit")
    on_link = [match(DADDR[Family.IPV6], _MULTICAST), match(hop_limit, 1)]
    return _chain(
        [
            [match(hop_limit, 255), match(kind, {"range": [135, 136]}), ACCEPT],
            *([*on_link, match(kind, each), ACCEPT] for each in ({"range": [130, 132]}, 143)),
        ]
    )


def _families(entries: Entries) -> list[Family]:
    return [family for family in Family if any(traffic.family is family for traffic in entries)]


def _is(family: Family) -> Command:
    return match(_ETHER_TYPE, family.nft)


def _is_own(
    port: Command, end: Mapping[Family, Command], family: Family, operator: str = "=="
) -> Command:
    return match({"concat": [port, end[family]]}, f"@{name_in(family, _OWN_SET)}", operator)


def _ports(pods: Iterable[LocalPod]) -> Set:
    return PORTS, frozenset(port for pod in pods for port in pod.ports)


def _enclosing_network(addresses: Collection[str]) -> Network:
    """Return the smallest network that contains all the addresses. They must be of one family."""
    found = list(map(pack, addresses))
    first, last = ip_address(min(found)), ip_address(max(found))
    differing_bits = (int(first) ^ int(last)).bit_length()
    return ip_network(f"{first}/{first.max_prefixlen - differing_bits}", strict=False)


def _map(traffic: Traffic) -> str:
    return name_in(traffic.family, _MAPS[traffic.path])


def _verdicts(key: SetOf, entries: Entries, traffic: Traffic) -> Set:
    return SetOf(key.parts, is_map=True), frozenset(entries.get(traffic, {}).items())


def _lookup(key: Command, traffic: Traffic) -> Command:
    return {"vmap": {"key": key, "data": f"@{_map(traffic)}"}}


def _chain(rules: Iterable[_Rule], hook: Command | None = None) -> Chain:
    return Chain(tuple({"expr": each} for each in rules), hook)


def _base(hook: str, priority: int, *rules: _Rule) -> Chain:
    return _chain(rules, {"type": "filter", "hook": hook, "prio": priority, "policy": "accept"})
