"""This module assembles a node's CNI plugins, and serves their calls on a Unix socket.

The callers are stubs: the small executable in ``cni/stub`` that a container runtime runs for each
call. The node's control process starts and stops the service::

    cni = CniService(settings, attachments, liveness, records, exposure)
    async with anyio.create_task_group() as tasks:
        await tasks.start(cni.run)     # pending releases have been tried, the socket is served

The service for attachments must already be running.

Ref: docs/protocol/cni.md#stub-and-node, #pending-releases.
"""

from __future__ import annotations

import logging
import os
import socket
from collections.abc import Callable
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from typing import Final

import anyio
import msgspec
from anyio.abc import TaskStatus, UNIXSocketStream

from weftnet.base.backoff import Backoff
from weftnet.base.errors import (
    ConfigError,
    RemoteProtocolError,
)
from weftnet.base.keyed_locks import KeyedLocks
from weftnet.base.log import kv
from weftnet.base.readiness import wait_readable
from weftnet.base.reconciler import keep_running
from weftnet.base.threads import run_in_thread
from weftnet.base.trigger import Trigger
from weftnet.cni.call_order import CallOrder, CallTimer
from weftnet.cni.cni_networks import CniNetworks
from weftnet.cni.dispatch import Admission, Dispatcher, Precondition
from weftnet.cni.gateway import Bridges, Gateways
from weftnet.cni.host_ports import inherit_ports
from weftnet.cni.hostlocal.plugin import HostLocal, StandaloneHostLocal
from weftnet.cni.ipams import Ipams
from weftnet.cni.netavark.messages import DRIVER
from weftnet.cni.netavark.plugin import NetavarkFront, PodmanNet
from weftnet.cni.netavark.podman_networks import PodmanNetworks
from weftnet.cni.network_lists import NETWORKS
from weftnet.cni.orphans import Orphans
from weftnet.cni.pending_releases import PendingReleases
from weftnet.cni.plugin import Plugin, PodAddressing
from weftnet.cni.readiness import LastReady, Readiness
from weftnet.cni.records import AddressRecords
from weftnet.cni.request import (
    LENGTH_LEN,
    CniRequest,
    CniResponse,
    decode_request,
    encode_response,
    request_length,
)
from weftnet.cni.weave_ipam import WeaveIpam
from weftnet.cni.weave_net import Naming, Resolvers, WeaveNet
from weftnet.containers.attachments import Attachments
from weftnet.containers.liveness.service import ContainerLiveness
from weftnet.containers.liveness.sources import query_sandboxes, sandboxes
from weftnet.containers.records import Attachment
from weftnet.containers.runtimes.path_watch import PathWatch
from weftnet.host.files import HostFiles
from weftnet.host.service import HostService
from weftnet.linux import open_files
from weftnet.linux.unix_sockets import UnixListener, listen_unix

log = logging.getLogger(__name__)


#: The name of the socket, in the directory of the router's socket, by default /run/weave.
CNI_SOCKET: Final = "cni.sock"
#: Maximum number of calls in progress. Further calls wait in the socket's backlog, at no cost.
_CALLS_MAX: Final = 1024
#: A call holds three descriptors: its connection, and two for the namespace. The factor 2 makes
#: calls use at most half of the descriptors that are budgeted for attachments.
_FILES_PER_CALL: Final = 2 * 3
#: The stub passes the namespace and its directory.
_FDS_MAX: Final = 2
_ACCEPT_PAUSE_S: Final = 1.0
#: The time that calls in progress get to finish when control stops.
_GRACE_S: Final = 1.0
_RETRY_FIRST_S: Final = 5.0
_RETRY_MAX_S: Final = 60.0
#: The longest time for which the node's start waits for pending releases, which are the DELs that
#: were stored on disk to be retried.
_FIRST_DRAIN_S: Final = 5.0

#: Time limit for receiving a whole request. A stub has its request ready when it connects.
_REQUEST_TIMEOUT_S: Final = 10
_CHUNK_LEN: Final = 1 << 16


class CniSettings(msgspec.Struct, frozen=True):
    """The paths that the CNI service uses.

    Stubs connect to ``socket``. ``state`` contains the directories ``cni`` and ``pending-del``; the
    stub writes to the latter too. ``networks`` contains the runtime's CNI configuration files.
    """

    socket: Path
    state: Path
    networks: Path = NETWORKS


class NamedNetworks(msgspec.Struct, frozen=True):
    """The named networks of CNI and of podman.

    ``stored`` has the attachments' records as the node found them at its start, before recovery.
    """

    cni: CniNetworks
    podman: PodmanNetworks
    stored: list[Attachment]

    async def run(self, *, task_status: TaskStatus[None]) -> None:
        """Work until cancelled; the task counts as started when calls can be served."""
        await run_in_thread(self.cni.load, self.stored)
        task_status.started()
        async with anyio.create_task_group() as tasks:
            # Start with podman's networks, because podman's files have their complete settings.
            await tasks.start(self.podman.run)
            await self.cni.announce_inherited()


