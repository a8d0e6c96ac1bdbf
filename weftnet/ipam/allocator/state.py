"""LocalState keeps this node's ring, free addresses and allocations consistent with each other.

It also tracks which part of that state is durable. Other peers see only :attr:`LocalState.shown`,
the ring of the last commit, because all later changes may still be undone. A rollback keeps only
the entries that peers have reported for other peers' pieces. Those entries are durable on the
peers' disks, so a node with a full disk can still learn the ring and pass it on.

An address is *unconfirmed* if it is in use here although the ring assigns it to another peer, or to
no peer yet. It becomes a normal allocation as soon as this node owns it. There are two causes:

- This host granted the address before it could contact the owner. Weave Net drops such a claim.
- Another peer became the owner while the address was in use. Weave Net refuses such a ring forever.

Ref: docs/protocol/addresses.md#free-and-used-addresses.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from itertools import islice
from typing import Final

import msgspec

from weftnet.base.names import PeerName
from weftnet.ipam.address import Range, format_address
from weftnet.ipam.allocator.allocation_table import AllocationTable
from weftnet.ipam.allocator.cooldown import Cooldown
from weftnet.ipam.allocator.former import FormerAddresses
from weftnet.ipam.allocator.journal import Journal
from weftnet.ipam.allocator.space import Space
from weftnet.ipam.rangeset import RangeSet
from weftnet.ipam.ring.merge import Outcome
from weftnet.ipam.ring.ring import Ring
from weftnet.ipam.store import Allocation, Identity, IpamChange, RingEntry, StoredIpam

_NO_CHANGE: Final = IpamChange()
_NOWHERE: Final = Range(0, 0)
#: Maximum number of blocks that are compared to choose a donation. Fragmented space has many more.
_BLOCKS_MAX: Final = 256
#: Maximum number of FixedAddresses that are remembered: twice the number of interfaces that a Linux
#: bridge can have.
FIXED_MAX: Final = 2048


class Shown(msgspec.Struct, frozen=True):
    """A ring as other peers may see it; ``owned`` are our ranges in it, adjacent ones joined."""

    entries: tuple[RingEntry, ...] = ()
    seeds: tuple[int, ...] = ()
    owned: list[Range] = []


class FixedAddresses:
    """The *fixed* addresses: those whose last use on this host began with a claim.

    Their containers may come back and claim them again, so these addresses are allocated and
    donated last. The list is only a hint, so a rollback does not undo its changes. ``is_stored`` is
    false if the list has changed since it was last written to the store.

    Ref: docs/protocol/addresses.md#fixed-addresses.
    """

    def __init__(self, stored: Iterable[int] = ()) -> None:
        #: Address → the ident that claimed it, or "" after a restart; the oldest claim comes first.
        self.by_age = dict.fromkeys(list(stored)[-FIXED_MAX:], "")
        self.ranges = RangeSet(Range(addr, addr + 1) for addr in self.by_age)
        self.is_stored = True

    def add(self, addr: int, ident: str, is_used: Callable[[int], bool]) -> None:
        """Record a claim. If the list is full, drop the oldest address, preferably unused."""
        if addr not in self.by_age:
            if len(self.by_age) == FIXED_MAX:
                unused = (one for one in self.by_age if not is_used(one))
                self.discard(next(unused, next(iter(self.by_age))))
            self.ranges.add(addr, addr + 1)
            self.is_stored = False
        self.by_age.pop(addr, None)
        self.by_age[addr] = ident

    def discard(self, addr: int) -> None:
        """Forget an address, if it is a fixed one."""
        if addr in self.by_age:
            del self.by_age[addr]
            self.ranges.remove(addr, addr + 1)
            self.is_stored = False


class LocalState:
    """The ring, space and allocations of this node."""

    def __init__(
        self, name: PeerName, universe: Range, reuse_delay_s: float, *, in_cluster: bool = False
    ) -> None:
        self.name = name
        self.universe = universe
        self.peer = int(name)
        self._reuse_delay_s = reuse_delay_s
        self._journal = Journal()
        self.ring = Ring(universe, self.peer)
        self.space = Space(self._journal)
        self.allocations = AllocationTable(self._journal)
        self.fixed = FixedAddresses()
        self.cooldown = Cooldown(in_cluster=in_cluster)
        self.former = FormerAddresses({})
        #: See :meth:`weftnet.ipam.allocator.allocator.Allocator.set_leased`.
        self.leased: Mapping[int, bool] = {}
        #: Addresses of the range that are in use here but not ours; the order is irrelevant.
        self.unconfirmed: dict[int, None] = {}
        #: Addresses in use outside the range.
        self.outside: dict[int, None] = {}
        self.shown = Shown()
        self._sealed: Shown | None = None
        # The `_owed` fields say what still has to be written to the store after the start or after
        # a rollback. They are cleared when a commit succeeds.
        self._owed_reset = self._owed_identity = False
        self._owed_addrs: frozenset[int] = frozenset()
        self._owed_tokens: set[int] = set()
        #: The value of ``drained`` that still has to be written to the store, or None.
        self.owed_drained: bool | None = None
        # Maps a piece's first address (its *token*) to the change of its free count since `seal`.
        self._touched: dict[int, int] = {}
        # True if the free addresses of all our pieces have to be counted again.
        self._touched_all = False
        # A cache of the piece that `_touch` found last.
        self._last_piece, self._last_token = _NOWHERE, 0

    # --- start -----------------------------------------------------------------------------------

    def load(self, stored: StoredIpam) -> str | None:
        """Load the stored state if it belongs to this node; otherwise return a notice.

        Raises:
            RingError: the stored ring breaks an invariant.
        """
        identity = stored.identity
        if identity is None:
            self._owed_identity = True
            return None
        if identity != Identity(self.name, self.universe):
            self._owed_identity = self._owed_reset = True
            if identity.name != self.name:
                return f"stored allocations are those of peer {identity.name}: starting afresh"
            return (
                f"stored allocations are of the range {identity.universe.as_cidr_text()}, not "
                f"{self.universe.as_cidr_text()}: starting afresh"
            )
        seeds = tuple(map(int, stored.seeds))
        ring = Ring(self.universe, self.peer, stored.entries, seeds)
        ring.check()
        self.ring = ring
        self.shown = Shown(tuple(ring.entries), seeds, ring.owned_joined(self.peer))
        for piece in self.shown.owned:
            self.space.add(piece)
        if stored.fixed is None:
            # The state file has no list of fixed addresses. But claiming an address from another
            # peer transfers exactly that address, so our pieces of size 1 were probably claimed.
            self.fixed = FixedAddresses(one.start for one in ring.owned(self.peer) if one.size == 1)
        else:
            self.fixed = FixedAddresses(filter(self.universe.contains, stored.fixed))
        self.former = FormerAddresses(stored.former)
        for allocation in stored.allocations:
            self._record(allocation)
        self._checkpoint()
        return None

    def adopt(self, in_use: Allocation) -> str | None:
        """Record an address found in use at the start.

        Return a notice if the address contradicts the store.
        """
        held = self.allocations.at(in_use.addr)
        if held == in_use:
            return None
        notice = None
        if held is not None:
            if held.ident != in_use.ident:
                address = format_address(in_use.addr)
                notice = f"{address}, recorded for {held.ident}, is in use by {in_use.ident}"
            self.allocations.remove(in_use.addr)
            self.allocations.add(in_use)
        else:
            self._record(in_use)
        self._owed_addrs |= {in_use.addr}
        self._checkpoint()
        return notice

    def _checkpoint(self) -> None:
        """Make the current state the one that a rollback returns to."""
        self._journal.seal()
        self._journal.commit()
        self.allocations.touched.clear()
        self._touched_all = True

    # --- allocations -----------------------------------------------------------------------------

    def is_mine(self, addr: int) -> bool:
        """Return whether the ring assigns ``addr`` to this node."""
        return self.space.is_free(addr) or self.space.is_ours(addr)

    def to_claim(self) -> list[int]:
        """List the addresses for which :meth:`is_to_claim` is true."""
        return list(filter(self.is_to_claim, self.unconfirmed))

    def is_to_claim(self, addr: int) -> bool:
        """Return whether an address is unconfirmed, and has to be announced and requested.

        That is so for every unconfirmed address, except those that ``leased`` maps to False.
        """
        return addr in self.unconfirmed and self.leased.get(addr, True)

    def allocate(
        self,
        where: Range,
        now: float,
        preferred: Iterable[int] = (),
        skipped: RangeSet | None = None,
    ) -> int | None:
        """Take a free address of ours inside ``where``, if possible one of ``preferred``.

        An address in ``skipped`` is taken only if it is preferred. The caller must then call
        :meth:`record_allocated`.
        """
        for addr in preferred:
            if self.space.is_free(addr) and addr not in self.space.withheld:
                self.space.claim(addr)
                return addr
        return self.space.allocate(where, now, skipped)

    def record_allocated(self, allocation: Allocation) -> None:
        """Record the allocation of an address that :meth:`allocate` returned."""
        self.fixed.discard(allocation.addr)
        self.allocations.add(allocation)
        self._touch(allocation.addr, -1)

    def record_claimed(self, allocation: Allocation) -> None:
        """Record the claim of an address that has no allocation on this host, ours or not."""
        if self.universe.contains(allocation.addr) and allocation.addr not in self.leased:
            self.fixed.add(allocation.addr, allocation.ident, self.space.is_ours)
        if self.space.is_free(allocation.addr):
            self._touch(allocation.addr, -1)
        self._record(allocation)

    def record_borrowed(self, allocation: Allocation) -> None:
        """Record the allocation of an address that another peer owns."""
        self._record(allocation)

    def _record(self, allocation: Allocation) -> None:
        self.allocations.add(allocation)
        addr = allocation.addr
        if self.space.is_free(addr):
            self.space.claim(addr)
        elif self.universe.contains(addr):
            self._mark_unconfirmed(addr)
        else:
            self._journal.record(self.outside.pop, addr, None)
            self.outside[addr] = None

    def free(self, addr: int, now: float) -> Allocation | None:
        """Remove the allocation of ``addr`` and return it, if there was one."""
        held = self.allocations.remove(addr)
        if held is None:
            return None
        if self.universe.contains(addr):
            self.cooldown.begin([Range(addr, addr + 1)], now)
        if self.space.is_ours(addr):
            self.space.free(addr, now + self._reuse_delay_s, now)
            self._touch(addr, 1)
        elif addr in self.unconfirmed:
            self._unmark_unconfirmed(addr)
        elif addr in self.outside:
            self._journal.record(self.outside.__setitem__, addr, None)
            del self.outside[addr]
        return held

    def remember(self, ident: str, name: str, now: float) -> None:
        """Record the addresses of ``ident`` as former ones of ``name``; start their cooldown."""
        for held in self.allocations.of(ident):
            self.former.add(held.addr, name)
            self.cooldown.add([Range(held.addr, held.addr + 1)], now)

    def rename(self, allocation: Allocation) -> None:
        """Change the ident of an allocated address."""
        self.allocations.remove(allocation.addr)
        self.allocations.add(allocation)

    def _mark_unconfirmed(self, addr: int) -> None:
        self._journal.record(self.unconfirmed.pop, addr, None)
        self.unconfirmed[addr] = None

    def _unmark_unconfirmed(self, addr: int) -> None:
        self._journal.record(self.unconfirmed.__setitem__, addr, None)
        del self.unconfirmed[addr]

    # --- the ring --------------------------------------------------------------------------------

    def apply_outcome(self, outcome: Outcome) -> None:
        """Apply the outcome of a merge. Lost addresses that are in use become unconfirmed."""
        self.ring.replace(outcome.entries, outcome.seeds, outcome.changed)
        for lost in outcome.lost:
            self._disown(lost)
        for gained in outcome.gained:
            self._own(gained)
        self._ring_changed()

    def join(self, entries: tuple[RingEntry, ...], seeds: tuple[int, ...]) -> None:
        """Replace our ring with a separately seeded one.

        Addresses in use that the new ring assigns to other peers become unconfirmed.
        """
        for piece in self.ring.owned_joined(self.peer):
            self._disown(piece)
        self.ring.join(entries, seeds)
        for piece in self.ring.owned_joined(self.peer):
            self._own(piece)
        self._ring_changed()

    def seed(self, peers: tuple[int, ...]) -> None:
        """Initialise the ring with ``peers`` as its seeds."""
        self.ring.claim_for_peers(peers)
        for piece in self.ring.owned_joined(self.peer):
            self._own(piece)
        self._ring_changed()

    def chunk_for(self, peer: int, where: Range, kept: RangeSet | None = None) -> Range | None:
        """Return the range to donate to a peer that requests ``where``, without ``kept``.

        The result is the block that Weave Net would donate, or a block of the same size next to a
        range that the peer owns. Of these, the block that adds the fewest entries to the ring is
        chosen, because entries are never removed.
        """
        biggest = self.space.biggest_to_donate(where, kept)
        if biggest is None:
            return None
        ring, universe = self.ring, self.universe
        tokens = {entry.token for entry in ring.entries} | {universe.end}

        def is_adjacent(block: Range) -> bool:
            around = [one for one in (block.start - 1, block.end) if universe.contains(one)]
            return peer in map(ring.owner, around)

        def cost(block: Range) -> tuple[int, bool]:
            return (block.start not in tokens) + (block.end not in tokens), block != biggest

        others = islice(self.space.blocks(where, biggest.size, kept), _BLOCKS_MAX)
        return min(filter(is_adjacent, [biggest, *others]), key=cost, default=biggest)

    def grant(self, where: Range, peer: int) -> None:
        """Donate free addresses of ours to a peer."""
        self._journal.record(self._restore_ring)
        self.space.drop(where)
        self.ring.grant(where, peer)
        self._ring_changed()

    def take_over(self, peer: int) -> list[Range]:
        """Make all pieces of a peer ours; return their ranges."""
        gained = self.ring.transfer(peer, self.peer)
        for piece in gained:
            self._own(piece)
        self._ring_changed()
        return gained

    def hand_over(self, heir: int, now: float, *, keeps_used: bool) -> None:
        """Transfer our ranges to ``heir``. Addresses in use become unconfirmed, or are freed."""
        self._journal.record(self._restore_ring)
        for piece in self.ring.owned_joined(self.peer):
            for addr in () if keeps_used else self.space.used_in(piece):
                self.free(addr, now)
            self._disown(piece)
        self.ring.transfer(self.peer, heir)
        self._ring_changed()

    def _own(self, gained: Range) -> None:
        self.space.add(gained)
        for addr in [one for one in self.unconfirmed if gained.contains(one)]:
            self.space.claim(addr)
            self._unmark_unconfirmed(addr)

    def _disown(self, lost: Range) -> None:
        for addr in self.space.used_in(lost):
            self.space.free(addr, 0.0, 0.0)
            self._mark_unconfirmed(addr)
        self.space.drop(lost)

    def _ring_changed(self) -> None:
        self._touched_all = True
        self._last_piece = _NOWHERE

    def _touch(self, addr: int, change: int) -> None:
        """Record that the piece of ours around ``addr`` has ``change`` more free addresses."""
        start, end = self._last_piece
        if not start <= addr < end:
            index = self.ring.index_of(addr)
            self._last_token = self.ring.entries[index].token
            self._last_piece = next(one for one in self.ring.pieces(index) if one.contains(addr))
        token = self._last_token
        self._touched[token] = self._touched.get(token, 0) + change

    def _report_free(self) -> None:
        """Update our pieces' free counts. Doing so once per commit raises each version once."""
        ring = self.ring
        if self._touched_all:
            for index, entry in enumerate(ring.entries):
                if entry.peer == self.peer:
                    free = sum(self.space.free_in(piece) for piece in ring.pieces(index))
                    ring.set_free(entry.token, free)
        else:
            for token, change in self._touched.items():
                ring.set_free(token, ring.entries[ring.index_of(token)].free + change)
        self._touched.clear()
        self._touched_all = False
        self._last_piece = _NOWHERE

    # --- what is durable -------------------------------------------------------------------------

    @property
    def has_new_changes(self) -> bool:
        """True if an input since the last seal has changed something that is stored."""
        ring = self.ring
        changed = self._journal or ring.dirty or ring.seeds != self.shown.seeds
        return bool(changed) or self.owed_drained is not None

    def seal(self) -> IpamChange | None:
        """Begin a commit: return all changes since the last call, or None if there are none."""
        # Most changes only update a free count, and need not search the whole ring for our ranges.
        owned = self.ring.owned_joined(self.peer) if self._touched_all else self.shown.owned
        self._report_free()
        ring, dirty = self.ring, self.ring.dirty | self._owed_tokens
        entries: tuple[RingEntry, ...] = ()
        if dirty:
            entries = tuple(map(ring.entry_at, sorted(dirty)))
            ring.dirty = set()
        tokens_gone, ring.gone = tuple(ring.gone), set()
        gone: list[int] = []
        held: list[Allocation] = []
        for addr in self.allocations.touched | self._owed_addrs:
            allocation = self.allocations.at(addr)
            if allocation is None:
                gone.append(addr)
            else:
                held.append(allocation)
        self.allocations.touched.clear()
        seeds = ring.seeds != self.shown.seeds
        change = IpamChange(
            self._owed_reset,
            Identity(self.name, self.universe) if self._owed_identity else None,
            tuple(map(PeerName.from_int, ring.seeds)) if seeds else None,
            tokens_gone,
            entries,
            tuple(gone),
            tuple(held),
            self.owed_drained,
        )
        self.owed_drained = None
        self._journal.seal()
        if change == _NO_CHANGE:
            self._journal.commit()
            return None
        if not self.fixed.is_stored:
            change = msgspec.structs.replace(change, fixed=tuple(self.fixed.by_age))
            self.fixed.is_stored = True
        if not self.cooldown.is_stored:
            change = msgspec.structs.replace(change, cooldown=tuple(self.cooldown.ranges))
            self.cooldown.is_stored = True
        if self.former.unstored:
            change = msgspec.structs.replace(change, former=self.former.unstored)
            self.former.unstored = {}
        self._sealed = self.shown
        if entries or seeds:
            self._sealed = Shown(tuple(ring.entries), ring.seeds, owned)
        return change

    def commit(self) -> bool:
        """Record that the sealed change is durable; return whether :attr:`shown` has changed."""
        self._journal.commit()
        changed = self._sealed is not None and self._sealed is not self.shown
        if self._sealed is not None:
            self.shown, self._sealed = self._sealed, None
        self._owed_reset = self._owed_identity = False
        self._owed_addrs, self._owed_tokens = frozenset(), set()
        return changed

    def rollback(self) -> bool:
        """Return to the state of the last commit; return whether :attr:`shown` has changed."""
        self._journal.rollback()
        self.fixed.is_stored = False
        self.cooldown.is_stored = not self.cooldown.ranges
        self._sealed = None
        self.allocations.touched.clear()
        self._touched.clear()
        self._ring_changed()
        merged = self.ring
        self._restore_ring()
        # Keep other peers' new entries only if our own pieces are unchanged. If some entries were
        # kept and others undone, the entry that ends a piece could be missing. That piece would
        # then extend over the next piece.
        if merged.seeds != self.ring.seeds or merged.owned(self.peer) != self.ring.owned(self.peer):
            return False
        known = set(self.ring.entries)
        foreign = [
            entry for entry in merged.entries if entry.peer != self.peer and entry not in known
        ]
        self._owed_tokens.update(entry.token for entry in foreign)
        entries = {entry.token: entry for entry in (*self.ring.entries, *foreign)}
        self.shown = Shown(tuple(sorted(entries.values())), merged.seeds, self.shown.owned)
        self._restore_ring()
        return bool(foreign)

    def _restore_ring(self) -> None:
        self.ring = Ring(self.universe, self.peer, self.shown.entries, self.shown.seeds)
