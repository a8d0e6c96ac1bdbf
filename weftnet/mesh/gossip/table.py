"""A table of records that is replicated to all nodes, and the rules that merge it. Sans-IO.

Each record belongs to one peer, its *origin*, and has a kind, a key, a version and a body. The
table knows nothing about the bodies: its owner supplies a :class:`Codec` for them.
:mod:`weftnet.mesh.gossip.replication` exchanges the records with the other nodes.

Of two versions of a record, the higher version wins. If a node receives a newer version of one of
its own records, it writes its own body again with a still higher version. So a host can return
after other nodes have deleted its records, and a wrong clock does no harm.

The owner chooses which kinds are *durable*. A durable record stays while its origin is
unreachable, and the owner stores it on disk. Other records expire after their origin has left.

Records are divided into *buckets*, each with a checksum (its *sum*). In a *repair*, two nodes
compare their sums and send each other the buckets that differ. A *tombstone*, the marker of a
deleted record, does not count in the sums, so each node may evict tombstones at any time. A
deletion still spreads: as long as the other node has the deleted record, the bucket's sum differs,
and a repair sends the tombstone with that bucket.

Ref: docs/protocol/networks.md#records, docs/protocol/networks.md#versions.
"""

from __future__ import annotations

import hashlib
from collections import Counter, OrderedDict
from collections.abc import Callable, Iterable, Mapping, Set
from dataclasses import dataclass
from typing import Annotated, Final, NamedTuple

import msgspec

from weftnet.base.names import PeerName
from weftnet.mesh.gossip.digests import Buckets

RECORD_LEN_MAX: Final = 96 * 1024
VERSION_MAX: Final = (1 << 63) - 1
#: Maximum size of one origin's records, maximum size of all records, and maximum number of
#: tombstones. Each limit applies separately to durable records and to the other records, so that
#: neither class can displace the other.
ORIGIN_BYTES_MAX: Final = 4 * 1024 * 1024
TOTAL_BYTES_MAX: Final = 128 * 1024 * 1024
TOMBSTONES_MAX: Final = 8192
#: Bytes that each record counts against these limits in addition to its key and body.
_OVERHEAD: Final = 128
#: The exceptions that the decoding of damaged MessagePack can raise.
DECODE_ERRORS: Final = (msgspec.DecodeError, ValueError, RecursionError)


class Record[Value](NamedTuple):
    """One version of a record of the peer ``origin``. A record without a ``body`` is a tombstone.

    ``value`` is the decoded body. It is None for a tombstone, and for a kind that only a later
    release knows. A node stores and forwards the body as its origin encoded it, so fields and kinds
    of later releases pass through this node unchanged.
    """

    origin: PeerName
    kind: int
    key: str
    version: int
    body: bytes = b""
    value: Value | None = None

    @property
    def ident(self) -> bytes:
        """The origin, kind and key, which identify the record across its versions."""
        return self.origin.octets + bytes((self.kind,)) + self.key.encode()

    def encode(self) -> bytes:
        """Encode the record as a MessagePack array; :meth:`Codec.decode_record` is the inverse."""
        return msgspec.msgpack.encode((self.origin.octets, *self[1:5]))

    def tombstone(self, version: int) -> Record[Value]:
        """Return a tombstone for this record with the given version."""
        return Record(self.origin, self.kind, self.key, version)


class _WireRecord(msgspec.Struct, frozen=True, array_like=True):
    origin: bytes
    kind: Annotated[int, msgspec.Meta(ge=0, le=255)]
    key: Annotated[str, msgspec.Meta(max_length=2048)]
    version: Annotated[int, msgspec.Meta(ge=0, le=VERSION_MAX)]
    body: bytes