class CniService:
    """The CNI service of a node. Each instance can be run only once.

    ``records`` has the addresses that belong to no attachment. ``readiness`` returns the node's
    problem for STATUS. ``mtu`` returns the MTU of containers whose configuration names none, or 0
    for the bridge's MTU. ``dns`` returns the containers' resolver settings. :class:`Dispatcher`
    describes ``admission`` and ``precondition``, and :class:`WeaveNet` describes ``naming`` and
    ``addressing``.

    While the socket cannot be created, the warning ``task-failing`` says why.
    """

    def __init__(
        self,
        settings: CniSettings,
        attachments: Attachments,
        liveness: ContainerLiveness,
        records: AddressRecords,
        host: HostService,
        readiness: Readiness | None = None,
        mtu: Callable[[], int] | None = None,
        dns: Resolvers | None = None,
        admission: Admission | None = None,
        naming: Naming | None = None,
        addressing: PodAddressing | None = None,
        precondition: Precondition | None = None,
        named: NamedNetworks | None = None,
    ) -> None:
        self._named = named
        self._inherit_ports = partial(inherit_ports, attachments)
        for_cni, for_podman = (None, None) if named is None else (named.cni, named.podman)
        files, locks = attachments.host.files, KeyedLocks()
        pods = sandboxes(partial(query_sandboxes, files.path))
        orphans = Orphans(settings.state, liveness, files, pods, locks.is_held)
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
            "weave-net": WeaveNet(*parts, naming, addressing, settings.networks, for_cni),
            DRIVER: PodmanNet(*parts, naming, named=for_cni, podman_networks=for_podman),
            "weft-host-local": StandaloneHostLocal(local, records.lent, weave),
        }
        if weave is not None:
            plugins["weave-ipam"] = weave
        served = LastReady(settings.socket)
        self._dispatcher = Dispatcher(
            plugins,
            self._pending,
            served,
            readiness,
            orphans,
            locks,
            admission,
            precondition=precondition,
        )
        self._front = NetavarkFront(
            self._dispatcher, addresses, host.addresses.own, pending, for_podman
        )
        self._server = CniServer(self._front, CallOrder(attachments.delays), served, files)
        self._path = settings.socket
        self._listener: UnixListener | None = None
        with suppress(ConfigError):  # run() tries again
            self._listen()

    def _listen(self) -> socket.socket:
        if self._listener is None:
            self._listener = listen_unix(self._path, 0o600, "--control-socket", "control")
        return self._listener.socket

    async def drain(self) -> None:
        """Remove the socket's file, and wait briefly for the calls in progress.

        The stub repeats a call that takes longer, once the next control process listens.
        """
        if self._listener is not None:
            self._listener.remove()
        with anyio.move_on_after(_GRACE_S):
            await self._server.until_idle()

    def close(self) -> None:
        """Close and remove the socket; attachments stay."""
        if self._listener is not None:
            self._listener.remove()
            self._listener.socket.close()

    async def run(self, *, task_status: TaskStatus[None] = anyio.TASK_STATUS_IGNORED) -> None:
        """Serve until cancelled; try the pending releases before the first call."""
        async with anyio.create_task_group() as tasks:
            drained = anyio.Event()
            tasks.start_soon(keep_running, "run pending releases", partial(self._release, drained))
            with anyio.move_on_after(_FIRST_DRAIN_S):
                await drained.wait()
            if self._named is not None:
                await tasks.start(self._named.run)
            tasks.start_soon(keep_running, "inherit ports", self._inherit_ports)
            server = self._server
            tasks.start_soon(keep_running, "serve CNI calls", lambda: server.serve(self._listen()))
            task_status.started()

    async def _release(self, drained: anyio.Event) -> None:
        backoff = Backoff(_RETRY_FIRST_S, _RETRY_MAX_S)
        with closing(PathWatch()) as watch:
            watch.watch_arrivals(self._pending.directory)
            while True:
                if left := await self._dispatcher.drain():
                    log.warning("releases failed, will retry", extra=kv(count=left))
                else:
                    backoff.reset()
                drained.set()
                with anyio.move_on_after(backoff.next_delay() if left else None):
                    await watch.wait()


