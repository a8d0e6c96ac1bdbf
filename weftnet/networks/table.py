"""The records of all peers, and the rule by which two versions of a record are merged. Sans-IO.

The higher version wins, but a peer has the last word on its own records: it overwrites what differs
with a still higher version. So a removed host can return, and nothing depends on a clock.

Tombstones are not in the sums, so each node can evict them when it likes. They are sent with their
bucket, which differs as long as another node has the deleted record.

Source of truth: docs/protocol/networks.md#versions.
"""

from __future__ import annotations

import hashlib
import logging
from collections import Counter, OrderedDict
from collections.abc import Callable, Iterable, Mapping, Set
from typing import Final

from weftnet.base.log import kv
from weftnet.base.names import PeerName
from weftnet.mesh.gossip.digests import Buckets
from weftnet.networks.wire import VERSION_MAX, Kind, Record, Value, encode_value

log = logging.getLogger(__name__)

#: These limits apply to durable records and to the others separately, so that endpoints never
#: displace networks.
ORIGIN_BYTES_MAX: Final = 4 * 1024 * 1024
TOTAL_BYTES_MAX: Final = 128 * 1024 * 1024
TOMBSTONES_MAX: Final = 8192
#: What a record counts in addition to its key and body.
_OVERHEAD: Final = 128


