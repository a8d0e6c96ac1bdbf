"""The handover from one router process to the next on the same host, without losing a frame.

The running router, the *predecessor*, listens on a Unix socket next to control's socket. The new
router, the *successor*, connects to it and sends its address, port, bridge and kind of capture. The
request lasts as long as that connection. The predecessor stops forwarding, and hands over:

- its open descriptors: the UDP sockets and TAPs, in which frames queue meanwhile;
- its peers, connections, routes, direct paths and MAC addresses, and the floods that it remembers;
- each key with its sequence numbers, and the state of its renewal.

The successor continues as the same router, so neither control nor the neighbours notice the change.
It *confirms* the handover with one byte just before it reads the first frame, and closes the
connection once it forwards. If the connection ends without that byte, the successor has died. The
predecessor then resumes, by taking over the same state itself.

Before it confirms, a successor reads no datagram, runs no timer and does not connect to control. It
therefore knows no other keys than the predecessor, and has used only a few sequence numbers.

A successor with another data format, address, port, bridge or kind of capture gets no state. The
predecessor then exits, and the successor starts as after a normal restart.

Ref: docs/design/datapath.md#handover.
"""

from __future__ import annotations

import gc
import logging
import os
import signal
import socket
import stat
import struct
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AsyncExitStack, suppress
from functools import partial
from pathlib import Path
from typing import Final, Self

import anyio
import anyio.abc
import msgspec
from anyio.abc import UNIXSocketStream
from msgspec.structs import replace

from weftnet.base.ip import Family
from weftnet.base.log import kv
from weftnet.base.reconciler import Work
from weftnet.base.standby import WITHDRAW
from weftnet.capture.tap import TapPort
from weftnet.contract.ipc import SCHEMA_VERSION, ConnectionSpec, Snapshot
from weftnet.crypto.sealed import Progress, progress
from weftnet.native.datapath import Datapath
from weftnet.native.floods import FloodTable
from weftnet.native.sockets import SocketPair
from weftnet.options.node import RouterOptions
from weftnet.router.connections.connections import SleeveConnection, SleeveConnections
from weftnet.router.connections.forwarder import State
from weftnet.router.connections.keys import HandedKeys
from weftnet.router.direct_paths.paths import HandedPath
from weftnet.router.peer_table import PeerTable

SOCKET_NAME: Final = "handover.sock"
#: The format version of :class:`HandoverData`. A new field with a default needs no new version.
VERSION: Final = 1
#: Maximum number of MAC addresses handed over. Any others are learned again from their next frame.
MACS_MAX: Final = 20_000
#: The sequence numbers that a predecessor skips when it resumes. Before it confirms, a successor
#: sends only the first heartbeat and the first probes of each connection.
SKIPPED: Final = 1 << 16
_REQUEST_LEN_MAX: Final = 4096
_DESCRIPTORS_MAX: Final = 6
_LENGTH: Final = struct.Struct("!I")

log = logging.getLogger(__name__)


class HandoverRequest(msgspec.Struct, frozen=True):
    """The settings of the successor. The predecessor compares them with its own."""

    host: str
    port: int
    bridge: str
    capture: str
    version: int = VERSION
    schema: int = SCHEMA_VERSION
    #: Always set. A predecessor of 0.6.0 would otherwise keep its IPv6 sockets and connections.
    ipv6: bool = True
    #: The successor confirms the handover. The router of 0.6.0 only closes the connection.
    confirms: bool = False

    @classmethod
    def of(cls, settings: RouterOptions) -> Self:
        """Return the request of a router with these settings."""
        return cls(settings.host, settings.port, settings.bridge, settings.capture, confirms=True)

    def matches(self, settings: RouterOptions) -> bool:
        """Return whether a router with these settings can exchange its state with the sender."""
        return replace(self, confirms=True) == self.of(settings) and self.capture == TapPort.kind


