"""The ring is the table that says which peer owns which piece of the allocation range.

Each entry has the first address of a piece, which is called its *token*. Entries are sorted by
token, and a piece runs from its token to the next token. The last piece wraps around the end of the
range to the first token. So as soon as there is an entry, every address has exactly one owner.
Tokens are never removed, because other peers would gossip them back. The *seeds* are the peers
among which the range was first divided.

Ref: docs/protocol/addresses.md#the-ring; vectors ``ipam_ring.json``.
"""

from __future__ import annotations

import hashlib
from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import compress
from operator import eq, gt, itemgetter, sub
from typing import Final

from weftnet.base.errors import LocalProtocolError, RemoteProtocolError
from weftnet.base.names import PeerName
from weftnet.ipam.address import Range, format_address, merge_adjacent
from weftnet.ipam.store import RingEntry

#: The amount by which a take-over raises the versions of a peer's entries. It is large, so that the
#: take-over wins against updates that the previous owner has made in the meantime.
TAKEOVER_STEP: Final = 100
#: Peers refuse a ring that has this version or a higher one. :func:`raised` therefore never reaches
#: it. Otherwise a peer could give us a piece with a version just below the limit, and after our
#: next update all peers would refuse our ring. At one update a second, the limit lasts 68 years.
VERSION_MAX: Final = 1 << 31

_token: Final = itemgetter(0)


class RingError(RemoteProtocolError):
    """A peer's ring that is malformed or contradicts ours."""


def raised(version: int, by: int = 1) -> int:
    """Return ``version`` raised by ``by``, but at most ``VERSION_MAX - 1``."""
    return min(version + by, VERSION_MAX - 1)


def ring_name(seeds: Sequence[int]) -> str:
    """Return the name of a ring: its first seed, followed by a hash if there are several seeds."""
    names = [str(PeerName.from_int(each)) for each in seeds]
    if len(names) <= 1:
        return "".join(names)
    return f"{names[0]}+{hashlib.sha256(','.join(names).encode()).hexdigest()[:12]}"


def distance(universe: Range, start: int, end: int) -> int:
    """Count the addresses from ``start`` to ``end``, wrapping around the end of the range.

    If ``start`` equals ``end``, the result is the size of the whole range.
    """
    return end - start if end > start else (universe.end - start) + (end - universe.start)


def check_entries(universe: Range, entries: Sequence[RingEntry]) -> None:
    """Check that tokens ascend and lie in the range, and that no free count exceeds its piece.

    Raises:
        RingError: a rule is broken; the message names it.
    """
    if not entries:
        return
    tokens = [entry[0] for entry in entries]
    # Check in Weave Net's order, so that both report the same error if several rules are broken.
    if any(map(gt, tokens, tokens[1:], strict=False)):
        raise RingError("Ring not sorted")
    if any(map(eq, tokens, tokens[1:], strict=False)):
        raise RingError("Token appears twice in ring")
    if tokens[0] < universe.start or tokens[-1] >= universe.end:
        raise RingError("Token is out of range")
    if broken := overfull(universe, entries):
        index, room = broken[0]
        token, after = tokens[index], tokens[(index + 1) % len(tokens)]
        raise RingError(
            f"Entry {format_address(token)}-{format_address(after)} "
            f"reporting too much free space: {entries[index].free} > {room}"
        )


def overfull(universe: Range, entries: Sequence[RingEntry]) -> list[tuple[int, int]]:
    """List the index and size of each piece whose free count exceeds its size.

    The tokens must be in ascending order.
    """
    if not entries:
        return []
    tokens = [entry[0] for entry in entries]
    sizes = [*map(sub, tokens[1:], tokens, strict=False), distance(universe, tokens[-1], tokens[0])]
    too_much = map(gt, [entry[3] for entry in entries], sizes, strict=False)
    return list(compress(enumerate(sizes), too_much))


