"""Implements ``weft policy matrix``: who may reach whom, and what a change would alter. Sans-IO.

The rows and columns of the matrix are *groups* of pods, either workloads or namespaces. The pods of
a group can differ in ways that matter to policies. Each such *class* of pods is evaluated
separately, and so is each address family. A cell can therefore show that only some pods of a group
are allowed, and the other pods of a group cannot hide a change.
"""

from __future__ import annotations

import functools
from array import array
from collections.abc import Collection, Hashable, Iterable, Iterator, Mapping, Sequence
from enum import StrEnum
from itertools import groupby
from typing import Final, NamedTuple

import msgspec
from msgspec.structs import replace

from weftnet.base.errors import ConfigError
from weftnet.base.ip import Family
from weftnet.policy.queries.assumptions import Assumptions
from weftnet.policy.queries.classes import AddressClasses, PodClasses, rules_of
from weftnet.policy.queries.cluster import Cluster, Member
from weftnet.policy.queries.parties import some
from weftnet.policy.queries.ports import ALL_PORTS, Ports, describe_ports, open_ports
from weftnet.policy.rules.addresses import number_of, of_family
from weftnet.policy.rules.evaluator import End
from weftnet.policy.rules.labels import IN
from weftnet.policy.rules.model import (
    Block,
    Direction,
    Domains,
    NamedPort,
    Peer,
    PodSelector,
    Policy,
    Rule,
)

#: Maximum number of rows of a matrix.
GROUPS_MAX: Final = 500
#: With more workloads than this, a matrix of all namespaces is grouped by namespace by default.
WORKLOADS_SHOWN: Final = 50
#: Maximum number of classes of pods and addresses. Time and memory grow with its square.
CLASSES_MAX: Final = 6000
#: Maximum number of pairs of groups in a list of changes.
CHANGES_MAX: Final = 10_000
OTHERS: Final = "(other namespaces)"
OUTSIDE: Final = "(outside)"
#: The numbers that :class:`PortSets` gives to the empty set and to the set of all ports.
CLOSED, OPEN = 0, 1


class PortSets:
    """Gives each distinct set of ports a small number, since the sets are slow to compare."""

    def __init__(self) -> None:
        self.sets: list[Ports] = [0, ALL_PORTS]
        self._numbers = {0: CLOSED, ALL_PORTS: OPEN}
        self._common: dict[tuple[int, int], int] = {}

    def number(self, ports: Ports) -> int:
        """Return the number of a set."""
        number = self._numbers.setdefault(ports, len(self.sets))
        if number == len(self.sets):
            self.sets.append(ports)
        return number

    def common(self, one: int, other: int) -> int:
        """Return the number of the intersection of two numbered sets."""
        if min(one, other) <= OPEN:
            return max(one, other) if min(one, other) == OPEN else CLOSED
        if (one, other) not in self._common:
            self._common[one, other] = self.number(self.sets[one] & self.sets[other])
        return self._common[one, other]

    def union(self, numbers: Iterable[int]) -> int:
        """Return the number of the union of some numbered sets."""
        found = set(numbers) - {CLOSED}
        if OPEN in found or len(found) < 2:
            return min(found, default=CLOSED)
        ports = 0
        for each in found:
            ports |= self.sets[each]
        return self.number(ports)


