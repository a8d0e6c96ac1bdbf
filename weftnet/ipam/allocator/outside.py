"""Hosts broadcast lists of the addresses that they use but do not own, to detect duplicates.

There are two kinds of such addresses:

- An address outside the allocation range, which the user has chosen (``weave attach 10.9.0.1/24``).
  The ring does not record it, so Weave Net does not notice if another host uses it too.
- An address inside the range that another peer owns, and may have allocated too. Such an address is
  called *unconfirmed* (:mod:`weftnet.ipam.allocator.state`).

The lists have a gossip channel that Weave Net does not know and forwards unread. Peers that run
Weave Net send no list. :mod:`weftnet.ipam.allocator.duplicates` decides which host keeps an address
that two hosts use. If a listed address is inside the range, its owner neither allocates it nor
donates it to a third peer (:mod:`weftnet.ipam.allocator.hold_down`).

A peer that is about to leave announces its departure on the same channel, so that no other peer
hands ranges to it.

A message, big-endian, is the whole list of one peer::

     0        1                 9                17                21
    +--------+-----------------+-----------------+-----------------+----
    | form 1 | process run, 64 | number, 64      | address, 32     | …      ascending, unique
    +--------+-----------------+-----------------+-----------------+----

The first byte gives the message's form. Form 1 lists IPv4 addresses. Form 3 lists, with 128 bits
each, the IPv6 addresses that users have chosen and that have no *ring address*, that is, no
corresponding IPv4 address in the ring. A process sends form 3 only if it has had such an address,
and a peer ignores a form that it does not know. A peer that leaves sends the single byte 2.

"Process run" is the random ID of the sender's process, and "number" is a sequence number: of two
lists from one process, the list with the higher number is newer. A list is repeated every minute,
and expires after three minutes.

Ref: docs/protocol/addresses.md#the-channel-weftoutside.
"""

from __future__ import annotations

import math
import random
import struct
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from ipaddress import IPv6Address
from itertools import pairwise
from typing import Final

import msgspec

from weftnet.base.errors import RemoteProtocolError
from weftnet.base.names import PeerName
from weftnet.base.signals import Signal
from weftnet.ipam.address import ADDRESS_MAX
from weftnet.ipam.allocator.duplicates import Duplicates
from weftnet.ipam.allocator.event_buffer import EventBuffer
from weftnet.ipam.allocator.peers import PeerRegistry
from weftnet.ipam.allocator.state import LocalState

#: The mesh's channel for these lists.
OUTSIDE_CHANNEL: Final = "WeftOutside"
FORM: Final = 1
FORM_IPV6: Final = 3
#: The length of an address in each form.
_ADDRESS_LENS: Final = {FORM: 4, FORM_IPV6: 16}
LEAVING: Final = b"\2"
#: The interval at which a list is sent, and its lifetime.
ANNOUNCE_S: Final = 60.0
KEEP_S: Final = 3 * ANNOUNCE_S
#: Bounds of the delay after which the list is sent for a new peer. The delay is random, so that not
#: all hosts send at once.
NEW_PEER_DELAY_S: Final = (0.5, 3.0)
#: Minimum interval between two lists for new peers, so that many new peers do not cause one each.
SPACING_S: Final = 10.0
#: Maximum number of addresses in one list.
ADDRS_MAX: Final = 4096
#: Maximum number of addresses in all received lists together.
ADDRS_TOTAL_MAX: Final = 1 << 18
#: Maximum number of received lists that are kept.
PEERS_MAX: Final = 16_384
_HEAD: Final = struct.Struct(">BQQ")


class _Received(msgspec.Struct, frozen=True):
    """A peer's list, valid until ``until``; ``inside`` are its addresses in the range."""

    listed: Listed
    inside: frozenset[int]
    until: float


class Listed(msgspec.Struct, frozen=True):
    """The content of a list: the sender's process run, the message's number, and the addresses."""

    run: int
    number: int
    addrs: frozenset[int]
    form: int = FORM

    def is_newer_than(self, other: Listed) -> bool:
        """Return whether ``other`` was sent before this list, by the same process run."""
        return self.run == other.run and self.number > other.number


