"""The IPAM driver: Docker's address pools, served from the node's allocator.

A pool has no state: its id names its subnet and its range, in the form that Weave Net uses. Docker
asks for an address before it says which endpoint gets it, and may die in between. So an address is
only leased at first. The endpoint takes the lease over, and its detach releases the address; a
lease that nobody takes expires. Docker's own ReleaseAddress is not needed, and would be harmful
when it comes late, for an address that another container has by then.

An IPv6 pool is the mapped form of a subnet, and its addresses are mapped from the same leases.

Source of truth: docs/protocol/docker.md#addresses.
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
from weftnet.containers.audit import Owned
from weftnet.docker.messages import AddressRequest, PoolRequest, Reply, parsed
from weftnet.ipam.addresses import Addresses

log = logging.getLogger(__name__)


#: Time after which others no longer wait for an endpoint that Docker may have given up.
HOLD_S: Final = 3.0
#: The address spaces by which the network driver recognises the pools of this one.
SPACES: Final = ("weavelocal", "weaveglobal")
#: Longest wait for the ring, or for space from other peers; Docker itself would wait forever.
WAIT_S: Final = 25.0
LEASE_S: Final = scaled(60.0)
_IDENT_PREFIX: Final = "docker:"
_GATEWAY: Final = "com.docker.network.gateway"
#: Docker repeats a request without a subnet for as long as the result overlaps a route of the host.
_REPEATS_MAX: Final = 8


class Pairing:
    """Docker's latest number, until Docker has the mapped address or creates the endpoint.

    Docker requests an endpoint's addresses one after the other, IPv4 first, and names the endpoint
    in neither request. So only one endpoint at a time may be between the two. A MAC address could
    tell them apart, but Docker reads the capability for that only once, maybe before the node has a
    prefix.
    """

    def __init__(self) -> None:
        self._number: IPv4Address | None = None
        self._until = 0.0
        self._ended = Notification()

    async def begin(self, number: IPv4Address) -> None:
        """Wait for the endpoint before, and keep this one's number."""
        while self._number is not None and anyio.current_time() < self._until:
            with anyio.CancelScope(deadline=self._until):
                await self._ended.wait()
        self._number, self._until = number, anyio.current_time() + HOLD_S

    def take(self, subnet: IPv4Network) -> IPv4Address | None:
        """Return the number and let the next endpoint begin; None if there is none in a subnet."""
        number = self._number
        if number is None or number not in subnet:
            return None
        self._number = None
        self._ended.notify_all()
        return number


