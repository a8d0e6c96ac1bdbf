"""The IPAM driver, which serves Docker's address pools from the node's allocator.

A pool has no state. Its ID contains its subnet and range, in the format that Weave Net uses. The ID
of a placeholder pool contains a token instead (see :mod:`weftnet.docker.subnets`).

A container gets its former address back if the request names the container, or if the driver can
find it (see :mod:`weftnet.docker.askers`).

Docker requests an address before it says which endpoint gets the address, and may die in between.
An address is therefore only *leased* at first, under a random ident (the allocator's name for an
owner). The endpoint takes over the lease, and its detach releases the address. A lease expires if
no endpoint takes it. The driver ignores Docker's ReleaseAddress, because that call can come late,
when another container already has the address.

The allocator knows only IPv4 addresses, which are called *ring addresses*. Each has a *mapped*
IPv6 address: the node's IPv6 prefix, followed by the 32 bits of the IPv4 address. An IPv6 pool is
the mapped form of an IPv4 subnet, and its addresses are mapped from the same leases.

Ref: docs/protocol/docker.md#addresses.
"""

from __future__ import annotations

import contextlib
import logging
import secrets
from collections.abc import Callable, Iterable
from ipaddress import IPv4Address, IPv4Interface, IPv4Network, ip_address, ip_network
from typing import Final

import anyio

from weftnet.base.errors import ConfigError, NotHeldError
from weftnet.base.ip import Family, Network
from weftnet.base.log import kv
from weftnet.base.timer_scale import scaled
from weftnet.base.trigger import Notification
from weftnet.docker.askers import find_asker
from weftnet.docker.endpoint_table import EndpointTable
from weftnet.docker.engine import Engine
from weftnet.docker.messages import WAIT_S, AddressRequest, PoolRequest, Reply, parsed
from weftnet.docker.network_ids import Networks
from weftnet.docker.subnets import (
    PLACEHOLDERS,
    SPARE_PLACEHOLDER,
    is_custom,
    is_placeholder,
    new_token,
    require_ipv6,
    ring_subnet_of,
)
from weftnet.ipam.service import IpamService

log = logging.getLogger(__name__)


#: Maximum time that other requests wait for an endpoint's second address request, which Docker may
#: never send. See :class:`Pairing`.
HOLD_S: Final = 3.0
LEASE_S: Final = scaled(60.0)
_IDENT_PREFIX: Final = "docker:"
#: The beginning of a placeholder's pool ID.
_NAMED: Final = "named-"
_GATEWAY: Final = "com.docker.network.gateway"
#: The option of RequestAddress in which Docker 29 and later name the container.
_CONTAINER: Final = "com.docker.network.endpoint.name"


class Pairing:
    """Pairs an endpoint's request for an IPv6 address with its preceding request for IPv4.

    Docker requests an endpoint's addresses one after the other, IPv4 first. Before version 29, it
    names the endpoint in neither request. Only one endpoint at a time may therefore be between the
    two requests. Its ring address is kept until Docker requests the IPv6 address or creates the
    endpoint.

    A MAC address in the requests could identify the endpoint. But Docker asks only once whether a
    driver wants MAC addresses, and at that time the node may not have an IPv6 prefix yet. So the
    driver cannot rely on getting them.
    """

    def __init__(self) -> None:
        self._pending: IPv4Address | None = None
        self._until = 0.0
        self._ended = Notification()

    async def begin(self, ring_address: IPv4Address) -> None:
        """Wait until the previous endpoint is done, and then keep this endpoint's ring address."""
        while self._pending is not None and anyio.current_time() < self._until:
            with anyio.CancelScope(deadline=self._until):
                await self._ended.wait()
        self._pending, self._until = ring_address, anyio.current_time() + HOLD_S

    def take(self, subnet: IPv4Network) -> IPv4Address | None:
        """Return the kept ring address, and let the next endpoint begin.

        Return None and change nothing if no address of ``subnet`` is kept.
        """
        pending = self._pending
        if pending is None or pending not in subnet:
            return None
        self._pending = None
        self._ended.notify_all()
        return pending


