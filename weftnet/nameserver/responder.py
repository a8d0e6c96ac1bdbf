"""The responder builds the DNS responses for the names of the overlay network. Sans-IO.

Most queries are repetitions: the same program sends the same bytes again. So responses are cached,
keyed by all bytes of the query except its id. The cache is flushed when the table of names changes.
Queries that miss the cache are parsed by dnspython.

A name has an A or AAAA record for each of its addresses, in round-robin order. A response
that is too long for a datagram holds as many addresses as fit, and has the TC bit set.

Ref: docs/protocol/dns.md#responses, and the test vectors in ``dns_queries.json``.
"""

from __future__ import annotations

import random
import re
import struct
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from ipaddress import IPv4Address, IPv6Address, ip_address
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

from weftnet.base.ip import Address, Family, Network
from weftnet.contract.networks import PODMAN_DOMAIN
from weftnet.mesh.gossip.dns_wire import NUMBERS, Name
from weftnet.nameserver import hosts
from weftnet.nameserver.directory import Directory, Match, Runtime, Scope
from weftnet.nameserver.domain import is_hostname

HEADER_LEN: Final = 12
#: Maximum size of a UDP response to a client without EDNS.
PLAIN_LEN: Final = 512
#: Maximum size of a UDP response to any client.
DATAGRAM_LEN_MAX: Final = 4096
TCP_LEN_MAX: Final = 65535
_LABEL_LEN_MAX: Final = 63
_NAME_LEN_MAX: Final = 255
_CACHE_BYTES_MAX: Final = 8 * 1024 * 1024
#: An OPT record without options, which ends the response to a client that has sent one.
_OPT: Final = struct.pack("!BHHIH", 0, dns.rdatatype.OPT, DATAGRAM_LEN_MAX, 0, 0)
_TRUNCATED: Final = 0x02
#: A record of the answer section: pointer to the query name, type, class, TTL and RDLENGTH.
_RECORD: Final = struct.Struct("!HHHIH")
_QNAME_POINTER: Final = 0xC00C
_IN_ADDR: Final = dns.reversename.ipv4_reverse_domain
_IP6: Final = dns.reversename.ipv6_reverse_domain
_NIBBLE: Final = re.compile(b"[0-9A-Fa-f]")
_SERVICE: Final = re.compile(r"_([0-9]{1,5})\._(?:tcp|udp)\.(.+)")
_FAMILY_OF_TYPE: Final = {dns.rdatatype.A: Family.IPV4, dns.rdatatype.AAAA: Family.IPV6}
#: Record types that resolvers query for top-level domains. With such a type, a name of one label is
#: a top-level domain and not a container.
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
        length = max((len(group[0]) for group in groups), default=1)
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
    """The result of a lookup: a response code, and the records in groups, the preferred first."""

    rcode: dns.rcode.Rcode
    groups: Sequence[list[bytes]] = ()
    may_cache: bool = True