class HandoverData(msgspec.Struct, frozen=True):
    """The state that a router hands over together with its descriptors."""

    #: The number by which control identifies the router.
    instance: int
    #: The peers, connections and routes in use. They include the current key of each connection.
    state: Snapshot
    #: The sequence numbers that each key has used, by connection number.
    used: dict[int, Progress]
    #: The FDB, as pairs of MAC address and peer name.
    macs: tuple[tuple[bytes, bytes], ...]
    #: The mask of GSO types that the TAP accepts.
    joins: int
    paths: tuple[HandedPath, ...] = ()
    #: The state of the key renewal, by neighbour.
    keys: dict[bytes, HandedKeys] = {}
    #: The floods of which further copies may arrive. Routes overlap after a restart of control.
    floods: bytes = b""
    #: The peer indices and the forwarder indices by name, since ``floods`` refers to both.
    indices: tuple[dict[bytes, int], dict[bytes, int]] | None = None

    def with_skipped_numbers(self) -> Self:
        """Return the state without the sequence numbers that a dead successor may have used."""

        def skip(used: Progress) -> Progress:
            return replace(used, next_df=used.next_df + SKIPPED, next_frag=used.next_frag + SKIPPED)

        def skip_spare(keys: HandedKeys) -> HandedKeys:
            return replace(keys, spare_used=keys.spare_used and skip(keys.spare_used))

        paths = tuple(
            replace(
                each, used=each.used and skip(each.used), keys=each.keys and skip_spare(each.keys)
            )
            for each in self.paths
        )
        used = {conn: skip(each) for conn, each in self.used.items()}
        keys = {name: skip_spare(each) for name, each in self.keys.items()}
        return replace(self, used=used, keys=keys, paths=paths)


def handover_data(
    instance: int,
    datapath: Datapath,
    table: PeerTable,
    connections: SleeveConnections,
    gso_types: int,
    paths: tuple[HandedPath, ...] = (),
) -> HandoverData:
    """Return the state to hand over.

    This router must not send anything afterwards, because the successor continues with the same
    keys and sequence numbers. A key that this router refused is left out of ``used``, so that the
    successor refuses it too.
    """
    known, used, keys = table.applied, {}, {}
    for name, neighbour in table.neighbours.items():
        if (sleeve := connections.get(name)) is not None and sleeve.keys is not None:
            keys[name] = sleeve.keys.hand_over()
        if name not in table.keys_refused:
            found = progress(datapath, neighbour.forwarder)
            if found is not None:
                used[neighbour.connection.conn] = found
    names = {number: peer.name for number, peer in table.peers_by_index().items()}
    entries, _ = datapath.fdb_entries(MACS_MAX)
    state = Snapshot(
        table.seq,
        known.name,
        table.nick,
        tuple(known.known.values()),
        tuple(
            _with_current_state(each, connections.get(each.peer))
            for each in known.connections.values()
        ),
        known.unicast,
        known.broadcast,
        is_encrypted=table.flags.is_encrypted,
        allows_unencrypted=table.flags.allows_unencrypted,
        fast_path_off_reason=table.flags.fast_path_off_reason,
        paths=table.flags.has_direct_paths,
        trusted=table.flags.trusted_subnets,
        revoked=table.revoked,
        mixed=table.flags.is_mixed,
        underlay_mtu=table.flags.underlay_mtu,
        per_packet=table.per_packet,
    )
    macs = tuple((mac, names[peer]) for mac, peer, _ in entries if peer in names)
    floods = FloodTable(datapath).save_recent()
    return HandoverData(instance, state, used, macs, gso_types, paths, keys, floods, table.indices)


def _with_current_state(
    connection: ConnectionSpec, sleeve: SleeveConnection | None
) -> ConnectionSpec:
    """Return a connection with its current address, state and key, which control may not know."""
    if sleeve is None:
        return connection
    forwarder = sleeve.forwarder
    return replace(
        connection,
        addr=forwarder.addr,
        port=forwarder.port,
        established=forwarder.state is State.ESTABLISHED,
        acked=forwarder.acked,
        key=connection.key if sleeve.keys is None else bytes(sleeve.keys.renewal.current.secret),
    )


