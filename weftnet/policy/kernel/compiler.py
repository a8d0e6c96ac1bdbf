"""All policies for the pods of this host, as two nftables tables. Without I/O.

The inet table filters connections after a Service's DNAT and before SNAT. Two verdict maps lead
from a local pod's address to its chains. A pod that no policy selects is not in the maps, and costs
two lookups for each new connection. Bridged packets reach this table through br_netfilter. A third
map is for connections to the host itself, which only rules that select Nodes can deny.

The bridge table closes the other paths between pods on one Ethernet segment. Pods under a policy
exchange only ARP and IPv4 with others. Multicast and broadcast frames reach a pod only if its
policies allow their sender. While br_netfilter is off, all traffic between these pods and others is
dropped, since it would bypass the inet table.

The rules of both tables work without a running Weftnet process.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from ipaddress import IPV4LENGTH, IPv4Network
from typing import Final

import msgspec

from weftnet.host.firewall.ruleset import POLICY_FAMILIES, POLICY_TABLE, match, payload, prefix
from weftnet.linux.devices import PORT as ROUTER_PORT
from weftnet.linux.packet_filter.nft import Command
from weftnet.policy.kernel.chains import SELF_SET, Chains, Translator
from weftnet.policy.kernel.pod_index import PodIndex
from weftnet.policy.kernel.tables import (
    ADDRESSES,
    BLOCKS,
    PORT_ADDRESSES,
    PORTS,
    SERVICES,
    Chain,
    Element,
    SetOf,
    Table,
)
from weftnet.policy.rules.evaluator import Rules
from weftnet.policy.rules.model import Direction, Pod, Policy, number_of
from weftnet.policy.rules.nodes import towards_own_node

NAME: Final = POLICY_TABLE
ROUTED, BRIDGED = POLICY_FAMILIES
GROUPS: Final = "groups"
PORTS_SET: Final = "ports"
OWN_SET: Final = "own"
TO_NODE: Final = "to-node"
_PAIRS: Final = SetOf(("ipv4_addr", "ipv4_addr"))
_FILTER: Final = -5
_BRIDGE_FILTER: Final = -200
_IIFNAME: Final[Command] = {"meta": {"key": "iifname"}}
_OIFNAME: Final[Command] = {"meta": {"key": "oifname"}}
_ACCEPT: Final[Command] = {"accept": None}
_DROP: Final[list[Command]] = [{"counter": None}, {"drop": None}]


class LocalPod(msgspec.Struct, frozen=True):
    """A pod of this host: its key, its addresses, and the host's ends of its interfaces."""

    key: str
    addresses: tuple[str, ...]
    ports: tuple[str, ...] = ()

    @property
    def namespace(self) -> str:
        """The pod's namespace."""
        return self.key.partition("/")[0]


class Tables(msgspec.Struct, frozen=True):
    """The two tables."""

    routed: Table = msgspec.field(default_factory=lambda: Table(ROUTED, NAME))
    bridged: Table = msgspec.field(default_factory=lambda: Table(BRIDGED, NAME))

    @property
    def pods(self) -> int:
        """The number of pods that policies select."""
        return len(self.bridged.sets[PORTS_SET][1]) if self.bridged.sets else 0

    @property
    def is_empty(self) -> bool:
        """True if no policy selects a pod of this host."""
        return not self.routed.chains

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
        return [
            *self.routed.changes(before.routed),
            *self.bridged.changes(before.bridged),
        ]


@dataclass(slots=True)
class _Content:
    """The content of one table, as the pods of this host need it."""

    verdicts: dict[str, dict[str, str]]
    parts: Chains = field(default_factory=Chains)

    def add(self, name: str, keys: Iterable[str], chains: Chains) -> None:
        """Map each of ``keys`` in the verdict map ``name`` to the chains, if there are any."""
        if chains.entry:
            self.verdicts[name].update(dict.fromkeys(keys, chains.entry))
            self.parts.include(chains)

    def sets(self, pod_index: PodIndex) -> dict[str, tuple[SetOf, frozenset[Element]]]:
        """Return the sets to which the chains refer."""
        parts, members, services = self.parts, pod_index.members, pod_index.services
        return {
            **{name: (ADDRESSES, members(name, each)) for name, each in parts.peers.items()},
            **{name: (BLOCKS, elements) for name, elements in parts.blocks.items()},
            **{name: (SERVICES, services(name, each)) for name, each in parts.ports.items()},
        }


