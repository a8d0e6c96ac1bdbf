"""Confirmations that other nodes have applied an announcement to their rules. Sans-IO.

A new pod may get the address of one that has just ended. Until another node has received the
update, it gives the new pod the permissions of the old one. So the pod's start waits for
confirmations.

A peer that fails to confirm is not waited for again until it has confirmed something. Weave Net,
hosts outside of the cluster and a node that hangs therefore delay one pod, not all.

Source of truth: docs/reference/policy.md#from-the-first-packet.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from typing import Final

import msgspec

from weftnet.base.names import PeerName

_OWED_MAX: Final = 4096


class AwaitedConfirmations:
    """The confirmations that this node waits for, by the number of its request."""

    def __init__(self) -> None:
        self._number = 0
        self._missing: dict[int, set[PeerName]] = {}
        self._silent: set[PeerName] = set()

    def begin(self, peers: Iterable[PeerName]) -> int:
        """Begin to wait for these peers; return the number of the request."""
        present = set(peers)
        self._silent &= present
        self._number += 1
        self._missing[self._number] = present - self._silent
        return self._number

    def confirmed(self, peer: PeerName, number: int) -> bool:
        """Record a peer's confirmation; return whether that request is complete."""
        self._silent.discard(peer)
        missing = self._missing.get(number)
        if missing is None:
            return False
        missing.discard(peer)
        return not missing

    def is_complete(self, number: int) -> bool:
        """Return whether all peers have confirmed a request."""
        return not self._missing[number]

    def end(self, number: int) -> set[PeerName]:
        """Stop waiting; return the peers that have not confirmed."""
        missing = self._missing.pop(number)
        self._silent |= missing
        return missing

    def cancel(self, number: int) -> None:
        """Stop waiting before the timeout; later pods still wait for the same peers."""
        del self._missing[number]


class ConfirmationRequest(msgspec.Struct, frozen=True):
    """A peer's request to confirm that the pod with these addresses is known."""

    peer: PeerName
    number: int
    addresses: tuple[str, ...]


class OwedConfirmations:
    """The confirmations that other nodes wait for.

    ``updates`` counts the announcements that have changed something. A request is due when all
    updates up to its arrival are enforced.
    """

    def __init__(self) -> None:
        self.updates = 0
        self.enforced = -1
        self._requests: deque[tuple[int, ConfirmationRequest]] = deque(maxlen=_OWED_MAX)

    def add(self, request: ConfirmationRequest) -> None:
        """Queue a request; the oldest one is dropped if the queue is full."""
        self._requests.append((self.updates, request))

    def take_due(self) -> list[ConfirmationRequest]:
        """Remove and return the requests that can be confirmed."""
        due: list[ConfirmationRequest] = []
        while self._requests and self._requests[0][0] <= self.enforced:
            due.append(self._requests.popleft()[1])
        return due
