"""This module merges another peer's ring into ours, so that all peers converge on the same ring.

Each entry of the ring assigns a piece of the range to a peer, and is keyed by the piece's first
address, its *token*. For each token, the entry with the higher version wins. Rings are merged only
if they have the same *seeds*, the peers among which the range was first divided. Three more rules
have the same names here as in the protocol's description:

- R1: A merge is a conflict if and only if this node would lose an address that is in use. To find
  out, the merge computes the whole result on a copy, and compares the ranges that this node owns
  before and after. Weave Net checks during the merge instead, and misses some cases
  (docs/protocol/addresses.md#hazards-of-weave-nets-merge, H1 to H3).
- R2: The caller removes the lost ranges from the addresses that it allocates from.
- R3: If two entries have the same token and version but different owners, the entry with more free
  addresses wins, and then the owner with the lower name. If this node wins, it raises the version,
  so that all other peers accept its entry, including Weave Net.

Ref: docs/protocol/addresses.md#merging-rings; vectors ``ipam_ring.json`` (merge,
random_walk).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

import msgspec

from weftnet.base.names import PeerName, format_peer
from weftnet.ipam.address import Range, format_address, subtract
from weftnet.ipam.ring.ring import (
    TAKEOVER_STEP,
    VERSION_MAX,
    Ring,
    RingError,
    check_entries,
    overfull,
    raised,
)
from weftnet.ipam.store import RingEntry

Used = Callable[[Sequence[Range]], int | None]


class MergeConflictError(RingError):
    """A merge would take addresses in use from this node. ``outcome`` is that merge's result."""

    def __init__(self, text: str, outcome: Outcome) -> None:
        super().__init__(text)
        self.outcome = outcome


class Outcome(msgspec.Struct):
    """The result of a merge.

    - ``updated`` is true if an entry was taken from the other ring, as in Weave Net.
    - ``changed`` has the token of every entry that differs from our ring before the merge.
    - ``gained`` are the ranges that became ours, and ``lost`` are those that are no longer ours.
    - ``won`` is true if this node has won a tie for a piece, which the other peers have to learn.
    """

    entries: list[RingEntry]
    seeds: tuple[int, ...]
    updated: bool = False
    changed: set[int] = msgspec.field(default_factory=set)
    gained: list[Range] = msgspec.field(default_factory=list)
    lost: list[Range] = msgspec.field(default_factory=list)
    won: bool = False


def merge(
    ours: Ring,
    universe: Range,
    theirs: Sequence[RingEntry],
    seeds: tuple[int, ...],
    used: Used,
    nick: Callable[[int], str] = lambda _: "",
) -> Outcome:
    """Merge another ring into a copy of ``ours``; ``ours`` itself stays as it is.

    ``used`` returns an address in use on this host inside the given ranges, or None. ``nick``
    returns the nickname of a peer, "" if it is unknown.

    Raises:
        MergeConflictError: an address in use would be lost.
        RingError: the other ring is malformed or hostile, or has another range or other seeds.
    """
    check_entries(universe, theirs)
    if seeds and ours.seeds and seeds != ours.seeds:
        raise RingError(seed_mismatch(ours, seeds, nick))
    if universe != ours.universe:
        raise RingError(
            "Incompatible IP allocation ranges "
            f"(received: {universe.as_cidr_text()}, ours: {ours.universe.as_cidr_text()})"
        )
    outcome = _merge_entries(ours, theirs)
    # Do not adopt the seeds of a ring without entries: they would make us refuse the real ring.
    outcome.seeds = ours.seeds or (seeds if theirs else ())
    if not outcome.changed:
        return outcome
    _clamp(universe, outcome)
    mine = ours.peer
    before = ours.owned_joined(mine)
    after = Ring(universe, mine, outcome.entries).owned_joined(mine)
    outcome.gained, outcome.lost = subtract(after, before), subtract(before, after)
    if outcome.lost and (lost := used(outcome.lost)) is not None:
        raise MergeConflictError(_conflict(ours, outcome, lost), outcome)
    return outcome


def merge_foreign(ours: Ring, theirs: Sequence[RingEntry]) -> bool:
    """Merge entries that do not affect this node's pieces into ``ours``, in place.

    Unlike :func:`merge`, this function does not walk the whole ring.

    Return whether the ring has changed. Raises RingError.
    """
    check_entries(ours.universe, theirs)
    known = sorted({ours.entry_at(entry.token) for entry in theirs})
    outcome = _merge_entries(Ring(ours.universe, ours.peer, known), theirs)
    ours.update([entry for entry in outcome.entries if entry.token in outcome.changed])
    return bool(outcome.changed)


