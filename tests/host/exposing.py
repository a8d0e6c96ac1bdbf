"""Harness that runs the host service on a real bridge, with its records in memory."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from ipaddress import IPv4Interface
from typing import Any

import anyio
import anyio.to_thread

from tests.containers.fake_addresses import FakeAddresses
from weftnet.contract.warnings import NodeWarning, WarningCode
from weftnet.host.address_spec import AddressSpec, FromSubnet
from weftnet.host.service import HostService, HostSettings

DEFAULT: list[AddressSpec] = [FromSubnet(None)]
BRIDGE = "ip link add weave type bridge; ip link set weave up"


@asynccontextmanager
async def running(
    addresses: FakeAddresses | None = None, state=None, **settings: Any
) -> AsyncIterator[HostService]:
    host = HostService(HostSettings(**settings), addresses, state=state)
    async with anyio.create_task_group() as tasks:
        await tasks.start(host.run)
        yield host
        tasks.cancel_scope.cancel()


def filter_problems(host: HostService) -> list[NodeWarning]:
    return [one for one in host.view().warnings if one.code is WarningCode.PACKET_FILTER_FAILED]


class Elsewhere(FakeAddresses):
    """A peer has given the first address to somebody."""

    is_lost = False

    def refused(self, ident: str) -> list[IPv4Interface]:
        lost = IPv4Interface("10.32.0.1/12")
        if not self.is_lost:
            return []
        self.held["peer"] = [lost]
        return [lost] if lost in self.held.get(ident, ()) else []
