"""Responses to DNS queries for the names of the network; sans-IO.

Most queries repeat: the same program sends the same query again. So responses are cached, keyed by
all bytes of a query but its id. The cache is flushed when the table changes. Other queries are
parsed by dnspython.

A name has an A record for each of its addresses, in round-robin order. A response
that is too long for a datagram holds as many addresses as fit, and has the TC bit set.

Source of truth: docs/protocol/dns.md#responses, vectors ``dns_queries.json``.
"""

from __future__ import annotations

import random
import struct
from collections.abc import Iterable, Sequence
from typing import Final

import dns.exception
import dns.flags
import dns.message
import dns.name
import dns.opcode
import dns.rcode
import dns.rdataclass
import dns.rdatatype
import dns.reversename
import dns.rrset
import msgspec

from weftnet.mesh.gossip.dns_wire import Name
from weftnet.nameserver.table import NameTable

HEADER_LEN: Final = 12
#: UDP payload size for clients without EDNS, and the largest that is sent to any client.
PLAIN_LEN: Final = 512
DATAGRAM_LEN_MAX: Final = 4096
TCP_LEN_MAX: Final = 65535
_LABEL_LEN_MAX: Final = 63
_CACHE_BYTES_MAX: Final = 8 * 1024 * 1024
#: An OPT record without options, which ends the response to a client that has sent one.
_OPT_LEN: Final = 11
_TRUNCATED: Final = 0x02
#: A record of the answer section: pointer to the query name, type, class, TTL and RDLENGTH.
_RECORD: Final = struct.Struct("!HHHIH")
_QNAME_POINTER: Final = 0xC00C
_REVERSE: Final = dns.reversename.ipv4_reverse_domain
#: Types that resolvers query for top-level domains; they never name a container.
_ZONE_TYPES: Final = tuple(map(dns.rdatatype.RdataType.make, ("DS", "DNSKEY", "NS", "SOA")))