@dataclass(frozen=True)
class Codec[Value]:
    """The format of the values in one table. All nodes on a channel must use the same format."""

    #: Encodes a value as the body of a record. The body must not be empty.
    encode_value: Callable[[Value], bytes]
    #: Decodes the value from a record's kind, key and body. It returns None for an unknown kind,
    #: and raises one of :data:`DECODE_ERRORS` to have the record dropped.
    decode_value: Callable[[int, str, bytes], Value | None]
    #: The kinds whose records stay while their origin is unreachable. A kind is a number up to 255.
    durable_kinds: frozenset[int] = frozenset()

    def is_durable(self, record: Record[Value]) -> bool:
        """Return whether a record is of a durable kind."""
        return record.kind in self.durable_kinds

    def decode_record(self, data: bytes) -> Record[Value] | None:
        """Decode a record and its value; return None if the record is damaged or too long."""
        if len(data) > RECORD_LEN_MAX:
            return None
        try:
            raw = msgspec.msgpack.decode(data, type=_WireRecord)
            value = self.decode_value(raw.kind, raw.key, raw.body) if raw.body else None
            return Record(PeerName(raw.origin), raw.kind, raw.key, raw.version, raw.body, value)
        except DECODE_ERRORS:
            return None


class Table[Value]:
    """The copy of a table that the node ``ourself`` has. ``clock`` returns the seconds since 1970.

    ``on_change`` is called with the previous version of a record, if any, and with the new version.
    It is called for this node's own records too. In that case it must arrange for a call of
    ``Replication.poll``, which broadcasts the change.
    ``on_limit`` is called only once: with the origin of the first record that exceeds a limit.
    """

    def __init__(
        self,
        ourself: PeerName,
        codec: Codec[Value],
        *,
        clock: Callable[[], float],
        on_change: Callable[[Record[Value] | None, Record[Value]], None],
        on_limit: Callable[[PeerName], None],
    ) -> None:
        self.codec = codec
        self.buckets = Buckets[Record[Value]]()
        #: The records that this node has written and not broadcast yet, by their ``ident``.
        self.unsent: dict[bytes, Record[Value]] = {}
        #: The durable records that the owner has yet to store, by their ``ident``. None means that
        #: the stored record must be deleted. The owner removes the entries that it has stored.
        self.unsaved: dict[bytes, Record[Value] | None] = {}
        self._ourself = ourself
        self._is_durable = codec.is_durable
        self._clock = clock
        self._on_change = on_change
        self._on_limit = on_limit
        self._live: dict[PeerName, dict[bytes, Record[Value]]] = {}
        self._tombstones = {
            durable: OrderedDict[bytes, Record[Value]]() for durable in (False, True)
        }
        #: The size of the records by origin and durability. The origin None has the totals.
        self._bytes = Counter[tuple[PeerName | None, bool]]()
        #: This node's own values by kind and key.
        self._announced: dict[int, dict[str, Value | None]] = {}
        self._absent: set[PeerName] = set()
        self._is_limit_reported = False

    def __bool__(self) -> bool:
        return bool(self._live)

    def origins(self, *, durable: bool) -> set[PeerName]:
        """Return the peers that have durable records, or the peers that have other records."""
        return {origin for origin in self._live if self._bytes[origin, durable]}

    def of(self, origin: PeerName) -> list[Record[Value]]:
        """List the records of a peer, without tombstones."""
        return list(self._live.get(origin, {}).values())

    def load(self, records: Iterable[Record[Value]]) -> None:
        """Add the durable records that the previous run stored. Call this method first."""
        for record in sorted(records, key=lambda each: each.version):
            self._put(record)
            del self.unsaved[record.ident]
            if record.origin == self._ourself and record.body:
                self._announced.setdefault(record.kind, {})[record.key] = record.value

    def announce(
        self, kind: int, values: Mapping[str, Value], replaced: Set[str] | None = None
    ) -> None:
        """Replace this node's records of one kind by ``values``, which are given by key.

        Records that are not in ``values`` are deleted. If ``replaced`` is given, that applies only
        to the records with these keys. A record gets a new version only if its value changes.
        """
        announced = self._announced.setdefault(kind, {})
        before_keys = announced.keys() if replaced is None else announced.keys() & replaced
        for key in sorted(before_keys - values.keys()):
            del announced[key]
            self._write(Record(self._ourself, kind, key, 0))
        for key, value in values.items():
            if (before := announced.get(key)) is value or before == value:
                continue
            body = self.codec.encode_value(value)
            record = Record(self._ourself, kind, key, VERSION_MAX, body, value)
            if self.codec.decode_record(record.encode()) is None:  # The peers would drop it.
                self._report_limit(record)
            elif self._fits(record):
                announced[key] = value
                self._write(record)

    def delete(self, record: Record[Value]) -> None:
        """Delete another peer's record on all nodes. A later version by its origin still wins."""
        self._publish(record.tombstone(min(record.version + 1, VERSION_MAX)))

    def merge(self, record: Record[Value]) -> bool:
        """Merge a received record; return whether the sums of the buckets have changed."""
        known = self._get(record)
        if known is not None and (known.version, known.body) >= (record.version, record.body):
            return False
        if record.origin == self._ourself and (record.body or (known and known.body)):
            if record.version == VERSION_MAX:
                return False
            self._write(known or record.tombstone(record.version), above=record.version)
            return True
        if not self._fits(record):
            return False
        self._put(record)
        return bool(record.body or (known and known.body))

    def set_absent(self, origins: set[PeerName]) -> None:
        """Exclude the non-durable records of these peers from repairs.

        These records are about to expire, and each node drops them at a different time. A repair
        would bring them back to a node that has dropped them already.
        """
        changed, self._absent = origins ^ self._absent, origins
        for origin in changed:
            for record in self.of(origin):
                self._hash(record)

    def expire(self, origin: PeerName) -> None:
        """Drop the non-durable records of a peer, on this node only."""
        for record in self.of(origin):
            if not self._is_durable(record):
                self._remove(record)
                self._on_change(record, record.tombstone(record.version))

    def _get(self, record: Record[Value]) -> Record[Value] | None:
        ident = record.ident
        live = self._live.get(record.origin, {}).get(ident)
        return live or self._tombstones[self._is_durable(record)].get(ident)

    def _write(self, record: Record[Value], above: int = 0) -> None:
        """Publish a record of this node with a new version, which is higher than ``above``.

        The version is also above the clock in milliseconds. After a restart it is therefore usually
        above the versions of the previous run, which saves a correction by :meth:`merge`.
        """
        known = self._get(record)
        version = max(above, known.version if known else 0, int(self._clock() * 1000)) + 1
        self._publish(record._replace(version=min(version, VERSION_MAX)))

    def _publish(self, record: Record[Value]) -> None:
        self.unsent[record.ident] = record
        self._put(record)

    def _fits(self, record: Record[Value]) -> bool:
        growth, durable = _size(record) - _size(self._get(record)), self._is_durable(record)
        total = 0 if record.origin == self._ourself else self._bytes[None, durable]
        own = self._bytes[record.origin, durable]
        if growth <= max(0, min(ORIGIN_BYTES_MAX - own, TOTAL_BYTES_MAX - total)):
            return True
        self._report_limit(record)
        return False

    def _report_limit(self, record: Record[Value]) -> None:
        if not self._is_limit_reported:
            self._is_limit_reported = True
            self._on_limit(record.origin)

    def _put(self, record: Record[Value]) -> None:
        if (before := self._get(record)) is not None:
            self._remove(before)
        if record.body:
            self._live.setdefault(record.origin, {})[record.ident] = record
            self._count(record, _size(record))
        else:
            tombstones = self._tombstones[self._is_durable(record)]
            tombstones[record.ident] = record
            if len(tombstones) > TOMBSTONES_MAX:
                self._remove(next(iter(tombstones.values())))
        if self._is_durable(record):
            self.unsaved[record.ident] = record
        self._hash(record)
        self._on_change(before, record)

    def _remove(self, record: Record[Value]) -> None:
        ident = record.ident
        if record.body:
            del self._live[record.origin][ident]
            if not self._live[record.origin]:
                del self._live[record.origin]
            self._count(record, -_size(record))
        else:
            del self._tombstones[self._is_durable(record)][ident]
        if self._is_durable(record):
            self.unsaved[ident] = None
        self.buckets.put(ident, None)

    def _count(self, record: Record[Value], size: int) -> None:
        durable = self._is_durable(record)
        for key in ((record.origin, durable), (None, durable)):
            self._bytes[key] += size
            if not self._bytes[key]:
                del self._bytes[key]

    def _hash(self, record: Record[Value]) -> None:
        counts = self._is_durable(record) or record.origin not in self._absent
        hashed = int.from_bytes(hashlib.sha256(record.encode()).digest()[:4]) if record.body else 0
        self.buckets.put(record.ident, record if counts else None, hashed)


def _size[Value](record: Record[Value] | None) -> int:
    return len(record.body) + len(record.key) + _OVERHEAD if record and record.body else 0