class Table:
    """The records that the node ``ourself`` has. ``clock`` returns the seconds since 1970.

    ``on_change`` is called with the version that a record had, if any, and the new one.
    """

    def __init__(
        self,
        ourself: PeerName,
        clock: Callable[[], float],
        on_change: Callable[[Record | None, Record], None],
    ) -> None:
        self.buckets = Buckets[Record]()
        #: The records that this node has written and not broadcast yet, by ident.
        self.unsent: dict[bytes, Record] = {}
        #: The durable records that differ from the state file; None for those to delete there.
        self.unsaved: dict[bytes, Record | None] = {}
        self._ourself = ourself
        self._clock = clock
        self._on_change = on_change
        self._live: dict[PeerName, dict[bytes, Record]] = {}
        self._tombstones = {durable: OrderedDict[bytes, Record]() for durable in (False, True)}
        #: The size of each origin's records, and under None of all.
        self._bytes = Counter[tuple[PeerName | None, bool]]()
        self._announced: dict[int, dict[str, Value | None]] = {}
        self._absent: set[PeerName] = set()
        self._is_limit_logged = False

    def __bool__(self) -> bool:
        return bool(self._live)

    def origins(self, *, durable: bool) -> set[PeerName]:
        """Return the peers that have durable records, or those that have others."""
        return {origin for origin in self._live if self._bytes[origin, durable]}

    def of(self, origin: PeerName) -> list[Record]:
        """List the records of a peer, without tombstones."""
        return list(self._live.get(origin, {}).values())

    def load(self, records: Iterable[Record]) -> None:
        """Add the records of the state file, before anything else."""
        for record in sorted(records, key=lambda each: each.version):
            self._put(record)
            del self.unsaved[record.ident]
            if record.origin == self._ourself and record.body:
                self._announced.setdefault(record.kind, {})[record.key] = record.value

    def announce(
        self, kind: Kind, values: Mapping[str, Value], replaced: Set[str] | None = None
    ) -> None:
        """Replace this node's records of one kind: those with the keys ``replaced``, or all.

        Only those that differ get a new version.
        """
        announced = self._announced.setdefault(kind, {})
        before_keys = announced.keys() if replaced is None else announced.keys() & replaced
        for key in sorted(before_keys - values.keys()):
            del announced[key]
            self._write(Record(self._ourself, kind, key, 0))
        for key, value in values.items():
            if (before := announced.get(key)) is value or before == value:
                continue
            record = Record(self._ourself, kind, key, VERSION_MAX, encode_value(value), value)
            if Record.decode(record.encode()) is None:
                self._log_limit(record)
            elif self._fits(record):
                announced[key] = value
                self._write(record)

    def delete(self, record: Record) -> None:
        """Delete another peer's record on all nodes. Whatever the peer has written since wins."""
        self._publish(Record(*record[:3], min(record.version + 1, VERSION_MAX)))

    def merge(self, record: Record) -> bool:
        """Merge a received record; return whether the sums have changed."""
        known = self._get(record)
        if known is not None and (known.version, known.body) >= (record.version, record.body):
            return False
        if record.origin == self._ourself and (record.body or (known and known.body)):
            if record.version == VERSION_MAX:
                return False
            self._write(known or Record(*record[:4]), above=record.version)
            return True
        if not self._fits(record):
            return False
        self._put(record)
        return bool(record.body or (known and known.body))

    def set_absent(self, origins: set[PeerName]) -> None:
        """Keep the endpoints of these peers out of repairs: nodes drop them at different times."""
        changed, self._absent = origins ^ self._absent, origins
        for origin in changed:
            for record in self.of(origin):
                self._hash(record)

    def expire(self, origin: PeerName) -> None:
        """Drop the records of a peer that are not durable, on this node only."""
        for record in self.of(origin):
            if not record.is_durable:
                self._remove(record)
                self._on_change(record, Record(*record[:4]))

    def _get(self, record: Record) -> Record | None:
        ident = record.ident
        live = self._live.get(record.origin, {}).get(ident)
        return live or self._tombstones[record.is_durable].get(ident)

    def _write(self, record: Record, above: int = 0) -> None:
        """Give a record of ours a new version. The clock saves a correction after a restart."""
        known = self._get(record)
        version = max(above, known.version if known else 0, int(self._clock() * 1000)) + 1
        self._publish(record._replace(version=min(version, VERSION_MAX)))

    def _publish(self, record: Record) -> None:
        self.unsent[record.ident] = record
        self._put(record)

    def _fits(self, record: Record) -> bool:
        growth = _size(record) - _size(self._get(record))
        total = 0 if record.origin == self._ourself else self._bytes[None, record.is_durable]
        own = self._bytes[record.origin, record.is_durable]
        if growth <= max(0, min(ORIGIN_BYTES_MAX - own, TOTAL_BYTES_MAX - total)):
            return True
        self._log_limit(record)
        return False

    def _log_limit(self, record: Record) -> None:
        if not self._is_limit_logged:
            self._is_limit_logged = True
            extra = kv(peer=record.origin)
            log.warning("networks or endpoints exceed the limits; some are ignored", extra=extra)

    def _put(self, record: Record) -> None:
        if (before := self._get(record)) is not None:
            self._remove(before)
        if record.body:
            self._live.setdefault(record.origin, {})[record.ident] = record
            self._count(record, _size(record))
        else:
            tombstones = self._tombstones[record.is_durable]
            tombstones[record.ident] = record
            if len(tombstones) > TOMBSTONES_MAX:
                self._remove(next(iter(tombstones.values())))
        if record.is_durable:
            self.unsaved[record.ident] = record
        self._hash(record)
        self._on_change(before, record)

    def _remove(self, record: Record) -> None:
        ident = record.ident
        if record.body:
            del self._live[record.origin][ident]
            if not self._live[record.origin]:
                del self._live[record.origin]
            self._count(record, -_size(record))
        else:
            del self._tombstones[record.is_durable][ident]
        if record.is_durable:
            self.unsaved[ident] = None
        self.buckets.put(ident, None)

    def _count(self, record: Record, size: int) -> None:
        for key in ((record.origin, record.is_durable), (None, record.is_durable)):
            self._bytes[key] += size
            if not self._bytes[key]:
                del self._bytes[key]

    def _hash(self, record: Record) -> None:
        counts = record.is_durable or record.origin not in self._absent
        hashed = int.from_bytes(hashlib.sha256(record.encode()).digest()[:4]) if record.body else 0
        self.buckets.put(record.ident, record if counts else None, hashed)


def _size(record: Record | None) -> int:
    return len(record.body) + len(record.key) + _OVERHEAD if record and record.body else 0