class Reachability:
    """The ports that a cluster's policies allow between each pair of ``ends``.

    Ends are identified by their index. None stands for an end that does not exist in this cluster.

    Ends with the same policies share one row of results. Within a row, all peers that the same
    rules match share one evaluation. The evaluator therefore runs about once for each rule, not
    once for each pair.

    A connection from an end to itself is evaluated as one between two replicas.
    """

    def __init__(self, cluster: Cluster, ends: Sequence[End | None], sets: PortSets) -> None:
        self._ends = {at: end for at, end in enumerate(ends) if end is not None}
        self._length = len(ends)
        self._sets = sets
        self._pods = {at: end.pod for at, end in self._ends.items() if end.pod is not None}
        self._rules = cluster.rules(self._pods.values())
        self._addresses = {at: number_of(end.address) for at, end in self._ends.items()}
        self._by_namespace: dict[str, list[int]] = {}
        self._by_label: dict[tuple[str, str], list[int]] = {}
        for at, pod in self._pods.items():
            self._by_namespace.setdefault(pod.namespace, []).append(at)
            for label in pod.labels.items():
                self._by_label.setdefault(label, []).append(at)
        self._matched: dict[Peer, Sequence[int]] = {}
        self._egress = self._rows(Direction.EGRESS)
        self._ingress = self._rows(Direction.INGRESS)

    def from_end(self, source: int) -> tuple[Sequence[int], Sequence[int]]:
        """Return two rows of port sets by destination: one for egress, and one for ingress."""
        return self._egress[source], array("I", [row[source] for row in self._ingress])

    def _rows(self, direction: Direction) -> list[Sequence[int]]:
        selecting: dict[int, list[int]] = {at: [] for at in self._ends}
        for number, policy in enumerate(self._rules.policies):
            if direction in policy.rules:
                for at in self._matching(policy.subject):
                    selecting[at].append(number)
        rows: list[Sequence[int]] = [array("I", [CLOSED]) * self._length] * self._length
        known: dict[Hashable, Sequence[int]] = {}
        for at, numbers in selecting.items():
            policies = tuple(self._rules.policies[each] for each in numbers)
            ports = self._pods[at].ports if policies and direction is Direction.INGRESS else ()
            key = tuple(numbers), ports
            if key not in known:
                known[key] = self._row(policies, direction, self._ends[at])
            rows[at] = known[key]
        return rows

    def _row(self, policies: tuple[Policy, ...], direction: Direction, own: End) -> Sequence[int]:
        row = array("I", [OPEN]) * self._length
        if own.pod is None or not policies:
            return row
        own = replace(own, pod=replace(own.pod, name=f"{own.pod.name} (replica)"))
        rules = replace(self._rules, policies=policies)
        kinds: dict[int, list[Hashable]] = {}
        for number, rule in enumerate(
            rule for policy in policies for rule in policy.rules[direction]
        ):
            for at, kind in self._singled_out(rule, direction).items():
                kinds.setdefault(at, []).append((number, kind))
        if (ordinary_peer := next((at for at in self._ends if at not in kinds), None)) is not None:
            ports = open_ports(rules, direction, own, self._ends[ordinary_peer])[0]
            row = array("I", [self._sets.number(ports)]) * self._length
        known: dict[Hashable, int] = {}
        for at, matching in kinds.items():
            if (key := tuple(matching)) not in known:
                known[key] = self._sets.number(open_ports(rules, direction, own, self._ends[at])[0])
            row[at] = known[key]
        return row

    def _singled_out(self, rule: Rule, direction: Direction) -> dict[int, Hashable]:
        """Return the ends that a rule treats differently from the others.

        If an egress rule has named ports, each pod is mapped to its ports with those names.
        """
        found = (at for peer in rule.peers or () for at in self._matching(peer))
        names = {each.name for each in rule.ports or () if isinstance(each, NamedPort)}
        if direction is Direction.INGRESS or not names:
            return dict.fromkeys(found)
        return {
            at: at in self._pods
            and tuple(port for port in self._pods[at].ports if port.name in names)
            for at in (self._pods if rule.peers is None else found)
        }

    def _matching(self, peer: Peer) -> Sequence[int]:
        if peer not in self._matched:
            if isinstance(peer, PodSelector):
                namespaces = self._rules.namespaces
                found = [
                    at for at in self._candidates(peer) if peer.matches(self._pods[at], namespaces)
                ]
            elif isinstance(peer, Block):
                found = [at for at, address in self._addresses.items() if peer.has(address)]
            else:
                found = [at for at, end in self._ends.items() if any(map(peer.matches, end.names))]
            self._matched[peer] = found
        return self._matched[peer]

    def _candidates(self, selector: PodSelector) -> Iterable[int]:
        """Return a superset of the pods that a selector matches."""
        if selector.namespace:
            return self._by_namespace.get(selector.namespace, ())
        for each in selector.pods.requirements:
            if each.operator == IN:
                return [
                    at for value in each.values for at in self._by_label.get((each.key, value), ())
                ]
        return self._pods


class Grouping(StrEnum):
    """What each row and column of a matrix stands for."""

    WORKLOAD = "workload"
    NAMESPACE = "namespace"


class Cell(msgspec.Struct, rename="pascal", frozen=True):
    """The ports from one group to another. ``partly`` means that not all their members are alike.

    If IPv4 and IPv6 differ, ``ports`` is the union of both, and ``families`` has the ports of each.
    """

    source: str
    destination: str
    ports: str
    partly: bool = False
    families: dict[str, str] | msgspec.UnsetType = msgspec.UNSET


