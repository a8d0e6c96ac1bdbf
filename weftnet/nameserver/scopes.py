"""The networks of attachments, and the scope of a client at each source address.

Source of truth: docs/protocol/dns.md#scopes.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from ipaddress import IPv4Interface, ip_address
from typing import Protocol

import msgspec
from msgspec.structs import replace

from weftnet.base.address_plan import AddressPlan
from weftnet.base.ip import Address, Interface, Network
from weftnet.containers.records import Attachment
from weftnet.contract.networks import DEFAULT_NETWORK, Endpoint, NamedNetwork
from weftnet.linux.routes import is_local
from weftnet.nameserver.directory import Directory, Membership, Runtime, Scope
from weftnet.networks.service import NetworkService


class RuntimeDns(msgspec.Struct, frozen=True):
    """What a runtime has set for an attachment.

    ``servers`` are in the container's resolv.conf, and ``upstream`` replaces the host's resolvers.
    ``is_podmans``: the attachment is on a network of podman that has DNS. For ``unique``, see
    :class:`Endpoint`.
    """

    names: tuple[str, ...] = ()
    servers: tuple[str, ...] = ()
    upstream: tuple[str, ...] = ()
    is_podmans: bool = False
    unique: bool = False


class DockerEndpoints(Protocol):
    """What only the Docker driver knows about an attachment."""

    def network_name(self, record: Attachment) -> str:
        """Return the name that the attachment's runtime has for its network."""

    def is_unique(self, record: Attachment) -> bool:
        """Return whether the attachment belongs to a Docker container that is not a replica."""


class Scopes:
    """The networks of the attachments; none without ``networks``.

    ``records`` returns the attachments of some containers, and for None those of all.
    ``docker`` is None on a node that does not run the Docker driver.
    """

    def __init__(
        self,
        networks: NetworkService | None,
        plan: AddressPlan,
        records: Callable[[Collection[str] | None], Iterable[Attachment]],
        dns_of: Callable[[Attachment], RuntimeDns] = lambda _: RuntimeDns(),
        docker: DockerEndpoints | None = None,
    ) -> None:
        self.dns_of = dns_of
        self.networks = networks
        self.records = records
        self._docker = docker
        #: The containers of this host, by the addresses that they have on their runtime's bridges.
        self.bridged: dict[Address, str] = {}
        self._plan = plan

    def isolated(self, address: Interface) -> NamedNetwork | None:
        """Return the isolated network of an interface with this address."""
        return None if self.networks is None else self.networks.network_of(address)

    def endpoints(self, record: Attachment) -> list[Endpoint]:
        """Return an endpoint without names for each network of an attachment."""
        docker = self._docker
        named = self._get(record.network if docker is None else docker.network_name(record))
        usual = DEFAULT_NETWORK if named is None or named.isolated else named.name
        found: dict[str, list[Interface]] = {}
        for address in record.addresses:
            isolated = self.isolated(address)
            found.setdefault(usual if isolated is None else isolated.name, []).append(address)
        unique = (docker is not None and docker.is_unique(record)) or self.dns_of(record).unique
        return [
            Endpoint(network, record.container, record.label, tuple(addresses), unique=unique)
            for network, addresses in found.items()
        ]

    def of_records(self, records: Iterable[Attachment]) -> Scope:
        """Return the scope of the container that has these attachments."""
        records = list(records)
        scope = self._of_endpoints(each for one in records for each in self.endpoints(one))
        settings = list(map(self.dns_of, records))
        if not any(each.is_podmans for each in settings):
            return scope
        servers = (each for one in settings for each in one.upstream)
        return replace(scope, runtime=Runtime.PODMAN, upstream=tuple(dict.fromkeys(servers)))

    def of_client(self, client: str, directory: Directory) -> Scope | None:
        """Return the scope of a source address; None for the host, and other machines."""
        address = ip_address(client)
        if (endpoints := directory.container_at(int(address))) and not self._is_absent(address):
            records = self._records_of(endpoints[0].container)
            if any(each.ip == address for one in records for each in one.addresses):
                return self.of_records(records)
            return self._of_endpoints(endpoints)
        if records := self._records_of(self.bridged.get(address, "")):
            return replace(self.of_records(records), forwards=True)
        if address.version == 6 and address.is_link_local and self._has_isolated():
            return Scope((), forwards=False)  # it may be a container of any network
        # a container may give itself another address of its network
        if (network := self._around(address)) is None or is_local(client):
            return None
        member = self._membership(network.name, self._plan.networks(network.subnet))
        return Scope((member,), forwards=not member.internal)

    def _is_absent(self, address: Address) -> bool:
        """Return whether an address is of a custom subnet that may mean a bridge on this host."""
        subnets = () if self.networks is None else self.networks.custom.absent
        return any(address in each for each in subnets)

    def _has_isolated(self) -> bool:
        return self.networks is not None and bool(self.networks.enforced())

    def _records_of(self, container: str) -> list[Attachment]:
        return list(self.records([container]))

    def _of_endpoints(self, endpoints: Iterable[Endpoint]) -> Scope:
        subnets: dict[str, list[Network]] = {}
        for each in endpoints:
            subnets.setdefault(each.network, []).extend(one.network for one in each.addresses)
        members = tuple(self._membership(name, subnets[name]) for name in sorted(subnets))
        return Scope(members, forwards=not all(each.internal for each in members))

    def _membership(self, name: str, subnets: Iterable[Network]) -> Membership:
        if (network := self._get(name)) is None:
            return Membership(name, tuple(subnets))
        return Membership(name, tuple(subnets), network.isolated, network.internal)

    def _get(self, name: str) -> NamedNetwork | None:
        return None if self.networks is None else self.networks.get(name)

    def _around(self, address: Address) -> NamedNetwork | None:
        """Return the isolated network whose subnet has an address."""
        if (ring_address := self._plan.ring_address(address)) is not None:
            for length in range(8, 31):
                if (found := self.isolated(IPv4Interface((int(ring_address), length)))) is not None:
                    return None if ring_address in found.foreign_addresses else found
        return None