class Handover(msgspec.Struct):
    """What a router starts from if it takes over, or if it resumes after its successor's death."""

    data: HandoverData
    sockets: dict[Family, SocketPair]
    tap: int
    #: The upcall TAP; None if there was no fast path.
    upcalls: int | None
    #: The connection to the predecessor; None if this process is the predecessor, and resumes.
    stream: UNIXSocketStream | None

    @classmethod
    def of(cls, data: HandoverData, fds: Sequence[int], stream: UNIXSocketStream | None) -> Self:
        """Return the handover with these descriptors: the pairs of sockets, and then the TAPs."""
        sockets = [fd for fd in fds if stat.S_ISSOCK(os.fstat(fd).st_mode)]
        tap, *more = fds[len(sockets) :]
        pairs = map(SocketPair, sockets[::2], sockets[1::2], strict=False)
        by_family = {_family_of(pair.df): pair for pair in pairs}
        return cls(data, by_family, tap, more[0] if more else None, stream)

    def fill_tables(self, datapath: Datapath, table: PeerTable) -> None:
        """Restore the predecessor's MAC addresses and floods. Apply the handed-over state first."""
        macs = ((mac, table.index_of(peer)) for mac, peer in self.data.macs if peer in table.peers)
        datapath.fill_fdb(macs, int(time.monotonic()))
        FloodTable(datapath).restore_recent(self.data.floods)

    async def confirm(self) -> None:
        """Notify the predecessor that it must not resume. Call this just before forwarding."""
        refuse_withdrawal()
        if self.stream is not None:
            with suppress(anyio.BrokenResourceError):
                await self.stream.send(b"\0")

    async def done(self) -> None:
        """Let the predecessor exit, and drop this object's copy of the keys."""
        state = replace(self.data.state, connections=())
        self.data = replace(self.data, state=state, paths=(), keys={}, floods=b"")
        if self.stream is None:
            gc.collect()  # This closes the descriptors and wipes the keys of the previous Router.
        else:
            await self.stream.aclose()


def refuse_withdrawal() -> None:
    """Ignore :data:`~weftnet.base.standby.WITHDRAW`, because no predecessor could resume."""
    signal.signal(WITHDRAW, signal.SIG_IGN)


async def take_over(settings: RouterOptions) -> Handover | None:
    """Take over from the router that runs on this host.

    Waits until the predecessor has handed over or has exited. Returns None if no router runs, or if
    the running router cannot hand over.
    """
    try:
        if not await _can_resume(settings):
            refuse_withdrawal()
        stream = await anyio.connect_unix(_path(settings))
    except OSError:
        return None
    descriptors: list[int] = []
    decoder = msgspec.msgpack.Decoder(HandoverData)  # built while the predecessor still forwards
    try:
        await stream.send(msgspec.msgpack.encode(HandoverRequest.of(settings)))
        _, descriptors = await stream.receive_fds(1, _DESCRIPTORS_MAX)
        (length,) = _LENGTH.unpack(await _receive(stream, _LENGTH.size))
        data = decoder.decode(await _receive(stream, length))
    except anyio.EndOfStream, anyio.BrokenResourceError:
        for fd in descriptors:
            os.close(fd)
        await stream.aclose()
        log.info("predecessor has ended without a handover")
        return None
    return Handover.of(data, descriptors, stream)


async def _can_resume(settings: RouterOptions) -> bool:
    """Ask the predecessor for its settings; return whether it would outlive a failed handover.

    The query is a connection without data. A predecessor of 0.6.0 does not respond to it, and exits
    after any request. So does a predecessor with other settings.
    """
    async with await anyio.connect_unix(_path(settings)) as stream:
        await stream.send_eof()
        theirs = await _read_settings(stream)
    return theirs is not None and theirs.matches(settings)


def _family_of(fd: int) -> Family:
    with socket.socket(fileno=os.dup(fd)) as sock:
        return Family.IPV6 if sock.family == socket.AF_INET6 else Family.IPV4


async def _receive(stream: UNIXSocketStream, length: int) -> bytes:
    found = b""
    while len(found) < length:
        found += await stream.receive(length - len(found))
    return found