_Selecting = dict[Direction, tuple[Policy, ...] | None]
_Results = dict[str, tuple[Pod | None, tuple[Policy, ...], _Selecting]]
#: The map that leads to some chains, and their policies by ``id()``.
_Key = tuple[str, tuple[int, ...]]
#: The policies are kept with their chains, so that their ``id()`` is not reused.
_Translated = dict[_Key, tuple[tuple[Policy, ...], Chains]]


class Compiler:
    """A compiler that caches its translations as long as they are in use."""

    def __init__(self, pod_index: PodIndex) -> None:
        self._pod_index = pod_index
        self._rules = Rules((), {})
        #: Namespace → the policies that may select its pods.
        self._candidates: dict[str, tuple[Policy, ...]] = {}
        self._known: _Translated = {}
        self._used: _Translated = {}
        #: Pod → its record, the candidates, and which of them select it in each direction.
        self._results: _Results = {}

    def compile(self, rules: Rules, pods: Iterable[LocalPod], *, filtered: bool = True) -> Tables:
        """Return the tables for the pods of this host.

        ``filtered`` says whether bridged packets traverse the inet table. A pod that is not in the
        index is isolated if any policy may select it.
        """
        if rules is not self._rules:
            if rules.aliases != self._rules.aliases:
                self._known = {}
            self._rules, self._candidates = rules, {}
        before, self._results = self._results, {}
        routed = _Content({name: {} for name in (*map(str, Direction), TO_NODE)})
        bridged, closed = _Content({GROUPS: {}}), list[LocalPod]()
        for pod in pods:
            selecting = self._selecting(pod, before)
            for direction, policies in selecting.items():
                if policies is not None:
                    routed.add(direction, pod.addresses, self._chains(direction, policies))
            if (policies := selecting[Direction.EGRESS]) is not None:
                routed.add(TO_NODE, pod.addresses, self._chains(TO_NODE, policies))
            if (policies := selecting[Direction.INGRESS]) is not None:
                bridged.add(GROUPS, pod.ports, self._chains(GROUPS, policies))
            if any(policies is not None for policies in selecting.values()):
                closed.append(pod)
        self._known, self._used = self._used, {}
        if not closed:
            return Tables()
        tables = Tables(
            _routed_table(routed, self._pod_index, closed),
            _bridged_table(bridged, self._pod_index, closed, filtered=filtered),
        )
        self._pod_index.keep({*tables.routed.sets, *tables.bridged.sets})
        return tables

    def _selecting(self, local: LocalPod, before: _Results) -> _Selecting:
        """Return the policies that select a pod by direction, None where there are none.

        If the labels of the pod or of its namespace are not known, but policies may select it, the
        value is an empty tuple.
        """
        rules, namespace = self._rules, local.namespace
        is_known = namespace in rules.namespaces
        if namespace not in self._candidates:
            self._candidates[namespace] = tuple(
                policy
                for policy in rules.policies
                if policy.subject.has_namespace(namespace, rules.namespaces)
                or not (is_known or policy.subject.namespace)
            )
        candidates = self._candidates[namespace]
        pod = self._pod_index.pods.get(local.key) if is_known else None
        known = before.get(local.key)
        if known is None or known[0] is not pod or known[1] is not candidates:
            known = pod, candidates, _selecting(pod, candidates)
        self._results[local.key] = known
        return known[2]

    def _chains(self, name: str, policies: tuple[Policy, ...]) -> Chains:
        """Return the chains to which the map ``name`` leads for pods under these policies."""
        key = (name, tuple(map(id, policies)))
        if key not in self._used:
            self._used[key] = self._known.get(key) or (policies, self._translate(name, policies))
        return self._used[key][1]

    def _translate(self, name: str, policies: tuple[Policy, ...]) -> Chains:
        if name == GROUPS:
            return Translator(self._rules, Direction.INGRESS, groups=True).translate(policies)
        if name != TO_NODE:
            return Translator(self._rules, Direction(name)).translate(policies)
        applicable = towards_own_node(policies)
        return (
            Translator(self._rules, Direction.EGRESS).translate(applicable)
            if applicable
            else Chains()
        )


