"""The kernel, the allocator and the state file, as the managers of a bridge's addresses use them.

:mod:`.core` does all of its I/O through one :class:`Environment`, which a model test replaces. A
*ring address* is the IPv4 address under which IPAM records an address of either family. An *ident*
is the name under which IPAM allocates an address.
"""

from __future__ import annotations

import enum
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Mapping
from contextlib import asynccontextmanager
from ipaddress import IPv4Address, IPv4Interface, IPv4Network
from typing import Final

import anyio

from weftnet.base.errors import NetlinkError, WeftError
from weftnet.base.ip import Address, Interface
from weftnet.base.log import kv
from weftnet.base.names import Mac
from weftnet.base.signals import Signal
from weftnet.base.threads import run_in_thread
from weftnet.host import bridge as bridges
from weftnet.host.addresses import kernel
from weftnet.ipam.idents import EXPOSE_IDENT
from weftnet.ipam.service import IpamService
from weftnet.linux.gratuitous_arp import ArpAnnouncer, announcement, announcing_socket
from weftnet.linux.settings.ipv6 import Problem, ipv6_problem
from weftnet.state.store import SET_SETTING, StateStore

log = logging.getLogger(__name__)

_EVERYWHERE: Final = IPv4Network("0.0.0.0/0")


class Use(enum.Enum):
    """Whether a container routes through an address."""

    USED = enum.auto()
    UNUSED = enum.auto()
    UNKNOWN = enum.auto()


#: Returns whether any container on the node's bridge has a route through a ring address.
ReadUse = Callable[[IPv4Address], Awaitable[Use]]


class Environment:
    """The I/O for the addresses of all bridges; ``own`` is the node's bridge.

    ``apply_rules`` updates the packet filter of a bridge, and a failed update is retried in the
    background. Every method that changes something may raise a WeftError.
    """

    def __init__(
        self,
        own: str,
        allocator: IpamService | None,
        state: StateStore | None,
        apply_rules: Callable[[str], Awaitable[None]],
        read_use: ReadUse,
    ) -> None:
        self.own, self.allocator, self.state = own, allocator, state
        self.apply_rules, self.read_use = apply_rules, read_use
        self.announcer = ArpAnnouncer()
        #: Emitted after an address was removed from the node's bridge, and before the allocator's
        #: record of it is released.
        self.removed = Signal[[]]()
        self._lock = anyio.Lock()
        #: The scope of the :meth:`exclusive` block that holds the lock.
        self._holder: anyio.CancelScope | None = None

    # The lock ------------------------------------------------------------------------------------

    @asynccontextmanager
    async def exclusive(self, *, shield: bool = True) -> AsyncIterator[None]:
        """Run a block as the only one that changes addresses, by default without cancellation."""
        with anyio.CancelScope() as scope:
            await self._acquire(scope, shield)
            try:
                yield
            finally:
                if self._holder is scope:  # A cancellation in `unlocked` leaves the lock released.
                    self._release()

    async def unlocked[T](self, wait: Awaitable[T]) -> T:
        """Wait for other peers inside an :meth:`exclusive` block.

        Only during this wait can other blocks run, and can a shielded block be cancelled.
        """
        scope = self._holder
        assert scope is not None
        self._release()
        shield, scope.shield = scope.shield, False
        try:
            result = await wait
        except WeftError:
            await self._acquire(scope, shield)
            raise
        await self._acquire(scope, shield)
        return result

    async def _acquire(self, scope: anyio.CancelScope, shield: bool) -> None:
        scope.shield = shield
        await self._lock.acquire()
        self._holder = scope

    def _release(self) -> None:
        self._holder = None
        self._lock.release()

    # The kernel ----------------------------------------------------------------------------------

    async def read_bridge(self) -> tuple[bridges.BridgeState | None, Problem | None]:
        """Return the node's bridge if it exists, and the reason why IPv6 is off if it is."""
        return await run_in_thread(bridges.read, self.own), ipv6_problem(self.own)

    async def read_gateways(self) -> list[tuple[str, Interface]]:
        """List each gateway address that a node has added to a user's bridge, with that bridge."""
        return await run_in_thread(kernel.list_gateways)

    async def add(self, bridge: str, address: Interface, of_range: bool = False) -> bool:
        """Add an address to a bridge; return False if the bridge had it."""
        if bridge != self.own:
            return await run_in_thread(kernel.add_gateway, bridge, address)
        is_new = await run_in_thread(kernel.add_exposed, bridge, address, of_range)
        self.announce([address.ip])
        return is_new

    async def remove(self, address: Interface) -> None:
        """Remove an address from the node's bridge."""
        await run_in_thread(kernel.remove_exposed, self.own, address)
        self.removed.emit()

    def announce(self, addresses: Collection[Address], at: Mac | None = None) -> None:
        """Send a gratuitous ARP or neighbour advertisement, with the bridge's MAC or ``at``."""
        try:
            sock = announcing_socket(self.own)
        except NetlinkError as err:  # the bridge is gone
            log.debug("address not announced", extra=kv(err=str(err)))
            return
        own = Mac(sock.getsockname()[4])
        # Keep the bridge's MAC as the Ethernet source. Otherwise the routers would learn that the
        # MAC ``at`` is on this host.
        frames = (announcement(at or own, each) for each in addresses)
        self.announcer.announce(
            self.own, sock, (frame[:6] + own.octets + frame[12:] for frame in frames)
        )

    # The state file ------------------------------------------------------------------------------

    async def store(self, settings: Mapping[str, str]) -> None:
        """Write settings to the state file in one transaction."""
        if self.state is not None:
            write = self.state.commits.write
            await run_in_thread(write, lambda to: to.executemany(SET_SETTING, settings.items()))

    # The allocator -------------------------------------------------------------------------------

    @property
    def ipam(self) -> IpamService:
        """The allocator, for the steps that only a node with an allocation range takes."""
        assert self.allocator is not None
        return self.allocator

    async def lookup(self, ident: str, subnet: IPv4Network = _EVERYWHERE) -> list[IPv4Interface]:
        """List the ring addresses that an ident holds in a subnet."""
        return await self.allocator.lookup(ident, subnet) if self.allocator else []

    def owns(self, ring_address: IPv4Address) -> bool:
        """Return whether a ring address is in this peer's part of the allocation range."""
        return self.ipam.owns(self.ipam.ring_address(ring_address))

    async def allocate(
        self, ident: str, subnet: IPv4Network, timeout_s: float | None
    ) -> IPv4Interface:
        """Return the ring address that an ident holds in a subnet, allocating one if necessary."""
        self.ipam.check_subnet(ident, subnet)
        return await self.ipam.allocate(ident, subnet, timeout_s=timeout_s)

    async def claim(self, ring_address: IPv4Interface, confirmed: bool = False) -> None:
        """Claim a ring address for the node's bridge; with ``confirmed``, wait for its owner."""
        await self.ipam.claim(EXPOSE_IDENT, ring_address, no_error_on_unknown=not confirmed)

    async def release(self, ident: str, ring_address: IPv4Address, to: str = "") -> None:
        """Free a ring address of an ident, or reassign it to the ident ``to``."""
        if to:
            await self.ipam.reassign(ident, ring_address, to)
        else:
            await self.ipam.free(ident, ring_address)
