"""The decision which of two nodes gives way that have divided the range separately.

A node can give way if no other peer depends on its division: the node owns all of the range, or the
other owners have joined another division. It replaces its own ring with the other one. Its
containers keep their addresses, and the node asks the new owners for them. If both nodes can give
way, the one with fewer addresses in use does. Weave Net refuses every other division, so after a
while this node gives way to it.

Between two clusters neither node gives way: containers of both clusters would get into one network,
in which many addresses may be in use twice. Then an operator decides, as docs/design/ipam.md says.
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import Enum
from typing import Final

from weftnet.ipam.address import Range
from weftnet.ipam.ring.ring import Ring
from weftnet.ipam.store import Entry
from weftnet.ipam.wire import RingState

#: The time that the other node has to give way.
GIVE_WAY_S: Final = 10.0
#: A peer whose ring has not been seen for so long counts as met for the first time again.
_FORGET_S: Final = 60.0


class Reaction(Enum):
    """The reaction to a ring of another division."""

    JOIN = "we take theirs"
    WAIT = "they will take ours"
    REFUSE = "neither can"


class Divisions:
    """The peers met that have another division."""

    def __init__(self, peer: int) -> None:
        self._peer = peer
        #: Peers that have another division, with the first and the last time that their ring was
        #: seen.
        self._met: dict[int, tuple[float, float]] = {}

    def agreed(self, peer: int) -> None:
        """Note that a peer has the same division as this node."""
        self._met.pop(peer, None)

    def decide(self, ours: Ring, theirs: RingState, now: float) -> Reaction:
        """Decide between two divisions; both nodes come to the same result."""
        first, last = self._met.get(theirs.peer, (now, now))
        if last + _FORGET_S < now:
            first = now
        self._met[theirs.peer] = first, now
        is_late = first + GIVE_WAY_S < now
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
    """Return a key to compare divisions: the addresses in use, then the lower name wins."""
    free = sum(entry.free for entry in entries)
    return universe.size - free, -min(entry.peer for entry in entries)