class Matrix(msgspec.Struct, rename="pascal", frozen=True):
    """The pairs of groups between which policies allow something."""

    by: Grouping
    groups: list[str]
    allowed: list[Cell]
    assumed: list[str]
    notes: list[str]


class Changes(msgspec.Struct, rename="pascal", frozen=True):
    """The ports that a change opens and closes."""

    by: Grouping
    groups: list[str]
    opened: list[Cell]
    closed: list[Cell]
    assumed: list[str]
    notes: list[str]


class _TooManyChangesError(ConfigError):
    """More than CHANGES_MAX pairs change."""


class _Unit(NamedTuple):
    """One class of pods or addresses in a group.

    It has an example end for each *state*: the cluster as it is, or before and after a change.
    """

    group: str
    ends: tuple[End | None, ...]


class _Cells:
    """The cells of a result, collected family by family."""

    def __init__(self, sets: PortSets, units: Mapping[Family, Sequence[_Unit]]) -> None:
        self._sets = sets
        self._text = functools.cache(lambda number: describe_ports(sets.sets[number]))
        self._groups = {
            family: {unit.group for unit in members} for family, members in units.items()
        }
        self._places = {name: at for at, name in enumerate(_groups(units))}
        #: Pair of groups → family → the set of ports, and whether only some members have them all.
        self._found: dict[tuple[str, str], dict[Family, tuple[int, bool]]] = {}

    def __len__(self) -> int:
        return len(self._found)

    def add(self, pair: tuple[str, str], family: Family, numbers: set[int]) -> None:
        """Add a cell. ``numbers`` are the distinct sets of ports between the groups' members."""
        if numbers != {CLOSED}:
            self._found.setdefault(pair, {})[family] = self._sets.union(numbers), len(numbers) > 1

    def cells(self) -> list[Cell]:
        """Return the cells, row by row."""
        places = self._places
        return list(
            map(self._cell, sorted(self._found, key=lambda p: (places[p[0]], places[p[1]])))
        )

    def _cell(self, pair: tuple[str, str]) -> Cell:
        families = (family for family, groups in self._groups.items() if groups.issuperset(pair))
        found = {each: self._found[pair].get(each, (CLOSED, False)) for each in families}
        ports = self._text(self._sets.union(number for number, _ in found.values()))
        if len(set(found.values())) == 1:
            return Cell(*pair, ports, any(partly for _, partly in found.values()))
        texts = {
            str(family): self._text(number) + " (partly)" * partly
            for family, (number, partly) in found.items()
        }
        return Cell(*pair, ports, partly=True, families=texts)


def find_matrix(
    cluster: Cluster, namespaces: Collection[str] = (), by: Grouping | None = None
) -> Matrix:
    """Return who may reach whom; with ``namespaces``, all other pods are one group.

    Raises:
        ConfigError: a namespace has no pods, or a limit is exceeded.
    """
    notes = []
    if by is None:
        pods = _pods(cluster)
        count, spaces = len({m.workload for m in pods}), len({m.pod.namespace for m in pods})
        by = Grouping.WORKLOAD
        if not namespaces and count > WORKLOADS_SHOWN and spaces > 1:
            by = Grouping.NAMESPACE
            notes.append(f"{count} workloads are summarised; name namespaces to see theirs")
    units = _units([cluster], namespaces, by)
    groups = _groups(units)
    if len(groups) > GROUPS_MAX:
        raise ConfigError(
            f"the matrix would have {len(groups)} rows, and the limit is {GROUPS_MAX}; name some "
            f"namespaces{', or use --by namespace' if by is Grouping.WORKLOAD else ''}"
        )
    sets = PortSets()
    cells = _Cells(sets, units)
    for family, ours in units.items():
        for pair, found in _pairs([cluster], ours, sets):
            cells.add(pair, family, {each for (each,) in found})
    allowed = cells.cells()
    notes += (*_differences(allowed), *_notes(cluster))
    return Matrix(by, groups, allowed, _assumed([cluster]), notes)


