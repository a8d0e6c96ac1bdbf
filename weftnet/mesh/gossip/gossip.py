"""The interface of a gossip channel's owner, and the send queue of a connection. Sans-IO.

The owner of a channel is a :class:`Gossiper`, and it sends its state as :class:`GossipData`. While
such data waits in a queue, later data of the same channel is merged into it. It is encoded only
when the connection can take it. So a slow connection gets fewer messages instead of a backlog.

A channel that this node lacks gets a :class:`Surrogate`, which forwards its messages unread. So the
IPAM or DNS of other routers works across this node.

Ref: docs/protocol/mesh.md#gossip, vectors ``fnv_and_unknown_channels.json``.
"""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from typing import Final, Protocol, runtime_checkable

import msgspec

from weftnet.base.names import PeerName
from weftnet.mesh.connection.protocol import Envelope, Tag, encode_envelope

GOSSIP_INTERVAL_S: Final = 30.0
#: Maximum number of complete messages in a send queue. Every peer of the largest mesh may respond
#: to one broadcast, and all the responses may go through one neighbour.
UNMERGED_MESSAGES_MAX: Final = 32_768
UNMERGED_BYTES_MAX: Final = 32 * 1024 * 1024
BROADCAST_SLOTS_MAX: Final = 32_768
_SURROGATE_MESSAGES_MAX: Final = 512
_SURROGATE_BYTES_MAX: Final = 16 * 1024 * 1024
_HASHED_LEN: Final = 4096

_FNV_BASIS: Final = 0xCBF29CE484222325
_FNV_PRIME: Final = 0x100000001B3
_FNV_MASK: Final = (1 << 64) - 1


def fnv1a_64(data: bytes) -> int:
    """Return the 64-bit FNV-1a hash of ``data``."""
    value = _FNV_BASIS
    for octet in data:
        value = (value ^ octet) * _FNV_PRIME & _FNV_MASK
    return value


class GossipData(Protocol):
    """A part of a channel's state that waits to be sent."""

    def encode(self) -> list[bytes]:
        """Encode the payloads to send, possibly none; called at the moment of sending."""
        ...

    def merge(self, other: GossipData, /) -> GossipData:
        """Merge with ``other``, which is later data of the same channel."""
        ...


class Gossiper(Protocol):
    """The owner of a channel. If a method raises RemoteProtocolError, the connection is closed."""

    def on_unicast(self, source: PeerName, data: bytes, now: float, /) -> None:
        """Handle a message that was sent to this peer only."""
        ...

    def on_broadcast(self, source: PeerName, data: bytes, now: float, /) -> GossipData | None:
        """Handle a broadcast of ``source``; return the data to forward along its route."""
        ...

    def on_gossip(self, data: bytes, now: float, /) -> GossipData | None:
        """Merge a neighbour's state; return the new part of it for forwarding, or None."""
        ...

    def complete(self) -> GossipData | None:
        """Return the complete state; None when there is none."""
        ...


@runtime_checkable
class PartGossiper(Protocol):
    """The owner of a channel whose state may be too large to send in every round of gossip."""

    def next_part(self, rng: random.Random, /) -> GossipData | None:
        """Return this round's gossip: the whole state if it is small, or else its next part."""
        ...


@runtime_checkable
class WholeGossiper(Protocol):
    """The owner of a channel whose state grows with the mesh, but can only be sent whole."""

    def state_len(self) -> int:
        """Return the number of bytes of the complete state."""
        ...

    def next_digests(self, neighbours: Iterable[PeerName], /) -> dict[PeerName, tuple[str, bytes]]:
        """Return digests to unicast instead of the state: a channel and data for each neighbour."""
        ...


@runtime_checkable
class SenderGossiper(Protocol):
    """The owner of a channel that needs to know whose gossip it is merging."""

    def on_gossip_from(self, sender: PeerName, data: bytes, now: float, /) -> GossipData | None:
        """Merge the state of the neighbour ``sender``; this is called instead of ``on_gossip``."""
        ...


class WithoutGossip:
    """The base class of a :class:`Gossiper` that exchanges no state with its neighbours.

    New channels avoid such gossip, since peers that lack the channel would flood it everywhere.
    """

    def on_gossip(self, _data: bytes, _now: float) -> GossipData | None:
        """Ignore a neighbour's gossip."""
        return None

    def complete(self) -> GossipData | None:
        """Return None, since the channel has no state to gossip."""
        return None


class UnicastOnly(WithoutGossip):
    """The base of a :class:`Gossiper` whose channel has only unicasts."""

    def on_broadcast(self, _source: PeerName, _data: bytes, _now: float) -> GossipData | None:
        """Ignore a broadcast."""
        return None


class Blobs(msgspec.Struct, frozen=True):
    """Payloads that cannot be merged, and are sent one by one. If too many wait, the oldest go."""

    payloads: tuple[bytes, ...]

    def encode(self) -> list[bytes]:
        """Return the payloads."""
        return list(self.payloads)

    def merge(self, other: GossipData) -> GossipData:
        """Append the payloads of ``other``."""
        return Blobs((*self.payloads, *other.encode())[-_SURROGATE_MESSAGES_MAX:])


