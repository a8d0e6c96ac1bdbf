"""Compiles the policies that select this host's pods into two nftables tables. Sans-IO.

The steps are in these modules of the package:

    selection ─▶ chains (each policy) ─▶ limits ─▶ chains (each pod's entry chain) ─▶ layout

A policy is translated once for each kind of traffic (such as IPv4 ingress), however many pods it
selects. Its translations are cached for as long as it selects a local pod. Pods with the same
policies share a :class:`Profile`, so the only work for each pod is to list its addresses and ports.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Final

from weftnet.base.ip import Family
from weftnet.linux.packet_filter.tables import PAIRS, SERVICES, LiveSet, Set, Table
from weftnet.policy.domains.learned import Subject
from weftnet.policy.domains.sets import DomainSets
from weftnet.policy.kernel import chains, limits
from weftnet.policy.kernel.chains import Translation
from weftnet.policy.kernel.hosts import Hosts
from weftnet.policy.kernel.layout import (
    BRIDGED,
    NAME,
    ROUTED,
    Entries,
    Tables,
    bridged_table,
    routed_table,
)
from weftnet.policy.kernel.parts import Parts, Path, Traffic
from weftnet.policy.kernel.pod_index import PodIndex, services
from weftnet.policy.kernel.selection import LocalPod, Profile, Selection, Selections
from weftnet.policy.rules.evaluator import Rules
from weftnet.policy.rules.model import Domains, Pod, Policy, Tier
from weftnet.policy.rules.nodes import denying_only_nodes

#: Name of the tables of :meth:`Compiler.trial`.
_TRIAL: Final = f"{NAME}_trial"
#: The key of a policy's translation: the kind of traffic, and whether audit mode applies.
_Use = tuple[Traffic, bool]
#: The key of an entry chain: kind of traffic, tiers in audit mode, and the ``id()`` of each policy.
_EntryKey = tuple[Traffic, frozenset[Tier], tuple[int, ...]]


@dataclass(slots=True)
class _CachedPolicy:
    """The cached translations of one policy.

    The cache is keyed by ``id(policy)``. Holding ``policy`` here keeps that ID from being reused.
    ``costs`` maps each of the policy's sets to the number of pods and namespaces examined for it.
    """

    policy: Policy
    translations: dict[_Use, Translation] = field(default_factory=dict)
    costs: dict[str, int] = field(default_factory=dict)


class Compiler:
    """A compiler that caches its translations as long as they are in use."""

    def __init__(self, pod_index: PodIndex, domains: DomainSets | None = None) -> None:
        self._pod_index = pod_index
        self.domains = domains or DomainSets()
        self._selections = Selections()
        self._hosts = Hosts({}, ())
        self._rules = Rules((), {})
        self._known: dict[int, _CachedPolicy] = {}
        #: The cached entry chains: the translations that each was built from, its name and parts.
        self._entries: dict[_EntryKey, tuple[list[tuple[Policy, Translation]], str, Parts]] = {}
        self._local_pods: list[Pod] = []
        #: Name of a policy that could not be installed → the fail-closed policy that replaces it.
        self.closed: dict[str, Policy] = {}

    def compile(
        self,
        rules: Rules,
        pods: Collection[LocalPod],
        *,
        filtered: Collection[Family] = tuple(Family),
        node_addresses: tuple[str, ...] = (),
        refused: Mapping[str, str] | None = None,
    ) -> Tables:
        """Return the tables for the pods of this host.

        ``filtered`` are the families whose bridged packets traverse the inet table. ``refused``
        has the kernel's error for each policy that it has refused. A pod that is not in the pod
        index has unknown labels, and is isolated if any policy could select it.
        """
        self._begin(rules, node_addresses)
        index = self._pod_index.pods
        self._local_pods = [index[each.key] for each in pods if each.key in index]
        selected = self._selections.select(rules, pods, index)
        profiles = dict.fromkeys(selected.values())
        selections = [selection for profile in profiles for selection in profile.selections]
        distinct = {_key(each): each for each in selections if each.is_known}
        self._admit(distinct.values(), refused or {})
        parts = {ROUTED: Parts(), BRIDGED: Parts()}
        names = {key: self._entry(key, each, parts) for key, each in distinct.items()}
        self._entries = {key: self._entries[key] for key in distinct}
        entries = _entries(selected, names, parts)
        self._pod_index.keep(
            {name for table_parts in parts.values() for name in table_parts.followed}
        )
        self.domains.set_subjects(self._subjects(pods, selected, parts[ROUTED]))
        if not selected:
            return Tables()
        enforcing = {
            profile
            for profile in profiles
            if any(selection.is_enforced for selection in profile.selections)
        }
        enforced = [pod for pod, profile in selected.items() if profile in enforcing]
        routed, bridged = (self._table(table, NAME, each) for table, each in parts.items())
        return Tables(
            routed_table(routed, entries, selected),
            bridged_table(bridged, entries, selected, enforced, filtered=filtered),
            len(selected),
            tuple(
                family for family in Family if any(traffic.family is family for traffic in entries)
            ),
        )

    def installed(self) -> list[Policy]:
        """Return the policies whose rules are in the last tables, the largest last."""
        found = (each for each in self._known.values() if str(each.policy) not in self.closed)
        ordered = sorted(
            found, key=lambda known: sum(each.rules for each in known.translations.values())
        )
        return [each.policy for each in ordered]

    def trial(self, policies: Iterable[Policy]) -> list[Table]:
        """Return tables with only these policies and no hooks, to test if the kernel takes them."""
        parts = {ROUTED: Parts(), BRIDGED: Parts()}
        for policy in policies:
            for (traffic, _), each in self._known[id(policy)].translations.items():
                parts[_table_of(traffic)].include(each.parts)
        return [self._table(table, _TRIAL, each) for table, each in parts.items()]

    def _begin(self, rules: Rules, node_addresses: tuple[str, ...]) -> None:
        """Drop the cached translations that a change of settings or host addresses has outdated."""
        if rules.modes != self._rules.modes:
            self._known = {}
        self._rules = rules
        hosts = Hosts(rules.aliases, node_addresses, rules.pod_ranges, rules.only_pods)
        if hosts == self._hosts:
            return
        self._hosts = hosts
        for known in self._known.values():
            kept = known.translations.items()
            known.translations = {use: each for use, each in kept if not each.uses_hosts}

    def _admit(self, selections: Iterable[Selection], refused: Mapping[str, str]) -> None:
        """Translate the policies in use, and put those that cannot be installed into ``closed``."""
        before, self._known = self._known, {}
        #: Family → ``id()`` of a policy → how many entry chains need each of its translations.
        uses: dict[Family, dict[int, Counter[_Use]]] = {}
        for each in selections:
            of_policies = uses.setdefault(each.traffic.family, {})
            for policy in each.policies:
                if id(policy) not in of_policies:
                    self._known.setdefault(
                        id(policy), before.get(id(policy)) or _CachedPolicy(policy)
                    )
                    of_policies[id(policy)] = Counter()
                of_policies[id(policy)][each.traffic, policy.tier in each.audited] += 1
        policies = {str(each.policy): each.policy for each in self._known.values()}
        reasons = dict(refused)
        for family in Family:
            sizes = [
                (known.policy, self._size(known, counts))
                for ident, counts in uses.get(family, {}).items()
                if str((known := self._known[ident]).policy) not in reasons
            ]
            reasons |= limits.over_limits(sizes, len(self._pod_index.pods))
        self.closed = {
            name: limits.closed(policies[name], reason)
            for name, reason in reasons.items()
            if name in policies
        }

    def _size(self, known: _CachedPolicy, uses: Counter[_Use]) -> limits.Size:
        rules, examined = 0, 0
        sets: dict[object, int] = {}
        for use, entries in uses.items():
            if use not in known.translations:
                known.translations[use] = self._translate(known.policy, *use)
            found, table = known.translations[use], _table_of(use[0])
            rules += found.rules + len(found.steps) * (entries - 1)
            sets |= {(table, name): 0 for name in (*found.parts.local_ports, *found.parts.domains)}
            for name, (_, elements) in found.parts.sets.items():
                sets[table, name] = 0 if isinstance(elements, LiveSet) else len(elements)
            for name, (wanted, _) in found.parts.followed.items():
                if name not in known.costs:
                    left = limits.elements_max(len(self._pod_index.pods)) - examined
                    known.costs[name] = self._pod_index.cost(wanted, left) if left >= 0 else 0
                examined += known.costs[name]
                sets[table, name] = max(known.costs[name], self._pod_index.size(name))
        return limits.Size(rules, sets)

    def _translate(self, policy: Policy, traffic: Traffic, audited: bool) -> Translation:
        if traffic.path is Path.TO_NODE and not self._rules.modes.own_node:
            policy = denying_only_nodes(policy)
        rules_max = limits.RULES_MAX
        return chains.translate(policy, traffic, self._hosts, audited=audited, rules_max=rules_max)

    def _entry(self, key: _EntryKey, selection: Selection, parts: Mapping[str, Parts]) -> str:
        """Add a selection's chains and sets to ``parts``; return the name of its entry chain."""
        traffic, into = selection.traffic, parts[_table_of(selection.traffic)]
        translated: list[tuple[Policy, Translation]] = []
        for policy in selection.policies:
            audited = policy.tier in selection.audited
            if self.closed and (instead := self.closed.get(str(policy))) is not None:
                found = chains.translate(
                    instead, traffic, self._hosts, audited=audited, rules_max=1
                )
            else:
                found = self._known[id(policy)].translations[traffic, audited]
            translated.append((policy, found))
            into.include(found.parts)
        if key not in self._entries or self._entries[key][0] != translated:
            self._entries[key] = translated, *chains.entry(translated, traffic, selection.audited)
        _, name, added = self._entries[key]
        into.include(added)
        return name

    def _subjects(
        self, pods: Iterable[LocalPod], selected: Mapping[LocalPod, Profile], parts: Parts
    ) -> dict[str, Subject]:
        """Map each local pod's addresses to the pod and the ``domainNames`` peers of its rules."""
        profiles = set(selected.values()) if parts.domains else ()
        peers: dict[Profile | None, frozenset[Domains]]
        peers = {each: frozenset(self._domains_of(each)) for each in profiles}
        none = frozenset[Domains]()
        # A pod's identity is its key with its interface names, since each new sandbox gets
        # new names.
        return {
            address: Subject(
                " ".join((pod.key, *pod.ports)), peers.get(selected.get(pod), none), pod.addresses
            )
            for pod in pods
            for address in pod.addresses
        }

    def _domains_of(self, profile: Profile) -> Iterator[Domains]:
        for each in profile.selections:
            for policy in each.policies if each.is_known else ():
                if str(policy) not in self.closed:
                    use = each.traffic, policy.tier in each.audited
                    found = self._known[id(policy)].translations[use]
                    yield from (peer for peer, _ in found.parts.domains.values())

    def _table(self, table: str, name: str, parts: Parts) -> Table:
        sets: dict[str, Set] = dict(parts.sets)
        for each, (wanted, family) in parts.followed.items():
            sets[each] = self._pod_index.set_for(each, wanted, family)
        for each, (port, family) in parts.local_ports.items():
            found = (service for pod in self._local_pods for service in services(port, pod, family))
            sets[each] = SERVICES[family], frozenset(found)
        for each, (domains, family) in parts.domains.items():
            sets[each] = PAIRS[family], self.domains[domains, family]
        return Table(table, name, frozenset(parts.counters), sets, chains=parts.chains)


