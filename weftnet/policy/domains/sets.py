"""The learned addresses as sets: pairs of pod and destination, by peer and family. Without I/O."""

from __future__ import annotations

import threading
from collections.abc import Mapping

from weftnet.base.ip import Family
from weftnet.policy.domains.learned import LearnedAddresses, Subject
from weftnet.policy.kernel.tables import LiveSet
from weftnet.policy.rules.model import Domains


class DomainSets:
    """The sets, which only the thread of a round changes. Others use ``learned`` under ``lock``."""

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
        """Set all pods of this host, by their addresses, and keep a set for each of their peers."""
        with self.lock:
            self.learned.set_subjects(subjects)
        self.pods = frozenset(address for address, each in subjects.items() if each.peers)
        keys = {(peer, Family.of(pod)) for pod, each in subjects.items() for peer in each.peers}
        self.patterns = frozenset(each for peer, _ in keys for each in peer.patterns)
        self._sets = {key: self._sets.get(key) or LiveSet() for key in keys}
        self.update()

    def update(self) -> None:
        """Apply to the sets what was learned or forgotten since the last call."""
        with self.lock:
            changes = self.learned.take_changes()
        for (peer, pod, target), is_granted in changes.items():
            if (pairs := self._sets.get((peer, Family.of(pod)))) is not None:
                (pairs.add if is_granted else pairs.discard)((pod, target))