class Pools:
    """The pools of a node."""

    def __init__(
        self,
        addresses: IpamService,
        networks: Networks,
        table: EndpointTable,
        engine: Engine,
    ) -> None:
        self.networks = networks
        self.addresses = addresses
        self._table = table
        self._engine = engine
        #: The idents that no endpoint has yet, each with the end of its lease.
        self._leases: dict[str, float] = {}
        self._ident_at: dict[IPv4Address, str] = {}
        self._pairing = Pairing()
        #: True while Docker's events arrive.
        self.is_connected = False
        #: The real prefix lengths of the ring addresses that Docker has received as a /32.
        self._lengths: dict[IPv4Address, int] = {}

    async def request_pool(self, request: PoolRequest) -> Reply:
        """Describe the pool of a new network. CreateNetwork checks the subnet later.

        Raises:
            ConfigError: the request is invalid.
        """
        for key in request.options or ():
            raise ConfigError(f"the IPAM option {key} is not supported; leave it out")
        subnet = parsed(ip_network, request.pool, "--subnet") if request.pool else None
        if subnet is None or is_placeholder(subnet):
            if request.sub_pool:
                raise ConfigError("--ip-range needs a --subnet")
            return await self._placeholder(6 if request.v6 else 4)
        within = parsed(ip_network, request.sub_pool, "--ip-range") if request.sub_pool else subnet
        if not (within[0] in subnet and within[-1] in subnet):
            raise ConfigError(f"--ip-range: {within} is outside the subnet {subnet}")
        if within != subnet and subnet.version == 6 and is_custom(subnet, self.addresses):
            raise ConfigError(f"--ip-range: IPv6 follows the IPv4 addresses; leave out {within}")
        # The response always has a gateway, or Docker would allocate one on each host. If there is
        # no gateway, the subnet's network address is sent instead. If the subnet has a gateway on
        # all hosts, that gateway is sent as a /32 or /128, so that CreateNetwork can distinguish it
        # from one that the user gave.
        gateway = self.networks.expected_gateway(subnet)
        data = {_GATEWAY: str(subnet if gateway is None else ip_network(gateway))}
        return {"PoolID": f"weave-{subnet}-{within}", "Pool": str(subnet), "Data": data}

    async def _placeholder(self, version: int) -> Reply:
        pool = PLACEHOLDERS[version]
        if version == 4 and await self.networks.default_pools.may_reject(pool):
            pool = SPARE_PLACEHOLDER
        token = new_token(pool)
        while self.networks.with_token(str(token)) is not None:
            token = new_token(pool)
        data = {_GATEWAY: f"{token}/{pool.prefixlen}"}
        return {"PoolID": f"{_NAMED}{token}", "Pool": str(pool), "Data": data}

    async def request_address(self, request: AddressRequest) -> Reply:
        """Lease an address, or confirm the address that the request names.

        An address that the request names may be meant as a gateway. It is therefore not claimed
        from the allocator until an endpoint uses it.

        Raises:
            ConfigError: the request is invalid.
            AllocationError: no address is available.
        """
        given = parsed(ip_address, request.address, "address") if request.address else None
        if given is not None and (request.options or {}).get("RequestAddressType") == _GATEWAY:
            if request.pool_id.startswith(_NAMED):
                raise ConfigError("--gateway needs a --subnet")
            return {"Address": f"{given}/{self._subnets(request.pool_id)[0].prefixlen}"}
        subnet, within = await self._acquire(request.pool_id)
        if (
            given is not None
            and is_custom(subnet, self.addresses)
            and not self.networks.has(subnet)
        ):
            return {"Address": f"{given}/{subnet.prefixlen}"}  # --aux-address: see CreateNetwork
        plan, ring_subnet = self.addresses.plan, ring_subnet_of(subnet, self.addresses)
        if given is not None and given not in subnet:
            raise ConfigError(f"{given} is outside the network's subnet; choose one of {subnet}")
        if subnet.version == 6:
            paired = self._pairing.take(ring_subnet)
            mapped = given or plan.mapped(paired or await self._lease(request, within))
            return {"Address": f"{mapped}/{subnet.prefixlen}"}
        fixed = given and parsed(IPv4Address, str(given), "address")
        ring_address = fixed or await self._lease(request, within)
        if Family.IPV6 in plan.families:
            await self._pairing.begin(ring_address)
        if Family.IPV4 in plan.families:
            return {"Address": f"{ring_address}/{subnet.prefixlen}"}
        # The node has only IPv6, but Docker insists on an IPv4 address. A /32 creates no subnet
        # route, so it attracts none of the container's traffic.
        self._lengths[ring_address] = subnet.prefixlen
        return {"Address": f"{ring_address}/32"}

    def ring_address_of(self, address: IPv4Interface) -> IPv4Interface:
        """Return an endpoint's address with its pool's prefix length.

        This also lets the next endpoint request its addresses (see :class:`Pairing`).
        """
        self._pairing.take(IPv4Network(address.ip))
        return IPv4Interface((address.ip, self._lengths.pop(address.ip, address.network.prefixlen)))

    def new_lease(self) -> str:
        """Return a new ident, whose addresses are kept for a while without an endpoint."""
        ident = _IDENT_PREFIX + secrets.token_hex(6)
        self._leases[ident] = anyio.current_time() + WAIT_S + LEASE_S
        return ident

    def ident_for(self, address: IPv4Interface) -> str:
        """Return the ident under which an endpoint has to claim its address."""
        if (ident := self._ident_at.pop(address.ip, None)) is None:
            # leased by the previous run of the node, or given by the user
            ident = self.addresses.holder(self.addresses.ring_address(address.ip))
        return ident if ident in self._leases else self.new_lease()

    def restore_leases(self, is_attached: Callable[[str], bool]) -> None:
        """Renew the leases of the addresses that had no endpoint when the node stopped."""
        end = anyio.current_time() + LEASE_S
        self._leases |= {ident: end for ident, _ in self._ours() if not is_attached(ident)}

    async def end_lease(self, ident: str, *, is_attached: bool) -> None:
        """End a lease, and release its address unless an endpoint has it.

        Raises:
            AllocationError: the release cannot be stored; the lease stays.
        """
        if not is_attached:
            with contextlib.suppress(NotHeldError):
                await self.addresses.delete(ident)
                log.info("Docker has not used an address, it is free", extra=kv(ident=ident))
        self._leases.pop(ident, None)
        self._ident_at = {
            address: holder for address, holder in self._ident_at.items() if holder != ident
        }

    def expired(self) -> list[str]:
        """Return the idents whose lease is over."""
        now = anyio.current_time()
        return [ident for ident, end in self._leases.items() if end <= now]

    async def _lease(self, request: AddressRequest, within: Network) -> IPv4Address:
        await self._table.await_deletions()  # a container that restarts needs its address
        ring_subnet = ring_subnet_of(within, self.addresses)
        name = (request.options or {}).get(_CONTAINER)
        name = name or await self._asker(request.pool_id, ring_subnet)
        ident = self.new_lease()
        found = await self.addresses.allocate(ident, ring_subnet, name=name, timeout_s=WAIT_S)
        ring_address = found.ip
        if self.networks.is_gateway(ring_address):
            # The allocator skips gateways, but knows only one gateway for each network name. An
            # open (not isolated) network may have a different gateway on this host. The allocator
            # has just returned such a gateway, so lease another address.
            try:
                return await self._lease(request, within)
            finally:
                await self.end_lease(ident, is_attached=False)
        self._ident_at[ring_address] = ident
        return ring_address

    async def _asker(self, pool_id: str, ring_subnet: IPv4Network) -> str:
        """Return the name of the container that asks for an address; "" if that is unknown."""
        if pool_id.startswith(_NAMED):
            network = self.networks.with_token(pool_id.removeprefix(_NAMED))
        else:
            sharing = self.networks.with_subnet(self._subnets(pool_id)[0])
            network = sharing[0] if len(sharing) == 1 else None
        if network is None:
            return ""
        names = self.addresses.former_names(ring_subnet)
        return await find_asker(self._engine, network, names, is_up=self.is_connected)

    async def _acquire(self, pool_id: str) -> tuple[Network, Network]:
        """Acquire a pool's network; return its subnet, and the part to allocate from."""
        if not pool_id.startswith(_NAMED):
            subnet, within = self._subnets(pool_id)
            await self.networks.acquire_subnet(subnet)
            return subnet, within
        token = parsed(ip_address, pool_id.removeprefix(_NAMED), "pool")
        ring_subnet, part = await self.networks.acquire_placeholder(str(token))
        if token.version == 4 or token in SPARE_PLACEHOLDER:
            return ring_subnet, part
        require_ipv6(self.addresses)
        return self.addresses.plan.mapped(ring_subnet), part

    def leased(self) -> set[str]:
        """Return the idents of the addresses that no endpoint has yet."""
        return set(self._leases)

    def _ours(self) -> Iterable[tuple[str, tuple[IPv4Interface, ...]]]:
        return (each for each in self.addresses.owned() if each[0].startswith(_IDENT_PREFIX))

    def _subnets(self, pool_id: str) -> tuple[Network, Network]:
        match pool_id.split("-"):
            case ["weavepool"]:  # the networks of old releases of Weave Net
                return self.addresses.default_subnet, self.addresses.default_subnet
            case ["weave", subnet, within]:
                return parsed(ip_network, subnet, "pool"), parsed(ip_network, within, "pool")
        raise ConfigError(f'"{pool_id}" is not a pool of this driver')
