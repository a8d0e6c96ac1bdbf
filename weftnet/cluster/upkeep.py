"""The division of the address range and the removal of dead peers in a cluster. Sans-IO.

:meth:`Upkeep.next_step` compares the ConfigMap (:mod:`cluster.book`), the Node objects and this
peer, and returns the next step. The shell carries the step out, reads both again, and asks again,
until there is no step. So a missed event or a step that failed halfway does no harm.

**Division of the address range.** The ConfigMap's field ``weft/seed`` names the peer that divides
the range: the first to write its name there. The others wait until they learn the division. Three
rules prevent a second division:

- A peer that knows the division writes its name if the field is empty or names a removed node.
- A peer that does not know the division writes its name only if no other peer could know it: none
  is listed, or all listed ones had three minutes to write their names. If a Weave Net peer is
  listed, it never writes its name, since a Weave Net peer would not write one.
- The named peer divides the range. After a restart it first waits half a minute if other peers are
  listed: it may have lost the division, which they then tell.

**Take-over of addresses.** A peer's addresses are taken over when its Node, known by its UID, has
been gone for half a minute. The same holds for an earlier peer of this host. Weave Net's lock lets
one peer do it. A peer that can be reached keeps its addresses, whatever the API says.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from typing import Final

import msgspec

from weftnet.base.timer_scale import scaled
from weftnet.cluster.book import Book, Entry
from weftnet.cluster.nodes import ClusterNode

GONE_S: Final = scaled(30.0)
#: How long to wait for a division that another peer may know.
UNKNOWN_S: Final = 180.0
#: Delay before another attempt to take over from a peer that could be reached.
SPARED_S: Final = 600.0


class Write(msgspec.Struct, frozen=True):
    """The step to write these annotations, unless another node has written since."""

    notes: Mapping[str, str | None]


class Divide(msgspec.Struct, frozen=True):
    """The step to divide the address range."""


class TakeOver(msgspec.Struct, frozen=True):
    """The step to take over a removed peer's addresses.

    Report the outcome by :meth:`Upkeep.taken` or :meth:`Upkeep.refused`.
    """

    entry: Entry


Step = Write | Divide | TakeOver


class Upkeep:
    """The decisions of one peer about its cluster.

    ``divides`` is false if the user has said how the address range is divided.
    """

    def __init__(self, peer: str, node: str, *, divides: bool = True) -> None:
        self._peer = peer
        self._node = node
        self._divides = divides
        #: Peer → time since which its Node has been gone.
        self._gone: dict[str, float] = {}
        #: Peer → time until which its addresses are left to it.
        self._spared: dict[str, float] = {}
        #: Time since which the ConfigMap names no living peer that knows the division.
        self._unknown_since: float | None = None
        #: True once this process has written its peer's name into the ConfigMap.
        self._is_chosen = False
        #: Time until which other peers may tell a division that this peer may have lost.
        self._told_until: float | None = None

    def next_step(
        self,
        book: Book,
        nodes: Mapping[str, ClusterNode],
        now: float,
        *,
        knows_division: bool,
        mtu: int = 0,
    ) -> Step | None:
        """Return the next step; None if nothing is to be done now.

        ``mtu`` is this node's MTU, 0 while it is not known; the ConfigMap then keeps the old one.

        If ``nodes`` lacks this node, the list is not to be trusted, and nothing is done.
        """
        own = nodes.get(self._node)
        if own is None:
            return None
        gone = {entry.peer: entry for entry in self._gone_peers(book, nodes.values())}
        self._gone = {peer: self._gone.get(peer, now) for peer in gone}
        if not mtu and self._peer in book.entries:
            mtu = book.entries[self._peer].mtu
        notes = dict(book.register(Entry(self._peer, self._node, own.uid, mtu)))
        if book.seed not in book.entries or book.seed in gone:
            if knows_division or self._may_divide(book, now):
                notes |= book.choose_seed(self._peer)
                self._is_chosen = True
        else:
            self._unknown_since = None
        if notes:
            return Write(notes)
        if self._divides and not knows_division and book.seed == self._peer:
            if self._told_until is None:
                may_know = not self._is_chosen and self._others(book, now)
                self._told_until = now + GONE_S if may_know else now
            return Divide() if now >= self._told_until else None
        # without the division this peer does not know a removed one's addresses and would lose them
        return self._removal(book, gone, now) if knows_division else None

    def _gone_peers(self, book: Book, nodes: Collection[ClusterNode]) -> Iterator[Entry]:
        uids, names = {one.uid for one in nodes}, {one.name for one in nodes}
        for entry in book.entries.values():
            if entry.peer == self._peer:
                continue
            lives = entry.uid in uids if entry.uid else entry.node in names
            if not lives or entry.node == self._node:
                yield entry

    def _others(self, book: Book, now: float) -> list[Entry]:
        """List the other peers, without those whose Nodes have been gone for half a minute.

        A Node that is made again has a new UID, so its peer seems gone for some seconds.
        """
        left = {peer for peer, since in self._gone.items() if now - since >= GONE_S}
        return [one for one in book.entries.values() if one.peer not in {self._peer, *left}]

    def _may_divide(self, book: Book, now: float) -> bool:
        """Return whether this peer, which does not know a division, may make one."""
        if not self._divides:
            return False
        others = self._others(book, now)
        if not others:
            return True
        if self._unknown_since is None:
            self._unknown_since = now
        return all(one.uid for one in others) and now - self._unknown_since >= UNKNOWN_S

    def _removal(self, book: Book, gone: Mapping[str, Entry], now: float) -> Step | None:
        for peer, entry in gone.items():
            if now - self._gone[peer] < GONE_S or now < self._spared.get(peer, now):
                continue
            remover = book.locks.get(peer)
            if remover == self._peer:
                return TakeOver(entry)
            if remover is None or remover not in book.entries or remover in gone:
                return Write(book.lock(peer, self._peer))
        return None

    def taken(self, peer: str, book: Book) -> Write:
        """Return the step that deletes a peer whose addresses were taken over."""
        self._spared.pop(peer, None)
        return Write(book.remove(peer))

    def refused(self, peer: str, book: Book, now: float) -> Write:
        """Return the step that unlocks a peer which can be reached, or which still takes part.

        The peer is left alone for ten minutes.
        """
        self._spared[peer] = now + SPARED_S
        return Write(book.unlock(peer))

    def wait_s(self, now: float, most: float) -> float:
        """Return the seconds until a step may be due without any change, ``most`` at most."""
        moments = [since + GONE_S for since in self._gone.values() if now < since + GONE_S]
        if self._unknown_since is not None and now < self._unknown_since + UNKNOWN_S:
            moments.append(self._unknown_since + UNKNOWN_S)
        if self._told_until is not None and now < self._told_until:
            moments.append(self._told_until)
        return min([most, *(moment - now for moment in moments)])
