"""Anti-entropy for peers' records: nodes compare digests, and exchange what differs. Sans-IO.

    digest ──differs──▶ buckets ──▶ records, and own buckets ──still differ──▶ records

Two nodes that agree need one message of a few bytes, however many records they have. A node that
had to be repaired compares with all its partners, so a repair spreads as far as the loss did.

Source of truth: docs/protocol/mesh.md#repair-of-records.
"""

from __future__ import annotations

import hashlib
import random
import struct
import zlib
from collections.abc import Iterator, Mapping
from typing import Final, Generic, TypeVar

import msgspec

from weftnet.base.names import PeerName
from weftnet.mesh.gossip.gossip_router import GossipRouter
from weftnet.mesh.gossip.peer_info import CHANNEL, RECORDS_MAX, Message, Record
from weftnet.mesh.timers import RateLimits
from weftnet.mesh.topology.local_peer import LocalPeer
from weftnet.mesh.topology.peers import Peers
from weftnet.mesh.topology.routes import NAME_ORDER

BUCKETS: Final = 256
_SUMS: Final = struct.Struct(f"!{BUCKETS}I")
SUMS_LEN: Final = _SUMS.size
#: A comparison has at least so many partners, since one may be the host that has just died.
_PARTNERS_MIN: Final = 2
#: With more partners the mesh is so dense that a few random ones show a loss.
_SPARSE_MAX: Final = 16

_Record = TypeVar("_Record")


class Buckets(Generic[_Record]):
    """Records by key, in buckets whose sums follow each change."""

    def __init__(self) -> None:
        self._sums = [0] * BUCKETS
        self._buckets: dict[int, dict[bytes, tuple[_Record, int]]] = {}

    def put(self, key: bytes, record: _Record | None, hashed: int = 0) -> None:
        """Replace or remove a record; ``hashed`` is its part of the sum, of 32 bits."""
        index = zlib.crc32(key) % BUCKETS
        bucket = self._buckets.setdefault(index, {})
        if (before := bucket.pop(key, None)) is not None:
            self._sums[index] ^= before[1]
        if record is not None:
            bucket[key] = record, hashed
            self._sums[index] ^= hashed

    def sums(self) -> bytes:
        """Encode the sums of all buckets."""
        return _SUMS.pack(*self._sums)

    def digest(self) -> bytes:
        """Return the digest of all records."""
        return hashlib.sha256(self.sums()).digest()[:8]

    def differing(self, sums: bytes, start: int = 0) -> Iterator[tuple[int, list[_Record]]]:
        """Yield index and records of the buckets from ``start`` on that differ in ``sums``."""
        for index, theirs in enumerate(_SUMS.unpack(sums)[start:], start):
            if theirs != self._sums[index]:
                yield index, [record for record, _ in self._buckets.get(index, {}).values()]


class HashedRecords(Buckets[Record]):
    """One record for each peer."""

    def set(self, name: PeerName, record: Record | None) -> None:
        """Replace the record of a peer, or remove it."""
        self.put(name.octets, record, 0 if record is None else _hash(record))


def _hash(record: Record) -> int:
    info = record.info
    version = info.name + info.uid.to_bytes(8) + info.number.to_bytes(8)
    return int.from_bytes(hashlib.sha256(version).digest()[:4])


class Digests:
    """This node's comparisons. ``records`` are those of the other peers."""

    def __init__(
        self,
        peers: Peers,
        local: LocalPeer,
        gossip: GossipRouter,
        records: Mapping[PeerName, Record],
    ) -> None:
        #: All records, ours included. The directory keeps them current.
        self.hashed = HashedRecords()
        self._peers = peers
        self._local = local
        self._gossip = gossip
        self._records = records
        self._rng = random.Random(peers.ourself.uid)
        self._limits = RateLimits(burst=12, interval_s=0.5, sources_max=1024)
        #: Our digest at the last comparison, and the connections that it has crossed either way.
        self._digest = b""
        self._compared: set[int] = set()

    def compare(self, now: float, *, with_all: bool) -> None:
        """Send our digest to a few partners; if sparse or ``with_all``, to all that lack it."""
        request = Message(digest=self._current_digest()).encode()
        partners = self._partners()
        chosen = []
        if with_all or len(partners) <= _SPARSE_MAX:
            chosen = [name for name in partners if not self._has_compared(name)]
        if len(chosen) < _PARTNERS_MIN:
            others = [name for name in partners if name not in chosen]
            chosen += self._rng.sample(others, min(_PARTNERS_MIN - len(chosen), len(others)))
        self._compared &= {each.ident for each in self._local}
        for name in chosen:
            self._note_compared(name)
            self._gossip.send_unicast(CHANNEL, name, request, now)

    def respond(self, source: PeerName, message: Message, now: float) -> None:
        """Take the next step of a comparison, after the message's records were stored."""
        if message.digest == self._current_digest():
            self._note_compared(source)
            return
        if source not in self._peers or not self._limits.allow(str(source), now):
            return
        if message.digest:
            response = Message(buckets=self.hashed.sums())
        elif len(message.buckets) == SUMS_LEN and message.buckets != self.hashed.sums():
            records = [one for _, some in self.hashed.differing(message.buckets) for one in some]
            if len(records) > RECORDS_MAX:  # a node that learns from these compares again
                records = self._rng.sample(records, RECORDS_MAX)
            response = Message(
                tuple(msgspec.Raw(each.encoded) for each in records),
                buckets=b"" if message.repair else self.hashed.sums(),
                repair=True,
            )
        else:
            return
        self._gossip.send_unicast(CHANNEL, source, response.encode(), now)

    def _current_digest(self) -> bytes:
        if (digest := self.hashed.digest()) != self._digest:
            self._digest, self._compared = digest, set()
        return digest

    def _has_compared(self, name: PeerName) -> bool:
        return (
            connection := self._local.get(name)
        ) is not None and connection.ident in self._compared

    def _note_compared(self, name: PeerName) -> None:
        if (connection := self._local.get(name)) is not None:
            self._compared.add(connection.ident)

    def _takes_part(self, name: PeerName) -> bool:
        return (record := self._records.get(name)) is not None and record.info.digests

    def _partners(self) -> list[PeerName]:
        """List the neighbours that compare digests, and two peers behind each group of others."""
        ourself = self._peers.ourself
        found = set(filter(self._takes_part, ourself.neighbours))
        crossed = {ourself.name}
        for relay in sorted(ourself.neighbours - found, key=NAME_ORDER):
            if relay not in crossed and (behind := self._behind(relay, crossed)):
                # the successors by name form a ring of all these peers; the random one shortens it
                found.add(next((name for name in behind if name > ourself.name), behind[0]))
                found.add(self._rng.choice(behind))
        return sorted(found, key=NAME_ORDER)

    def _behind(self, relay: PeerName, crossed: set[PeerName]) -> list[PeerName]:
        """List the peers with digests to which only relays without them lead; add those relays."""
        found: set[PeerName] = set()
        relays = [relay]
        crossed.add(relay)
        while relays:
            peer = self._peers.get(relays.pop())
            for name in () if peer is None else peer.neighbours - crossed - found:
                if self._takes_part(name):
                    found.add(name)
                else:
                    crossed.add(name)
                    relays.append(name)
        return sorted(found, key=NAME_ORDER)