class Responder:
    """The responder for all names in the tables of a ``directory``.

    ``ttl`` is in seconds. With ``prefer_local`` the addresses of this host's containers come first.
    Reverse queries for the addresses in ``networks`` are never forwarded.
    """

    cache_bytes_max = _CACHE_BYTES_MAX

    def __init__(
        self,
        directory: Directory,
        ttl: int,
        rng: random.Random,
        *,
        prefer_local: bool = False,
        networks: Sequence[Network] = (),
    ) -> None:
        self.domain = domain = directory.domain.name
        self._directory = directory
        self._ipv4, self._ipv6 = directory.tables
        self._ttl = ttl
        self._rng = rng
        self._prefer_local = prefer_local
        self.networks = networks
        self._suffixes = (_wire(domain).lower(), _wire(_IN_ADDR), _wire(_IP6))
        self._cache: dict[bytes, bytes | RotatingResponse] = {}
        self._cache_bytes = 0
        self._generation = self._ipv4.generation + self._ipv6.generation + directory.generation

    def cached(self, query: bytes) -> bytes | None:
        """Return the cached response to a UDP query, or None."""
        generation = self._ipv4.generation + self._ipv6.generation + self._directory.generation
        if self._generation != generation:
            self._generation = generation
            self._flush()
        response = self._cache.get(query[2:])
        if response is None:
            return None
        return query[:2] + (response if isinstance(response, bytes) else response.next())

    def respond(self, query: bytes, *, tcp: bool = False) -> bytes | None:
        """Return the response to a query; None if it has to be forwarded.

        An empty response means that nothing is to be sent.
        """
        if not is_query(query):
            return b""
        if self._is_external(query):
            return None
        return self._build(query, self._find, tcp=tcp, keep=not tcp)

    def lacks_name(self, query: bytes) -> bool:
        """Return whether a query is for an unknown name that a container may have."""
        return is_error(self.respond(query) or b"")

    def _build(
        self,
        query: bytes,
        find: Callable[[dns.rrset.RRset], _Lookup | None],
        *,
        tcp: bool,
        keep: bool,
    ) -> bytes | None:
        if query[2] >> 3 & 15 != dns.opcode.QUERY:
            return error_response(query, dns.rcode.NOTIMP)
        try:
            message = dns.message.from_wire(query, ignore_trailing=True)
            (question,) = message.question
        except dns.exception.DNSException, ValueError:
            return error_response(query, dns.rcode.FORMERR)
        if (found := find(question)) is None:
            return None
        empty = dns.message.make_response(
            message, recursion_available=True, our_payload=DATAGRAM_LEN_MAX
        )
        empty.flags |= message.flags & dns.flags.CD
        empty.set_rcode(found.rcode)
        if found.rcode == dns.rcode.NOERROR:
            empty.flags |= dns.flags.AA
        wire = empty.to_wire()[2:]
        end = len(wire) - (len(_OPT) if message.edns >= 0 else 0)
        limit = TCP_LEN_MAX if tcp else min(max(message.payload, PLAIN_LEN), DATAGRAM_LEN_MAX)
        response = RotatingResponse(wire[:end], found.groups, wire[end:], limit)
        if found.groups and found.may_cache and keep:
            self._add_to_cache(query, response)
        return query[:2] + response.next()

    def _is_external(self, query: bytes) -> bool:
        """Return True for a standard query whose name is certainly outside the network's zones.

        This is a fast check on the raw bytes. If it returns False, the query has to be parsed.
        """
        if query[2] & 0x78 or query[4:6] != b"\0\1" or len(query) == HEADER_LEN:
            return False
        length = query[HEADER_LEN]
        if length > _LABEL_LEN_MAX or query[HEADER_LEN + 1 + length :][:1] in (b"", b"\0"):
            return False  # A name of one label may be a container's.
        name = query[HEADER_LEN:].lower()
        return not any(suffix in name for suffix in self._suffixes)

    def _add_to_cache(self, query: bytes, response: RotatingResponse) -> None:
        size = len(query) + len(response)
        if self._cache_bytes + size > self.cache_bytes_max:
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
            return None  # Forward queries for the root, and for DS, which the parent zone holds.
        if _is_reverse(name):
            return self._find_reverse(question)
        if len(name) == 2:  # A name of one label is looked up in our domain, and not forwarded.
            if question.rdtype in _ZONE_TYPES:
                return None
            name = dns.name.Name((name[0], *self.domain.labels))
        elif not name.is_subdomain(self.domain):
            return None
        text = name.to_text()
        found = self._lookup(text)
        if question.name == self.domain and question.rdtype == dns.rdatatype.SOA:
            return _Lookup(dns.rcode.NOERROR, [[self._soa()]])
        if not found and name == question.name and (by_host := self._find_by_host(question)):
            return by_host
        if not found:
            # If names exist below this one, respond NOERROR without records. NXDOMAIN would say
            # that nothing exists below the name either (RFC 8020).
            below = self._ipv4.has_names_below(text) or self._ipv6.has_names_below(text)
            exists = below or name == self.domain
            return _Lookup(dns.rcode.NOERROR if exists else dns.rcode.NXDOMAIN)
        return self._found(question, found)

    def _lookup(self, hostname: str) -> list[Name]:
        return self._ipv4.lookup(hostname) + self._ipv6.lookup(hostname)

    def _find_by_host(self, question: dns.rrset.RRset) -> _Lookup | None:
        """Look up a name of the zone of hosts, or ``_PORT._tcp.NAME``; None if there is none."""
        name = self._directory.domain.short(question.name.to_text()).lower()
        service = _SERVICE.fullmatch(name)
        if service is None or int(service[1]) >> 16:
            found = self._on_hosts(name)
            return (
                _Lookup(dns.rcode.NOERROR, self._records(question, found), False) if found else None
            )
        found = self._directory.held(self._containers(service[2])) or self._on_hosts(service[2])
        if not found or question.rdtype != dns.rdatatype.SRV:
            return _Lookup(dns.rcode.NOERROR) if found else None
        fields = struct.pack("!HHH", 0, 0, int(service[1]))
        targets = (_wire(dns.name.from_text(each)) for each in self._targets(found))
        groups = [[self._record(dns.rdatatype.SRV, fields + each)] for each in targets]
        return _Lookup(dns.rcode.NOERROR, groups, may_cache=False)

    def _containers(self, name: str) -> list[Name]:
        return self._lookup(f"{name}.{self._directory.domain.text}")

    def _on_hosts(self, name: str) -> list[Name]:
        if name.rpartition(".")[2] != hosts.ZONE:
            return []
        found = list(hosts.lookup(name, self._directory.hosts(), self._containers))
        return found or self._directory.held(self._containers(name.rpartition(".")[0]))

    def _targets(self, entries: Iterable[Name]) -> list[str]:
        """Return a full name for the container or host of each entry, which no other host has."""
        domain, found = self._directory.domain, set()
        names = {host.origin: f"{host.name}.{domain.text}" for host in self._directory.hosts()}
        for entry in (each for each in entries if each.origin in names):
            if entry.container == hosts.ZONE:
                found.add(names[entry.origin])
            else:
                own = self._names_at(ip_address(entry.addr))[:1]
                found.update(
                    f"{domain.short(one).rstrip('.')}.{names[entry.origin]}" for one in own
                )
        return sorted(filter(is_hostname, found))

    def _found(self, question: dns.rrset.RRset, found: Iterable[Name]) -> _Lookup:
        if not (selected := self._directory.select(found)):
            return _Lookup(dns.rcode.NXDOMAIN)
        return _Lookup(dns.rcode.NOERROR, self._records(question, selected))

    def _records(self, question: dns.rrset.RRset, found: Iterable[Name]) -> list[list[bytes]]:
        """Return the address records of the queried type for these entries, in groups."""
        family = _FAMILY_OF_TYPE.get(question.rdtype)
        if family is None or question.rdclass != dns.rdataclass.IN:
            return []
        numbers, length = NUMBERS[family], family.bits // 8
        return [
            [self._record(question.rdtype, address.to_bytes(length, "big")) for address in group]
            for group in self._addresses([name for name in found if name.addr in numbers])
        ]

    def _addresses(self, found: Sequence[Name]) -> list[list[int]]:
        """Return the addresses in shuffled groups. With ``prefer_local``, ours form the first."""
        ours = {name.addr for name in found if name.origin == self._ipv4.ourself}
        theirs = {name.addr for name in found} - ours
        groups = [sorted(ours), sorted(theirs)] if self._prefer_local else [sorted(ours | theirs)]
        for group in groups:
            self._rng.shuffle(group)
        return [group for group in groups if group]

    def _find_reverse(self, question: dns.rrset.RRset) -> _Lookup | None:
        """Look up a reverse query; return None if it is not for an address of the overlay."""
        if (address := _address_of(question.name)) is None:
            return None
        if not (found := self._names_at(address)):
            is_ours = any(address in network for network in self.networks)
            return _Lookup(dns.rcode.NXDOMAIN) if is_ours else None
        if question.rdtype != dns.rdatatype.PTR:
            return _Lookup(dns.rcode.NOERROR)
        names = (dns.name.from_text(each) for each in found)
        return _Lookup(
            dns.rcode.NOERROR, [[self._record(dns.rdatatype.PTR, _wire(each))] for each in names]
        )

    def _names_at(self, address: Address) -> list[str]:
        return [each.hostname for each in self._entries_at(address)[:1]]

    def _entries_at(self, address: Address) -> list[Name]:
        return (self._ipv4 if address.version == 4 else self._ipv6).reverse(int(address))

    def _soa(self) -> bytes:
        """Return the domain's SOA record. Its timers are unused, since there are no secondaries."""
        names = _QNAME_POINTER.to_bytes(2, "big") * 2
        return self._record(dns.rdatatype.SOA, names + struct.pack("!5I", 1, *[self._ttl] * 4))

    def _record(self, kind: int, data: bytes) -> bytes:
        fields = (_QNAME_POINTER, kind, dns.rdataclass.IN, self._ttl, len(data))
        return _RECORD.pack(*fields) + data


