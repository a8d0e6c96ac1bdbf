"""The decision which of two nodes yields if their rings were seeded separately.

A node can yield if no other peer depends on its ring: it owns the whole range, or the other owners
have adopted another ring. It replaces its own ring with the other one. Its containers keep their
addresses, which the node claims from the new owners. If both nodes can yield, the one with fewer
addresses in use does. Weave Net refuses every ring with other seeds, so after a timeout this node
yields to it.

Between two clusters neither node yields: that would join their containers into one network with
many duplicate addresses. An operator decides, as docs/design/ipam.md describes.
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import Enum
from typing import Final

from weftnet.ipam.address import Range
from weftnet.ipam.ring.ring import Ring
from weftnet.ipam.store import Entry
from weftnet.ipam.wire import RingState

#: The time that the other node has to yield.
YIELD_S: Final = 10.0
#: A peer whose ring has not been seen for this long counts as new.
_FORGET_S: Final = 60.0


class Reaction(Enum):
    """The reaction to a ring with other seeds."""

    JOIN = "we take theirs"
    WAIT = "they will take ours"
    REFUSE = "neither can"


class SeparateRings:
    """The peers seen with a separately seeded ring."""

    def __init__(self, peer: int) -> None:
        self._peer = peer
        #: Peers that have such a ring, with the first and the last time that their ring was seen.
        self._met: dict[int, tuple[float, float]] = {}

    def agreed(self, peer: int) -> None:
        """Record that a peer's ring has the same seeds as ours."""
        self._met.pop(peer, None)

    def decide(self, ours: Ring, theirs: RingState, now: float) -> Reaction:
        """Decide between two rings; both nodes come to the same result."""
        first, last = self._met.get(theirs.peer, (now, now))
        if last + _FORGET_S < now:
            first = now
        self._met[theirs.peer] = first, now
        is_late = first + YIELD_S < now
        we_can = ours.peers() <= {self._peer, *self._met}
        they_can = {entry.peer for entry in theirs.entries} <= {theirs.peer}
        if we_can and (
            not they_can
            or is_late
            or _weight(ours.universe, ours.entries) < _weight(ours.universe, theirs.entries)
        ):
            self._met.clear()
            return Reaction.JOIN
        return Reaction.WAIT if they_can and not is_late else Reaction.REFUSE


def _weight(universe: Range, entries: Sequence[Entry]) -> tuple[int, int]:
    """Return a key to compare rings: the addresses in use, then the lower name wins."""
    free = sum(entry.free for entry in entries)
    return universe.size - free, -min(entry.peer for entry in entries)
