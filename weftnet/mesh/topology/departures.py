"""The grace period for which a peer's DNS names and endpoints stay after it leaves the topology.

A peer that has left the topology may still be reachable for frames: while its control process
restarts, and for as long as a direct UDP path works, or the data path of an ended connection does.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

LEAVE_S: Final = 10


class Departures[Peer]:
    """The peers that have left, and whose entries have not expired yet."""

    def __init__(self) -> None:
        #: The peers that have left, each with the end of its grace period.
        self.leaving: dict[Peer, float] = {}
        #: Neighbours that have timed out, each with the time until which that is remembered. Such a
        #: peer leaves the topology only when its other neighbours have noticed too.
        self._silent: dict[Peer, float] = {}

    def timed_out(self, peer: Peer, now: float) -> None:
        """Give a peer no grace period, since its connection has timed out."""
        self._silent[peer] = now + LEAVE_S

    def expired(self, absent: set[Peer], has_path: Callable[[Peer], bool], now: float) -> set[Peer]:
        """Return those of the ``absent`` peers whose entries expire now."""
        self._silent = {peer: until for peer, until in self._silent.items() if until > now}
        ends = {peer: self.leaving.get(peer, now + LEAVE_S) for peer in absent}
        due = (peer for peer in absent if ends[peer] <= now or peer in self._silent)
        gone = {peer for peer in due if not has_path(peer)}
        self.leaving = {peer: ends[peer] for peer in absent - gone}
        return gone
