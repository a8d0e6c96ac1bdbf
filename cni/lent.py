"""host-local as the IPAM of another plugin, such as ``bridge``, whose containers we do not attach.

Each interface has a record on disk, which names the directory of its addresses. With that record
they are released after a reboot, which no container survives (:mod:`weftnet.cni.orphans`).
Addresses that host-local allocates from the node's own range are claimed from the allocator, too.

Source of truth: docs/protocol/cni.md#host-local.
"""

from __future__ import annotations

import anyio

from weftnet.base.errors import CniError
from weftnet.cni.codes import Code
from weftnet.cni.config import valid_attachments
from weftnet.cni.hostlocal.config import directory_of
from weftnet.cni.plugin import Call, Plugin
from weftnet.cni.records import LentRecord, Records, record_key
from weftnet.cni.result import Result
from weftnet.cni.weave_ipam import WeaveIpam
from weftnet.linux.boot import boot_id

_UNDO_TIMEOUT_S = 10


class StandaloneHostLocal:
    """The plugin ``weft-host-local``. ``weave`` is None on a node that allocates no addresses."""

    def __init__(
        self, local: Plugin, records: Records[LentRecord], weave: WeaveIpam | None
    ) -> None:
        self._local = local
        self._records = records
        self._weave = weave
        self._boot = boot_id()

    async def add(self, call: Call) -> Result:
        """Allocate one address from each range set, and record the addresses."""
        if self._weave is None:
            given = await self._local.add(call)
        else:
            given = await self._weave.add_delegated(call, self._local)
        record = LentRecord(
            container=call.container_id,
            ifname=call.ifname,
            network=call.base.name,
            directory=str(directory_of(call.base)),
            boot=self._boot,
        )
        try:
            self._records.put(record)
        except OSError as err:
            with anyio.move_on_after(_UNDO_TIMEOUT_S, shield=True):
                await self.delete(call)
            raise CniError(Code.IO_FAILURE, "cannot record the address", str(err)) from err
        return given

    async def delete(self, call: Call) -> None:
        """Release the addresses of the interface."""
        if self._weave is not None:
            await self._weave.release_delegated(call)
        await self._local.delete(call)
        self._forget(call.container_id, call.ifname)

    async def check(self, call: Call) -> None:
        """Check that the interface has an address."""
        await self._local.check(call)

    async def collect(self, call: Call) -> None:
        """Release the addresses of attachments that are not valid."""
        if self._weave is not None:
            await self._weave.collect(call)
        await self._local.collect(call)
        valid = valid_attachments(call.base)
        for record in self._records.of_network(call.base.name):
            if (record.container, record.ifname) not in valid:
                self._forget(record.container, record.ifname)

    async def status(self, call: Call) -> None:
        """Check that every range set has a free address."""
        await self._local.status(call)

    def _forget(self, container: str, ifname: str) -> None:
        try:
            self._records.remove(record_key(container, ifname))
        except OSError as err:
            raise CniError(
                Code.IO_FAILURE, "cannot remove the record of the address", str(err)
            ) from err