class Ring:
    """The ring as one peer knows it. ``peer`` is that peer's name as a 48-bit integer.

    ``dirty`` collects the tokens of changed entries, until the caller stores them and clears it.
    """

    def __init__(
        self,
        universe: Range,
        peer: int,
        entries: Iterable[RingEntry] = (),
        seeds: tuple[int, ...] = (),
    ) -> None:
        self.universe = universe
        self.peer = peer
        self.entries: list[RingEntry] = list(entries)
        self.seeds = seeds
        self.dirty: set[int] = set()
        #: Tokens that were dropped when :meth:`join` replaced the ring. The caller clears this too.
        self.gone: set[int] = set()

    def __bool__(self) -> bool:
        return bool(self.entries)

    def check(self) -> None:
        """Check all invariants. Raises RingError."""
        check_entries(self.universe, self.entries)

    # --- inspection ------------------------------------------------------------------------------

    def index_of(self, addr: int) -> int:
        """Return the index of the entry whose piece holds ``addr``; the ring must not be empty.

        An address before the first token belongs to the last entry, whose piece wraps.
        """
        return (bisect_right(self.entries, addr, key=_token) or len(self.entries)) - 1

    def entry_at(self, addr: int) -> RingEntry:
        """Return the entry whose piece holds ``addr``; the ring must not be empty."""
        return self.entries[self.index_of(addr)]

    def owner(self, addr: int) -> int:
        """Return the peer that owns ``addr``, or 0 if the ring is empty.

        Raises:
            LocalProtocolError: ``addr`` is outside the range.
        """
        if not self.universe.contains(addr):
            raise LocalProtocolError(f"{format_address(addr)} is not in the ring's range")
        return self.entry_at(addr).peer if self.entries else 0

    def pieces(self, index: int) -> list[Range]:
        """Return an entry's piece as one range, or as two in ascending order if the piece wraps."""
        token = self.entries[index].token
        following = self.entries[(index + 1) % len(self.entries)].token
        return self._between(token, following)

    def _between(self, token: int, following: int) -> list[Range]:
        start, end = self.universe
        if following > token:
            return [Range(token, following)]
        if following == start:
            return [Range(token, end)]
        return [Range(start, following), Range(token, end)]

    def all_pieces(self) -> Iterator[tuple[RingEntry, Range]]:
        """Yield every entry with its range; an entry whose piece wraps appears twice."""
        for index, entry in enumerate(self.entries):
            for piece in self.pieces(index):
                yield entry, piece

    def owned(self, peer: int) -> list[Range]:
        """List the ranges of ``peer`` in order, one for each piece, adjacent ones not joined."""
        return sorted(
            piece
            for index, entry in enumerate(self.entries)
            if entry.peer == peer
            for piece in self.pieces(index)
        )

    def owned_joined(self, peer: int) -> list[Range]:
        """List the ranges of ``peer`` in order, adjacent ones joined."""
        return merge_adjacent(self.owned(peer))

    def peers(self) -> set[int]:
        """Return all peers that own a piece."""
        return {entry.peer for entry in self.entries}

    def heir(self, valid: Callable[[int], bool]) -> int:
        """Return the first other owner in token order that ``valid`` accepts, or 0."""
        return next((e.peer for e in self.entries if e.peer != self.peer and valid(e.peer)), 0)

    def touching(self, where: Range) -> range:
        """Return the indexes of the entries whose pieces touch ``where``, without wrapping."""
        first = bisect_right(self.entries, where.start, key=_token) - 1
        return range(max(first, 0), bisect_right(self.entries, where.end - 1, key=_token))

    def donors(self, where: Range, chance: Callable[[], float]) -> list[int]:
        """List the other peers that report free addresses in pieces that overlap ``where``.

        The best donor comes first. A peer's rank is the sum of its free addresses in these pieces,
        multiplied by ``chance()``, which returns a random number in [0, 1).
        """
        weights: dict[int, int] = {}
        for index in self.touching(where):
            _, peer, _, free = self.entries[index]
            if peer != self.peer and free > 0:
                weights[peer] = weights.get(peer, 0) + free
        weighted = sorted(((weight * chance(), peer) for peer, weight in weights.items()))
        return [peer for _, peer in reversed(weighted)]

    # --- modification ----------------------------------------------------------------------------

    def _put(self, index: int, entry: RingEntry) -> None:
        self.entries[index] = entry
        self.dirty.add(entry.token)

    def _insert(self, index: int, entry: RingEntry) -> None:
        self.entries.insert(index, entry)
        self.dirty.add(entry.token)
        self.gone.discard(entry.token)

    def replace(self, entries: list[RingEntry], seeds: tuple[int, ...], changed: set[int]) -> None:
        """Apply the result of a merge. ``changed`` are the tokens whose entries have changed."""
        self.entries, self.seeds = entries, seeds
        self.dirty |= changed
        self.gone -= changed

    def update(self, entries: Sequence[RingEntry]) -> None:
        """Replace or insert entries, and limit the free counts of the pieces that they split."""
        for entry in entries:
            index = bisect_right(self.entries, entry.token, key=_token)
            if self.entries[index - 1].token == entry.token:
                self._put(index - 1, entry)
            else:
                self._insert(index, entry)
        for entry in entries:
            for index in map(self.index_of, (entry.token - 1, entry.token)):
                size = sum(piece.size for piece in self.pieces(index))
                if self.entries[index].free > size:
                    self._put(index, self.entries[index]._replace(free=size))

    def join(self, entries: Iterable[RingEntry], seeds: tuple[int, ...]) -> None:
        """Replace this ring with a separately seeded one."""
        before = {entry.token for entry in self.entries}
        self.entries, self.seeds = list(entries), seeds
        self.dirty = {entry.token for entry in self.entries}
        self.gone = (self.gone | before) - self.dirty

    def claim_for_peers(self, peers: Sequence[int]) -> None:
        """Initialise an empty ring: split the range among ``peers`` and record them as seeds.

        The range and the list of peers are halved recursively, until one peer or address is left.

        Raises:
            LocalProtocolError: the ring is not empty.
        """
        if self.entries:
            raise LocalProtocolError("the ring is already initialised")
        self._split(*self.universe, peers)
        self.seeds = tuple(peers)

    def _split(self, start: int, end: int, peers: Sequence[int]) -> None:
        share = end - start
        if share == 0 or not peers:
            return
        if share == 1 or len(peers) == 1:
            self._insert(len(self.entries), RingEntry(start, peers[0], 0, share))
            return
        half = len(peers) // 2
        middle = start + share // 2
        self._split(start, middle, peers[:half])
        # If the size is odd, the middle address belongs to the lower half, but is not in its free
        # count. Keep it that way, because all nodes have to split the range identically.
        self._split(middle + share % 2, end, peers[half:])

    def grant(self, where: Range, peer: int) -> None:
        """Make ``peer`` the owner of ``where``, which must all be ours.

        Raises:
            LocalProtocolError: part of ``where`` is not ours.
        """
        start, end = where
        ours = self.owned_joined(self.peer)
        if start >= end or not any(one.start <= start and end <= one.end for one in ours):
            raise LocalProtocolError(f"{where} is not all ours")
        entries, universe = self.entries, self.universe
        index = self.index_of(start)
        following = entries[(index + 1) % len(entries)].token
        free = min(distance(universe, start, following), end - start)
        if entries[index].token == start:
            self._put(index, RingEntry(start, peer, raised(entries[index].version), free))
        else:
            before = entries[index]
            room = distance(universe, before.token, start)
            self._put(index, before._replace(version=raised(before.version), free=room))
            # an address before the first token belongs to the last piece
            index = bisect_right(entries, start, key=_token) - 1
            self._insert(index + 1, RingEntry(start, peer, 0, free))
            index += 1
        index += 1
        while index < len(entries) and entries[index].token < end:
            one = entries[index]
            room = distance(universe, one.token, end)
            self._put(index, RingEntry(one.token, peer, raised(one.version), min(one.free, room)))
            index += 1
        if end == universe.end:
            end, index = universe.start, 0
        if index == len(entries) or entries[index].token != end:
            following = entries[index % len(entries)].token
            self._insert(index, RingEntry(end, self.peer, 0, distance(universe, end, following)))

    def transfer(self, peer: int, to: int) -> list[Range]:
        """Transfer all pieces of one peer to another; return their ranges in order."""
        gained: list[Range] = []
        for index, entry in enumerate(self.entries):
            if entry.peer == peer:
                gained += self.pieces(index)
                version = raised(entry.version, TAKEOVER_STEP)
                self._put(index, entry._replace(peer=to, version=version))
        return sorted(gained)

    def set_free(self, token: int, free: int) -> bool:
        """Report the number of free addresses in a piece of ours; return whether it changed.

        Raises:
            LocalProtocolError: the piece is not ours, or has fewer addresses.
        """
        index = self.index_of(token)
        entry = self.entries[index]
        if entry.token != token or entry.peer != self.peer:
            raise LocalProtocolError(f"no piece of ours begins at {format_address(token)}")
        if free > sum(piece.size for piece in self.pieces(index)):
            raise LocalProtocolError(f"{free} free addresses are more than the piece has")
        if entry.free == free:
            return False
        self._put(index, entry._replace(free=free, version=raised(entry.version)))
        return True
