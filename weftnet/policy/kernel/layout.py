"""The two nftables tables around the policies' chains: hooks, maps and fixed rules. Without I/O.

The inet table filters connections after a Service's DNAT and before SNAT. Verdict maps lead from a
local pod's address to its chains. Egress and ingress have base chains of their own, so that
"accept" for one end still leads to the other. A pod that no policy selects is not in the maps.
Bridged packets reach this table through br_netfilter. A third map is for connections to the host
itself.

The bridge table closes the other paths on one Ethernet segment. Pods under a policy exchange only
ARP and the families of their addresses with other pods and with their host. Multicast and broadcast
frames, except IGMP, reach a pod only if its policies allow their sender. While a family's bridged
packets bypass the inet table, they are dropped between these pods and others.

In IPv6 every interface also has a link-local address, which no map and no selector knows. So these
pods send and receive only with their own addresses, and with no link-local peer. Neighbour
discovery and MLD are exempt. Unlike ARP they traverse the inet table, where they are untracked.

Rules, sets and maps of a family exist only while a selected pod has an address of it.

The rules of both tables work without a running Weftnet process.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from ipaddress import IPv6Network, ip_address, ip_network
from typing import Final

import msgspec

from weftnet.base.ip import Family, Network, pack
from weftnet.host.firewall.expressions import match, payload, prefix
from weftnet.host.firewall.ruleset import MULTICAST, POLICY_FAMILIES, POLICY_TABLE
from weftnet.linux.devices import PORT as ROUTER_PORT
from weftnet.linux.packet_filter.nft import Command
from weftnet.linux.packet_filter.nft_parts import Part, without
from weftnet.policy.kernel.chains import SELF_SET
from weftnet.policy.kernel.matches import DADDR, SADDR
from weftnet.policy.kernel.parts import Path, Traffic
from weftnet.policy.kernel.selection import LocalPod
from weftnet.policy.kernel.tables import (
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

NAME: Final = POLICY_TABLE
ROUTED, BRIDGED = POLICY_FAMILIES
#: Without one of these parts of nftables, running pods get :func:`reduced` rules, and no other
#: starts under a policy.
ESSENTIAL: Final = frozenset({Part.BRIDGE, Part.FIB_INET})
#: The others are only for the log of denials.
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
#: After IPVS, which takes the packets for Services from the input hook.
_INPUT_FILTER: Final = 105
#: Just before ebtables' filter.
_BRIDGE_FILTER: Final = -201
_IIFNAME: Final[Command] = {"meta": {"key": "iifname"}}
_OIFNAME: Final[Command] = {"meta": {"key": "oifname"}}
_ACCEPT: Final[Command] = {"accept": None}
_DROP: Final[list[Command]] = [{"counter": None}, {"drop": None}]
_NOT_FROM_HOST: Final = match({"fib": {"result": "type", "flags": ["saddr"]}}, "local", "!=")
_ETHER_TYPE: Final = payload("ether", "type")
_FROM_POD, _TO_POD = (match(end, f"@{_PORTS_SET}") for end in (_IIFNAME, _OIFNAME))
_LINK_LOCAL: Final = prefix(IPv6Network("fe80::/10"))
_MULTICAST: Final = prefix(IPv6Network("ff00::/8"))
#: The unspecified, loopback and IPv4-mapped addresses.
_SPECIAL: Final = prefix(IPv6Network("::/80"))
_DISCOVERY: Final = "discovery"
_ICMPV6: Final = 58
_TO_DISCOVERY: Final[list[Command]] = [
    match({"meta": {"key": "l4proto"}}, _ICMPV6),
    {"jump": {"target": _DISCOVERY}},
]
#: Without IGMP the router would not know of a pod's groups. Like MLD, it is never routed.
_IGMP: Final[list[Command]] = [
    match(payload("ip", "protocol"), 2),
    match(payload("ip", "ttl"), 1),
    match(DADDR[Family.IPV4], prefix(MULTICAST[Family.IPV4])),
    _ACCEPT,
]

_Rule = list[Command]
#: The first chain for each address or port.
Entries = Mapping[Traffic, Mapping[str, str]]
#: A live set with its table's family, its name and its type.
ChangedSet = tuple[str, str, SetOf, LiveSet]


class Tables(msgspec.Struct, frozen=True):
    """The two tables, and the number and families of this host's pods that policies select."""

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
        """Return whether a policy selects the pod at a port, and is not only audited."""
        _, ports = self.bridged.sets.get(_PORTS_SET, _ports(()))
        return port in (ports.elements if isinstance(ports, LiveSet) else ports)

    def replace(self) -> list[Command]:
        """Return a transaction that creates both tables, replacing any that exist.

        If no policy selects a local pod, the transaction deletes the tables.
        """
        if not self.is_empty:
            return [*self.routed.replace(), *self.bridged.replace()]
        named = [{"table": {"family": family, "name": NAME}} for family in (ROUTED, BRIDGED)]
        return [{verb: table} for table in named for verb in ("add", "delete")]

    def changes(self, before: Tables) -> list[Command]:
        """Return a transaction that turns the tables ``before`` into these."""
        if self.is_empty and before.is_empty:
            return []
        if self.is_empty or before.is_empty:
            return self.replace()
        return [*self.routed.changes(before.routed), *self.bridged.changes(before.bridged)]

    def changed_sets(self) -> list[ChangedSet]:
        """Return the live sets with changes that the kernel does not have yet."""
        return [
            (table.family, name, kind, each)
            for table in self.both
            for name, (kind, each) in table.sets.items()
            if isinstance(each, LiveSet) and (each.added or each.deleted)
        ]