class CniServer:
    """The server that stubs connect to; must run on asyncio.

    A runtime that gives up kills its stub, which closes the connection. An ADD is then cancelled
    and undone; a DEL continues. Each call gets a response at its timeout
    (:mod:`weftnet.cni.call_order`), even if its work hangs, for example on a stalled disk.
    """

    def __init__(
        self, dispatcher: NetavarkFront, order: CallOrder, served: LastReady, files: HostFiles
    ) -> None:
        self._files = files
        self._dispatcher = dispatcher
        self._order = order
        self._served = served
        self._calls = 0
        self._call_ended = Trigger()

    async def until_idle(self) -> None:
        """Wait until no call is in progress."""
        while self._calls:
            await self._call_ended.wait()

    async def serve(self, listener: socket.socket) -> None:
        """Serve until cancelled.

        All waiting connections are accepted at once, up to the limit on calls in progress. If each
        turn of a busy event loop accepted only one, a call's timeout would start seconds late.
        """
        listener.setblocking(False)
        affordable = open_files.budget().attachments // _FILES_PER_CALL
        room = anyio.Semaphore(max(min(affordable, _CALLS_MAX), 1), fast_acquire=True)

        async def serve_one(connection: socket.socket) -> None:
            self._calls += 1
            try:
                await self._serve_connection(connection)
            finally:
                self._calls -= 1
                self._call_ended.set()
                room.release()

        async with anyio.create_task_group() as tasks:
            while True:
                await room.acquire()
                tasks.start_soon(serve_one, await _accept(listener))

    async def _serve_connection(self, connection: socket.socket) -> None:
        fds: list[int] = []
        try:
            async with await UNIXSocketStream.from_socket(connection) as stream:
                with anyio.fail_after(_REQUEST_TIMEOUT_S):
                    request = await _receive(stream, fds)
                if len(fds) == _FDS_MAX:
                    if request.variables.get("CNI_COMMAND") == "ADD":
                        self._files.borrow_directory(request.variables.get("CNI_NETNS", ""), fds[1])
                    os.close(fds.pop())
                with self._order.entered() as timer:
                    await self._respond(stream, request, fds[0] if fds else None, timer)
        except RemoteProtocolError as err:
            log.warning("invalid request on the CNI socket", extra=kv(err=err))
        except anyio.BrokenResourceError, anyio.EndOfStream, TimeoutError:
            log.debug("CNI caller disconnected early, or sent no complete request in time")
        finally:
            for fd in fds:
                os.close(fd)

    async def _respond(
        self, stream: UNIXSocketStream, request: CniRequest, netns_fd: int | None, timer: CallTimer
    ) -> None:
        """Respond to a request, unless the caller disconnects before that."""
        response: CniResponse | None = None
        responded = False
        command = request.variables.get("CNI_COMMAND")
        is_del = command == "DEL"
        async with anyio.create_task_group() as tasks:

            async def watch() -> None:
                with suppress(anyio.EndOfStream, anyio.BrokenResourceError):
                    await stream.receive(1)
                tasks.cancel_scope.cancel()

            async def limit() -> None:
                nonlocal responded
                late = encode_response(await self._dispatcher.overdue(request, timer))
                self._served.note_response()
                with suppress(anyio.BrokenResourceError):
                    await stream.send(late)
                responded = True
                if not is_del:
                    tasks.cancel_scope.cancel()

            tasks.start_soon(limit)
            if not is_del:
                tasks.start_soon(watch)
            response = await self._dispatcher.handle(request, netns_fd, timer)
            tasks.cancel_scope.cancel()
        if response is not None and not responded:
            if response.status == 0 and command in ("ADD", "DEL"):
                self._order.succeeded(timer)
            self._served.note_response()
            await stream.send(encode_response(response))


async def _accept(listener: socket.socket) -> socket.socket:
    """Return the next connection, without yielding to other tasks if one is already waiting."""
    while True:
        try:
            return listener.accept()[0]
        except BlockingIOError:
            await wait_readable(listener.fileno())
        except OSError as err:  # most likely too many open files; the calls stay queued
            log.warning("cannot accept a CNI call, will retry", extra=kv(err=err.strerror))
            await anyio.sleep(_ACCEPT_PAUSE_S)


async def _receive(stream: UNIXSocketStream, fds: list[int]) -> CniRequest:
    """Receive a whole request; put its descriptors into ``fds``, for the calling function to close.

    Raises:
        RemoteProtocolError: the bytes are not a valid request.
        anyio.EndOfStream, anyio.BrokenResourceError: the stub has disconnected.
    """
    data, received = await stream.receive_fds(_CHUNK_LEN, _FDS_MAX)
    fds += received
    while len(data) < LENGTH_LEN:
        data += await stream.receive(_CHUNK_LEN)
    length = request_length(data)
    parts = [data[LENGTH_LEN:]]
    missing = length - len(parts[0])
    while missing > 0:
        parts.append(await stream.receive(min(missing, _CHUNK_LEN)))
        missing -= len(parts[-1])
    if missing < 0:
        raise RemoteProtocolError("CNI request longer than it says")
    return decode_request(b"".join(parts))
