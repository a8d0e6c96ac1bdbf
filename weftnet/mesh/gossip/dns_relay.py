"""The owner of the weaveDNS channel on a node without DNS: it caches names for new neighbours.

A Weave Net router sends a new neighbour all the names that it knows. A router that only forwarded
messages would have none to send, so the peers behind it would lack older names until the next
periodic gossip. This module therefore keeps the entries that pass, and sends them to each new
neighbour. It answers no DNS queries, and adds no entries of its own.

It forwards messages unchanged, as a :class:`weftnet.mesh.gossip.gossip.Surrogate` does, except for
a neighbour's gossip that contains nothing new. Entries that are damaged, or too many to keep, are
forwarded too.

A node with DNS replaces this owner by :class:`weftnet.nameserver.channel.NameChannel` before its
first connection. That class is not used here, because it drops the entries that it cannot keep, and
its indexes for queries cost memory: 11 MB instead of 7 MB for 16,000 names.

Ref: docs/protocol/dns.md#names-of-weavedns, vectors ``dns_gossip.json``.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import msgspec

from weftnet.base.go import gob
from weftnet.base.names import PeerName
from weftnet.mesh.gossip.dns_wire import (
    Name,
    State,
    decode,
    encode,
    in_local_time,
    is_expired,
    is_valid,
)
from weftnet.mesh.gossip.gossip import Blobs, GossipData, Surrogate
from weftnet.mesh.topology.peers import Peers

ENTRIES_MAX: Final = 16384


class DnsRelay:
    """The owner of the channel. ``clock`` returns the time in seconds since 1970."""

    def __init__(self, peers: Peers, clock: Callable[[], float]) -> None:
        self._peers = peers
        self._clock = clock
        self._passing = Surrogate()
        self._entries: dict[Name, State] = {}

    def __len__(self) -> int:
        return len(self._entries)

    def on_unicast(self, _source: PeerName, _data: bytes, _now: float) -> None:
        """Ignore unicasts, which weaveDNS does not use."""

    def on_broadcast(self, _source: PeerName, data: bytes, _now: float) -> GossipData | None:
        """Keep the entries, and forward the message unchanged."""
        self._merge(data)
        return Blobs((data,))

    def on_gossip(self, data: bytes, now: float) -> GossipData | None:
        """Keep the entries, and forward the message if any of them was new."""
        passed = self._passing.on_gossip(data, now)
        return passed if passed is not None and self._merge(data) else None

    def complete(self) -> GossipData | None:
        """Return all names; None when there are none."""
        self._prune()
        return _Names(self) if self._entries else None

    def encode(self) -> bytes:
        """Encode a message with all names.

        Two entries that differ only in letter case make Weave Net use ever more memory, and may
        crash it. So only one of them is sent: one that is not deleted, if there is any.
        """
        self._prune()
        unique: dict[Name, tuple[Name, State]] = {}
        for name, state in self._entries.items():
            key = name._replace(hostname=name.hostname.lower())
            known = unique.get(key)
            if known is None or _weight(state) > _weight(known[1]):
                unique[key] = name, state
        return encode(int(self._clock()), sorted(unique.values()))

    def _merge(self, data: bytes) -> bool:
        """Keep the entries; return True if any were new, or could not be kept."""
        now = int(self._clock())
        try:
            timestamp, entries = decode(data)
        except gob.GobError:
            return True
        entries = in_local_time(entries, timestamp - now, self._entries.get)
        return sum(self._store(name, state, now) for name, state in entries) > 0

    def _store(self, name: Name, state: State, now: int) -> bool:
        if name.origin == int(self._peers.ourself.name) or is_expired(state, now):
            return False
        if not is_valid(name, state) or not self._is_known(name):
            return True
        known = self._entries.get(name)
        if known is not None and known >= state:
            return False
        if known is None and len(self._entries) >= ENTRIES_MAX:
            return True
        self._entries[name] = state
        return True

    def _is_known(self, name: Name) -> bool:
        return self._peers.get(PeerName.from_int(name.origin)) is not None

    def _prune(self) -> None:
        """Drop entries that were deleted long ago, and those of peers that have left."""
        now = int(self._clock())
        self._entries = {
            name: state
            for name, state in self._entries.items()
            if not is_expired(state, now) and self._is_known(name)
        }


class _Names(msgspec.Struct, frozen=True):
    """The gossip of all names, as they are at the moment of sending."""

    relay: DnsRelay

    def encode(self) -> list[bytes]:
        return [self.relay.encode()]

    def merge(self, other: GossipData) -> GossipData:
        return self if isinstance(other, _Names) else Blobs((*self.encode(), *other.encode()))


def _weight(state: State) -> tuple[bool, State]:
    return not state.tombstone, state