def reduced(commands: list[Command], missing: Collection[Part]) -> list[Command]:
    """Return a transaction for a kernel that lacks some of the ``OPTIONAL`` parts of nftables.

    Without ``fib``, the host's own packets to a pod count as relayed ones, and policies apply.
    """
    if Part.FIB_INET in missing:
        commands = [_without_match(each, _NOT_FROM_HOST) for each in commands]
    return without(commands, missing)


def _without_match(command: Command, unwanted: Command) -> Command:
    match command:
        case {"add": {"rule": {"expr": statements} as rule}} if unwanted in statements:
            return {
                "add": {"rule": rule | {"expr": [one for one in statements if one != unwanted]}}
            }
    return command


def routed_table(content: Table, entries: Entries, pods: Collection[LocalPod]) -> Table:
    """Complete the inet table for the pods that policies select."""
    sets, chains = dict(content.sets), dict(content.chains)
    known = [[match({"ct": {"key": "state"}}, ["established", "related"], "in"), _ACCEPT]]
    no_pods: list[_Rule] = []
    for family in (families := _families(entries)):
        addresses = [one for pod in pods for one in pod.addresses_in(family)]
        sets[name_in(family, SELF_SET)] = PAIRS[family], frozenset((one, one) for one in addresses)
        # two comparisons let VXLAN, and most other host traffic, skip all lookups
        around = prefix(_around(addresses))
        no_pods.append([*(match(end[family], around, "!=") for end in (SADDR, DADDR)), _ACCEPT])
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
    used = (Traffic(path, each) for each in families for path in Path if path is not Path.GROUPS)
    maps = {_map(each): (ADDRESSES[each.family], entries.get(each, {})) for each in used}
    return msgspec.structs.replace(content, sets=sets, maps=maps, chains=chains)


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
    """Complete the bridge table; ``enforced`` are those of the pods that are not only audited."""
    families = _families(entries)
    sets: dict[str, Set] = {_PORTS_SET: _ports(enforced), **content.sets}
    chains = dict(content.chains)
    forward: list[_Rule] = []
    arriving: list[_Rule] = []
    for family in families:
        own = (
            (port, one) for pod in pods for port in pod.ports for one in pod.addresses_in(family)
        )
        sets[name_in(family, _OWN_SET)] = PORT_ADDRESSES[family], frozenset(own)
        if lacking := [pod for pod in enforced if family not in pod.families]:
            sets[name := f"without-{family.nft}"] = _ports(lacking)
            drops = [[_is(family), match(end, f"@{name}"), *_DROP] for end in (_IIFNAME, _OIFNAME)]
            forward += drops
            arriving += drops[:1]
    not_ip, not_arp = (match(_ETHER_TYPE, each, "!=") for each in ("ip", "arp"))
    foreign = [not_ip, not_arp] if Family.IPV4 in families else [not_arp]
    others = foreign if Family.IPV4 in filtered else [not_arp]
    if Family.IPV4 in families and Family.IPV4 in filtered:
        forward += ([_is(Family.IPV4), *each] for each in _usual(Family.IPV4))
    if Family.IPV6 in families:
        chains |= _ipv6_chains(filtered=Family.IPV6 in filtered)
        forward.append([_is(Family.IPV6), {"goto": {"target": "forward6"}}])
        arriving.append([_is(Family.IPV6), {"goto": {"target": "input6"}}])
    forward += ([*others, end, *_DROP] for end in (_FROM_POD, _TO_POD))
    if Family.IPV4 in families:
        forward += [
            [not_ip, _ACCEPT],
            _IGMP,
            [_lookup(_OIFNAME, Traffic(Path.GROUPS, Family.IPV4))],
        ]
    chains["forward"] = _base("forward", _BRIDGE_FILTER, *forward)
    chains["input"] = _base("input", _BRIDGE_FILTER, *arriving, [*foreign, _FROM_POD, *_DROP])
    used = (Traffic(Path.GROUPS, each) for each in families)
    maps = {_map(each): (PORTS, entries.get(each, {})) for each in used}
    return msgspec.structs.replace(content, sets=sets, maps=maps, chains=chains)


