"""Extracts from a DNS response the addresses of the name that was queried. Sans-IO.

The parser follows the chain of CNAME records from the queried name. It returns only the records at
the end of that chain that have the queried type, A or AAAA. The addresses are attributed to the
queried name alone, not to the names in the chain. The owner of one zone therefore cannot assign
addresses to a name in another zone, whatever records it adds to its responses.

Only the names are decoded by dnspython. Its parser for whole messages takes many times as long as
this one, because it builds every record of every section.

Ref: RFC 1035 §4.1; RFC 2181 §8.
"""

from __future__ import annotations

import re
import struct
from collections.abc import Iterator
from typing import Final

import dns.exception
import dns.name
import msgspec

from weftnet.base.ip import Family, unpack

#: Maximum number of CNAME records that are read. Resolvers give up on much shorter chains.
ALIASES_MAX: Final = 64
#: Maximum number of differently encoded owner names in a response, since each is slow to decode.
#: A response with more is treated as malformed.
_OWNERS_MAX: Final = 256
#: Flags, and the numbers of questions and answers.
_HEADER: Final = struct.Struct("!2xHHH4x")
#: The mask of the QR, opcode and RCODE bits, and their value in a successful response to a query.
_KIND, _SUCCESS = 0xF80F, 0x8000
#: Type, class, TTL, length. A TTL with its first bit set stands for 0.
_RECORD: Final = struct.Struct("!HHiH")
_QUESTION: Final = struct.Struct("!HH")
_CNAME, _IN = 5, 1
#: The types A and AAAA, with the length of their data.
_ADDRESS_LENS: Final = {1: 4, 28: 16}
_POINTER: Final = 0xC0
_LABEL: Final = re.compile(rb"[a-z0-9_-]+")

_Name = tuple[bytes, ...]


class Resolution(msgspec.Struct, frozen=True):
    """A name in canonical form, and for how many seconds each of its addresses is valid."""

    name: str
    ttls_s: dict[str, int]

    @property
    def family(self) -> Family:
        """The family of all the addresses."""
        return Family.of(next(iter(self.ttls_s), ""))


def decode_response(message: bytes) -> Resolution | None:
    """Decode a message; return None unless it is a well-formed response with addresses."""
    try:
        return _decode(message)
    except dns.exception.DNSException, struct.error, IndexError:
        return None


def _decode(message: bytes) -> Resolution | None:
    flags, questions, answers = _HEADER.unpack_from(message)
    if flags & _KIND != _SUCCESS or questions != 1:
        return None
    asked, at = _name(message, _HEADER.size)
    wanted, wanted_class = _QUESTION.unpack_from(message, at)
    if wanted not in _ADDRESS_LENS or wanted_class != _IN:
        return None
    if not asked or not all(map(_LABEL.fullmatch, asked)):
        return None
    aliases: dict[_Name, tuple[_Name, int]] = {}
    addresses: dict[_Name, dict[str, int]] = {}
    for owner, kind, ttl_s, start, length in _records(message, at + 4, answers):
        if kind == _CNAME and len(aliases) < ALIASES_MAX:
            aliases[owner] = _name(message, start)[0], ttl_s
        elif kind == wanted and length == _ADDRESS_LENS[wanted]:
            addresses.setdefault(owner, {})[unpack(message[start : start + length])] = ttl_s
    name, chain_ttls_s = asked, []
    while name in aliases:
        name, ttl_s = aliases.pop(name)
        chain_ttls_s.append(ttl_s)
    found = {ip: min([ttl_s, *chain_ttls_s]) for ip, ttl_s in addresses.get(name, {}).items()}
    return Resolution(b".".join(asked).decode(), found) if found else None


def _records(message: bytes, at: int, count: int) -> Iterator[tuple[_Name, int, int, int, int]]:
    """Yield owner, type, TTL, and start and length of the data for the records of class IN."""
    owners: dict[bytes, _Name] = {}
    for _ in range(count):
        end = at
        while 0 < message[end] < _POINTER:
            end += 1 + message[end]
        end += 2 if message[end] else 1
        if (spelled := message[at:end]) not in owners:
            if len(owners) == _OWNERS_MAX:
                raise dns.exception.FormError
            owners[spelled] = _name(message, at)[0]
        owner, at = owners[spelled], end
        kind, record_class, ttl_s, length = _RECORD.unpack_from(message, at)
        at += _RECORD.size + length
        if at > len(message):
            raise dns.exception.FormError
        if record_class == _IN:
            yield owner, kind, max(ttl_s, 0), at - length, length


def _name(message: bytes, at: int) -> tuple[_Name, int]:
    """Return the labels of a name in lower case, and the offset after it."""
    name, length = dns.name.from_wire(message, at)
    return tuple(label.lower() for label in name.labels[:-1]), at + length