class Pools:
    """The pools of a node. ``owned`` lists all idents of the allocator with their addresses."""

    def __init__(self, addresses: Addresses, owned: Callable[[], Owned]) -> None:
        self.addresses = addresses
        self._owned = owned
        #: The idents that no endpoint has yet, each with the end of its lease.
        self._leases: dict[str, float] = {}
        self._ident_at: dict[IPv4Address, str] = {}
        self._repeats = 0
        self._pairing = Pairing()
        #: The IPv4 subnet of the network that is being created, and until when that holds.
        self._latest = addresses.default_subnet, 0.0
        #: The prefix lengths of the numbers that Docker has received as a /32.
        self._lengths: dict[IPv4Address, int] = {}

    async def request_pool(self, request: PoolRequest) -> Reply:
        """Describe the pool of a new network.

        Raises:
            ConfigError: the node cannot allocate from this subnet.
        """
        subnet: Network = self.addresses.default_subnet
        if request.v6:
            self.require_ipv6()
            latest, until = self._latest
            numbers = latest if anyio.current_time() < until else self.addresses.default_subnet
            subnet = self.addresses.plan.mapped(numbers)
        self._repeats = 0 if request.pool else self._repeats + 1
        if self._repeats > _REPEATS_MAX:
            self._repeats = 0
            raise ConfigError(f"this host has a route into the network; add --subnet {subnet}")
        if request.pool:
            subnet = parsed(ip_network, request.pool, "--subnet")
        within = parsed(ip_network, request.sub_pool, "--ip-range") if request.sub_pool else subnet
        self.check(within)
        if isinstance(subnet, IPv4Network):
            self._latest = subnet, anyio.current_time() + HOLD_S
        else:
            self.check(subnet)
        # without a gateway in the response, Docker would allocate an address for one on each host
        data = {_GATEWAY: str(subnet)}
        return {"PoolID": f"weave-{subnet}-{within}", "Pool": str(subnet), "Data": data}

    def require_ipv6(self) -> None:
        """Raise ConfigError if containers get no IPv6 addresses."""
        if Family.IPV6 not in self.addresses.plan.families:
            raise ConfigError(
                "the node has no IPv6 addresses; add its option --ipalloc-range6, or create the "
                "network without --ipv6"
            )

    def check(self, subnet: Network) -> None:
        """Raise ConfigError if the node has no addresses in this subnet."""
        if not self._numbers(subnet).overlaps(self.addresses.universe):
            raise self._outside(subnet)

    def network_created(self) -> None:
        """Note that Docker has accepted a pool."""
        self._repeats = 0
        self._latest = self.addresses.default_subnet, 0.0

    async def request_address(self, request: AddressRequest) -> Reply:
        """Lease an address. A given one is claimed only by its endpoint: it may be a gateway.

        Raises:
            ConfigError: the request is invalid.
            AllocationError: no address is available.
        """
        subnet, within = self._subnets(request.pool_id)
        plan, numbers = self.addresses.plan, self._numbers(subnet)
        given = parsed(ip_address, request.address, "address") if request.address else None
        if given is not None and _GATEWAY in (request.options or {}).values():
            return {"Address": f"{given}/{subnet.prefixlen}"}
        if subnet.version == 6:
            paired = self._pairing.take(numbers)
            mapped = given or plan.mapped(paired or await self._lease(within))
            return {"Address": f"{mapped}/{subnet.prefixlen}"}
        number = parsed(IPv4Address, str(given), "address") if given else await self._lease(within)
        if Family.IPV6 in plan.families:
            await self._pairing.begin(number)
        if Family.IPV4 in plan.families:
            return {"Address": f"{number}/{subnet.prefixlen}"}
        # Docker insists on an address; without a subnet it takes no traffic from the container
        self._lengths[number] = subnet.prefixlen
        return {"Address": f"{number}/32"}

    def number_of(self, address: IPv4Interface) -> IPv4Interface:
        """Note that an endpoint has this address; return it with the length of its pool."""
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
            found = (ident for ident, held in self._ours() if address.ip in {a.ip for a in held})
            ident = next(found, None)
        return ident if ident in self._leases else self.new_lease()

    def restore_leases(self, is_attached: Callable[[str], bool]) -> None:
        """Lease the addresses again that had no endpoint when the node stopped."""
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
        self._ident_at = {at: one for at, one in self._ident_at.items() if one != ident}

    def expired(self) -> list[str]:
        """Return the idents whose lease is over."""
        now = anyio.current_time()
        return [ident for ident, end in self._leases.items() if end <= now]

    async def _lease(self, within: Network) -> IPv4Address:
        ident = self.new_lease()
        number = (await self.addresses.allocate(ident, self._numbers(within), timeout_s=WAIT_S)).ip
        self._ident_at[number] = ident
        return number

    def _numbers(self, subnet: Network) -> IPv4Network:
        """Return the ring's form of a subnet. Raises ConfigError if it has none."""
        if subnet.version == 6:
            self.require_ipv6()
        if (numbers := self.addresses.plan.number(subnet)) is None:
            raise self._outside(subnet)
        return numbers

    def _outside(self, subnet: Network) -> ConfigError:
        universe = self.addresses.universe
        choice = f"choose a subnet of {universe}"
        if subnet.version == 6:
            choice = f"leave it out, or choose a subnet of {self.addresses.plan.mapped(universe)}"
        return ConfigError(f"{subnet} is outside the network's address range; {choice}")

    def _ours(self) -> Iterable[tuple[str, tuple[IPv4Interface, ...]]]:
        return (each for each in self._owned() if each[0].startswith(_IDENT_PREFIX))

    def _subnets(self, pool_id: str) -> tuple[Network, Network]:
        match pool_id.split("-"):
            case ["weavepool"]:  # the networks of old releases of Weave Net
                return self.addresses.default_subnet, self.addresses.default_subnet
            case ["weave", subnet, within]:
                return parsed(ip_network, subnet, "pool"), parsed(ip_network, within, "pool")
        raise ConfigError(f'"{pool_id}" is not a pool of this driver')
