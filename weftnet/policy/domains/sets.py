"""Turns the addresses that pods have resolved by DNS into the elements of nftables sets. Sans-IO.

There is one set for each ``domainNames`` peer of a rule and each address family. Its elements are
the pairs of pod address and destination address that the peer allows.
"""

from __future__ import annotations

import threading
from collections.abc import Mapping

from weftnet.base.ip import Family
from weftnet.linux.packet_filter.tables import LiveSet
from weftnet.policy.domains.learned import LearnedAddresses, Subject
from weftnet.policy.rules.model import Domains


class DomainSets:
    """The sets of all ``domainNames`` peers.

    The sets are changed only by the thread in which the policy service computes its tables. Any
    thread may use ``learned`` while it holds ``lock``.
    """

    def __init__(self, learned: LearnedAddresses | None = None) -> None:
        self.learned = LearnedAddresses() if learned is None else learned
        self.lock = threading.Lock()
        self._sets: dict[tuple[Domains, Family], LiveSet] = {}
        #: The addresses of the pods that are under rules with domain names.
        self.pods = frozenset[str]()
        #: The patterns of those rules.
        self.patterns = frozenset[str]()

    def __getitem__(self, key: tuple[Domains, Family]) -> LiveSet:
        return self._sets[key]

    def set_subjects(self, subjects: Mapping[str, Subject]) -> None:
        """Set all local pods by address, and keep sets for their ``domainNames`` peers."""
        with self.lock:
            self.learned.set_subjects(subjects)
        self.pods = frozenset(address for address, each in subjects.items() if each.peers)
        keys = {
            (peer, Family.of(pod)) for pod, subject in subjects.items() for peer in subject.peers
        }
        self.patterns = frozenset(pattern for peer, _ in keys for pattern in peer.patterns)
        self._sets = {key: self._sets.get(key) or LiveSet() for key in keys}
        self.update()

    def update(self) -> None:
        """Apply to the sets what was learned or forgotten since the last call."""
        with self.lock:
            changes = self.learned.take_changes()
        for (peer, pod, target), is_granted in changes.items():
            if (pairs := self._sets.get((peer, Family.of(pod)))) is not None:
                (pairs.add if is_granted else pairs.discard)((pod, target))