class ScopedResponder(Responder):
    """The responder for clients that are on the same list of networks, which is their ``scope``.

    It leaves external names to the forwarder, and also any name that a network of another Docker
    or podman driver may have. The other arguments are those of :class:`Responder`.
    """

    cache_bytes_max = 64 * 1024

    def __init__(
        self,
        directory: Directory,
        scope: Scope,
        ttl: int,
        rng: random.Random,
        *,
        prefer_local: bool = False,
        networks: Sequence[Network] = (),
    ) -> None:
        super().__init__(directory, ttl, rng, prefer_local=prefer_local, networks=networks)
        self.set_scope(scope)
        #: While this is true, all queries are left to the forwarder.
        self.is_paused = False

    def set_scope(self, scope: Scope) -> None:
        """Change the scope."""
        self.scope = scope
        # A container's name may contain dots. Only clients of Docker, podman and isolated networks
        # resolve such a name without our domain appended. For other clients, as in Weave Net, a
        # container called example.org therefore does not hide the real example.org.
        is_named = any(each.isolated for each in scope.networks)
        self._resolves_dotted_names = is_named or scope.runtime is not Runtime.OTHER
        self._flush()

    def respond(self, query: bytes, *, tcp: bool = False) -> bytes | None:
        """Return the response to a query; None if it has to be forwarded."""
        if self.is_paused and is_query(query):
            return None
        response = super().respond(query, tcp=tcp)
        if response is None and not self._may_forward(query):
            return error_response(query, dns.rcode.NXDOMAIN)
        return response

    def lacks_name(self, query: bytes) -> bool:
        """Return whether a query is for an unknown name that a container may have.

        This includes unknown names that are normally passed on: a single label, ``NAME.NETWORK``,
        ``SERVICE.PROJECT`` of Compose, whose networks are called ``PROJECT_NAME``, and reverse
        queries, since a network may have any subnet.
        """
        if (response := self.respond(query)) is not None:
            return is_error(response)
        zone = name_of(query).partition(".")[2]
        networks = [each.network.lower() for each in self.scope.networks]
        zones = ("", PODMAN_DOMAIN, *networks, *(each.rpartition("_")[0] for each in networks))
        held = self._directory.held(self.match(query).entries)
        return zone.endswith(".arpa") or (zone in zones and not held)

    def match(self, query: bytes) -> Match:
        """Look up the name of a query as a container's name without our domain."""
        return self._directory.lookup_short_name(self.scope, name_of(query))

    def respond_with(self, query: bytes, entries: list[Name], *, tcp: bool) -> bytes:
        """Return the response that has the addresses of these entries."""
        return self._build(query, partial(self._found, found=entries), tcp=tcp, keep=False) or b""

    def _may_forward(self, query: bytes) -> bool:
        scope = self.scope
        if scope.runtime is Runtime.PODMAN:
            is_local = name_of(query).endswith(f".{PODMAN_DOMAIN}")
            return bool(scope.other_networks) or (scope.forwards and not is_local)
        if scope.forwards or not scope.other_networks:
            return scope.forwards
        # The client may not query external names. But only Docker knows the names on its own
        # internal bridges, so pass on the queries that may be for such a name.
        zone = name_of(query).partition(".")[2]
        zones = ("", *(each.network.lower() for each in scope.other_networks))
        return zone in zones or bool(self.match(query).entries)

    def _is_external(self, query: bytes) -> bool:
        return super()._is_external(query) and not (
            self._resolves_dotted_names and self.match(query).entries
        )

    def _find(self, question: dns.rrset.RRset) -> _Lookup | None:
        name, scope = question.name, self.scope
        is_bare = len(name) == 2
        if (
            name.is_subdomain(self.domain)
            or _is_reverse(name)
            or (is_bare and scope.runtime is Runtime.OTHER)
        ):
            return super()._find(question)
        entries, other_networks = self._directory.lookup_short_name(
            scope, name.to_text(omit_final_dot=True).lower()
        )
        if entries and not other_networks:
            return self._found(question, entries)
        is_final = scope.runtime is Runtime.PODMAN and is_bare and not other_networks
        return (
            _Lookup(dns.rcode.NXDOMAIN) if is_final and question.rdtype not in _ZONE_TYPES else None
        )

    def _lookup(self, hostname: str) -> list[Name]:
        if name := self._directory.domain.short(hostname).lower():
            return self._directory.lookup_fqdn(self.scope, name)
        return super()._lookup(hostname)

    def _on_hosts(self, name: str) -> list[Name]:
        # A client without outbound access has no use for the hosts' underlay addresses.
        found = super()._on_hosts(name)
        return [each for each in found if self.scope.forwards or each.container != hosts.ZONE]

    def _names_at(self, address: Address) -> list[str]:
        names = (f"{each}." for each in self._directory.reverse(self.scope, int(address)))
        return [*filter(is_hostname, names)] or super()._names_at(address)

    def _entries_at(self, address: Address) -> list[Name]:
        found = super()._entries_at(address)
        return [each for each in found if self._directory.is_visible(self.scope, each)]


