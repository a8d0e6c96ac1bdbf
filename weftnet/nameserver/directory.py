"""The Directory finds the addresses that a name has for a given DNS client. Sans-IO.

As with Docker's and podman's resolvers, the result depends on the networks that the client is on.
The list of these networks is the client's *scope*. Names come from two sources:

- *Endpoints*, which all hosts announce. An endpoint is a container's interface on a network, with
  its addresses and names.
- The weaveDNS *tables*, whose entries do not name a network. An entry is matched to its endpoint by
  address, peer and container. Entries of Weave Net have no endpoint.

A *short name* is a name without the node's domain (by default weave.local). It may contain dots.

A lookup finds every container that has the name. :meth:`Directory.select` then leaves out those
that a client should not be sent to.

Ref: docs/protocol/dns.md#scopes.
"""

from __future__ import annotations

import enum
from collections import Counter
from collections.abc import Callable, Collection, Hashable, Iterable, Iterator, Sequence
from ipaddress import ip_address
from typing import NamedTuple

import msgspec

from weftnet.base.ip import Network
from weftnet.contract.networks import PODMAN_DOMAIN, NetworkEndpoint
from weftnet.mesh.gossip.dns_wire import Name
from weftnet.nameserver.domain import Domain
from weftnet.nameserver.hosts import NamedHost
from weftnet.nameserver.registry import EXPOSE, EXTERN
from weftnet.nameserver.table import NameTable


class Runtime(enum.Enum):
    """The container runtime whose rules for looking up names a client expects."""

    DOCKER = enum.auto()
    PODMAN = enum.auto()
    OTHER = enum.auto()


class Membership(msgspec.Struct, frozen=True):
    """One network that a DNS client is on.

    ``links`` come from Docker's ``--link``. Each is a pair of an alias and the name that the alias
    stands for. ``is_ours`` is false for a network of another Docker or podman driver, whose names
    only the runtime's resolver knows.
    """

    network: str
    subnets: tuple[Network, ...]
    isolated: bool = False
    internal: bool = False
    links: tuple[tuple[str, str], ...] = ()
    is_ours: bool = True

    def contains(self, address: int) -> bool:
        """Return whether an address is in one of the subnets."""
        return any(ip_address(address) in subnet for subnet in self.subnets)


class Scope(msgspec.Struct, frozen=True):
    """The networks of a DNS client, in the order in which its runtime searches them.

    ``forwards`` is false if no query may leave these networks. If ``upstream`` is not empty,
    queries are forwarded to those servers instead of the host's resolvers.
    """

    networks: tuple[Membership, ...]
    runtime: Runtime = Runtime.OTHER
    forwards: bool = True
    upstream: tuple[str, ...] = ()

    @property
    def other_networks(self) -> list[Membership]:
        """The networks of other drivers."""
        return [member for member in self.networks if not member.is_ours]


class Located(NamedTuple):
    """An endpoint, and the peer that announces it."""

    origin: int
    endpoint: NetworkEndpoint


class Match(NamedTuple):
    """The entries that were found for a name.

    ``other_networks`` belong to other drivers, whose resolver may know the name too.
    """

    entries: list[Name]
    other_networks: Sequence[Membership] = ()