def find_changes(
    before: Cluster, after: Cluster, namespaces: Collection[str] = (), by: Grouping | None = None
) -> Changes:
    """Return the ports that a change opens and closes. Raise the errors of :func:`find_matrix`."""
    if by is not None:
        return _changes(before, after, namespaces, by)
    try:
        return _changes(before, after, namespaces, Grouping.WORKLOAD)
    except _TooManyChangesError:
        found = _changes(before, after, namespaces, Grouping.NAMESPACE)
    note = f"more than {CHANGES_MAX} pairs of workloads change; name namespaces to see theirs"
    return msgspec.structs.replace(found, notes=[note, *found.notes])


def _changes(before: Cluster, after: Cluster, namespaces: Collection[str], by: Grouping) -> Changes:
    units = _units([before, after], namespaces, by)
    sets = PortSets()
    without = functools.cache(lambda one, other: sets.number(sets.sets[one] & ~sets.sets[other]))
    opening, closing = _Cells(sets, units), _Cells(sets, units)
    for family, ours in units.items():
        for pair, found in _pairs([before, after], ours, sets):
            opening.add(pair, family, {without(new, old) for old, new in found})
            closing.add(pair, family, {without(old, new) for old, new in found})
            if len(opening) + len(closing) > CHANGES_MAX:
                raise _TooManyChangesError(
                    f"more than {CHANGES_MAX} pairs of {by}s change; name some namespaces"
                )
    opened, closed = opening.cells(), closing.cells()
    changed = {name for cell in (*opened, *closed) for name in (cell.source, cell.destination)}
    groups = [name for name in _groups(units) if name in changed]
    notes = [*_differences([*opened, *closed]), *_notes(after)]
    if names := some(_audited(before) - _audited(after)):
        notes.append(f"audit mode ends, so all that is denied stops passing, in: {names}")
    return Changes(by, groups, opened, closed, _assumed([before, after]), notes)


def _groups(units: Mapping[Family, Sequence[_Unit]]) -> list[str]:
    """Return the names of the groups: pods, domain names, and the outside."""
    found = {unit.group: _is_host(unit) for members in units.values() for unit in members}
    return sorted(found, key=lambda name: (found[name], name in (OTHERS, OUTSIDE), name))


def _is_host(unit: _Unit) -> bool:
    return any(end and not end.pod for end in unit.ends)


def _differences(cells: Iterable[Cell]) -> Iterator[str]:
    if pairs := some(f"{each.source} → {each.destination}" for each in cells if each.families):
        yield f"IPv4 and IPv6 differ: {pairs}"


def _pairs(
    states: Sequence[Cluster], units: Sequence[_Unit], sets: PortSets
) -> Iterator[tuple[tuple[str, str], set[tuple[int, ...]]]]:
    """Yield each pair of groups, with the distinct results between their members.

    A result is a tuple with one numbered set of ports for each state. If two states are compared,
    pairs whose rules give the same results in both are left out.
    """
    verdicts = [
        Reachability(state, [unit.ends[at] for unit in units], sets)
        for at, state in enumerate(states)
    ]
    spans, start = {}, 0
    for group, members in groupby(units, key=lambda each: each.group):
        spans[group] = slice(start, start := start + len(list(members)))
    outside = {each.group for each in units if _is_host(each)}
    for source, span in spans.items():
        if source in outside and source != OUTSIDE:  # a domain name is only a destination
            continue
        rows = [
            [row for verdict in verdicts for row in verdict.from_end(at)]
            for at in range(span.start, span.stop)
        ]
        if all(each[:2] == each[2:] for each in rows):
            continue
        for destination, columns in spans.items():
            if source in outside and destination in outside:
                continue
            found: set[tuple[int, ...]] = set()
            for each in rows:
                found.update(zip(*(row[columns] for row in each), strict=True))
            if all(each[:2] == each[2:] for each in found):
                continue
            results = {
                tuple(map(sets.common, each[::2], each[1::2], strict=False)) for each in found
            }
            yield (source, destination), results


def _pods(cluster: Cluster) -> list[Member]:
    return [each for each in cluster.members if not each.host_network]


def _units(
    states: Sequence[Cluster], namespaces: Collection[str], by: Grouping
) -> dict[Family, list[_Unit]]:
    """Return the units of each family that some pod has."""
    present = {member.pod.namespace for state in states for member in _pods(state)}
    origin = states[-1].origin
    if not present:
        raise ConfigError(f"there is no pod or workload in {origin}; a matrix needs them")
    if missing := some(set(namespaces) - present):
        raise ConfigError(f"{missing}: {origin} has no pod there; it has some in {some(present)}")
    used = {
        family
        for state in states
        for member in _pods(state)
        for family in state.families_at(member)
    }
    return {each: _units_of(each, states, namespaces, by) for each in Family if each in used}