def _selecting(pod: Pod | None, candidates: Iterable[Policy]) -> _Selecting:
    found: _Selecting = {}
    for direction in Direction:
        policies = [each for each in candidates if direction in each.rules]
        if pod is None:
            found[direction] = () if policies else None
        else:
            chosen = (each for each in policies if each.subject.pods.matches(pod.labels))
            found[direction] = tuple(chosen) or None
    return found


def _routed_table(content: _Content, pod_index: PodIndex, pods: list[LocalPod]) -> Table:
    known = _rule([match({"ct": {"key": "state"}}, ["established", "related"], "in"), _ACCEPT])
    is_local = {"fib": {"result": "type", "flags": ["saddr"]}}
    egress = {"vmap": {"key": payload("ip", "saddr"), "data": "@egress"}}
    ingress = {"vmap": {"key": payload("ip", "daddr"), "data": "@ingress"}}
    # two comparisons let VXLAN, and most other host traffic, skip all lookups
    around = prefix(_around(address for pod in pods for address in pod.addresses))
    no_pods = [match(payload("ip", end), around, "!=") for end in ("saddr", "daddr")]
    # a route lookup is slow, so do it only for packets to these pods
    to_pod = match({"concat": [payload("ip", "daddr")] * 2}, f"@{SELF_SET}")
    pairs = frozenset((address, address) for pod in pods for address in pod.addresses)
    to_node = {"vmap": {"key": payload("ip", "saddr"), "data": f"@{TO_NODE}"}}
    arriving = Chain((known, _rule([to_node])), _hook("input", _FILTER))
    return Table(
        ROUTED,
        NAME,
        frozenset(content.parts.counters),
        {SELF_SET: (_PAIRS, pairs), **content.sets(pod_index)},
        {name: (ADDRESSES, verdicts) for name, verdicts in content.verdicts.items()},
        {
            **content.parts.chains,
            **({"input": arriving} if content.verdicts[TO_NODE] else {}),
            "forward": Chain((known, _rule([egress]), _rule([ingress])), _hook("forward", _FILTER)),
            # kube-proxy in IPVS mode sends pods' packets through the output hook
            "output": Chain(
                (
                    *(_rule([*no_pods, _ACCEPT]), known, _rule([egress])),
                    _rule([to_pod, match(is_local, "local", "!="), ingress]),
                ),
                _hook("output", _FILTER),
            ),
        },
    )


def _around(addresses: Iterable[str]) -> IPv4Network:
    """Return the smallest network that has all the addresses."""
    numbers = [number_of(each) for each in addresses] or [0]
    differing_bits = (min(numbers) ^ max(numbers)).bit_length()
    return IPv4Network((numbers[0], IPV4LENGTH - differing_bits), strict=False)


def _bridged_table(
    content: _Content, pod_index: PodIndex, pods: list[LocalPod], *, filtered: bool
) -> Table:
    kind = payload("ether", "type")
    others = [match(kind, each, "!=") for each in (("ip", "arp") if filtered else ("arp",))]
    own = {"concat": [_OIFNAME, payload("ip", "daddr")]}
    ports = frozenset(port for pod in pods for port in pod.ports)
    addresses = frozenset(
        (port, address) for pod in pods for port in pod.ports for address in pod.addresses
    )
    # nearly all frames match one of these two
    usual = (match(_OIFNAME, ROUTER_PORT), match(own, f"@{OWN_SET}")) if filtered else ()
    rules = [
        *(_rule([match(kind, "ip"), each, _ACCEPT]) for each in usual),
        *(_rule([*others, match(end, f"@{PORTS_SET}"), *_DROP]) for end in (_IIFNAME, _OIFNAME)),
        _rule([match(kind, "arp"), _ACCEPT]),
        _rule([{"vmap": {"key": _OIFNAME, "data": f"@{GROUPS}"}}]),
    ]
    return Table(
        BRIDGED,
        NAME,
        frozenset(),
        {
            PORTS_SET: (PORTS, ports),
            OWN_SET: (PORT_ADDRESSES, addresses),
            **content.sets(pod_index),
        },
        {GROUPS: (PORTS, content.verdicts[GROUPS])},
        {**content.parts.chains, "forward": Chain(tuple(rules), _hook("forward", _BRIDGE_FILTER))},
    )


def _rule(statements: list[Command]) -> Command:
    return {"expr": statements}


def _hook(name: str, priority: int) -> Command:
    return {"type": "filter", "hook": name, "prio": priority, "policy": "accept"}