def _is_reverse(name: dns.name.Name) -> bool:
    return name.is_subdomain(_IN_ADDR) or name.is_subdomain(_IP6)


def _address_of(name: dns.name.Name) -> Address | None:
    """Return the address for a name in a reverse zone; None if the name is not a whole address."""
    labels = name.labels[-4::-1]
    if name.is_subdomain(_IP6):
        is_whole = len(labels) == 32 and all(map(_NIBBLE.fullmatch, labels))
        return IPv6Address(int(b"".join(labels), 16)) if is_whole else None
    try:
        return IPv4Address(bytes(map(int, labels)))
    except ValueError:
        return None


def name_of(query: bytes) -> str:
    """Return the name of a query, in lower case, without the final dot; "" if it is malformed."""
    at, end, name = HEADER_LEN, _question_end(query) - 5, b""
    while at < end:
        name += query[at + 1 : at + 1 + query[at]] + b"."
        at += 1 + query[at]
    return name[:-1].lower().decode("latin-1")


def _wire(name: dns.name.Name) -> bytes:
    """Encode a name without compression."""
    return b"".join(bytes((len(label),)) + label for label in name.labels)


def is_query(message: bytes) -> bool:
    """Return whether a message has a header, and is not itself a response."""
    return len(message) >= HEADER_LEN and not message[2] & 0x80


