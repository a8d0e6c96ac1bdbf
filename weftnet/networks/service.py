"""The networks of a node, and the endpoints on them."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Mapping
from ipaddress import IPv4Network

from weftnet.base.errors import ConfigError
from weftnet.base.ip import Interface
from weftnet.base.names import PeerName
from weftnet.base.signals import Signal
from weftnet.contract.networks import DEFAULT_NETWORK, Endpoint, NamedNetwork, NetworkRequest
from weftnet.ipam.addresses import Addresses


class NetworkService:
    """The networks that the node ``name`` knows. For the event loop's thread.

    The host has a network while a *user* has acquired it: ``docker:ID``, ``podman``, ``cni`` or
    ``attach``.
    """

    def __init__(self, name: PeerName, addresses: Addresses) -> None:
        self.name = name
        self._addresses = addresses
        self._networks: dict[str, NamedNetwork] = {}
        self._users: dict[str, set[str]] = {}
        self._endpoints: dict[PeerName, tuple[Endpoint, ...]] = {}
        #: The result of :meth:`networks` has changed.
        self.changed = Signal[[]]()
        #: The endpoints of the peer with this name have changed.
        self.endpoints_changed = Signal[[PeerName]]()

    async def acquire(self, request: NetworkRequest, user: str) -> NamedNetwork:
        """Create or join a network, durably. Call it before each attach; a repetition is cheap.

        Raises:
            ConfigError: the request is invalid, or contradicts a network of any host.
        """
        if request.name == DEFAULT_NETWORK:
            subnet = request.subnet or self._addresses.default_subnet
            return NamedNetwork(request.name, subnet, request.gateway, isolated=False)
        if (found := self._networks.get(request.name)) is None:
            found = self._networks[request.name] = NamedNetwork(
                request.name,
                request.subnet or self._subnet_for(request),
                request.gateway,
                bool(request.internal),
                request.isolated,
                hosts=frozenset({self.name}),
            )
            self.changed.emit()
        if request.subnet not in (None, found.subnet):
            raise ConfigError(f'the network "{found.name}" has the subnet {found.subnet}')
        self._users.setdefault(request.name, set()).add(user)
        return found

    async def release(self, name: str, user: str) -> None:
        """Note that a user no longer has a network; an unknown one is no error."""
        self._users.get(name, set()).discard(user)
        if not self._users.get(name) and name in self._networks:
            del self._networks[name]
            self.changed.emit()

    def users(self) -> Mapping[str, frozenset[str]]:
        """Return the users of each network of this host."""
        return {name: frozenset(users) for name, users in self._users.items() if users}

    def networks(self) -> list[NamedNetwork]:
        """List the networks of all hosts, without the default one."""
        return list(self._networks.values())

    def enforced(self) -> list[NamedNetwork]:
        """List the networks that this host isolates. Their subnets do not overlap."""
        return [one for one in self._networks.values() if one.isolated]

    def get(self, name: str) -> NamedNetwork | None:
        """Return the network with this name."""
        return self._networks.get(name)

    def network_of(self, address: Interface) -> NamedNetwork | None:
        """Return the isolated network of an interface with this address."""
        subnet = self._addresses.plan.number(address.network)
        return next((one for one in self.networks() if one.isolated and one.subnet == subnet), None)

    def old_peers(self) -> frozenset[PeerName]:
        """Return the names of the peers that know no networks."""
        return frozenset()

    def set_endpoints(self, endpoints: Iterable[Endpoint]) -> None:
        """Announce the endpoints of this host."""
        self._endpoints[self.name] = tuple(endpoints)
        self.endpoints_changed.emit(self.name)

    def endpoints(self) -> Mapping[PeerName, tuple[Endpoint, ...]]:
        """Return the endpoints of all hosts, by peer name."""
        return self._endpoints

    def _subnet_for(self, request: NetworkRequest) -> IPv4Network:
        if not request.isolated:
            return self._addresses.default_subnet
        slots = list(self._addresses.universe.subnets(new_prefix=22))
        return slots[int.from_bytes(hashlib.sha256(request.name.encode()).digest()) % len(slots)]