class RotatingResponse:
    """A response without its id, whose records rotate.

    Each of the ``groups`` of records rotates separately. ``head`` holds the header and the question
    section, ``tail`` what follows the answer section.
    """

    __slots__ = ("_count", "_groups", "_head", "_tail", "_turn")

    def __init__(self, head: bytes, groups: Sequence[list[bytes]], tail: bytes, limit: int) -> None:
        self._groups = groups
        self._tail = tail
        count = sum(map(len, groups))
        length = len(groups[0][0]) if count else 1
        self._count = min(count, (limit - 2 - len(head) - len(tail)) // length)
        flags = head[0] | (_TRUNCATED if self._count < count else 0)
        self._head = bytes((flags, head[1])) + head[2:4] + struct.pack("!H", self._count) + head[6:]
        self._turn = 0

    def __len__(self) -> int:
        return len(self._head) + len(self._tail) + sum(len(one) for one in self._groups) * 64

    @property
    def is_fixed(self) -> bool:
        """True if all responses are equal."""
        return all(len(group) == 1 for group in self._groups)

    def next(self) -> bytes:
        """Return the next response."""
        turn = self._turn
        self._turn = turn + 1
        records: list[bytes] = []
        for group in self._groups:
            at = turn % len(group)
            records += group[at:]
            records += group[:at]
        return self._head + b"".join(records[: self._count]) + self._tail


class _Lookup(msgspec.Struct, frozen=True):
    """The result of a lookup: a response code, and the records in groups of equal rank."""

    rcode: dns.rcode.Rcode
    groups: Sequence[list[bytes]] = ()


class Responder:
    """Builds the responses for the names of ``domain`` in ``table``.

    ``ttl`` is in seconds. With ``prefer_local`` the addresses of this host's containers come first.
    """

    def __init__(
        self,
        table: NameTable,
        domain: dns.name.Name,
        ttl: int,
        rng: random.Random,
        *,
        prefer_local: bool = False,
    ) -> None:
        self.domain = domain
        self._table = table
        self._ttl = ttl
        self._rng = rng
        self._prefer_local = prefer_local
        self._suffixes = (_wire(domain).lower(), _wire(_REVERSE))
        self._cache: dict[bytes, bytes | RotatingResponse] = {}
        self._cache_bytes = 0
        self._generation = table.generation

    def cached(self, query: bytes) -> bytes | None:
        """Return the cached response to a UDP query, or None."""
        if self._generation != self._table.generation:
            self._generation = self._table.generation
            self._flush()
        response = self._cache.get(query[2:])
        if response is None:
            return None
        return query[:2] + (response if isinstance(response, bytes) else response.next())

    def respond(self, query: bytes, *, tcp: bool = False) -> bytes | None:
        """Return the response to a query; None if it has to be forwarded.

        An empty response means that nothing is to be sent.
        """
        if len(query) < HEADER_LEN or query[2] & 0x80:
            return b""
        if self._is_external(query):
            return None
        if query[2] >> 3 & 15 != dns.opcode.QUERY:
            return error_response(query, dns.rcode.NOTIMP)
        try:
            message = dns.message.from_wire(query, ignore_trailing=True)
            (question,) = message.question
        except (dns.exception.DNSException, ValueError):
            return error_response(query, dns.rcode.FORMERR)
        if (found := self._find(question)) is None:
            return None
        empty = dns.message.make_response(
            message, recursion_available=True, our_payload=DATAGRAM_LEN_MAX
        )
        empty.flags |= message.flags & dns.flags.CD
        empty.set_rcode(found.rcode)
        if found.rcode == dns.rcode.NOERROR:
            empty.flags |= dns.flags.AA
        wire = empty.to_wire()[2:]
        end = len(wire) - (_OPT_LEN if message.edns >= 0 else 0)
        limit = TCP_LEN_MAX if tcp else min(max(message.payload, PLAIN_LEN), DATAGRAM_LEN_MAX)
        response = RotatingResponse(wire[:end], found.groups, wire[end:], limit)
        if found.groups and not tcp:
            self._add_to_cache(query, response)
        return query[:2] + response.next()

    def _is_external(self, query: bytes) -> bool:
        """Return True for a standard query whose name is certainly outside the network's zones.

        For any other query the name has to be parsed.
        """
        if query[2] & 0x78 or query[4:6] != b"\0\1" or len(query) == HEADER_LEN:
            return False
        length = query[HEADER_LEN]
        if length > _LABEL_LEN_MAX or query[HEADER_LEN + 1 + length :][:1] in (b"", b"\0"):
            return False  # a name of one label is ours
        name = query[HEADER_LEN:].lower()
        return not any(suffix in name for suffix in self._suffixes)

    def _add_to_cache(self, query: bytes, response: RotatingResponse) -> None:
        size = len(query) + len(response)
        if self._cache_bytes + size > _CACHE_BYTES_MAX:
            self._flush()
        self._cache_bytes += size
        self._cache[query[2:]] = response.next() if response.is_fixed else response

    def _flush(self) -> None:
        self._cache.clear()
        self._cache_bytes = 0

    # --- names and addresses ---------------------------------------------------------------------

    def _find(self, question: dns.rrset.RRset) -> _Lookup | None:
        """Look up the entry of a question section; None if it has to be forwarded."""
        name = question.name
        if len(name) == 1 or question.rdtype == dns.rdatatype.DS:
            return None  # the root, and records of the parent zone
        if name.is_subdomain(_REVERSE):
            return self._find_reverse(question)
        if len(name) == 2:  # an unqualified name never leaves the host
            if question.rdtype in _ZONE_TYPES:
                return None
            name = dns.name.Name((name[0], *self.domain.labels))
        elif not name.is_subdomain(self.domain):
            return None
        found = self._table.lookup(name.to_text())
        if not found:
            return _Lookup(dns.rcode.NXDOMAIN)
        if question.rdtype != dns.rdatatype.A or question.rdclass != dns.rdataclass.IN:
            return _Lookup(dns.rcode.NOERROR)
        return _Lookup(dns.rcode.NOERROR, self._addresses(found))

    def _addresses(self, found: Iterable[Name]) -> list[list[bytes]]:
        ours = {name.addr for name in found if name.origin == self._table.ourself}
        theirs = {name.addr for name in found} - ours
        groups = [sorted(ours), sorted(theirs)] if self._prefer_local else [sorted(ours | theirs)]
        for group in groups:
            self._rng.shuffle(group)
        return [
            [self._record(dns.rdatatype.A, address.to_bytes(4, "big")) for address in group]
            for group in groups
            if group
        ]

    def _find_reverse(self, question: dns.rrset.RRset) -> _Lookup | None:
        """Return the name of an address, None if the address is not one of the network's."""
        try:
            octets = bytes(int(label) for label in reversed(question.name.labels[:-3]))
        except ValueError:
            return None
        found = self._table.reverse(int.from_bytes(octets, "big")) if len(octets) == 4 else ()
        if not found:
            return None
        if question.rdtype != dns.rdatatype.PTR:
            return _Lookup(dns.rcode.NOERROR)
        name = dns.name.from_text(found[0].hostname)
        return _Lookup(dns.rcode.NOERROR, [[self._record(dns.rdatatype.PTR, _wire(name))]])

    def _record(self, kind: int, data: bytes) -> bytes:
        fields = (_QNAME_POINTER, kind, dns.rdataclass.IN, self._ttl, len(data))
        return _RECORD.pack(*fields) + data


def _wire(name: dns.name.Name) -> bytes:
    """Encode a name without compression."""
    return b"".join(bytes((len(label),)) + label for label in name.labels)


def error_response(query: bytes, rcode: int) -> bytes:
    """Return the error response to a query: only a header with the response code."""
    flags = 0x80 | query[2] & 0x79  # opcode and "recursion desired" are those of the query
    return query[:2] + bytes((flags, 0x80 | rcode)) + bytes(8)