def is_error(response: bytes) -> bool:
    """Return whether a response has a code other than NOERROR, such as NXDOMAIN."""
    return len(response) >= HEADER_LEN and response[3] & 15 != dns.rcode.NOERROR


def error_response(query: bytes, rcode: int) -> bytes:
    """Return the error response to a query, with its question and EDNS if they can be read.

    Resolvers of Go and c-ares drop a response without the question.
    """
    flags = 0x80 | query[2] & 0x79  # opcode and "recursion desired" are those of the query
    end = _question_end(query)
    has_opt = end > HEADER_LEN and query[6:10] == bytes(4) and query[end : end + 3] == _OPT[:3]
    counts = struct.pack("!4H", end > HEADER_LEN, 0, 0, has_opt)
    head = query[:2] + bytes((flags, 0x80 | rcode)) + counts
    return head + query[HEADER_LEN:end] + _OPT * has_opt


def _question_end(query: bytes) -> int:
    """Return where the one question of a standard query ends; HEADER_LEN if it is malformed."""
    if query[2] & 0x78 or query[4:6] != b"\0\1":
        return HEADER_LEN
    end = HEADER_LEN
    while end < len(query) and 0 < query[end] <= _LABEL_LEN_MAX:
        end += 1 + query[end]
    is_whole = end + 5 <= len(query) and not query[end] and end - HEADER_LEN < _NAME_LEN_MAX
    return end + 5 if is_whole else HEADER_LEN