def _usual(family: Family) -> Iterator[_Rule]:
    """Yield the two rules that accept nearly all frames, and leave them to the inet table."""
    yield [match(_OIFNAME, ROUTER_PORT), _ACCEPT]
    yield [_is_own(_OIFNAME, DADDR, family), _ACCEPT]


def _ipv6_chains(*, filtered: bool) -> dict[str, Chain]:
    """Return the bridge table's chains that keep pods to the addresses that policies know."""
    family = Family.IPV6
    saddr, daddr = SADDR[family], DADDR[family]
    sent = [
        _TO_DISCOVERY,
        [_is_own(_IIFNAME, SADDR, family, "!="), _FROM_POD, *_DROP],
        [match(daddr, _LINK_LOCAL), _FROM_POD, *_DROP],
    ]
    to_unknown = [match(daddr, _MULTICAST, "!="), _TO_POD, *_DROP]
    forward = [
        *sent,
        *([match(saddr, each), _TO_POD, *_DROP] for each in (_LINK_LOCAL, _SPECIAL)),
        *(_usual(family) if filtered else ([end, *_DROP] for end in (_FROM_POD, _TO_POD))),
        to_unknown,
        [_lookup(_OIFNAME, Traffic(Path.GROUPS, family))],
    ]
    # the host routes packets for any address that a pod answers for
    leaving = [
        [match(_ETHER_TYPE, family.nft, "!="), _ACCEPT],
        *_usual(family),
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
            [match(hop_limit, 255), match(kind, {"range": [135, 136]}), _ACCEPT],
            *([*on_link, match(kind, each), _ACCEPT] for each in ({"range": [130, 132]}, 143)),
        ]
    )


def _families(entries: Entries) -> list[Family]:
    return [family for family in Family if any(each.family is family for each in entries)]


def _is(family: Family) -> Command:
    return match(_ETHER_TYPE, family.nft)


def _is_own(
    port: Command, end: Mapping[Family, Command], family: Family, operator: str = "=="
) -> Command:
    return match({"concat": [port, end[family]]}, f"@{name_in(family, _OWN_SET)}", operator)


def _ports(pods: Iterable[LocalPod]) -> Set:
    return PORTS, frozenset(port for pod in pods for port in pod.ports)


def _around(addresses: Collection[str]) -> Network:
    """Return the smallest network that has all the addresses, which are of one family."""
    found = list(map(pack, addresses))
    first, last = ip_address(min(found)), ip_address(max(found))
    differing_bits = (int(first) ^ int(last)).bit_length()
    return ip_network(f"{first}/{first.max_prefixlen - differing_bits}", strict=False)


def _map(traffic: Traffic) -> str:
    return name_in(traffic.family, _MAPS[traffic.path])


def _lookup(key: Command, traffic: Traffic) -> Command:
    return {"vmap": {"key": key, "data": f"@{_map(traffic)}"}}


def _chain(rules: Iterable[_Rule], hook: Command | None = None) -> Chain:
    return Chain(tuple({"expr": each} for each in rules), hook)


def _base(hook: str, priority: int, *rules: _Rule) -> Chain:
    return _chain(rules, {"type": "filter", "hook": hook, "prio": priority, "policy": "accept"})
