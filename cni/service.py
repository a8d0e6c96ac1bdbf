"""The CNI side of a node as one object, to start and stop with the daemon.

::

    cni = CniService(settings, attachments, liveness, records, exposure)
    async with anyio.create_task_group() as tasks:
        await tasks.start(cni.run)     # pending releases have been tried, the socket is served

The service for attachments has to run already. Source of truth:
docs/protocol/cni.md#stub-and-node, #pending-releases.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from typing import Any, Final

import anyio
import msgspec
from anyio.abc import TaskStatus

from weftnet.base.backoff import Backoff
from weftnet.base.errors import ConfigError
from weftnet.base.keyed_locks import KeyedLocks
from weftnet.base.log import kv
from weftnet.cni.dispatch import Admission, Dispatcher, Precondition
from weftnet.cni.gateway import Bridges, Gateways
from weftnet.cni.hostlocal.plugin import HostLocal
from weftnet.cni.ipams import Ipams
from weftnet.cni.lent import StandaloneHostLocal
from weftnet.cni.netavark.front import NetavarkFront
from weftnet.cni.netavark.messages import DRIVER
from weftnet.cni.netavark.plugin import PodmanNet
from weftnet.cni.network_lists import NETWORKS
from weftnet.cni.orphans import Orphans
from weftnet.cni.plugin import Plugin
from weftnet.cni.pod_addressing import PodAddressing
from weftnet.cni.readiness import LastReady, Readiness
from weftnet.cni.records import AddressRecords
from weftnet.cni.releases import PendingReleases
from weftnet.cni.server import CniServer
from weftnet.cni.weave_ipam import WeaveIpam
from weftnet.cni.weave_net import Naming, WeaveNet
from weftnet.containers.attachments import Attachments
from weftnet.containers.liveness.service import Liveness
from weftnet.containers.liveness.sources import query_sandboxes, sandboxes
from weftnet.containers.runtimes.path_watch import PathWatch
from weftnet.host.service import HostService
from weftnet.linux.unix_sockets import listen_unix

#: The name of the socket, in the directory of the router's socket, by default /run/weave.
CNI_SOCKET: Final = "cni.sock"
_BACKLOG: Final = 1024
_RETRY_FIRST_S: Final = 5.0
_RETRY_MAX_S: Final = 60.0

log = logging.getLogger(__name__)


class CniSettings(msgspec.Struct, frozen=True):
    """The paths of the CNI side.

    ``socket`` is where stubs connect. ``state`` holds the directories ``pending-del``, where the
    stub writes too, and ``cni``. ``networks`` has the runtime's network lists.
    """

    socket: Path
    state: Path
    networks: Path = NETWORKS


class CniService:
    """The CNI side of a node; each object runs once.

    ``records`` are those of addresses without an attachment.
    ``readiness`` returns the node's problem for STATUS,
    ``mtu`` the MTU of containers whose configuration names none, 0 for the bridge's, and ``dns``
    their resolver settings. For ``admission`` and ``precondition`` see :class:`Dispatcher`, for
    ``naming`` and ``addressing`` :class:`WeaveNet`.

    Raises:
        ConfigError: the directories or the socket cannot be created.
    """

    def __init__(
        self,
        settings: CniSettings,
        attachments: Attachments,
        liveness: Liveness,
        records: AddressRecords,
        host: HostService,
        readiness: Readiness | None = None,
        mtu: Callable[[], int] | None = None,
        dns: Callable[[], dict[str, Any]] | None = None,
        admission: Admission | None = None,
        naming: Naming | None = None,
        addressing: PodAddressing | None = None,
        precondition: Precondition | None = None,
    ) -> None:
        self._held = ExitStack()
        with self._held:
            files, locks = attachments.host.files, KeyedLocks()
            pods = sandboxes(partial(query_sandboxes, files.path))
            try:
                orphans = Orphans(settings.state, liveness, files, pods, locks.is_held)
            except OSError as err:
                raise ConfigError(
                    f"--db-prefix: cannot use {settings.state}: {err.strerror}"
                ) from err
            pending = orphans.pending
            self._pending = PendingReleases(pending)
            local = HostLocal(files)
            addresses = attachments.allocations.allocator
            weave = None
            if addresses is not None:
                weave = WeaveIpam(addresses, records.given, attachments.registry.has_ident)
            ipams = Ipams(weave, local, files)
            bridges = Bridges(attachments.host.netlink, attachments.host.run)
            gateways = Gateways(bridges, addresses, ipams, records.exposed, host, dns)
            parts = (attachments, ipams, gateways, bridges, host.addresses.own, readiness, mtu, dns)
            plugins: dict[str, Plugin] = {
                "weave-net": WeaveNet(*parts, naming, addressing, settings.networks),
                DRIVER: PodmanNet(*parts, naming),
                "weft-host-local": StandaloneHostLocal(local, records.lent, weave),
            }
            if weave is not None:
                plugins["weave-ipam"] = weave
            self._dispatcher = Dispatcher(
                plugins,
                self._pending,
                LastReady(settings.socket),
                readiness,
                orphans,
                locks,
                admission,
                precondition=precondition,
            )
            self._front = NetavarkFront(self._dispatcher, addresses, host.addresses.own, pending)
            listener = listen_unix(settings.socket, 0o600, "--control-socket", "control")
            self._held.callback(listener.remove)
            self._held.callback(listener.socket.close)
            listener.socket.listen(_BACKLOG)  # all pods of a node may start at the same time
            self._socket = listener.socket
            self._held = self._held.pop_all()

    def close(self) -> None:
        """Close and remove the socket; attachments stay."""
        self._held.close()

    async def run(self, *, task_status: TaskStatus[None] = anyio.TASK_STATUS_IGNORED) -> None:
        """Serve until cancelled; try the pending releases before the first call."""
        with closing(PathWatch()) as watch:
            watch.watch_arrivals(self._pending.directory)
            left = await self._dispatcher.drain()
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(CniServer(self._front).serve, self._socket)
                task_status.started()
                await self._retry_pending(watch, left)

    async def _retry_pending(self, watch: PathWatch, left: int) -> None:
        backoff = Backoff(_RETRY_FIRST_S, _RETRY_MAX_S)
        while True:
            with anyio.move_on_after(backoff.next_delay() if left else None):
                await watch.wait()
            left = await self._dispatcher.drain()
            if left:
                log.warning("releases failed, will retry", extra=kv(count=left))
            else:
                backoff.reset()
