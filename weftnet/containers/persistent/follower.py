"""The task that reconciles persistent attachments when their containers may have changed.

It is woken by Docker's events, by podman's files, and by changes of the host's links. Without
persistent attachments it has neither a connection nor a timer.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from typing import Final

import anyio
import msgspec

from weftnet.base.backoff import Backoff
from weftnet.base.errors import NetlinkError, WeftError
from weftnet.base.ip import Interface
from weftnet.base.log import kv
from weftnet.base.trigger import Trigger
from weftnet.containers.inventory import addresses_on
from weftnet.containers.persistent.operations import PersistentAttachments
from weftnet.containers.records import Key
from weftnet.containers.runtimes.activation import Activation
from weftnet.containers.runtimes.docker import NoResponseError
from weftnet.containers.runtimes.events import Connected, Event, Notice, Receiver, RuntimeEvents
from weftnet.containers.runtimes.path_watch import PathWatch
from weftnet.contract.warnings import NodeWarning, WarningCode

log = logging.getLogger(__name__)

_ACTIONS: Final = frozenset({"start", "rename", "destroy"})
_RETRY_FIRST_S: Final = 0.1
_RETRY_MAX_S: Final = 10.0
_ID_SHOWN_LEN: Final = 12


class _Worker(msgspec.Struct):
    """The task of one attachment; it ends after a round that succeeds with none requested."""

    again: Trigger = msgspec.field(default_factory=Trigger)
    is_started: bool = False
    problem: str = ""


class Follower:
    """The follower of the containers in ``persistent``. Runs in the event loop's thread."""

    def __init__(self, persistent: PersistentAttachments, events: RuntimeEvents) -> None:
        self._persistent = persistent
        self._events = events
        self._registry, self._host = persistent.attachments.registry, persistent.attachments.host
        self._workers: dict[Key, _Worker] = {}
        self._receivers: dict[str, tuple[Path, Receiver]] = {}
        #: The sockets that serve. No other is asked, since that might start a stopped daemon.
        self._connected: dict[str, Activation] = {}
        self._work = Trigger()
        self._links = Trigger()
        self._files_wait = anyio.CancelScope()
        persistent.changed.connect(self._on_entries)

    async def run(self) -> None:
        """Follow the containers until cancelled."""
        self._subscribe()
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(self._watch_files)
            tasks.start_soon(self._watch_links)
            while True:
                for key, worker in self._workers.items():
                    if not worker.is_started:
                        worker.is_started = True
                        tasks.start_soon(self._work_on, key, worker)
                await self._work.wait()

    def links_changed(self) -> None:
        """Check for lost interfaces, and for other addresses of the bridges."""
        self._links.set()

    def warnings(self) -> list[NodeWarning]:
        """Return a warning for each container that cannot be attached again."""
        found = []
        for key, worker in self._workers.items():
            if worker.problem and (record := self._registry.get(*key)) is not None:
                name = record.label or record.container[:_ID_SHOWN_LEN]
                text = f"container {name} cannot be attached as before: {worker.problem}"
                remedy = f"the node keeps trying until 'weft detach --all --name {key[1]} {name}'"
                found.append(NodeWarning(WarningCode.REATTACH_FAILED, text, remedy, name))
        return found

    # --- causes ----------------------------------------------------------------------------------

    def _on_entries(self, container: str) -> None:
        self._subscribe()
        self._files_wait.cancel()
        self._request_of(container)  # it may have restarted since the request found it

    def _subscribe(self) -> None:
        wanted = {entry.origin.socket for entry in self._persistent.entries.values()} - {""}
        for socket in self._receivers.keys() - wanted:
            self._events.unsubscribe(*self._receivers.pop(socket))
            self._connected.pop(socket, None)
        for socket in wanted - self._receivers.keys():
            path = Path(self._host.files.path(socket))
            self._receivers[socket] = path, partial(self._on_notice, socket)
            self._events.subscribe(*self._receivers[socket])

    def _on_notice(self, socket: str, notice: Notice) -> None:
        if isinstance(notice, Event):
            if notice.type == "container" and notice.action in _ACTIONS:
                self._request_of(notice.actor)
        elif isinstance(notice, Connected):
            self._connected[socket] = Activation(Path(self._host.files.path(socket)))
            entries = self._persistent.entries.items()
            self._request(key for key, entry in entries if entry.origin.socket == socket)
        else:
            self._connected.pop(socket, None)

    async def _watch_files(self) -> None:
        """Request a round for each container of podman whose files have changed."""
        seen: dict[Key, list[object]] = {}
        with closing(PathWatch()) as watch:
            while True:
                with anyio.CancelScope() as self._files_wait:
                    paths = {
                        key: entry.origin.watched(self._host.files)
                        for key, entry in self._persistent.entries.items()
                        if not entry.origin.socket
                    }
                    if not paths:
                        watch.close()
                        await anyio.sleep_forever()
                    watch.watch(path for each in paths.values() for path in each)
                    before, seen = seen, {key: _versions(each) for key, each in paths.items()}
                    self._request(key for key in seen if seen[key] != before.get(key))
                    await watch.wait()

    async def _watch_links(self) -> None:
        stopped: set[Key] = set()
        addresses: dict[str, tuple[Interface, ...]] = {}
        while True:
            await self._links.wait()
            records = [one for one in self._registry.records if one.key in self._persistent.entries]
            if not records:
                continue
            before, stopped = stopped, {record.key for record in self._persistent.stopped()}
            self._request(stopped - before)
            with suppress(NetlinkError):  # the next change of a link repeats it
                now = {
                    bridge: await self._host.run(addresses_on, self._host.netlink, bridge)
                    for bridge in {record.bridge for record in records}
                }
                self._request(
                    one.key for one in records if now.get(one.bridge) != addresses.get(one.bridge)
                )
                addresses = now

    # --- rounds ----------------------------------------------------------------------------------

    def _request_of(self, container: str) -> None:
        self._request(
            key for key in {*self._persistent.entries, *self._workers} if key[0] == container
        )

    def _request(self, keys: Iterable[Key]) -> None:
        for key in keys:
            self._workers.setdefault(key, _Worker()).again.set()
            self._work.set()

    async def _work_on(self, key: Key, worker: _Worker) -> None:
        backoff = Backoff(_RETRY_FIRST_S, _RETRY_MAX_S)
        while True:
            worker.again.clear()
            if not await self._round(key, worker):
                if await worker.again.wait(backoff.next_delay()):
                    backoff.reset()
            elif not worker.again.is_set():
                del self._workers[key]
                return

    async def _serves(self, socket: str) -> bool:
        activation = self._connected.get(socket)
        return activation is not None and not await activation.is_stopping()

    async def _round(self, key: Key, worker: _Worker) -> bool:
        """Reconcile an attachment once; return False if that has to be repeated."""
        entry = self._persistent.entries.get(key)
        if entry is None or (entry.origin.socket and not await self._serves(entry.origin.socket)):
            return True  # the next connection requests a round
        try:
            return await self._persistent.reconcile(key)
        except NoResponseError:
            return False  # the daemon is ending or busy; nothing is known of the container
        except WeftError as err:
            if worker.problem != str(err):
                log.warning(
                    "cannot attach container again, will retry",
                    extra=kv(container=key[0], ifname=key[1], err=err),
                )
            worker.problem = str(err)
            return False


def _versions(paths: Iterable[Path]) -> list[object]:
    """Return values that differ after one of the files was written, replaced or removed."""
    found: list[object] = []
    for path in paths:
        try:
            status = path.stat()
            found.append((status.st_ino, status.st_mtime_ns, status.st_size))
        except OSError as err:
            found.append(err.errno)
    return found