class Directory:
    """The names of endpoints, together with those in the ``tables`` of IPv4 and IPv6.

    Methods take names in lower case, without the domain and without a final dot. ``hosts`` returns
    the hosts of the network.
    """

    def __init__(
        self,
        tables: Sequence[NameTable],
        domain: Domain,
        hosts: Callable[[], Iterable[NamedHost]] = tuple,
    ) -> None:
        self.tables = tables
        self.domain = domain
        self.hosts = hosts
        self.ourself = tables[0].ourself
        #: Incremented at each change of the endpoints or networks, to invalidate caches.
        self.generation = 0
        self._isolated: frozenset[str] = frozenset()
        self._unreachable: frozenset[int] = frozenset()
        #: A reference count for each endpoint, since a peer may announce it in several records.
        self._records = Counter[Located]()
        self._named: dict[tuple[str, str], set[Located]] = {}
        self._labelled: dict[tuple[str, str], set[Located]] = {}
        self._at: dict[int, set[Located]] = {}
        self._of_container: dict[tuple[int, str], set[Located]] = {}

    def set_isolated(self, networks: Iterable[str]) -> None:
        """Set the names of the isolated networks."""
        self._isolated = frozenset(networks)
        self.generation += 1

    def set_unreachable(self, origins: frozenset[int]) -> None:
        """Set the peers that frames do not reach."""
        self.generation += origins != self._unreachable
        self._unreachable = origins

    def change_endpoints(
        self, origin: int, gone: Iterable[NetworkEndpoint], new: Iterable[NetworkEndpoint]
    ) -> None:
        """Add the ``new`` endpoints of the peer ``origin``, and remove those that are ``gone``."""
        steps = Counter(Located(origin, endpoint) for endpoint in new)
        steps.subtract(Located(origin, endpoint) for endpoint in gone)
        for located, step in steps.items():
            before, endpoint = self._records.pop(located, 0), located.endpoint
            if before + step:
                self._records[located] = before + step
            if bool(before) == bool(before + step):
                continue
            # A ceded name stays known, or Docker's resolver would respond with the unused copy.
            names = *endpoint.names, *endpoint.ceded
            _toggle(self._named, {(endpoint.network, name) for name in names}, located)
            _toggle(self._labelled, {(endpoint.network, endpoint.label)}, located)
            _toggle(self._at, {*map(int, endpoint.addresses)}, located)
            _toggle(self._of_container, {(origin, endpoint.container)}, located)
            self.generation += 1

    def container_at(self, address: int) -> list[NetworkEndpoint]:
        """Return all endpoints of the container that has an address."""
        if not (found := self._at.get(address)):
            return []
        origin, endpoint = max(found, key=lambda located: located.origin == self.ourself)
        return self.endpoints_of(origin, endpoint.container)

    def endpoints_of(self, origin: int, container: str) -> list[NetworkEndpoint]:
        """Return the endpoints of a container of the peer ``origin``."""
        return [located.endpoint for located in self._of_container.get((origin, container), ())]

    def labelled(self, network: str, label: str) -> Collection[Located]:
        """Return the endpoints of all hosts' containers with this name on a network."""
        return self._labelled.get((network, label), ())

    def select(self, entries: Iterable[Name]) -> list[Name]:
        """Return those entries of a name that can serve a client, or all if none can.

        The entries of unused copies are left out in any case.
        """
        held = self.held(entries)
        return [entry for entry in held if self._can_serve(entry)] or held

    def held(self, entries: Iterable[Name]) -> list[Name]:
        """Return the entries of a name, without those of unused copies.

        A host normally announces that its copy cedes the name. Copies are also ranked here, because
        a host that has just returned has not done so yet, and a node of 0.6.0 never does.
        """
        found: list[Name] = []
        copies: dict[tuple[str, str], list[tuple[NetworkEndpoint, Name]]] = {}
        for entry in entries:
            endpoint = self._endpoint_of(entry)
            if endpoint is not None and endpoint.label and not endpoint.ceded:
                copies.setdefault((endpoint.network, endpoint.label), []).append((endpoint, entry))
            elif endpoint is None or entry.hostname not in endpoint.ceded:
                found.append(entry)
        for group in copies.values():
            best, holder = max(group, key=lambda each: each[0].rank(each[1].origin))
            found += (each for _, each in group if not best.unique or each.origin == holder.origin)
        return found

    def _can_serve(self, entry: Name) -> bool:
        if entry.origin in self._unreachable:
            return entry.container == EXTERN  # The host that has added it need not be on the path.
        return (endpoint := self._endpoint_of(entry)) is None or endpoint.ready

    def lookup_short_name(self, scope: Scope, name: str) -> Match:
        """Look up a name that was queried without the domain."""
        if scope.runtime is Runtime.PODMAN:
            name = name.removesuffix(f".{PODMAN_DOMAIN}")
        if not self._may_have(scope, name):
            return Match([], scope.other_networks)
        if scope.runtime is Runtime.DOCKER:
            return self._lookup_as_docker(scope, name)
        found = [entry for member in scope.networks for entry in self._entries_on(member, name)]
        if scope.runtime is Runtime.OTHER:
            return Match(found or self._lookup_with_network(scope, name))
        found += self._entries_on_shared_subnets(scope, name)
        return Match([*found, *filter(_is_global, self._table_entries(name))], scope.other_networks)

    def lookup_fqdn(self, scope: Scope, name: str) -> list[Name]:
        """Look up a name that was queried with the domain.

        The program may have asked for a short name, to which its resolver has appended the domain
        as a search domain. So the entries on the client's own networks come first.
        """
        own = [
            entry
            for member in scope.networks
            for entry in self._entries_on(member, name, any_subnet=True)
        ]
        is_named = self._is_named(scope, name)
        in_tables = (
            entry
            for entry in self._table_entries(name)
            if not is_named or self._endpoint_of(entry) is None
        )
        return own + [entry for entry in in_tables if self.is_visible(scope, entry)]

    def reverse(self, scope: Scope, address: int) -> list[str]:
        """Return the names that the runtime would give for a reverse lookup of an address.

        This covers only addresses on the client's isolated networks.
        """
        networks = {member.network for member in scope.networks if member.isolated}
        for _, endpoint in self._at.get(address, ()):
            if endpoint.network in networks:
                if scope.runtime is Runtime.PODMAN:
                    return list(endpoint.names)
                return [f"{name}.{endpoint.network}" for name in endpoint.names[:1]]
        return []

    def is_visible(self, scope: Scope, entry: Name) -> bool:
        """Return whether a client with this scope may see an entry of the tables."""
        ours = [member for member in scope.networks if member.is_ours]
        if (endpoint := self._endpoint_of(entry)) is None:
            if _is_global(entry) or any(member.contains(entry.addr) for member in ours):
                return True
        elif endpoint.network in self._isolated:
            return any(member.network == endpoint.network for member in ours)
        return not all(member.isolated for member in ours)

    def _may_have(self, scope: Scope, name: str) -> bool:
        """Return False if no network can have the name; this is a fast check for internet names."""
        for member in scope.networks:
            if (
                member.links
                or (member.network, name) in self._named
                or name.endswith(member.network.lower())
            ):
                return True
        full = f"{name}.{self.domain.text}"
        return self.tables[0].has(full) or self.tables[1].has(full)

    def _lookup_as_docker(self, scope: Scope, name: str) -> Match:
        """Look up a name as Docker does: links first, then the first network that has it."""
        for member in scope.networks:
            target = dict(member.links).get(name)
            if target is not None and (
                (found := self._entries_on(member, target)) or not member.is_ours
            ):
                return Match(found)
        other_networks = []
        for member in scope.networks:
            if not member.is_ours:
                other_networks.append(member)
            elif name not in dict(member.links) and (found := self._entries_on(member, name)):
                return Match(found + self._entries_on_shared_subnets(scope, name), other_networks)
        return Match(
            self._lookup_with_network(scope, name) or self._entries_on_shared_subnets(scope, name),
            other_networks,
        )

    def _lookup_with_network(self, scope: Scope, name: str) -> list[Name]:
        """Look up a name of the form NAME.NETWORK."""
        for member in scope.networks:
            bare = name.removesuffix(f".{member.network.lower()}")
            if bare != name and (
                found := self._entries_on(member, dict(member.links).get(bare, bare))
            ):
                return found
        return []

    def _entries_on(self, member: Membership, name: str, *, any_subnet: bool = False) -> list[Name]:
        """Return the entries for a name on one network.

        A table entry without an endpoint is included if its address is in the network's subnets.
        """
        if not member.is_ours:
            return []
        found = [
            Name(name, origin, endpoint.container, address)
            for origin, endpoint in self._named.get((member.network, name), ())
            for address in map(int, endpoint.addresses)
            if (any_subnet and not member.isolated) or member.contains(address)
        ]
        unowned = (entry for entry in self._table_entries(name) if self._endpoint_of(entry) is None)
        return found + [entry for entry in unowned if member.contains(entry.addr)]

    def _entries_on_shared_subnets(self, scope: Scope, name: str) -> list[Name]:
        """Return the entries on other open networks whose subnets contain the client's subnet.

        An open network is one that is not isolated. The result is empty if an endpoint on one of
        the client's own networks has the name.
        """
        if self._is_named(scope, name):
            return []
        members = [member for member in scope.networks if member.is_ours and not member.isolated]
        return [
            entry
            for entry in self._table_entries(name)
            if (endpoint := self._endpoint_of(entry)) is not None
            and endpoint.network not in self._isolated
            if any(member.contains(entry.addr) and _covers(endpoint, member) for member in members)
        ]

    def _is_named(self, scope: Scope, name: str) -> bool:
        return any(
            member.is_ours and (member.network, name) in self._named for member in scope.networks
        )

    def _table_entries(self, name: str) -> Iterator[Name]:
        for table in self.tables:
            yield from table.lookup(f"{name}.{self.domain.text}")

    def _endpoint_of(self, entry: Name) -> NetworkEndpoint | None:
        """Return the endpoint that a table entry belongs to, or None.

        Entries of Weave Net have no endpoint, and neither have names that were registered
        for something other than an attached container.
        """
        for origin, endpoint in self._at.get(entry.addr, ()):
            if (origin, endpoint.container) == (entry.origin, entry.container):
                return endpoint
        return None


def _is_global(entry: Name) -> bool:
    return entry.container in (EXPOSE, EXTERN)


def _covers(endpoint: NetworkEndpoint, member: Membership) -> bool:
    return any(
        subnet.network_address in address.network and subnet.broadcast_address in address.network
        for address in endpoint.addresses
        for subnet in member.subnets
    )


def _toggle[Key: Hashable](
    index: dict[Key, set[Located]], keys: set[Key], located: Located
) -> None:
    """Add an endpoint under these keys, or remove it if it is there."""
    for key in keys:
        index.setdefault(key, set()).symmetric_difference_update({located})
        if not index[key]:
            del index[key]
