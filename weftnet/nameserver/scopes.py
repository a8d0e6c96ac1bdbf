"""This module finds out which networks a DNS client is on, from its source address.

The list of a client's networks is its *scope*, which decides which names the client can resolve
(:mod:`weftnet.nameserver.directory`). The module also derives the *endpoints* that this host
announces to the others. An attachment has one endpoint, with its addresses, on each of its
networks.

Ref: docs/protocol/dns.md#scopes.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from ipaddress import IPv4Interface, IPv4Network, ip_address
from typing import Final, Protocol

import msgspec
from msgspec.structs import replace

from weftnet.base.address_plan import AddressPlan
from weftnet.base.ip import Address, Interface, Network
from weftnet.containers.records import Attachment
from weftnet.contract.networks import DEFAULT_NETWORK, NamedNetwork, NetworkEndpoint
from weftnet.linux.routes import is_local
from weftnet.nameserver.directory import Directory, Membership, Runtime, Scope
from weftnet.networks.service import NetworkService

#: The scope of a client that is on none of the networks, such as a container on Docker's own
#: bridge. Its one network has no name and no endpoints, and is not isolated. So the client gets
#: all names except those of isolated networks.
_OUTSIDE: Final = Scope((Membership("", ()),))


class RuntimeDns(msgspec.Struct, frozen=True):
    """The DNS settings that a container runtime has given for an attachment.

    ``servers`` are in the container's resolv.conf. ``upstream`` replaces the host's resolvers.
    ``is_podmans`` is true if the attachment is on a podman network that has DNS enabled. For
    ``unique``, see :class:`NetworkEndpoint`.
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
        """Return whether the attachment belongs to a Docker container that is not a replica.

        A replica has a label that allows containers on other hosts to have the same names.
        """


class Scopes:
    """The source of the clients' scopes. ``networks`` is None on a node without named networks.

    ``records`` returns the attachments of the given containers, or of all containers for None.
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

    def containers_on(self, names: Collection[str], subnets: Collection[IPv4Network]) -> set[str]:
        """Return the containers that are on one of these networks or subnets."""
        return {
            record.container
            for record in self.records(None)
            if self._network_name(record) in names
            or any(self._plan.ring_subnet(each.network) in subnets for each in record.addresses)
        }

    def _network_name(self, record: Attachment) -> str:
        return record.network if self._docker is None else self._docker.network_name(record)

    def endpoints(self, record: Attachment) -> list[NetworkEndpoint]:
        """Return an endpoint without names for each network of an attachment."""
        docker = self._docker
        named = self._get(self._network_name(record))
        usual = DEFAULT_NETWORK if named is None or named.isolated else named.name
        found: dict[str, list[Interface]] = {}
        for address in record.addresses:
            isolated = self.isolated(address)
            found.setdefault(usual if isolated is None else isolated.name, []).append(address)
        unique = (docker is not None and docker.is_unique(record)) or self.dns_of(record).unique
        return [
            NetworkEndpoint(
                network,
                record.container,
                record.label,
                tuple(addresses),
                unique=unique,
                mac=record.mac,
            )
            for network, addresses in found.items()
        ]

    def of_records(self, records: Iterable[Attachment]) -> Scope:
        """Return the scope of the container that has these attachments."""
        records = list(records)
        scope = self._of_endpoints(
            endpoint for record in records for endpoint in self.endpoints(record)
        )
        settings = list(map(self.dns_of, records))
        if not any(each.is_podmans for each in settings):
            return scope
        servers = (server for setting in settings for server in setting.upstream)
        return replace(scope, runtime=Runtime.PODMAN, upstream=tuple(dict.fromkeys(servers)))

    def of_client(self, client: str, directory: Directory) -> Scope | None:
        """Return the scope of a source address; None for an address of the host itself."""
        address = ip_address(client)
        if (endpoints := directory.container_at(int(address))) and not self._is_absent(address):
            records = self._records_of(endpoints[0].container)
            if any(own.ip == address for record in records for own in record.addresses):
                return self.of_records(records)
            return self._of_endpoints(endpoints)
        if records := self._records_of(self.bridged.get(address, "")):
            return replace(self.of_records(records), forwards=True)
        if address.version == 6 and address.is_link_local and self._has_isolated():
            # A link-local address could belong to a container of any network, so it gets no names.
            return Scope((), forwards=False)
        if is_local(client):
            return None
        # A container may have given itself another address of its isolated network.
        if (network := self._around(address)) is None:
            return _OUTSIDE
        member = self._membership(network.name, self._plan.networks(network.subnet))
        return Scope((member,), forwards=not member.internal)

    def _is_absent(self, address: Address) -> bool:
        """Return whether an address is in a custom subnet that only other hosts have.

        A custom subnet is a network's subnet outside the allocation range. On this host the same
        subnet may belong to a local bridge, so the address does not identify a container of the
        overlay.
        """
        subnets = () if self.networks is None else self.networks.custom.absent
        return any(address in each for each in subnets)

    def _has_isolated(self) -> bool:
        return self.networks is not None and bool(self.networks.enforced())

    def _records_of(self, container: str) -> list[Attachment]:
        return list(self.records([container]))

    def _of_endpoints(self, endpoints: Iterable[NetworkEndpoint]) -> Scope:
        subnets: dict[str, list[Network]] = {}
        for each in endpoints:
            subnets.setdefault(each.network, []).extend(
                address.network for address in each.addresses
            )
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
