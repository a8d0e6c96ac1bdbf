"""Gateway addresses on bridges together with their rules, as the CNI plugin requests them.

On the node's own bridge a gateway is an exposed address. On a bridge that the user created it is a
labelled address (:mod:`weftnet.host.gateways`), so a restarted node finds it in the kernel.

Source of truth: docs/protocol/cni.md#gateway.
"""

from __future__ import annotations

import logging
from contextlib import suppress

import anyio
import anyio.to_thread
from anyio.abc import TaskStatus

from weftnet.base.errors import NetlinkError, NftError
from weftnet.base.ip import Family, Interface
from weftnet.base.log import kv
from weftnet.base.trigger import Trigger
from weftnet.contract.warnings import NodeWarning, WarningCode
from weftnet.host.firewall import ruleset
from weftnet.host.firewall.firewall import remove_rules
from weftnet.host.gateways import add_gateway, list_gateways, remove_gateway
from weftnet.host.service import HostService
from weftnet.linux.devices import index_of
from weftnet.linux.packet_filter import nft
from weftnet.linux.rtnetlink import RouteSocket

log = logging.getLogger(__name__)


class HostExposure:
    """The gateways of all bridges of a host; ``own`` is the name of the node's bridge."""

    def __init__(self, host: HostService, bridge: str) -> None:
        self.own = bridge
        self._host = host
        self._changed = Trigger()

    async def expose(self, bridge: str, address: Interface) -> None:
        """Add the address to the bridge in each family that lacks it, and apply its rules."""
        if bridge == self.own:
            await self._host.expose_address(address)
        else:
            for each in self._host.addresses_for(address):
                await anyio.to_thread.run_sync(_give, bridge, each)
                await self._host.apply_gateway(bridge, each)

    async def open(self, bridge: str, address: Interface) -> None:
        """Apply the rules for an address that the bridge already has.

        An IPv6 address has its rules if the node has added it. Any other is of a routed network.
        """
        if Family.of(address) is Family.IPV6:
            return
        if bridge != self.own:
            await self._host.apply_gateway(bridge, address)
        elif not await self._host.is_exposed(address):
            await self._host.expose_address(address)

    async def publish(self) -> None:
        """Apply the rules for published ports, as :meth:`HostService.apply_published`."""
        await self._host.apply_published()

    def reconcile_soon(self) -> None:
        """Read the gateways of the other bridges again soon, since one was restored."""
        self._changed.set()

    async def run(self, *, task_status: TaskStatus[None] = anyio.TASK_STATUS_IGNORED) -> None:
        """Apply the rules for the gateways that other bridges have, until cancelled."""
        await self._adopt()
        task_status.started()
        while True:
            await self._changed.wait()
            await self._adopt()

    async def _adopt(self) -> None:
        try:
            given = await anyio.to_thread.run_sync(_list)
        except NetlinkError as err:
            log.warning(
                "gateways of other bridges not read, their containers may not reach the outside",
                extra=kv(err=err),
            )
            return
        for bridge, address in given:
            if bridge != self.own:
                with suppress(NftError):  # logged, and the reconciler tries again
                    await self._host.apply_gateway(bridge, address)

    def warnings(self) -> list[NodeWarning]:
        """Return a warning for each other bridge whose packet filter is incomplete."""
        return [
            NodeWarning(
                WarningCode.PACKET_FILTER_FAILED,
                f"packet filter of bridge {bridge}: {problem}",
                subject=bridge,
            )
            for bridge, problem in self._host.filter_problems().items()
            if bridge != self.own
        ]


def _give(bridge: str, address: Interface) -> None:
    with RouteSocket() as host:
        add_gateway(host, bridge, address)


def _list() -> list[tuple[str, Interface]]:
    with RouteSocket() as host:
        return list_gateways(host)


async def withdraw() -> None:
    """Remove the gateway addresses of all bridges but the node's own, and the rules for them.

    Rules for bridges that have been deleted are removed as well.

    Raises:
        PlatformError: the kernel or the packet filter refused.
    """
    bridges = await anyio.to_thread.run_sync(_remove_all)
    bridges += await _deleted_bridges()
    for bridge in dict.fromkeys(bridges):
        await remove_rules(bridge)


def _remove_all() -> list[str]:
    with RouteSocket() as host:
        given = list_gateways(host)
        for bridge, address in given:
            remove_gateway(host, bridge, address)
        return [bridge for bridge, _ in given]


async def _deleted_bridges() -> list[str]:
    """Return the names of deleted bridges whose nftables tables are still there."""
    chains = [each["chain"] for each in (await nft.list_chains() if nft.have_nft() else ())]
    ours = {each["table"] for each in chains if each["family"] == Family.IPV4.nft}
    prefix = ruleset.table_name("")
    names = sorted(table.removeprefix(prefix) for table in ours if table.startswith(prefix))
    return [name for name in names if not index_of(name)]