def encode(listed: Listed) -> bytes:
    """Encode a list; if it has too many addresses, only the lowest ones."""
    addrs = sorted(listed.addrs)[:ADDRS_MAX]
    head = _HEAD.pack(listed.form, listed.run, listed.number)
    return head + b"".join(addr.to_bytes(_ADDRESS_LENS[listed.form]) for addr in addrs)


def decode(data: bytes) -> Listed | None:
    """Decode a list; return None if it has another form, which a later version may send.

    Raises:
        RemoteProtocolError: the list is malformed, or too long.
    """
    if not data:
        raise RemoteProtocolError("empty list of addresses")
    if (step := _ADDRESS_LENS.get(data[0])) is None:
        return None
    size = len(data) - _HEAD.size
    if size < 0 or size % step or size // step > ADDRS_MAX:
        raise RemoteProtocolError("bad length of a list of addresses")
    form, run, number = _HEAD.unpack_from(data)
    addrs = [int.from_bytes(data[at : at + step]) for at in range(_HEAD.size, len(data), step)]
    if any(earlier >= later for earlier, later in pairwise(addrs)):
        raise RemoteProtocolError("list of addresses is not sorted")
    if form == FORM_IPV6 and addrs and addrs[0] <= ADDRESS_MAX:
        raise RemoteProtocolError("list of IPv6 addresses has one that no host can have")
    return Listed(run, number, frozenset(addrs), form)