class Successor(msgspec.Struct, frozen=True):
    """A router that has asked to replace this router. It gets our state only if ``compatible``."""

    stream: UNIXSocketStream
    compatible: bool
    confirms: bool

    async def stays_during(self, work: Work) -> bool:
        """Await ``work`` and return True, or cancel it and return False if the successor ends."""
        has_stayed = True

        async def watch() -> None:
            nonlocal has_stayed
            with suppress(anyio.EndOfStream, anyio.BrokenResourceError):
                await self.stream.receive()
            has_stayed = False
            tasks.cancel_scope.cancel()

        async with anyio.create_task_group() as tasks:
            tasks.start_soon(watch)
            await work()
            tasks.cancel_scope.cancel()
        return has_stayed

    async def hand_over(
        self, data: HandoverData, sockets: Mapping[Family, SocketPair], taps: Sequence[int]
    ) -> Handover | None:
        """Hand over state and descriptors, and wait until the successor forwards or has died.

        If it has died, return what this router needs to resume, with copies of the descriptors.
        """
        descriptors = [*(fd for pair in sockets.values() for fd in pair), *taps]
        body = msgspec.msgpack.encode(data)
        is_confirmed = False
        with suppress(anyio.BrokenResourceError):
            await self.stream.send_fds(b"\0", descriptors)
            await self.stream.send(_LENGTH.pack(len(body)) + body)
            async for _ in self.stream:
                is_confirmed = True
            is_confirmed |= not self.confirms
        if is_confirmed:
            log.info("handed over", extra=kv(peers=len(data.state.peers)))
            return None
        log.warning("successor has ended before it took over; resuming")
        return Handover.of(data.with_skipped_numbers(), list(map(os.dup, descriptors)), None)


async def wait_for_successor(
    settings: RouterOptions, prepare: Callable[[Successor], Awaitable[None]]
) -> Successor:
    """Return the first router that asks to replace this one, and stays while ``prepare`` runs."""
    path = _path(settings)
    try:
        with anyio.CancelScope(shield=True):  # A stop during this call would leave the file behind.
            listener = await anyio.create_unix_listener(path, mode=0o600)
    except OSError as err:
        # A `weft router` in a sandbox of its own may lack permission to write there. No successor
        # asks such a router to hand over, so this is not an error.
        log.debug("no router can take over from this one", extra=kv(addr=path, err=str(err)))
        await anyio.sleep_forever()
    try:
        while True:
            async with AsyncExitStack() as opened:
                stream = await opened.enter_async_context(await listener.accept())
                assert isinstance(stream, UNIXSocketStream)
                if not _is_authorised(stream):
                    continue
                if (request := await _read_settings(stream)) is None:
                    with suppress(anyio.BrokenResourceError):
                        await stream.send(msgspec.msgpack.encode(HandoverRequest.of(settings)))
                    continue
                successor = Successor(stream, request.matches(settings), request.confirms)
                if await successor.stays_during(partial(prepare, successor)):
                    opened.pop_all()
                    return successor
                log.info("successor has ended before the handover")
    finally:
        with anyio.CancelScope(shield=True):
            await listener.aclose()
        Path(path).unlink(missing_ok=True)  # noqa: ASYNC240 (one quick call at the end)


def _is_authorised(stream: UNIXSocketStream) -> bool:
    raw = stream.extra_attributes[anyio.abc.SocketAttribute.raw_socket]()
    _, uid, _ = struct.unpack("3i", raw.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))
    return uid in (0, os.geteuid())


async def _read_settings(stream: UNIXSocketStream) -> HandoverRequest | None:
    """Read the other router's settings. Return None if it sends nothing.

    Settings that cannot be decoded may come from another release. They count as incompatible.
    """
    try:
        return msgspec.msgpack.decode(await stream.receive(_REQUEST_LEN_MAX), type=HandoverRequest)
    except anyio.EndOfStream, anyio.BrokenResourceError:
        return None
    except msgspec.MsgspecError:
        return HandoverRequest("", 0, "", "")


def _path(settings: RouterOptions) -> str:
    return str(settings.control_socket.with_name(SOCKET_NAME))
