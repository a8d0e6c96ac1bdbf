"""The interface through which the rest of control allocates addresses.

An *ident* identifies whom an address is allocated to: a container's ID, ``weave:expose`` for the
bridge itself, or ``_`` for an anonymous allocation, which is recorded with the address as its
ident. Addresses carry their prefix length (:class:`ipaddress.IPv4Interface`), subnets are networks.

When a call returns, its changes are durable. Cancelling the task that waits in a call withdraws the
request. No record of the request stays, unless it had been granted already.

Source of truth: docs/protocol/addresses.md#requests.
"""

from __future__ import annotations

from collections.abc import Iterable
from ipaddress import IPv4Address, IPv4Interface, IPv4Network
from typing import Final, Protocol

from weftnet.base.address_plan import AddressPlan
from weftnet.contract.networks import NamedNetwork

#: The ident of the bridge's own addresses.
EXPOSE_IDENT: Final = "weave:expose"
#: The ident of former bridge addresses that containers still use as their gateway.
GATEWAY_IDENT: Final = "weave:gateway"
#: The ident of the host's own addresses in isolated networks.
NETWORK_IDENT: Final = "weave:network"
#: The ident for an anonymous request.
ANONYMOUS_IDENT: Final = "_"
#: A smaller ``ip_range`` is left to the containers.
_RANGE_MIN: Final = 32


def host_pool(subnet: IPv4Network, ip_range: IPv4Network | None) -> IPv4Network:
    """Return the part of a network's subnet from which a host takes its own address."""
    if ip_range is None or ip_range.num_addresses >= _RANGE_MIN:
        return ip_range or subnet
    return next((half for half in subnet.subnets() if not half.overlaps(ip_range)), subnet)


def expose_ident(bridge: str = "") -> str:
    """Return the ident of a bridge's addresses; ``bridge`` "" is the node's own."""
    return f"{EXPOSE_IDENT}:{bridge}" if bridge else EXPOSE_IDENT


def exposed_bridge(ident: str) -> str | None:
    """Return the bridge that an ident of :func:`expose_ident` names; None for other idents."""
    head, _, bridge = ident.rpartition(":")
    if ident == EXPOSE_IDENT:
        return ""
    return bridge if head == EXPOSE_IDENT else None


class Addresses(Protocol):
    """Allocation of addresses from one address range.

    ``universe`` is the range of the whole network; ``default_subnet`` is used when a request names
    no subnet. Every method that changes something may raise NotStoredError, as for a full disk.
    """

    @property
    def plan(self) -> AddressPlan:
        """The addresses that containers get for the numbers that the methods take and return."""

    @property
    def universe(self) -> IPv4Network:
        """Address range that all peers allocate from."""

    @property
    def default_subnet(self) -> IPv4Network:
        """Subnet for requests that name none; it overlaps the universe."""

    async def allocate(
        self,
        ident: str,
        subnet: IPv4Network | None = None,
        *,
        is_container: bool = False,
        preferred: Iterable[IPv4Address] = (),
        timeout_s: float | None = None,
    ) -> IPv4Interface:
        """Return the address that ``ident`` holds in ``subnet``, or allocate one.

        The call waits for consensus and for space from other peers, without a limit or for
        ``timeout_s``. With ``is_container`` the address is freed when the container is reported
        dead. A free address of ``preferred`` is taken first, even in its quarantine.

        Raises:
            OutOfBoundsError: the subnet is outside the universe.
            NoAddressError: no address was available within ``timeout_s``.
            RequestCancelledError: the container died, or address allocation was shut down.
        """

    async def claim(
        self,
        ident: str,
        cidr: IPv4Interface,
        *,
        is_container: bool = False,
        no_error_on_unknown: bool = False,
        timeout_s: float | None = None,
    ) -> None:
        """Record that ``ident`` uses a specific address, inside the universe or not.

        With ``no_error_on_unknown`` the call returns at once if the address's owner is unknown or
        unreachable, and the claim is retried in the background.

        Raises:
            ClaimConflictError: another ident uses the address, on this host or at the address's
                owner.
            NoAddressError: the address's owner has not granted it within ``timeout_s``.
            RequestCancelledError: as for :meth:`allocate`.
        """

    def set_networks(self, networks: Iterable[NamedNetwork]) -> None:
        """Set the networks of all hosts, whose gateways and isolated subnets are then kept free."""

    async def take_share(self, subnet: IPv4Network, ip_range: IPv4Network | None = None) -> None:
        """Get a fair part of an isolated network; after 2 s that continues in the background."""

    def check_subnet(self, ident: str, subnet: IPv4Network) -> None:
        """Check the subnet of an interface, since :meth:`allocate` takes it for an ``ip_range``.

        Raises:
            OutOfBoundsError: it is a part of an isolated network, and new to ``ident``.
        """

    async def lookup(self, ident: str, subnet: IPv4Network | None = None) -> list[IPv4Interface]:
        """List the addresses of ``ident`` in the subnet, except its first and last; never wait."""

    def refused(self, ident: str) -> list[IPv4Interface]:
        """List the addresses of ``ident`` that the peer who owns them has allocated too."""

    def owns(self, address: IPv4Address) -> bool:
        """Return whether an address is in this peer's part of the ring, held or free."""

    async def reassign(self, ident: str, address: IPv4Address, to: str) -> None:
        """Make ``to`` the owner of an address of ``ident``. Raises as :meth:`free`."""

    async def free(self, ident: str, address: IPv4Address) -> None:
        """Release one address.

        Raises:
            NotHeldError: the address is not recorded under ``ident``.
        """

    async def delete(self, ident: str) -> None:
        """Release all addresses of ``ident``.

        Raises:
            NotHeldError: ``ident`` holds no address.
        """
