"""The search of the web UI: which hosts, containers, networks and DNS names match, and how well."""

from __future__ import annotations

import dataclasses
import re
import unicodedata
from collections.abc import Callable, Iterable, Iterator, Sequence
from enum import IntEnum
from functools import cached_property
from ipaddress import IPv4Address
from operator import itemgetter
from typing import Final
from urllib.parse import urlencode

import msgspec
from msgspec.structs import replace

from weftnet.contract.networks import EndpointRecord, NetworkRecord
from weftnet.contract.report import DnsEntry
from weftnet.ui.formatting import natural, short_id
from weftnet.ui.overview import Container, Host, Overview

#: A search that begins with this finds only the network of that name, and its containers.
NETWORK: Final = "network:"
#: An ID or key matches only by its beginning, and only by this many digits or more. Otherwise a
#: name such as "db" would be found in every fifth ID.
_ID_LEN_MIN: Final = 4
_JOINERS: Final = re.compile("[\u200c\u200d]")


class Rank(IntEnum):
    """How well something matches, best first. ``RELATED`` is a match of its host or network."""

    EXACT = 0
    PREFIX = 1
    PART = 2
    ID = 3
    RELATED = 4


class Hit(msgspec.Struct, frozen=True):
    """Something that the search can find. ``host`` is the key of its host, if it has one."""

    name: str
    kind: str
    host: str = ""
    addresses: Sequence[str] = ()
    aliases: Sequence[str] = ()
    ids: Sequence[str] = ()
    network: str = ""
    #: The alias or ID that has matched, if the name and the addresses have not.
    matched: str = ""


@dataclasses.dataclass(frozen=True)
class Query:
    """The parameters of a request for the page.

    ``chosen`` is the key of the selected host, and ``find`` is the search text. Each may be "".
    ``narrow`` is true if ``page.js`` has found that the screen is as narrow as a phone's.
    """

    chosen: str = ""
    find: str = ""
    narrow: bool = False

    @cached_property
    def wanted(self) -> str:
        """The search text as it is compared. A name loses its final dot, an address does not."""
        text = _folded(self.find).strip()
        return text.removesuffix(".") if text.strip(".0123456789") else text

    def link(self, key: str) -> str:
        """Return the URL of this page with the host ``key`` selected."""
        asked = {name: text for name, text in (("host", key), ("find", self.find)) if text}
        return f"/ui?{urlencode(asked)}" if asked else "/ui"

    def matches(self, *texts: str) -> bool:
        """Return whether any of ``texts`` contains the search text."""
        return any(self.wanted in _folded(text) for text in texts)

    def ranks(self, hit: Hit, host_name: str) -> Iterator[tuple[Rank, str]]:
        """Yield each way in which ``hit`` matches, with the text that matches if it is hidden."""
        if self.wanted.startswith(NETWORK):
            if hit.network and hit.network == self.find.strip()[len(NETWORK) :].strip():
                yield Rank.EXACT, ""
            return
        for texts, is_hidden in (((hit.name, *hit.addresses), False), (hit.aliases, True)):
            for text in texts:
                if self.wanted in (folded := _folded(text)):
                    rank = Rank.PREFIX if folded.startswith(self.wanted) else Rank.PART
                    is_exact = self.wanted in (folded, folded.rpartition("/")[0])
                    yield Rank.EXACT if is_exact else rank, text if is_hidden else ""
        if len(self.wanted) >= _ID_LEN_MIN:
            yield from ((Rank.ID, short_id(one)) for one in hit.ids if one.startswith(self.wanted))
        if self.wanted in (_folded(hit.network), _folded(host_name)):
            yield Rank.RELATED, ""


def _folded(text: str) -> str:
    """Remove what people type in different ways: case, the width of letters, and joiners."""
    if not text.isascii():
        text = _JOINERS.sub("", unicodedata.normalize("NFKC", text))
    return text.casefold()


class Found:
    """The rows of each table that match a query, best first, and all of them as ``hits``.

    Without a search text, the tables have all rows except the former members, and there is no hit.
    """

    def __init__(self, view: Overview, query: Query) -> None:
        self._view, self._query = view, query
        self._hits: dict[tuple[str, ...], tuple[Rank, Hit]] = {}
        known, dns = view.networks, view.report.dns
        self.hosts = self._select(_by_name(view.hosts), self._host)
        self.former = self._select(_by_name(view.former) if query.wanted else (), self._host)
        self.networks = self._select(known.networks if known else (), _network)
        endpoints = known.endpoints if known else ()
        ordered = sorted(endpoints, key=lambda one: natural(one.label or one.container))
        self.endpoints = self._select(ordered, _endpoint)
        self.containers = self._select(_by_name(view.containers or ()), self._container)
        if dns and query.wanted:
            entries = (*dns.entries, *(dns.entries6 or ()))
            self._select((each for each in entries if not each.tombstone), _name)
        self.hits = [hit for _, hit in sorted(self._hits.values(), key=itemgetter(0))]
        if not any(rank is Rank.EXACT for rank, _ in self._hits.values()):
            self.hits[:0] = self._in_range()

    def _select[T](self, items: Iterable[T], describe: Callable[[T], Hit]) -> list[T]:
        """Return the items that match, and record their hits. Equal matches keep their order."""
        if not self._query.wanted:
            return list(items)
        ranked: list[tuple[Rank, Hit, T]] = []
        for item in items:
            hit = describe(item)
            host = self._view.by_key.get(hit.host)
            if best := min(self._query.ranks(hit, host.name if host else ""), default=None):
                ranked.append((best[0], replace(hit, matched=best[1]), item))
        ranked.sort(key=itemgetter(0))
        for rank, hit, _ in ranked:
            # A container is one hit, although it has a row for each of its networks.
            key = hit.kind, hit.host, hit.name, *hit.ids
            best_rank, first = self._hits.get(key, (rank, hit))
            addresses = tuple(dict.fromkeys((*first.addresses, *hit.addresses)))
            self._hits[key] = best_rank, replace(first, addresses=addresses)
        return [item for _, _, item in ranked]

    def _host(self, host: Host) -> Hit:
        own, member = host is self._view.here and self._view.report.host, host.member
        addresses = [each for each in (host.address, *(own.exposed if own else ())) if each]
        aliases = host.former_name, self._view.release(host), member.role if member else ""
        ids = host.key, member.key if member else ""
        return Hit(host.name, "host", host.key, addresses, aliases, ids)

    def _container(self, one: Container) -> Hit:
        return Hit(one.name, "container", self._view.here.key, one.addresses, ids=[one.ident])

    def _in_range(self) -> list[Hit]:
        """Find the host that owns an address for which no container is listed."""
        try:
            number = int(IPv4Address(self._query.wanted))
        except ValueError:
            return []
        pieces = (each for each in self._view.pieces if 0 <= number - each.start < each.size)
        return [Hit(self._query.wanted, "address in a host's range", each.owner) for each in pieces]


def _by_name[T: (Host, Container)](items: Iterable[T]) -> list[T]:
    return sorted(items, key=lambda one: natural(one.name))


def _network(one: NetworkRecord) -> Hit:
    return Hit(one.name, "network", addresses=one.subnets, network=one.name)


def _endpoint(one: EndpointRecord) -> Hit:
    name = one.label or short_id(one.container)
    return Hit(name, "container", one.peer, one.addresses, one.names, [one.container], one.network)


def _name(one: DnsEntry) -> Hit:
    return Hit(one.hostname.removesuffix("."), "DNS name", one.origin, (one.address,))