class Surrogate:
    """The substitute owner of a channel that this router does not have.

    It forwards all broadcasts, and neighbours' gossip unless it has cached an identical payload.
    When a new payload arrives, it evicts those older than a gossip interval, and the oldest ones if
    they are too many.
    """

    def __init__(self) -> None:
        self._seen: dict[tuple[int, int], list[tuple[float, bytes]]] = {}
        self._bytes = 0
        self._order: deque[tuple[float, tuple[int, int], bytes]] = deque()

    @property
    def cached(self) -> int:
        """The number of cached payloads."""
        return len(self._order)

    def on_unicast(self, _source: PeerName, _data: bytes, _now: float) -> None:
        """Ignore a message to this peer, which cannot read the channel."""

    def on_broadcast(self, _source: PeerName, data: bytes, _now: float) -> GossipData | None:
        """Forward a broadcast unchanged."""
        return Blobs((data,))

    def on_gossip(self, data: bytes, now: float) -> GossipData | None:
        """Forward a neighbour's gossip unless the same payload arrived recently."""
        # The hash only finds candidates, and equality decides. So hashing a prefix is enough.
        key = (len(data), fnv1a_64(data[:_HASHED_LEN]))
        if any(known == data for _, known in self._seen.get(key, ())):
            return None
        while self._order and (
            self._order[0][0] <= now - GOSSIP_INTERVAL_S
            or self._bytes + len(data) > _SURROGATE_BYTES_MAX
            or len(self._order) >= _SURROGATE_MESSAGES_MAX
        ):
            self._evict_oldest()
        self._seen.setdefault(key, []).append((now, data))
        self._order.append((now, key, data))
        self._bytes += len(data)
        return Blobs((data,))

    def complete(self) -> GossipData | None:
        """Return None, since a surrogate has no state."""
        return None

    def _evict_oldest(self) -> None:
        when, key, data = self._order.popleft()
        self._seen[key].remove((when, data))
        if not self._seen[key]:
            del self._seen[key]
        self._bytes -= len(data)


class SendQueue:
    """The messages and the gossip that one connection has yet to send.

    Complete messages go first, in order. Gossip follows: each channel has one slot for neighbours'
    gossip and one for each source of broadcasts, and later data is merged into the slot.
    ``on_queued`` is called whenever something is queued.
    """

    def __init__(self, ourself: PeerName, on_queued: Callable[[], None]) -> None:
        self._ourself = ourself
        self._on_queued = on_queued
        self._unmerged: deque[bytes] = deque()
        self._unmerged_bytes = 0
        self._gossip: dict[str, GossipData] = {}
        self._broadcast: dict[tuple[str, PeerName], GossipData] = {}

    def __bool__(self) -> bool:
        return bool(self._unmerged or self._gossip or self._broadcast)

    def add_message(self, tag: int, payload: bytes = b"") -> bool:
        """Queue a complete message; return False if the queue is full."""
        if (
            len(self._unmerged) >= UNMERGED_MESSAGES_MAX
            or self._unmerged_bytes > UNMERGED_BYTES_MAX
        ):
            return False
        self._unmerged.append(bytes((tag,)) + payload)
        self._unmerged_bytes += 1 + len(payload)
        self._on_queued()
        return True

    def add_gossip(self, channel: str, data: GossipData) -> None:
        """Queue neighbours' gossip, merged with the data that waits already."""
        waiting = self._gossip.get(channel)
        self._gossip[channel] = data if waiting is None else waiting.merge(data)
        self._on_queued()

    def add_broadcast(self, channel: str, source: PeerName, data: GossipData) -> None:
        """Queue a broadcast of ``source``, or drop it if too many sources wait already."""
        key = (channel, source)
        waiting = self._broadcast.get(key)
        if waiting is not None:
            self._broadcast[key] = waiting.merge(data)
        elif len(self._broadcast) < BROADCAST_SLOTS_MAX:
            self._broadcast[key] = data
        self._on_queued()

    def next_messages(self) -> Iterator[bytes]:
        """Encode and yield everything that is queued; the queue is empty afterwards."""
        while self._unmerged:
            message = self._unmerged.popleft()
            self._unmerged_bytes -= len(message)
            yield message
        while self._gossip:
            channel = next(iter(self._gossip))
            for payload in self._gossip.pop(channel).encode():
                yield _message(Tag.GOSSIP, Envelope(channel, self._ourself, payload))
        while self._broadcast:
            channel, source = key = next(iter(self._broadcast))
            for payload in self._broadcast.pop(key).encode():
                yield _message(Tag.GOSSIP_BROADCAST, Envelope(channel, source, payload))


def _message(tag: Tag, envelope: Envelope) -> bytes:
    return bytes((tag,)) + encode_envelope(envelope)
