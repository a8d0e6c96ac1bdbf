"""The repair of peer information: nodes compare digests, and exchange differing records. Sans-IO.

    digest ──differs──▶ buckets ──▶ records, and own buckets ──still differ──▶ records

Records are divided into *buckets*, each with a checksum (its *sum*), and the digest covers all of
them. So two nodes that agree need only one message of a few bytes, however many records they have.
A node's *partners* are the peers that it compares digests with. A node whose records were repaired
then compares with all its partners, so the repair spreads as far as the loss did.
:mod:`weftnet.mesh.gossip.table` uses :class:`Buckets` too.

Ref: docs/protocol/mesh.md#repair-of-records.
"""

from __future__ import annotations

import hashlib
import random
import struct
import zlib
from collections.abc import Iterator, Mapping
from typing import Final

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
#: Minimum number of partners in a comparison. One partner may be the host that has just failed.
_PARTNERS_MIN: Final = 2
#: A node with more partners than this compares with only a few random ones, which suffices to
#: detect a loss in such a dense mesh.
_SPARSE_MAX: Final = 16


class Buckets[R]:
    """Records by key, divided into buckets. Each bucket's sum is the XOR of its records' hashes."""

    def __init__(self) -> None:
        self._sums = [0] * BUCKETS
        self._buckets: dict[int, dict[bytes, tuple[R, int]]] = {}

    def put(self, key: bytes, record: R | None, hashed: int = 0) -> None:
        """Replace a record, or with None remove it; ``hashed`` is the record's 32-bit hash."""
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

    def differing(self, sums: bytes, start: int = 0) -> Iterator[tuple[int, list[R]]]:
        """Yield the index and records of each bucket from ``start`` on whose sum differs."""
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
    """The comparisons of digests that this node takes part in; ``records`` are of other peers."""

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
        #: This node's digest at the last comparison, and the connections over which that digest has
        #: been sent or received.
        self._digest = b""
        self._compared: set[int] = set()

    def compare(self, now: float, *, with_all: bool) -> None:
        """Send this node's digest to at least two partners.

        In a sparse mesh, or with ``with_all``, send it to every partner that has not seen it yet.
        """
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
            if len(records) > RECORDS_MAX:  # Send some. If any is new, the receiver compares again.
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

    def _partners(self) -> list[PeerName]:
        """List the peers to compare digests with.

        These are the neighbours that have a record. The other neighbours only
        relay. For each connected group of such relays, two peers behind that group are added.
        """
        ourself = self._peers.ourself
        found = {name for name in ourself.neighbours if name in self._records}
        crossed = {ourself.name}
        for relay in sorted(ourself.neighbours - found, key=NAME_ORDER):
            if relay not in crossed and (behind := self._behind(relay, crossed)):
                # Choosing the next peer by name joins all these peers into a ring. The random peer
                # is a shortcut through that ring.
                found.add(next((name for name in behind if name > ourself.name), behind[0]))
                found.add(self._rng.choice(behind))
        return sorted(found, key=NAME_ORDER)

    def _behind(self, relay: PeerName, crossed: set[PeerName]) -> list[PeerName]:
        """List the peers that compare digests, and are reached only through relays that do not.

        The search begins at ``relay``. Each relay that it crosses is added to ``crossed``.
        """
        found: set[PeerName] = set()
        relays = [relay]
        crossed.add(relay)
        while relays:
            peer = self._peers.get(relays.pop())
            for name in () if peer is None else peer.neighbours - crossed - found:
                if name in self._records:
                    found.add(name)
                else:
                    crossed.add(name)
                    relays.append(name)
        return sorted(found, key=NAME_ORDER)
