"""This module tracks which ranges of addresses this peer owns in IPAM's ring.

Other parts of the node follow these ranges. Most changes of the ring only update a count of free
addresses. This module recognises the changes that move a boundary or change an owner, without
reading the whole ring.
"""

from __future__ import annotations

from collections.abc import Iterable

from weftnet.base.names import PeerName
from weftnet.ipam.address import Range, merge_adjacent
from weftnet.ipam.rangeset import RangeSet
from weftnet.ipam.store import IpamChange, RingEntry


class OwnedTokens:
    """The ring's tokens, each with a flag that says whether this peer owns the token's piece.

    A token is the first address of a piece, and the piece extends to the next token.
    """

    def __init__(self, ourself: PeerName, universe: Range, entries: Iterable[RingEntry]) -> None:
        self._ourself = int(ourself)
        self._universe = universe
        self._ours: dict[int, bool] = {}
        self._owned = RangeSet()
        self._record(entries)
        self._owned = RangeSet(self.ranges())

    def apply(self, change: IpamChange) -> bool:
        """Apply a durable change; return whether :meth:`ranges` may have changed."""
        moved = change.reset
        if change.reset:
            self._ours.clear()
        for token in change.tokens_gone:
            moved |= self._ours.pop(token, None) is not None
        if moved := self._record(change.entries) or moved:
            self._owned = RangeSet(self.ranges())
        return moved

    def _record(self, entries: Iterable[RingEntry]) -> bool:
        moved = False
        for entry in entries:
            ours = entry.peer == self._ourself
            if self._ours.get(entry.token) is not ours:
                self._ours[entry.token] = ours
                moved |= ours or entry.token in self._owned
        return moved

    def ranges(self) -> list[Range]:
        """List the ranges of this peer in order, adjacent ones joined."""
        if not self._ours:
            return []
        tokens = sorted(self._ours)
        start, end = self._universe
        pieces = [
            Range(token, following)
            for token, following in zip(tokens, [*tokens[1:], end], strict=True)
            if self._ours[token]
        ]
        if tokens[0] > start and self._ours[tokens[-1]]:  # the last piece wraps to the start
            pieces.insert(0, Range(start, tokens[0]))
        return merge_adjacent(pieces)
