"""Addresses removed from the bridge while containers still use them as their gateway.

If another container got such an address, it would receive everything that these containers send out
of the overlay. So the address stays allocated under a separate ident. The bridge gets it back when
it is next given an address of that subnet. Otherwise the address is freed when no container needs
it any more.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final, Protocol

import anyio

from weftnet.base.errors import AllocationError, NotHeldError
from weftnet.base.log import kv
from weftnet.base.trigger import Trigger
from weftnet.ipam.address import Cidr, Range, format_address
from weftnet.ipam.addresses import EXPOSE_IDENT, GATEWAY_IDENT

log = logging.getLogger(__name__)

EVERYWHERE: Final = Cidr(0, 0)
#: The pause between two checks: often many containers end at the same time.
_PAUSE_S: Final = 1.0


class _Allocations(Protocol):
    """The part of :class:`weftnet.ipam.service.IpamService` that this module needs."""

    async def lookup(self, ident: str, subnet: Cidr | None = None) -> tuple[Cidr, ...]:
        """List the addresses that ``ident`` holds."""

    async def reassign(self, ident: str, addr: int, to: str) -> None:
        """Reassign an address to another ident."""

    async def free(self, ident: str, addr: int) -> None:
        """Release one address."""

    def owns(self, addr: int) -> bool:
        """Return whether this node owns the address."""


class KeptGateways:
    """The former addresses of the bridge that containers need; for the event loop's thread only."""

    def __init__(
        self, allocations: _Allocations, is_used: Callable[[int], Awaitable[bool]] | None
    ) -> None:
        self._allocations = allocations
        self._is_used = is_used or _unused
        self._changed = Trigger()

    async def keep(self, ident: str, addr: int) -> bool:
        """Keep an address that the bridge releases if containers need it; return whether it is.

        Raises:
            AllocationError: the disk refuses the write.
        """
        if (
            ident != EXPOSE_IDENT
            or not self._allocations.owns(addr)
            or not await self._is_used(addr)
        ):
            return False
        await self._allocations.reassign(ident, addr, GATEWAY_IDENT)
        reason = "containers use it as their gateway"
        log.info("former gateway address kept", extra=kv(addr=format_address(addr), reason=reason))
        return True

    async def restore(self, where: Range) -> None:
        """Give the bridge its former address back when it is about to get an address in ``where``.

        Raises:
            AllocationError: the disk refuses the write.
        """
        kept = [one for one in await self._kept() if where.contains(one.addr)]
        held = await self._allocations.lookup(EXPOSE_IDENT, EVERYWHERE) if kept else ()
        if kept and not any(where.contains(one.addr) for one in held):
            await self._allocations.reassign(GATEWAY_IDENT, kept[-1].addr, EXPOSE_IDENT)

    async def _kept(self) -> tuple[Cidr, ...]:
        return await self._allocations.lookup(GATEWAY_IDENT, EVERYWHERE)

    def request_check(self) -> None:
        """Request a check of the addresses, because containers have started or stopped."""
        self._changed.set()

    async def run(self) -> None:
        """Release addresses that no container needs any more, until cancelled."""
        while True:
            await self._changed.wait()
            try:
                await self.release_unused()
            except AllocationError as err:
                log.warning("former gateway address not released", extra=kv(err=err))
            await anyio.sleep(_PAUSE_S)

    async def release_unused(self) -> None:
        """Release the addresses that no container needs any more.

        Raises:
            AllocationError: the disk refuses the write.
        """
        for one in await self._kept():
            if not await self._is_used(one.addr):
                with suppress(NotHeldError):  # the bridge has the address again
                    await self._allocations.free(GATEWAY_IDENT, one.addr)


async def _unused(_: int) -> bool:
    return False
