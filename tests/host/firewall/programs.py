"""Helpers that act as other programs changing the packet filter, and run the node's watch."""

from __future__ import annotations

import ctypes
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress

import anyio

from weftnet.base.errors import NftError
from weftnet.host.firewall.firewall import Firewall
from weftnet.host.firewall.reconciler import FirewallKeeper


@asynccontextmanager
async def watched(firewall: Firewall) -> AsyncIterator[None]:
    reconciler = FirewallKeeper()
    async with anyio.create_task_group() as tasks:
        await tasks.start(reconciler.run)
        reconciler.firewalls[firewall.rules.bridge] = firewall
        with suppress(NftError):
            await reconciler.apply(firewall.rules)
        yield
        tasks.cancel_scope.cancel()


class Owner:
    """A program whose tables nobody else can change, as firewalld since version 2.2."""

    def __init__(self) -> None:
        self._nft = ctypes.CDLL("libnftables.so.1")
        self._nft.nft_ctx_new.restype = ctypes.c_void_p
        self._context = ctypes.c_void_p(self._nft.nft_ctx_new(0))

    def run(self, commands: str) -> None:
        assert self._nft.nft_run_cmd_from_buffer(self._context, commands.encode()) == 0

    def close(self) -> None:
        self._nft.nft_ctx_free(self._context)


@contextmanager
def owner(table: str, chain: str) -> Iterator[Owner]:
    found = Owner()
    try:
        hook = "type filter hook forward priority 10"
        found.run(f"table {table} {{ flags owner; chain {chain} {{ {hook}; drop; }}; }}")
        yield found
    finally:
        found.close()