class OutsideLists:
    """This node's list of the addresses that it uses but does not own, and the lists of its peers.

    The service passes received lists to :meth:`on_broadcast`. When it gets the event
    :class:`weftnet.ipam.events.AnnounceOutside`, it broadcasts the result of :meth:`messages`.
    """

    def __init__(
        self,
        state: LocalState,
        peers: PeerRegistry,
        out: EventBuffer,
        rng: random.Random,
        counters: Counter[str],
        run: int,
        on_lists: Callable[[], None],
        duplicates: Duplicates,
        now: float,
    ) -> None:
        self._state, self._peers, self._out, self._rng = state, peers, out, rng
        self._counters = counters
        self._run = run
        self._number = 0
        self._announced: frozenset[int] = frozenset()
        self._announce_at: float | None = None
        self._new_peer_list_from = 0.0
        #: The addresses of the last list that was sent.
        self._sent: frozenset[int] = frozenset()
        self._duplicates = duplicates
        #: The addresses for which the lists were last searched; None if the lists have changed.
        self._compared: set[int] | None = None
        #: The time by which each peer's list has arrived after the start.
        self._all_heard_at = now + ANNOUNCE_S + 2 * SPACING_S
        self._is_starting = True
        # The lists of other peers, by peer and form, and the time of the next check for expiry.
        self._lists: dict[tuple[int, int], _Received] = {}
        self._sweep_at: float | None = None
        #: True if this node is about to leave; then it announces that before its lists.
        self.leaving = False
        #: Called when the set of valid lists has changed.
        self._on_lists = on_lists
        #: Emitted when the result of :meth:`lists` may have changed.
        self.changed = Signal[[]]()

    # --- announcing ------------------------------------------------------------------------------

    def set_ipv6(self, idents: Mapping[IPv6Address, str]) -> None:
        """Set this host's IPv6 addresses that have no ring address, each with its ident."""
        if idents or self._duplicates.ipv6 is not None:
            self._duplicates.ipv6 = {int(address): ident for address, ident in idents.items()}

    def poll(self, now: float) -> None:
        """Look for duplicates, and send the list if it has changed since the last call.

        If addresses have only left the list because they became ours, the list is sent up to
        ``SPACING_S`` later, unless another host lists one of them. A freed address is announced at
        once, because its container may be moving to another host.
        """
        self._compare()
        before, self._announced = self._announced, self._ours()
        is_mine = self._state.is_mine
        changed = self._announced ^ before
        is_urgent = any(addr in self._announced or not is_mine(addr) for addr in changed)
        if is_urgent or any(map(self.users, self._sent - self._announced)):
            self._announce(now)
        elif changed:
            self._announce_at = min(self._announce_at or math.inf, now + SPACING_S)
        if changed:
            self.changed.emit()

    def _compare(self) -> None:
        """Find the peers that list an address of this host, and decide who keeps it."""
        duplicates, held = self._duplicates, self._state.allocations.at
        foreign = {*duplicates.without_owner(), *self._state.to_claim()}
        if foreign == self._compared and not (duplicates.users or duplicates.lost):
            return
        self._compared = foreign
        for addr, winner in duplicates.lost.items():
            if self._state.is_mine(addr):
                self._unlist(winner, addr)
        users: dict[int, set[int]] = {}
        for (peer, _), received in self._lists.items():
            for addr in (*(foreign & received.listed.addrs), *filter(held, received.inside)):
                users.setdefault(addr, set()).add(peer)
        duplicates.decide(foreign, users, self._announced)

    def _unlist(self, peer: int, addr: int) -> None:
        """Take an address out of the list of the peer that has granted it to this host.

        That list is out of date, and a peer that has restarted with nothing to list sends no other.
        """
        if (received := self._lists.get((peer, FORM))) is not None:
            listed = msgspec.structs.replace(received.listed, addrs=received.listed.addrs - {addr})
            self._lists[peer, FORM] = _Received(listed, received.inside - {addr}, received.until)
            self.changed.emit()
            self._on_lists()

    def on_denied(self, addr: int, owner: int) -> None:
        """Record that an address's owner has denied it, although this host uses it."""
        self._duplicates.presumed[addr] = owner
        self._compared = None

    def hurry(self, now: float) -> None:
        """Send the list at once, because a peer waits for an address to be removed from it."""
        self._announce_at = now

    def announce_leaving(self) -> None:
        """Announce that this node leaves, so that no peer hands its space to it."""
        self.leaving = True
        self._out.announce_outside()

    def _ours(self) -> frozenset[int]:
        """Return the addresses to list. An owner lists those that other hosts use too."""
        state, duplicates = self._state, self._duplicates
        without_owner = duplicates.without_owner() - duplicates.lost.keys()
        contested = filter(state.space.is_ours, duplicates.users)
        return frozenset((*without_owner, *state.to_claim(), *contested))

    def rolled_back(self, now: float) -> None:
        """Send the list again after a rollback."""
        self._announced = self._ours()
        self._announce_at = now if self._announced else None

    def _announce(self, now: float) -> None:
        self._number += 1
        self._sent = self._announced
        self._out.announce_outside()
        self._announce_at = (
            now + ANNOUNCE_S * self._rng.uniform(0.9, 1.1) if self._announced else None
        )
        # Do not start the pause of SPACING_S after a list that reaches no peer, as at the node's
        # start. The next list would come too late: a peer's hold-down would have ended, and that
        # peer could allocate an address that is in use here.
        if self._peers.known:
            self._new_peer_list_from = now + SPACING_S

    def messages(self) -> list[bytes]:
        """Return our lists as they are now, after the message that this node leaves."""
        ours = self._ours()
        ipv6 = frozenset(addr for addr in ours if addr > ADDRESS_MAX)
        lists = [Listed(self._run, self._number, ours - ipv6)]
        if self._duplicates.ipv6 is not None:
            lists.append(Listed(self._run, self._number, ipv6, FORM_IPV6))
        return [LEAVING] * self.leaving + list(map(encode, lists))

    def peer_joined(self, now: float) -> None:
        """Send the list soon, because a new peer has not received it."""
        if self._announce_at is not None:
            soon = max(now + self._rng.uniform(*NEW_PEER_DELAY_S), self._new_peer_list_from)
            self._announce_at = min(self._announce_at, soon)

    # --- receiving -------------------------------------------------------------------------------

    def on_broadcast(self, source: PeerName, data: bytes, now: float) -> None:
        """Process a peer's list.

        A malformed list is only counted: the peer that forwarded it is not at fault.
        """
        if data == LEAVING:
            self._peers.leaves(int(source))
            return
        try:
            listed = decode(data)
        except RemoteProtocolError:
            self._counters["unreadable lists of addresses outside the range"] += 1
            return
        peer = int(source)
        if listed is None or peer == self._peers.peer:
            return
        key = (peer, listed.form)
        before = self._lists.get(key)
        if before is not None and before.listed.is_newer_than(listed):
            return
        if not self._has_room(key, len(listed.addrs)):
            self._counters["lists of addresses outside the range beyond the limit"] += 1
            return
        inside = frozenset(filter(self._state.universe.contains, listed.addrs))
        self._lists[key] = _Received(listed, inside, now + KEEP_S)
        if before is not None and listed.is_newer_than(before.listed):
            self._duplicates.note_list(peer, listed.addrs)
        if before is None or before.listed.addrs != listed.addrs:
            self._lists_changed()
        if self._sweep_at is None:
            self._sweep_at = now + KEEP_S
        if inside != (before.inside if before is not None else frozenset()):
            self._on_lists()

    def _lists_changed(self) -> None:
        self._compared = None
        self.changed.emit()

    def lists(self) -> dict[tuple[int, int], frozenset[int]]:
        """Return the addresses of all lists, by peer and form. Our own addresses form one list."""
        theirs = {key: received.listed.addrs for key, received in self._lists.items()}
        return theirs | {(self._peers.peer, FORM): self._announced}

    def listed_inside(self) -> Iterator[int]:
        """Iterate over the addresses in the range that other hosts announce, with repetitions."""
        return (addr for received in self._lists.values() for addr in received.inside)

    def users(self, addr: int) -> list[int]:
        """List the peers that announce an address inside the range as in use."""
        return [peer for (peer, _), received in self._lists.items() if addr in received.inside]

    def keepers(self, addr: int) -> list[int]:
        """List the live peers that announce an address outside the range, and so would keep it."""
        peers = (peer for (peer, _), one in self._lists.items() if addr in one.listed.addrs)
        is_inside = self._state.universe.contains(addr)
        return [] if is_inside else list(filter(self._duplicates.is_live, peers))

    def forget(self, peer: int) -> None:
        """Drop the lists of a peer that is gone for good."""
        self._lists.pop((peer, FORM_IPV6), None)
        self._lists_changed()
        if self._lists.pop((peer, FORM), None) is not None:
            self._on_lists()

    def _has_room(self, key: tuple[int, int], count: int) -> bool:
        """Return whether a list of ``count`` addresses fits within the limits of received lists."""
        others = [
            len(received.listed.addrs)
            for other_key, received in self._lists.items()
            if other_key != key
        ]
        return len(others) < PEERS_MAX and sum(others) + count <= ADDRS_TOTAL_MAX

    # --- time ------------------------------------------------------------------------------------

    def next_deadline(self) -> float | None:
        """Return the latest time for the next call of :meth:`timeout`."""
        awaits_lists = self._is_starting and self._duplicates.presumed
        moments = (self._announce_at, self._sweep_at, self._all_heard_at if awaits_lists else None)
        return min((moment for moment in moments if moment is not None), default=None)

    def timeout(self, now: float) -> None:
        """Repeat the list if it is due, and expire old lists of other peers."""
        if self._announce_at is not None and self._announce_at <= now:
            self._announce(now)
        if self._is_starting and self._all_heard_at <= now:
            self._is_starting = False
            self._duplicates.end_presumptions()
        if self._sweep_at is not None and self._sweep_at <= now:
            self._lists = {
                key: received for key, received in self._lists.items() if received.until > now
            }
            self._lists_changed()
            self._on_lists()
            self._sweep_at = min(
                (received.until for received in self._lists.values()), default=None
            )
