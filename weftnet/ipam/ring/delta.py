"""Deltas: a few entries of a ring, sent in place of all.

An entry does not say where its piece ends; the next token does. A ring that had an entry without
that token would give the owner its neighbour's addresses too. So a delta names the end of each
piece, and is merged only if each end is a token afterwards. Whichever deltas are lost or reordered,
no piece is then larger than it was for the sender of its entry.

A *digest* is a delta without entries, whose ID also covers all tokens, owners and versions. A peer
with another digest takes it for a delta of an unknown ring, and requests the sender's ring.
Releases that know no digests always do that, so a digest needs no feature of its own.

Source of truth: docs/protocol/addresses.md#deltas.
"""

from __future__ import annotations

import hashlib
import struct
from collections.abc import Iterable
from functools import lru_cache
from typing import Final, NamedTuple

from weftnet.ipam.address import Range
from weftnet.ipam.ring.ring import Ring, RingError
from weftnet.ipam.store import Entry

#: The name of the mesh's channel for deltas.
DELTA_CHANNEL: Final = "WeftRing"
#: The first byte of a delta, with which no unicast of Weave Net's channel begins.
FORM: Final = b"D"
_HEAD_LEN: Final = 9
DIGEST_LEN: Final = _HEAD_LEN
_ROW: Final = struct.Struct(">I6sIII")
_VERSION: Final = struct.Struct(">I6sI")


class Delta(NamedTuple):
    """Entries of the ring with the ID ``ring``, and the token that follows each of them there."""

    ring: bytes
    entries: tuple[Entry, ...]
    ends: tuple[int, ...]

    @classmethod
    def of(cls, ring: Ring, ranges: Iterable[Range]) -> Delta:
        """Take the pieces in ``ranges``, and adjacent ones of ours, which a donation changes."""
        entries, indexes = ring.entries, set()
        for one in ranges:
            indexes |= {ring.index_of(one.start), *ring.touching(one)}
            after = one.end if one.end < ring.universe.end else ring.universe.start
            adjacent = map(ring.index_of, (one.start - 1, after))
            indexes |= {index for index in adjacent if entries[index].peer == ring.peer}
        chosen = sorted(indexes)
        return cls(
            _ring_id(ring.universe, ring.seeds),
            tuple(entries[index] for index in chosen),
            tuple(entries[(index + 1) % len(entries)].token for index in chosen),
        )

    def encode(self) -> bytes:
        """Encode the delta."""
        rows = (
            _ROW.pack(token, peer.to_bytes(6), version, free, end)
            for (token, peer, version, free), end in zip(self.entries, self.ends, strict=True)
        )
        return FORM + self.ring + b"".join(rows)

    @classmethod
    def decode(cls, data: bytes) -> Delta:
        """Decode a delta; the merge checks its entries. Raises RingError."""
        count, rest = divmod(len(data) - _HEAD_LEN, _ROW.size)
        if not data.startswith(FORM) or rest or count < 0:
            raise RingError("malformed delta")
        rows = list(_ROW.iter_unpack(data[_HEAD_LEN:]))
        entries = (Entry(row[0], int.from_bytes(row[1]), row[2], row[3]) for row in rows)
        return cls(data[1:_HEAD_LEN], tuple(entries), tuple(row[4] for row in rows))

    def is_of(self, ring: Ring) -> bool:
        """Return whether ``ring`` is initialised, with the sender's range and seeds."""
        return bool(ring) and self.ring == _ring_id(ring.universe, ring.seeds)

    def fits(self, ring: Ring) -> bool:
        """Return whether the end of each piece is a token of the delta or of ``ring``."""
        needed = set(self.ends).difference(entry.token for entry in self.entries)
        return all(ring.entry_at(end).token == end for end in needed)

    def concerns(self, ring: Ring) -> bool:
        """Return whether an entry is this node's, or lies in one of its pieces."""
        return any(ring.peer in (one.peer, ring.entry_at(one.token).peer) for one in self.entries)


def encode_digest(universe: Range, seeds: tuple[int, ...], entries: Iterable[Entry]) -> bytes:
    """Encode the digest of a ring. It leaves out the free counts, on which peers need not agree."""
    rows = (_VERSION.pack(token, peer.to_bytes(6), version) for token, peer, version, _ in entries)
    hashed = hashlib.sha256(_ring_id(universe, seeds) + b"".join(rows))
    return FORM + hashed.digest()[: _HEAD_LEN - 1]


@lru_cache(maxsize=1)
def _ring_id(universe: Range, seeds: tuple[int, ...]) -> bytes:
    numbers = b"".join(each.to_bytes(8) for each in (*universe, *seeds))
    return hashlib.sha256(numbers).digest()[: _HEAD_LEN - 1]
