"""Runs all direct paths of a router.

A *direct path* is UDP between two peers that have no mesh connection. It avoids the detour through
a relay. The C data path reports each peer whose frames are relayed, and this module asks control
to negotiate a path with that peer. From then on the path does not need control. It survives a
restart of the control process at either end, and is passed to the successor in a handover.

For each path this module keeps the Sans-IO state machine of
:mod:`weftnet.router.direct_paths.path`, and connects it to the UDP socket and the data path.

Ref: docs/protocol/paths.md.
"""

from __future__ import annotations

import logging
import math
import os
import time
from collections.abc import Callable, Container, Iterable, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Final, NamedTuple

import anyio
import msgspec

from weftnet.base.errors import CryptoError, PlatformError, UnderlayError
from weftnet.base.ip import Family, join_host_port
from weftnet.base.log import kv
from weftnet.base.names import PeerName
from weftnet.base.reconciler import keep_running
from weftnet.base.timer_scale import scaled
from weftnet.base.timers import TimerTask
from weftnet.base.trigger import Trigger
from weftnet.contract.counters import COUNTER_NAMES, Counter
from weftnet.contract.ipc import (
    OpenPath,
    PathAddress,
    PathRefused,
    PathVerdicts,
    PathWanted,
    ToControl,
    is_trusted,
)
from weftnet.contract.overlays import FAST, LinkState
from weftnet.crypto.ciphers import Cipher
from weftnet.crypto.renewal import EXPIRED, Renewal, filler_key
from weftnet.crypto.sealed import Progress, progress, put_records, resume, set_key
from weftnet.linux.routes import route
from weftnet.native import lib
from weftnet.native.datapath import Batch, Datapath, Event
from weftnet.native.paths import PathTable, forwarder_of
from weftnet.router.connections.keys import ForwarderKeys, HandedKeys
from weftnet.router.connections.path_mtu import overhead
from weftnet.router.direct_paths.path import (
    FRAME_LEN,
    NOWHERE,
    Endpoint,
    Message,
    Path,
    State,
    Status,
)
from weftnet.router.direct_paths.vxlan import PathVxlan
from weftnet.router.fast_path.fast_path import FastPathRef
from weftnet.router.liveness import Liveness
from weftnet.router.peer_table import PeerTable
from weftnet.router.pipeline.stages import Box
from weftnet.router.pipeline.udp import SleeveSocket, path_mtu

#: The first and the longest pause after a failed attempt. The pause doubles with each failure.
RETRY_FIRST_S: Final = 5.0
RETRY_MAX_S: Final = 300.0
#: A failure is forgotten this long after its pause has ended, unless another attempt fails.
_KEPT_S: Final = 120.0

#: Interval at which the data path is asked which paths have had frames.
POLL_S: Final = 0.5
_GIVEN_UP: Final = "the direct path is silent, or was a moment ago"
_LOSSY: Final = "the direct path loses many packets"
#: A path ends when its peer has been missing from the topology (control's list of all peers) for
#: this long, unless control decides to keep the path.
ABSENT_S: Final = scaled(60.0)
_STRAY: Final = COUNTER_NAMES.index(Counter.DROP_STRAY_SPECIAL)
_EXPIRED: Final = COUNTER_NAMES.index(Counter.KEYS_EXPIRED)

log = logging.getLogger(__name__)


class _Failure(NamedTuple):
    reason: str
    attempts: int
    retry_at: float


class Failures:
    """The failed attempts to open a path, with the back-off, by peer name."""

    def __init__(self) -> None:
        self._by_name: dict[bytes, _Failure] = {}
        self._swept_at = 0.0

    def add(self, name: bytes, reason: str, now: float) -> float:
        """Record a failure; return the time of the next attempt."""
        self._sweep(now)
        before = self.count(name)
        retry_at = now + min(RETRY_FIRST_S * 2 ** min(before, 16), RETRY_MAX_S)
        self._by_name[name] = _Failure(reason, before + 1, retry_at)
        return retry_at

    def forget(self, name: bytes) -> None:
        """Forget the failures of a peer whose path works."""
        self._by_name.pop(name, None)

    def count(self, name: bytes) -> int:
        """Return the number of a peer's consecutive failures."""
        failure = self._by_name.get(name)
        return 0 if failure is None else failure.attempts

    def reasons(self, now: float) -> dict[bytes, str]:
        """Return the reason of each peer's last failure."""
        self._sweep(now)
        return {name: each.reason for name, each in self._by_name.items()}

    def _sweep(self, now: float) -> None:
        if now >= self._swept_at + RETRY_FIRST_S:
            self._swept_at = now
            kept = self._by_name.items()
            self._by_name = {name: each for name, each in kept if now < each.retry_at + _KEPT_S}