def _units_of(
    family: Family, states: Sequence[Cluster], namespaces: Collection[str], by: Grouping
) -> list[_Unit]:
    """Return one unit for each class in each group, in the order of the groups."""
    pod_range = states[-1].pod_addresses(family)
    policies = [policy for state in states for policy in state.rules(()).policies]
    classes, addresses = PodClasses(policies), AddressClasses(rules_of(policies))
    possible = addresses.within(pod_range)
    found: dict[Hashable, _Unit] = {}
    for members in _matched(states):
        member = next(each for each in members if each is not None)
        if family not in states[-1].families_at(member):
            continue
        group = member.workload if by is Grouping.WORKLOAD else member.pod.namespace
        if namespaces and member.pod.namespace not in namespaces:
            group = OTHERS
        kinds = tuple(each and classes.of(each.pod) for each in members)
        for address in of_family(member.pod.addresses, family)[:1] or possible:
            ends = tuple(None if each is None else End(address, each.pod) for each in members)
            found.setdefault((group, kinds, addresses.of(address)), _Unit(group, ends))
        _check_classes(len(found))
    units = sorted(found.values(), key=lambda each: (each.group == OTHERS, each.group))
    hosts = addresses.outside(pod_range)
    peers = (peer for rule in rules_of(policies) for peer in rule.peers or ())
    domains = sorted(
        {pattern for peer in peers if isinstance(peer, Domains) for pattern in peer.patterns}
    )
    _check_classes(len(units) + len(hosts) * (len(domains) + 1))
    units += (
        _Unit(f"({name})", (End(address, names=(name,)),) * len(states))
        for name in domains
        for address in hosts
    )
    return units + [_Unit(OUTSIDE, (End(address),) * len(states)) for address in hosts]


def _check_classes(count: int) -> None:
    if count > CLASSES_MAX:
        raise ConfigError(
            f"the groups and policies tell more than {CLASSES_MAX} kinds of pods and addresses "
            "apart; use --by namespace, name some namespaces, or ask 'weft policy explain'"
        )


def _matched(states: Sequence[Cluster]) -> Iterator[tuple[Member | None, ...]]:
    """Yield each pod as it is in each state. A replaced pod is paired with its new template."""
    if len(states) == 1:
        yield from ((each,) for each in _pods(states[0]))
        return
    before, after = (
        {(member.pod.key, member.is_template): member for member in _pods(state)}
        for state in states
    )
    new = dict(after)
    for key, old in before.items():
        successor = key if key in after else (old.workload, True)
        new.pop(successor, None)
        yield old, after.get(successor)
    yield from ((None, each) for each in new.values())


def _assumed(states: Sequence[Cluster]) -> list[str]:
    lines = []
    for state in states:
        assumptions = Assumptions(state)
        assumptions.check_all()
        lines += assumptions.lines()
    return list(dict.fromkeys(lines))


def _audited(cluster: Cluster) -> set[str]:
    names = {each.pod.namespace for each in _pods(cluster)}
    return {each for each in names if cluster.modes.audited_tiers(cluster.namespaces.get(each, {}))}


def _notes(cluster: Cluster) -> Iterator[str]:
    if names := some(_audited(cluster)):
        yield f"in audit mode, where denied connections may still pass: {names}"
    if names := some(each.workload for each in cluster.members if each.host_network):
        yield f"in the host's network, so they count as Nodes, which are {OUTSIDE}: {names}"
    if not cluster.is_live and (names := some(_idle(cluster))):
        yield f"policies whose pods are not in {cluster.origin}, so not shown: {names}"
    yield from cluster.notes


def _idle(cluster: Cluster) -> Iterator[str]:
    """Yield the NetworkPolicies that select no pod."""
    pods: dict[str, list[Member]] = {}
    for each in _pods(cluster):
        pods.setdefault(each.pod.namespace, []).append(each)
    for policy in cluster.policies:
        ours = pods.get(policy.namespace, ())
        if policy.namespace and not any(policy.subject.matches(m.pod, {}) for m in ours):
            yield f"{policy.namespace}/{policy.name}"
