"""The endpoints of all hosts, indexed by name and address, and which a client sees; sans-IO.

Source of truth: docs/protocol/dns.md#scopes.
"""

from __future__ import annotations

import enum
from collections import Counter
from collections.abc import Hashable, Iterable, Iterator, Sequence
from ipaddress import ip_address
from typing import NamedTuple, TypeVar

import msgspec

from weftnet.base.ip import Network
from weftnet.contract.networks import PODMAN_DOMAIN, Endpoint
from weftnet.mesh.gossip.dns_wire import Name
from weftnet.nameserver.domain import Domain
from weftnet.nameserver.registry import EXPOSE, EXTERN
from weftnet.nameserver.table import NameTable

_Key = TypeVar("_Key", bound=Hashable)


class Runtime(enum.Enum):
    """Whose rules a client expects."""

    DOCKER = enum.auto()
    PODMAN = enum.auto()
    OTHER = enum.auto()


class Membership(msgspec.Struct, frozen=True):
    """A network of a client.

    ``links`` are pairs of an alias and the name that it stands for. ``is_ours`` is false for a
    network of another driver, whose names only the runtime's resolver knows.
    """

    network: str
    subnets: tuple[Network, ...]
    isolated: bool = False
    internal: bool = False
    links: tuple[tuple[str, str], ...] = ()
    is_ours: bool = True

    def contains(self, address: int) -> bool:
        """Return whether an address is in one of the subnets."""
        return any(ip_address(address) in each for each in self.subnets)


class Scope(msgspec.Struct, frozen=True):
    """The networks of a client, in its runtime's order.

    ``forwards`` is false if no query may leave these networks. ``upstream`` replaces the host's
    resolvers.
    """

    networks: tuple[Membership, ...]
    runtime: Runtime = Runtime.OTHER
    forwards: bool = True
    upstream: tuple[str, ...] = ()

    @property
    def others(self) -> list[Membership]:
        """The networks of other drivers."""
        return [each for each in self.networks if not each.is_ours]


class Located(NamedTuple):
    """An endpoint, and the peer that announces it."""

    origin: int
    endpoint: Endpoint


class Match(NamedTuple):
    """The entries for a name. ``rivals`` are networks of other drivers that have a say in it."""

    entries: list[Name]
    rivals: Sequence[Membership] = ()