class HandedPath(msgspec.Struct, frozen=True):
    """A path in a handover. ``used`` has the sequence numbers of the key in ``terms``."""

    terms: OpenPath
    status: Status
    used: Progress | None
    keys: HandedKeys | None = None


@dataclass(slots=True)
class OpenedPath:
    """An open path. ``terms`` has what both control processes agreed on; ``peer`` is an index."""

    terms: OpenPath
    peer: int
    path: Path
    vxlan: PathVxlan
    #: None if the path is unencrypted. The key in ``terms`` is not the real key, but a placeholder.
    keys: ForwarderKeys | None
    #: The source address of our datagrams.
    source: str = ""
    #: The status that was last written to the path's forwarder in the data path.
    applied: Status = field(default_factory=Status)
    #: The time since which the peer has been missing from the topology.
    absent_since: float = math.inf

    @property
    def forwarder(self) -> int:
        """The index of the path's forwarder."""
        return forwarder_of(self.peer)


class DirectPaths:
    """The direct paths of a router, by peer name. Use it from the main event loop only.

    ``host`` is the router's bound address; "" for any.
    """

    def __init__(
        self,
        datapath: Datapath,
        table: PeerTable,
        udp: SleeveSocket,
        box: Box,
        emit: Callable[[ToControl], None],
        fast: FastPathRef,
        liveness: Liveness,
        host: str = "",
    ) -> None:
        self.opened: dict[bytes, OpenedPath] = {}
        self.failures = Failures()
        self._fast = fast
        fast.opened.connect(lambda opened: opened.mtu_hinted.connect(self._reprobe))
        self.liveness = liveness
        liveness.changed.connect(self._liveness_changed)
        #: Set when a path has ended whose peer is not in the topology. That peer can be removed.
        self.unpinned = Trigger()
        self._datapath = datapath
        self._table = table
        self._udp = udp
        self._box = box
        self._emit = emit
        self._host = host
        self._native = PathTable(datapath)
        self._batch = Batch()
        self._timers = TimerTask(self._timeout, "maintain its direct paths")
        self._has_paths = Trigger()

    async def run(self) -> None:
        """Request paths as frames need them, and maintain the open paths, until cancelled."""
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(keep_running, "request direct paths", self._request_paths)
            tasks.start_soon(keep_running, "follow the use of its direct paths", self._poll)
            await self._timers.run()

    # --- from control ----------------------------------------------------------------------------

    def open(self, terms: OpenPath, handed: HandedPath | None = None) -> None:
        """Open a path, replacing any earlier path. Do nothing if the peer is now a neighbour."""
        name, table, now = terms.peer, self._table, time.monotonic()
        if name not in table.peers or name == table.name or table.neighbour(name) is not None:
            return
        self._remove(name)
        if not self._is_allowed(terms):
            return
        candidates = [each for each in terms.candidates if self._source(terms, each.addr)]
        peer, cipher = table.index_of(name), Cipher.of_label(terms.cipher)
        forwarder = forwarder_of(peer)
        self._datapath.set_forwarder(forwarder, peer, name, "", 0)
        try:
            set_key(self._datapath, forwarder, cipher, terms.key, outbound=terms.outbound)
            if handed is not None and handed.used is not None:
                resume(self._datapath, forwarder, handed.used)
        except CryptoError:
            self._datapath.clear_forwarder(forwarder)
            return
        keys = None
        if terms.key:
            renewal = Renewal.begin(
                terms.key, now, initiates=terms.outbound, agreed=terms.renews_keys
            )
            keys = ForwarderKeys(self._datapath, forwarder, terms.uid, renewal)
            if handed is not None and handed.keys is not None:
                keys.take_over(handed.keys)
            terms = msgspec.structs.replace(terms, key=filler_key())
        measure, resumed = partial(self._measure, terms), handed.status if handed else None
        path = Path(candidates, measure, now, outbound=terms.outbound, resumed=resumed)
        vxlan = PathVxlan(terms, peer, path, self.liveness)
        entry = self.opened[name] = OpenedPath(terms, peer, path, vxlan, keys)
        table.pinned[name] = table.peers[name]
        self._has_paths.set()
        self._apply(entry)
        # After a handover, delay the first message until this router can receive the response.
        self._timers.set_by(name, now + (POLL_S if handed else 0))

    def refuse(self, refusal: PathRefused) -> None:
        """Handle control's refusal of a path: do not ask for one to this peer for a while."""
        self._fail(refusal.peer, refusal.reason)

    def withdraw(self, neighbours: Container[bytes]) -> None:
        """End the paths to peers in ``neighbours``, and the paths that are no longer allowed.

        Also record which of the remaining peers are missing from the topology.
        """
        now = time.monotonic()
        for name, entry in list(self.opened.items()):
            if name in neighbours or not self._is_allowed(entry.terms):
                self._remove(name)
            elif self._table.is_in_topology(name):
                entry.absent_since = math.inf
            elif entry.absent_since == math.inf:
                entry.absent_since = now

    def repeat_addresses(self) -> None:
        """Report all paths again, since a new control process does not know them."""
        for entry in self.opened.values():
            self._report(entry)

    def apply_verdicts(self, verdicts: PathVerdicts) -> None:
        """End the paths in ``verdicts.ended``, and keep the working paths in ``verdicts.kept``."""
        now = time.monotonic()
        for name, entry in list(self.opened.items()):
            if entry.path.is_only_route and entry.absent_since < now:
                entry.absent_since = now
            works = entry.path.is_only_route or entry.applied.usable
            entry.path.is_only_route = works and name in verdicts.kept
            if reason := verdicts.ended.get(name):
                log.info("direct path closed", extra=kv(peer=PeerName(name), reason=reason))
                entry.path.close()
                self._flush(entry, now)

    def close(self) -> None:
        """Close all paths and notify their peers. Call this only if there is no successor."""
        for entry in list(self.opened.values()):
            entry.path.close()
            self._flush(entry, time.monotonic())

    def abort(self, name: bytes, reason: str) -> None:
        """End a path without notifying its peer, because nothing may be sent on it any more."""
        self._remove(name)
        self._fail(name, reason)

    def _report(self, entry: OpenedPath) -> None:
        terms, status = entry.terms, entry.applied
        self._emit(PathAddress(terms.peer, *status.remote, terms.grant, status.usable))

    def _is_allowed(self, terms: OpenPath) -> bool:
        flags = self._table.flags
        if not flags.has_direct_paths or terms.peer in self._table.revoked:
            return False
        is_trusted_path = bool(terms.trusted) and terms.trusted == flags.trusted_subnets
        return bool(terms.key) or not flags.is_encrypted or flags.is_mixed or is_trusted_path

    # --- from the data path ----------------------------------------------------------------------

    def handle(self, event: Event) -> None:
        """Handle an event of a path's forwarder."""
        name = self._table.name_of(event.forwarder - forwarder_of(0))
        if name is None or (entry := self.opened.get(name)) is None:
            return
        now = time.monotonic()
        if event.kind == lib.WN_EVENT_VXLAN_HEARTBEAT:
            entry.vxlan.heartbeat(event.uid, event.frame_len, now)
        elif event.kind != lib.WN_EVENT_SPECIAL:
            entry.path.read_kernel_mtu(now)
        elif event.renewal and entry.keys is not None:
            self._send_renewal(entry, entry.keys.receive(event, now))
        elif self._accepts(entry, event):
            message = Message.of_body(event.body, event.frame_len)
            entry.path.receive(message, (event.addr, event.port), now)
        else:
            self._datapath.count(_STRAY, 1)
        self._flush(entry, now)

    def _accepts(self, entry: OpenedPath, event: Event) -> bool:
        if event.uid != entry.terms.uid or event.frame_len < FRAME_LEN:
            return False
        return event.addr == entry.path.remote[0] or bool(self._source(entry.terms, event.addr))

    def _liveness_changed(self, forwarder: int) -> None:
        name = self._table.name_of(forwarder - forwarder_of(0))
        if name is not None and (entry := self.opened.get(name)) is not None:
            self._flush(entry, time.monotonic())

    def _follow_echoes(self, entry: OpenedPath, now: float) -> None:
        liveness, forwarder = self.liveness, entry.forwarder
        liveness.watch(forwarder, entry.terms.uid if entry.path.has_echoes else None)
        # If VXLAN responds, the path is alive even while the peer's router is paused, because the
        # peer's kernel still forwards. The data path relays the frames that need the sleeve.
        by_kernel = liveness.state(forwarder, FAST) is LinkState.ALIVE
        entry.path.handle_echoes(LinkState.ALIVE if by_kernel else liveness.state(forwarder), now)

    def takes_frames(self, entry: OpenedPath) -> bool:
        """Return whether frames use a path: it is up, and echoes have not taken it out of use."""
        return entry.applied.usable and not self.liveness.state(entry.forwarder).is_given_up

    def _reprobe(self) -> None:
        """Re-read the kernel's path MTU for the paths that use VXLAN.

        The kernel sends their frames itself, so the router gets no EMSGSIZE when the MTU falls.
        """
        now = time.monotonic()
        for entry in [each for each in self.opened.values() if not each.vxlan.off_reason(now)]:
            entry.path.read_kernel_mtu(now)
            self._flush(entry, now)

    def follow_routes(self) -> None:
        """Move each path to the source address that the kernel now chooses, and notify the peer."""
        now = time.monotonic()
        for entry in [each for each in self.opened.values() if each.source]:
            source = self._source(entry.terms, entry.path.remote[0])
            if source not in ("", entry.source):
                entry.source = source
                self._datapath.set_source(entry.forwarder, source, only=bool(entry.terms.trusted))
                entry.path.announce(now)
                self._flush(entry, now)

    async def _request_paths(self) -> None:
        wanted = os.eventfd(0)
        self._native.watch(wanted)
        try:
            while True:
                await anyio.wait_readable(wanted)
                os.eventfd_read(wanted)
                for name in map(self._table.name_of, self._native.take_wanted()):
                    if name and self._table.flags.has_direct_paths and name not in self.opened:
                        self._emit(PathWanted(name, self.failures.count(name)))
        finally:
            self._native.watch(None)
            os.close(wanted)

    async def _poll(self) -> None:
        while True:
            if not self.opened:
                await self._has_paths.wait()
            await anyio.sleep(POLL_S)
            now = time.monotonic()
            for peer, use in self._native.poll().items():
                if (entry := self.opened.get(self._table.name_of(peer) or b"")) is not None:
                    entry.path.used(use, now)
                    if not use.received:
                        self._timers.set_by(entry.terms.peer, entry.path.deadline)

    # --- handover --------------------------------------------------------------------------------

    def hand_over(self) -> tuple[HandedPath, ...]:
        """Return the working paths for a successor. This router must not send afterwards."""
        return tuple(self._handed(each) for each in self.opened.values() if each.applied.usable)

    def _handed(self, entry: OpenedPath) -> HandedPath:
        if (keys := entry.keys) is None:
            return HandedPath(entry.terms, entry.applied, None)
        terms = msgspec.structs.replace(entry.terms, key=bytes(keys.renewal.current.secret))
        used = progress(self._datapath, entry.forwarder)
        return HandedPath(terms, entry.applied, used, keys.hand_over())

    def take_over(self, paths: Iterable[HandedPath]) -> None:
        """Continue the predecessor's paths in a handover. Apply its snapshot first."""
        for each in paths:
            self.open(each.terms, each)

    def relayed(self) -> Mapping[bytes, str]:
        """Return the peers whose frames are relayed although a path was wanted, with the reason."""
        unused = {
            name: self._why_unused(each)
            for name, each in self.opened.items()
            if not self.takes_frames(each)
        }
        reasons = self.failures.reasons(time.monotonic())
        return unused | reasons

    def _why_unused(self, entry: OpenedPath) -> str:
        if not entry.applied.usable:
            return "probing for a direct path"
        return _LOSSY if self.liveness.status(entry.forwarder).is_held_for_loss else _GIVEN_UP

    # --- inside ----------------------------------------------------------------------------------

    def _timeout(self, name: bytes, now: float) -> None:
        if (entry := self.opened.get(name)) is None:
            return
        if now >= entry.absent_since + ABSENT_S and not entry.path.is_only_route:
            entry.path.close()
        elif entry.keys is not None and now >= entry.keys.expires_at:
            log.warning("direct path closed", extra=kv(peer=PeerName(name), reason=EXPIRED))
            self._datapath.count(_EXPIRED, 1)
            entry.path.close()
        else:
            entry.path.timeout(now)
            if entry.keys is not None:
                self._send_renewal(entry, entry.keys.timeout(now))
        self._flush(entry, now)

    def _flush(self, entry: OpenedPath, now: float) -> None:
        """Apply a path's state to the data path, and then send the messages that announce it."""
        path, name = entry.path, entry.terms.peer
        if path.has_echoes:  # A peer that sends echoes also suppresses duplicates.
            self._table.deduplicating.add(name)
        self._follow_echoes(entry, now)
        self._apply(entry)
        entry.vxlan.update(self._fast.current, entry.source, now)
        for each in path.take_messages():
            if not self._send(entry, each.message.encode(entry.terms.uid), each.to, each.ttl):
                path.read_kernel_mtu(now)
                self._apply(entry)
        if path.state is not State.CLOSED:
            renews_at = math.inf if entry.keys is None else entry.keys.deadline
            self._timers.set_by(name, min(path.deadline, entry.vxlan.deadline, renews_at))
            return
        self._remove(name)
        if path.failure:
            self._fail(name, path.failure)

    def _apply(self, entry: OpenedPath) -> None:
        status, before, terms = entry.path.status, entry.applied, entry.terms
        if status == before or not status.remote[0]:
            return
        entry.applied, datapath, forwarder = status, self._datapath, entry.forwarder
        if status.remote != before.remote:
            entry.source = self._source(terms, status.remote[0])
            with datapath.held():
                datapath.set_forwarder(forwarder, entry.peer, terms.peer, *status.remote)
                datapath.set_source(forwarder, entry.source, only=bool(terms.trusted))
        if (status.remote, status.usable) != (before.remote, before.usable):
            self._report(entry)
        datapath.set_mtu(forwarder, status.mtu, Cipher.of_label(terms.cipher).overhead)
        self._native.set(entry.peer, up=status.usable, vni=0 if terms.key else terms.vni_in)
        if status.usable != before.usable:
            self.failures.forget(terms.peer)
            extra = kv(peer=PeerName(terms.peer), addr=join_host_port(*status.remote))
            log.debug("direct path up" if status.usable else "direct path down", extra=extra)

    def _send_renewal(self, entry: OpenedPath, frame: bytes) -> None:
        if frame and entry.path.state is State.UP:
            self._send(entry, frame, entry.path.remote)

    def _send(self, entry: OpenedPath, frame: bytes, to: Endpoint, ttl: int = 0) -> bool:
        """Send a special frame; return False if it was too long for the path."""
        if to != entry.applied.remote and self._table.is_recursive(to[0], self._host):
            return True
        batch = self._batch
        header = self._table.name + entry.terms.peer + len(frame).to_bytes(2, "big")
        batch.reset()
        put_records(self._datapath, batch, entry.forwarder, header + frame, df=True)
        batch.redirect(*to, ttl)
        self._box.seal(batch)
        self._udp.send(self._datapath, batch)
        errors = {event.kind for event in batch.events()}
        if lib.WN_EVENT_SEND_ERROR in errors and to == entry.applied.remote:
            # Our source address may be gone. Make _apply() choose the source address again.
            entry.applied = entry.applied._replace(remote=NOWHERE)
        return lib.WN_EVENT_PATH_MTU not in errors

    def _remove(self, name: bytes) -> None:
        if (entry := self.opened.pop(name, None)) is None:
            return
        entry.vxlan.close()
        self.liveness.watch(entry.forwarder, None)
        self._datapath.clear_forwarder(entry.forwarder)
        self._native.postpone(entry.peer, 0)
        del self._table.pinned[name]
        self._table.deduplicating.discard(name)
        if not self._table.is_in_topology(name):
            self.unpinned.set()
        if entry.path.remote[0] and self._table.flags.has_direct_paths:
            self._emit(PathAddress(name))

    def _fail(self, name: bytes, reason: str) -> None:
        if name in self._table.peers and name not in self.opened:
            retry_at = self.failures.add(name, reason, time.monotonic())
            self._native.postpone(self._table.index_of(name), retry_at)

    def _source(self, terms: OpenPath, addr: str) -> str:
        """Return our source address towards ``addr``; "" if the path must not use ``addr``."""
        if Family.of(addr) not in self._udp.receivers:
            return ""
        try:
            found = route(addr, self._host)
        except PlatformError:
            return ""
        source = self._host or found.source
        is_allowed = source and all(is_trusted(each, terms.trusted) for each in (addr, source))
        is_remote = not found.local and not self._table.is_recursive(addr, source)
        return source if is_allowed and is_remote else ""

    def _measure(self, terms: OpenPath, remote: Endpoint) -> tuple[int, int]:
        around = overhead(Cipher.of_label(terms.cipher), Family.of(remote[0]))
        try:
            return path_mtu(*remote, self._host), around
        except UnderlayError:
            return 0, around
