"""A delta is a message with a few entries of IPAM's ring, sent in place of the whole ring.

A ring entry has only the first address of its piece, the *token*; the piece ends at the next token.
If a peer merged an entry but lacked the next token, the piece would swallow the following piece.
Therefore a delta also names the end of each piece, and is merged only if the merged ring would have
a token at each of these ends. So even if deltas are lost or reordered, no piece becomes larger than
it was in the sender's ring.

A *digest* lets two peers compare their rings. It is encoded as a delta without entries, whose ring
ID is a hash that also covers all tokens, owners and versions. If the receiver's digest differs, the
receiver treats the message as a delta of an unknown ring, and requests the sender's ring. Releases
that do not know digests treat every digest like that, so digests need no feature flag.

Ref: docs/protocol/addresses.md#deltas.
"""

from __future__ import annotations

import hashlib
import struct
from collections.abc import Iterable
from functools import lru_cache
from typing import Final, NamedTuple

from weftnet.ipam.address import Range
from weftnet.ipam.ring.ring import Ring, RingError
from weftnet.ipam.store import RingEntry

#: The name of the mesh's channel for deltas.
DELTA_CHANNEL: Final = "WeftRing"
#: The first byte of a delta. No unicast on Weave Net's IPAM channel begins with this byte.
FORM: Final = b"D"
_HEAD_LEN: Final = 9
DIGEST_LEN: Final = _HEAD_LEN
_ROW: Final = struct.Struct(">I6sIII")
_VERSION: Final = struct.Struct(">I6sI")


class Delta(NamedTuple):
    """Some entries of the ring with the ID ``ring``. ``ends`` has the end of each entry's piece."""

    ring: bytes
    entries: tuple[RingEntry, ...]
    ends: tuple[int, ...]

    @classmethod
    def of(cls, ring: Ring, ranges: Iterable[Range]) -> Delta:
        """Build a delta of the pieces in ``ranges``, and of our own pieces next to them.

        Our adjacent pieces are included because a donation changes their entries too.
        """
        entries, indexes = ring.entries, set()
        for changed in ranges:
            indexes |= {ring.index_of(changed.start), *ring.touching(changed)}
            after = changed.end if changed.end < ring.universe.end else ring.universe.start
            adjacent = map(ring.index_of, (changed.start - 1, after))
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
        """Decode a delta, without checking its entries, which the merge does. Raises RingError."""
        count, rest = divmod(len(data) - _HEAD_LEN, _ROW.size)
        if not data.startswith(FORM) or rest or count < 0:
            raise RingError("malformed delta")
        rows = list(_ROW.iter_unpack(data[_HEAD_LEN:]))
        entries = (RingEntry(row[0], int.from_bytes(row[1]), row[2], row[3]) for row in rows)
        return cls(data[1:_HEAD_LEN], tuple(entries), tuple(row[4] for row in rows))

    def is_of(self, ring: Ring) -> bool:
        """Return whether ``ring`` is initialised, with the sender's range and seeds."""
        return bool(ring) and self.ring == _ring_id(ring.universe, ring.seeds)

    def fits(self, ring: Ring) -> bool:
        """Return whether the end of each piece is a token of the delta or of ``ring``."""
        needed = set(self.ends).difference(entry.token for entry in self.entries)
        return all(ring.entry_at(end).token == end for end in needed)

    def concerns(self, ring: Ring) -> bool:
        """Return whether an entry names this node as its owner, or lies in a piece of this node."""
        return any(
            ring.peer in (entry.peer, ring.entry_at(entry.token).peer) for entry in self.entries
        )


def encode_digest(universe: Range, seeds: tuple[int, ...], entries: Iterable[RingEntry]) -> bytes:
    """Encode the digest of a ring. It leaves out the free counts, on which peers need not agree."""
    rows = (_VERSION.pack(token, peer.to_bytes(6), version) for token, peer, version, _ in entries)
    hashed = hashlib.sha256(_ring_id(universe, seeds) + b"".join(rows))
    return FORM + hashed.digest()[: _HEAD_LEN - 1]


@lru_cache(maxsize=1)
def _ring_id(universe: Range, seeds: tuple[int, ...]) -> bytes:
    numbers = b"".join(each.to_bytes(8) for each in (*universe, *seeds))
    return hashlib.sha256(numbers).digest()[: _HEAD_LEN - 1]