class Directory:
    """The names of endpoints, together with those in the ``tables`` of IPv4 and IPv6.

    Methods take names in lower case, without the domain and without a final dot.
    """

    def __init__(self, tables: Sequence[NameTable], domain: Domain) -> None:
        self.tables = tables
        self.domain = domain
        #: Counts the changes of endpoints and networks.
        self.generation = 0
        self._isolated: frozenset[str] = frozenset()
        #: A peer may announce one endpoint in several records.
        self._records = Counter[Located]()
        self._named: dict[tuple[str, str], set[Located]] = {}
        self._at: dict[int, set[Located]] = {}
        self._of_container: dict[tuple[int, str], set[Located]] = {}

    def set_isolated(self, networks: Iterable[str]) -> None:
        """Set the names of the isolated networks."""
        self._isolated = frozenset(networks)
        self.generation += 1

    def change_endpoints(
        self, origin: int, gone: Iterable[Endpoint], new: Iterable[Endpoint]
    ) -> None:
        """Add endpoints of a peer, and remove some that were added before."""
        steps = Counter(Located(origin, each) for each in new)
        steps.subtract(Located(origin, each) for each in gone)
        for located, step in steps.items():
            before, each = self._records.pop(located, 0), located.endpoint
            if before + step:
                self._records[located] = before + step
            if bool(before) == bool(before + step):
                continue
            _toggle(self._named, {(each.network, name) for name in each.names}, located)
            _toggle(self._at, {*map(int, each.addresses)}, located)
            _toggle(self._of_container, {(origin, each.container)}, located)
            self.generation += 1

    def container_at(self, address: int) -> list[Endpoint]:
        """Return all endpoints of the container that has an address."""
        if not (found := self._at.get(address)):
            return []
        ourself = self.tables[0].ourself
        origin, endpoint = max(found, key=lambda each: each.origin == ourself)
        return [each.endpoint for each in self._of_container[origin, endpoint.container]]

    def short(self, scope: Scope, name: str) -> Match:
        """Look up a name that was queried without the domain."""
        if scope.runtime is Runtime.PODMAN:
            name = name.removesuffix(f".{PODMAN_DOMAIN}")
        if not self._may_have(scope, name):
            return Match([], scope.others)
        if scope.runtime is Runtime.DOCKER:
            return self._first(scope, name)
        found = [entry for each in scope.networks for entry in self._on(each, name)]
        if scope.runtime is Runtime.OTHER:
            return Match(found or self._qualified(scope, name))
        found += self._on_shared_subnets(scope, name)
        return Match([*found, *filter(_is_global, self._table(name))], scope.others)

    def full(self, scope: Scope, name: str) -> list[Name]:
        """Look up a name that was queried with the domain.

        That may be a short name with a search domain, so the client's networks come first.
        """
        own = [one for each in scope.networks for one in self._on(each, name, any_subnet=True)]
        is_named = self._is_named(scope, name)
        rest = (each for each in self._table(name) if not is_named or self._owner(each) is None)
        return own + [each for each in rest if self.is_visible(scope, each)]

    def reverse(self, scope: Scope, address: int) -> list[str]:
        """Return the runtime's names for an address on an isolated network of the client."""
        networks = {each.network for each in scope.networks if each.isolated}
        for _, endpoint in self._at.get(address, ()):
            if endpoint.network in networks:
                if scope.runtime is Runtime.PODMAN:
                    return list(endpoint.names)
                return [f"{name}.{endpoint.network}" for name in endpoint.names[:1]]
        return []

    def is_visible(self, scope: Scope, entry: Name) -> bool:
        """Return whether a client may get an entry of the tables."""
        ours = [each for each in scope.networks if each.is_ours]
        if (owner := self._owner(entry)) is None:
            if _is_global(entry) or any(each.contains(entry.addr) for each in ours):
                return True
        elif owner.network in self._isolated:
            return any(each.network == owner.network for each in ours)
        return not all(each.isolated for each in ours)

    def _may_have(self, scope: Scope, name: str) -> bool:
        """Rule out the names of the internet quickly."""
        for each in scope.networks:
            if (
                each.links
                or (each.network, name) in self._named
                or name.endswith(each.network.lower())
            ):
                return True
        full = f"{name}.{self.domain.text}"
        return self.tables[0].has(full) or self.tables[1].has(full)

    def _first(self, scope: Scope, name: str) -> Match:
        """Look up a name as Docker does: links first, then the first network that has it."""
        for each in scope.networks:
            target = dict(each.links).get(name)
            if target is not None and ((found := self._on(each, target)) or not each.is_ours):
                return Match(found)
        rivals = []
        for each in scope.networks:
            if not each.is_ours:
                rivals.append(each)
            elif name not in dict(each.links) and (found := self._on(each, name)):
                return Match(found + self._on_shared_subnets(scope, name), rivals)
        return Match(self._qualified(scope, name) or self._on_shared_subnets(scope, name), rivals)

    def _qualified(self, scope: Scope, name: str) -> list[Name]:
        """Look up a name of the form NAME.NETWORK."""
        for each in scope.networks:
            bare = name.removesuffix(f".{each.network.lower()}")
            if bare != name and (found := self._on(each, dict(each.links).get(bare, bare))):
                return found
        return []

    def _on(self, member: Membership, name: str, *, any_subnet: bool = False) -> list[Name]:
        """Return the entries on one network. Those without an endpoint count by their address."""
        if not member.is_ours:
            return []
        found = [
            Name(name, origin, endpoint.container, address)
            for origin, endpoint in self._named.get((member.network, name), ())
            for address in map(int, endpoint.addresses)
            if (any_subnet and not member.isolated) or member.contains(address)
        ]
        unowned = (each for each in self._table(name) if self._owner(each) is None)
        return found + [each for each in unowned if member.contains(each.addr)]

    def _on_shared_subnets(self, scope: Scope, name: str) -> list[Name]:
        """Return the entries on other open networks that the client reaches without a router.

        They count only if no endpoint on the client's own networks has the name.
        """
        if self._is_named(scope, name):
            return []
        members = [each for each in scope.networks if each.is_ours and not each.isolated]
        return [
            entry
            for entry in self._table(name)
            if (owner := self._owner(entry)) is not None and owner.network not in self._isolated
            if any(each.contains(entry.addr) and _covers(owner, each) for each in members)
        ]

    def _is_named(self, scope: Scope, name: str) -> bool:
        return any(each.is_ours and (each.network, name) in self._named for each in scope.networks)

    def _table(self, name: str) -> Iterator[Name]:
        for table in self.tables:
            yield from table.lookup(f"{name}.{self.domain.text}")

    def _owner(self, entry: Name) -> Endpoint | None:
        """Return the endpoint of an entry; earlier releases and unattached owners have none."""
        for origin, endpoint in self._at.get(entry.addr, ()):
            if (origin, endpoint.container) == (entry.origin, entry.container):
                return endpoint
        return None


def _is_global(entry: Name) -> bool:
    return entry.container in (EXPOSE, EXTERN)


def _covers(endpoint: Endpoint, member: Membership) -> bool:
    return any(
        subnet.network_address in each.network and subnet.broadcast_address in each.network
        for each in endpoint.addresses
        for subnet in member.subnets
    )


def _toggle(index: dict[_Key, set[Located]], keys: set[_Key], located: Located) -> None:
    """Add an endpoint under these keys, or remove it if it is there."""
    for key in keys:
        index.setdefault(key, set()).symmetric_difference_update({located})
        if not index[key]:
            del index[key]