def gained_unasked(ours: Ring, outcome: Outcome) -> list[Range]:
    """List the pieces that ``outcome`` makes ours although this node did not request them.

    Either a leaving peer handed the pieces to this node, or they are ours in the first ring that
    this node receives. The version distinguishes them from requested pieces: a donation raises it
    by one, but a transfer of all of a peer's pieces raises it by ``TAKEOVER_STEP``.
    """
    if not outcome.gained:
        return []
    before = {entry.token: entry.version for entry in ours.entries}
    step = TAKEOVER_STEP if before else 1
    after = Ring(ours.universe, ours.peer, outcome.entries)
    return [
        piece
        for entry, piece in after.all_pieces()
        if entry.peer == ours.peer
        and entry.token in outcome.changed
        and entry.version - before.get(entry.token, 0) >= step
        and any(piece.overlaps(gained) for gained in outcome.gained)
    ]


def seed_mismatch(ours: Ring, seeds: Sequence[int], nick: Callable[[int], str]) -> str:
    """Return the reason why a ring with other seeds is refused, as Weave Net words it."""
    return (
        "IP allocation was seeded by different peers "
        f"(received: {_names(seeds, nick)}, ours: {_names(ours.seeds, nick)})"
    )


def _names(peers: Sequence[int], nick: Callable[[int], str]) -> str:
    """List the seeds with their known nicknames, so that operators can compare both sides."""
    named = [(PeerName.from_int(peer), nick(peer)) for peer in peers]
    return f"[{' '.join(format_peer(*one) if one[1] else str(one[0]) for one in named)}]"


def _merge_entries(ours: Ring, theirs: Sequence[RingEntry]) -> Outcome:
    """Merge the entries by the table of docs/protocol/addresses.md#merge-rules."""
    mine, own = ours.entries, ours.peer
    merged: list[RingEntry] = []
    changed: set[int] = set()
    updated = won = False
    index, count = 0, len(mine)
    emit = merged.append
    for their in theirs:
        token, peer, version, _ = their
        while index < count and mine[index][0] < token:
            emit(mine[index])
            index += 1
        if version >= VERSION_MAX:
            raise RingError(f"hostile version {version} of {format_address(token)}")
        if index == count or mine[index][0] != token:
            emit(their)
            changed.add(token)
            updated = True
            continue
        my = mine[index]
        index += 1
        if version < my.version or (version == my.version and peer == my.peer):
            emit(my)
        elif version > my.version:
            changed.add(token)
            if peer == own == my.peer:
                # The peer has a newer version of our own entry, so this node has lost state. Keep
                # our free count, which is still right, and publish it with an even higher version.
                emit(RingEntry(token, own, raised(version), my.free))
            else:
                emit(their)
                updated = True
        else:
            winner = tie_winner(my, their, own)
            if winner != my:
                changed.add(token)
                updated |= winner.peer != my.peer
                won |= winner.peer == own
            emit(winner)
    merged += mine[index:]
    return Outcome(merged, (), updated, changed, won=won)


def tie_winner(my: RingEntry, their: RingEntry, own: int) -> RingEntry:
    """Return the winner of two entries with the same version but different owners (rule R3).

    ``own`` is this node. If this node wins, the returned entry has a raised version.
    """
    winner = my if (my.free, their.peer) > (their.free, my.peer) else their
    return winner._replace(version=raised(winner.version)) if winner.peer == own else winner


def _clamp(universe: Range, outcome: Outcome) -> None:
    """Limit each entry's free count to the size of its piece, which another peer may have split."""
    entries = outcome.entries
    for index, room in overfull(universe, entries):
        entries[index] = entries[index]._replace(free=room)
        outcome.changed.add(entries[index].token)


def _conflict(ours: Ring, outcome: Outcome, addr: int) -> str:
    """Return the reason why ``addr`` would be lost, as Weave Net words it."""
    after = Ring(ours.universe, ours.peer, outcome.entries)
    entry = after.entries[after.index_of(addr)]
    mine = next((one for one in ours.entries if one.token == entry.token), None)
    at, peer = format_address(entry.token), PeerName.from_int(entry.peer)
    if mine is None:
        return f"Peer {peer} says it owns the IP range from {at}, which I think I own"
    if mine.version == entry.version:
        owner = PeerName.from_int(mine.peer)
        return f"Inconsistent entries for {at}: owned by {owner} but incoming message says {peer}"
    return (
        f"Received update for IP range I own at {at} v{mine.version}: "
        f"incoming message says owner {peer} v{entry.version}"
    )