def _entries(
    selected: Mapping[LocalPod, Profile], names: Mapping[_EntryKey, str], parts: Mapping[str, Parts]
) -> Entries:
    """Map each pod's addresses or bridge ports to its entry chains, for each kind of traffic.

    The entry chains of pods with unknown labels are built here, and added to ``parts``.
    """
    entries: dict[Traffic, dict[str, str]] = {}

    def targets_of(profile: Profile) -> Iterator[tuple[dict[str, str], Family | None, str]]:
        """Yield each verdict map, the family of its keys (None for ports), and the entry chain."""
        for each in profile.selections:
            traffic = each.traffic
            if each.is_known:
                name = names[_key(each)]
            else:
                name, added = chains.entry_of_unknown(traffic, audited=not each.is_enforced)
                parts[_table_of(traffic)].include(added)
            family = None if traffic.path is Path.GROUPS else traffic.family
            yield entries.setdefault(traffic, {}), family, name

    targets = {each: list(targets_of(each)) for each in dict.fromkeys(selected.values())}
    for pod, profile in selected.items():
        for verdicts, family, name in targets[profile]:
            for key in pod.ports if family is None else pod.addresses_in(family):
                verdicts[key] = name
    return entries


def _key(selection: Selection) -> _EntryKey:
    return selection.traffic, selection.audited, tuple(map(id, selection.policies))


def _table_of(traffic: Traffic) -> str:
    return BRIDGED if traffic.path is Path.GROUPS else ROUTED
