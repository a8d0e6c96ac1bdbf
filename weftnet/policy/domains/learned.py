"""Tracks the addresses that each local pod has resolved by DNS, and may therefore reach. Sans-IO.

An *entry* records that a pod has resolved a name to an address. If the name matches a
``domainNames`` peer (a list of name patterns) in the pod's egress rules, the entry gives the pod a
*right* to reach the address.

Each pod has its own entries and its own limit, and gains nothing from another pod's queries.
Entries survive a change of the pod's policies, and end with the pod. An entry for an IPv4 address
is stored under the pod's IPv4 address, and likewise for IPv6, whichever family the response used.

Programs cache addresses far longer than the TTL allows. An entry therefore expires only when two
conditions hold: its TTL is over, and the pod has neither resolved nor used it for a minimum time.
If a pod has too many entries, idle ones are evicted before that minimum time, but never before the
end of their TTL. A pod that has reached its hard limit learns no new addresses.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Container, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Final

import msgspec

from weftnet.base.ip import Family
from weftnet.policy.domains.responses import Resolution
from weftnet.policy.rules.addresses import of_family
from weftnet.policy.rules.model import Domains

#: A record's TTL is capped at TTL_MAX_S, and GRACE_S is then added.
TTL_MAX_S, GRACE_S = 86400, 30
#: Default for how long an entry lasts after it was last resolved or used.
MINIMUM_S: Final = 3600
#: If a pod has more than ENTRIES_KEPT entries, idle ones are evicted. ENTRIES_MAX is a pod's hard
#: limit. That limit is lower while all pods together have TOTAL_MAX entries or more.
ENTRIES_KEPT, ENTRIES_MAX, TOTAL_MAX = 2000, 10_000, 50_000
#: An entry that was resolved or used within this time is not idle.
IDLE_S: Final = 60
#: If an address is still used this long after its TTL, the client evidently caches addresses. The
#: time is longer than conntrack's TIME_WAIT, so a connection that has just closed does not count.
_CACHED_S: Final = 180
#: Minimum extension of an entry's lifetime. Smaller ones are skipped, since each change is written
#: to disk.
_CHANGE_MIN_S: Final = 5

#: A ``domainNames`` peer, the address of a pod, and an address that the peer lets this pod reach.
Right = tuple[Domains, str, str]


class Subject(msgspec.Struct, frozen=True):
    """A local pod with the ``domainNames`` peers of its rules. ``identity`` is never reused."""

    identity: str
    peers: frozenset[Domains] = frozenset()
    addresses: tuple[str, ...] = ()


class Entry(msgspec.Struct, frozen=True, array_like=True):
    """A line of the journal: the pod with the address ``pod`` has resolved ``name`` to ``address``.

    The entry expires at ``until``; the value 0 records its deletion. Its TTL ends at
    ``valid_until``, and it was last resolved or used at ``seen_at``. A stored entry may lack
    these last two fields.
    """

    pod: str
    identity: str
    name: str
    address: str
    until: float
    valid_until: float | None = None
    seen_at: float | None = None


@dataclass(slots=True)
class _Pod:
    subject: Subject
    #: Name and address → ``valid_until`` and ``seen_at``.
    entries: dict[tuple[str, str], tuple[float, float]] = field(default_factory=dict)
    #: Peer and address → the number of entries that give this right.
    rights: Counter[tuple[Domains, str]] = field(default_factory=Counter)

    def peers_of(self, name: str) -> list[Domains]:
        return [peer for peer in self.subject.peers if peer.matches(name)]


class LearnedAddresses:
    """The entries of all pods.

    ``saved`` is the journal of the last run. The use of addresses was not tracked while the node
    was down, so each saved entry lasts at least ``minimum_s`` from ``now``.
    """

    def __init__(
        self, saved: Iterable[Entry] = (), now: float = 0.0, minimum_s: float = MINIMUM_S
    ) -> None:
        self._minimum_s = minimum_s
        self._started_at = now
        self._pods: dict[str, _Pod] = {}
        self._changes: dict[Right, bool] = {}
        self._unsaved: list[Entry] = []
        #: The number of entries that were evicted because their pod had too many.
        self.evicted = 0
        for each in saved:
            pod = self._pods.get(each.pod)
            if pod is None or pod.subject.identity != each.identity:
                pod = self._pods[each.pod] = _Pod(Subject(each.identity))
            pod.entries.pop((each.name, each.address), None)
            if each.until:
                pod.entries[each.name, each.address] = (
                    each.valid_until or each.until,
                    now if each.seen_at is None else each.seen_at,
                )

    def __len__(self) -> int:
        return sum(len(pod.entries) for pod in self._pods.values())

    def __iter__(self) -> Iterator[Entry]:
        for address, pod in self._pods.items():
            for key in pod.entries:
                yield self._entry(address, key)

    def set_subjects(self, subjects: Mapping[str, Subject]) -> None:
        """Set all pods of this host, by their addresses."""
        for address in self._pods.keys() | subjects.keys():
            old, subject = self._pods.get(address), subjects.get(address)
            if old is not None and old.subject == subject:
                continue
            entries = {}
            if old is not None:
                del self._pods[address]
                for peer, target in old.rights:
                    self._change((peer, address, target), is_granted=False)
                if subject is not None and subject.identity == old.subject.identity:
                    entries = old.entries
            if subject is not None:
                pod = self._pods[address] = _Pod(subject, entries)
                for name, target in entries:
                    self._count(address, pod.peers_of(name), target, 1)

    def identity_at(self, address: str) -> str:
        """Return the identity of the pod with this address; "" if there is none."""
        return self._pods[address].subject.identity if address in self._pods else ""

    def missing(self, address: str, resolution: Resolution) -> set[str]:
        """Return the addresses that the pod at ``address`` would newly learn from a response."""
        return {
            target
            for pod_address in self._learners(address, resolution)
            for target in resolution.ttls_s
            if (resolution.name, target) not in self._pods[pod_address].entries
        }

    def has_room(self, address: str, resolution: Resolution) -> bool:
        """Return whether this pod may learn another response."""
        limit = ENTRIES_MAX if len(self) < TOTAL_MAX else ENTRIES_KEPT + ENTRIES_KEPT // 4
        learners = self._learners(address, resolution)
        return all(len(self._pods[each].entries) < limit for each in learners)

    def learn(self, address: str, resolution: Resolution, now: float) -> bool:
        """Record a response to the pod at ``address``. Return whether it has added an entry."""
        name, is_new = resolution.name, False
        for each in self._learners(address, resolution):
            pod = self._pods[each]
            peers = pod.peers_of(name)
            for target, ttl_s in resolution.ttls_s.items():
                if (name, target) not in pod.entries:
                    is_new = True
                    self._count(each, peers, target, 1)
                self._extend(each, (name, target), now + min(ttl_s, TTL_MAX_S) + GRACE_S, now)
        return is_new

    def targets(self) -> set[str]:
        """Return the addresses that any pod has learned."""
        return {target for pod in self._pods.values() for _, target in pod.rights}

    def note_use(self, pairs: Container[tuple[str, str]], now: float) -> None:
        """Extend the entries that are in use. ``pairs`` are (pod address, destination address).

        If several names have resolved to one address, only the latest name is extended for each
        peer. Otherwise a busy address of a CDN would keep alive all the names that it ever had.
        """
        for address, pod in self._pods.items():
            used = (key for key in pod.entries if (address, key[1]) in pairs)
            latest = {
                (peer, target): (name, target)
                for name, target in sorted(used, key=pod.entries.__getitem__)
                for peer in pod.peers_of(name)
            }
            for key in latest.values():
                self._extend(address, key, 0, now)

    def expire(self, now: float) -> bool:
        """Delete expired entries, and evict excess idle ones. Return whether any were removed."""
        before = len(self)
        for address, pod in self._pods.items():
            for key in [key for key, times in pod.entries.items() if self._until(*times) <= now]:
                self._delete(address, *key)
            if (excess := len(pod.entries) - ENTRIES_KEPT) > 0:
                idle = sorted(
                    (seen_at - valid_until > _CACHED_S, seen_at, key)
                    for key, (valid_until, seen_at) in pod.entries.items()
                    if max(valid_until, seen_at + IDLE_S) <= now
                )
                # Entries that a client evidently caches (see _CACHED_S) are evicted only if there
                # are more than ENTRIES_KEPT of them.
                kept = min(sum(is_cached for is_cached, _, _ in idle), ENTRIES_KEPT)
                for _, _, key in idle[: min(excess, len(idle) - kept)]:
                    self._delete(address, *key)
                    self.evicted += 1
        return len(self) < before

    def names_of(self, address: str) -> dict[str, tuple[str, ...]]:
        """Map each address that the pod at ``address`` has learned to the names that led to it."""
        found: dict[str, list[str]] = {}
        for name, target in self._pods[address].entries if address in self._pods else ():
            found.setdefault(target, []).append(name)
        return {target: tuple(names) for target, names in found.items()}

    def take_changes(self) -> dict[Right, bool]:
        """Return the rights that were granted (True) or withdrawn since the last call."""
        changes, self._changes = self._changes, {}
        return changes

    def take_unsaved(self) -> list[Entry]:
        """Return the entries that were added, refreshed or deleted since the last call."""
        unsaved, self._unsaved = self._unsaved, []
        return unsaved

    def _learners(self, address: str, resolution: Resolution) -> list[str]:
        """Return the pod's addresses under which a response is stored; none if no rule matches."""
        if address not in self._pods:
            return []
        own: tuple[str, ...] = (address,)
        if resolution.family is not Family.of(address):
            own = of_family(self._pods[address].subject.addresses, resolution.family)
        return [each for each in own if self._pods[each].peers_of(resolution.name)]

    def _until(self, valid_until: float, seen_at: float) -> float:
        return max(valid_until, max(seen_at, self._started_at) + self._minimum_s)

    def _entry(self, address: str, key: tuple[str, str]) -> Entry:
        pod = self._pods[address]
        times = pod.entries[key]
        return Entry(address, pod.subject.identity, *key, self._until(*times), *times)

    def _extend(self, address: str, key: tuple[str, str], valid_until: float, now: float) -> None:
        entries = self._pods[address].entries
        known_until, seen_at = entries.get(key, (-math.inf, -math.inf))
        if max(valid_until - known_until, now - seen_at) >= _CHANGE_MIN_S:
            entries[key] = max(valid_until, known_until), now
            self._unsaved.append(self._entry(address, key))

    def _delete(self, address: str, name: str, target: str) -> None:
        pod = self._pods[address]
        del pod.entries[name, target]
        self._count(address, pod.peers_of(name), target, -1)
        self._unsaved.append(Entry(address, pod.subject.identity, name, target, 0))

    def _count(self, address: str, peers: Iterable[Domains], target: str, step: int) -> None:
        rights = self._pods[address].rights
        for peer in peers:
            before = rights[peer, target]
            rights[peer, target] += step
            if not before + step:
                del rights[peer, target]
            if not (before and before + step):
                self._change((peer, address, target), is_granted=step > 0)

    def _change(self, right: Right, *, is_granted: bool) -> None:
        if self._changes.pop(right, None) is None:  # otherwise the two changes cancel out
            self._changes[right] = is_granted
