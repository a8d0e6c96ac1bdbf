"""The handover from one router process to the next on the same host, without losing a frame.

The running router, the *predecessor*, listens on a Unix socket next to control's socket. The new
router, the *successor*, connects to it and sends its address, port, bridge and kind of capture. The
predecessor waits until control has all its connections, then stops forwarding and hands over:

- its open descriptors: the UDP sockets and TAPs, in which frames queue meanwhile;
- its peers, connections, direct paths and MAC addresses;
- each key with its sequence numbers, and the state of its renewal.

The successor continues as the same router, so neither control nor the neighbours notice the change.
The predecessor exits only when the successor forwards, because until then the frames on the fast
path need the predecessor's BPF programs.

A successor with another data format, address, port, bridge or kind of capture gets no state. The
predecessor then exits, and the successor starts as after a normal restart.
"""

from __future__ import annotations

import logging
import os
import socket
import stat
import struct
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final, Self

import anyio
import anyio.abc
import msgspec
from anyio.abc import UNIXSocketStream

from weftnet.base.ip import Family
from weftnet.base.log import kv
from weftnet.contract.ipc import SCHEMA_VERSION, ConnectionSpec, Snapshot
from weftnet.crypto.sealed import Progress, progress
from weftnet.native.datapath import Datapath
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
#: The predecessor exits after this long in any case. The successor needs less than a second.
_TIMEOUT_S: Final = 10.0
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

    @classmethod
    def of(cls, settings: RouterOptions) -> Self:
        """Return the request of a router with these settings."""
        return cls(settings.host, settings.port, settings.bridge, settings.capture)

    def matches(self, settings: RouterOptions) -> bool:
        """Return whether a router with these settings can hand over to the requesting router."""
        return self == self.of(settings)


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
    )
    macs = tuple((mac, names[peer]) for mac, peer, _ in entries if peer in names)
    return HandoverData(instance, state, used, macs, gso_types, paths, keys)


def _with_current_state(
    connection: ConnectionSpec, sleeve: SleeveConnection | None
) -> ConnectionSpec:
    """Return a connection with its current address, state and key, which control may not know."""
    if sleeve is None:
        return connection
    forwarder = sleeve.forwarder
    return msgspec.structs.replace(
        connection,
        addr=forwarder.addr,
        port=forwarder.port,
        established=forwarder.state is State.ESTABLISHED,
        acked=forwarder.acked,
        key=connection.key if sleeve.keys is None else bytes(sleeve.keys.renewal.current.secret),
    )


class Handover(msgspec.Struct):
    """What the successor has received. The successor calls :meth:`done` once it forwards."""

    data: HandoverData
    sockets: dict[Family, SocketPair]
    tap: int
    #: The upcall TAP; None if there was no fast path.
    upcalls: int | None
    stream: UNIXSocketStream

    def fill_fdb(self, datapath: Datapath, table: PeerTable) -> None:
        """Fill the FDB with the predecessor's MAC addresses. Apply the handed-over state first."""
        macs = ((mac, table.index_of(peer)) for mac, peer in self.data.macs if peer in table.peers)
        datapath.fill_fdb(macs, int(time.monotonic()))

    async def done(self) -> None:
        """Signal to the predecessor that it may exit, and drop this object's copy of the keys."""
        state = msgspec.structs.replace(self.data.state, connections=())
        self.data = msgspec.structs.replace(self.data, state=state, paths=(), keys={})
        await self.stream.aclose()


async def take_over(settings: RouterOptions) -> Handover | None:
    """Take over from the router that runs on this host.

    Waits until the predecessor has handed over or has exited. Returns None if no router runs, or if
    the running router cannot hand over.
    """
    try:
        stream = await anyio.connect_unix(_path(settings))
    except OSError:
        return None
    try:
        await stream.send(msgspec.msgpack.encode(HandoverRequest.of(settings)))
        _, descriptors = await stream.receive_fds(1, _DESCRIPTORS_MAX)
        (length,) = _LENGTH.unpack(await _receive(stream, _LENGTH.size))
        data = msgspec.msgpack.decode(await _receive(stream, length), type=HandoverData)
    except anyio.EndOfStream, anyio.BrokenResourceError:
        await stream.aclose()
        log.info("predecessor has ended without a handover")
        return None
    sockets = [fd for fd in descriptors if stat.S_ISSOCK(os.fstat(fd).st_mode)]
    tap, *more = descriptors[len(sockets) :]
    pairs = map(SocketPair, sockets[::2], sockets[1::2], strict=False)
    by_family = {_family_of(pair.df): pair for pair in pairs}
    return Handover(data, by_family, tap, more[0] if more else None, stream)


def _family_of(fd: int) -> Family:
    with socket.socket(fileno=os.dup(fd)) as sock:
        return Family.IPV6 if sock.family == socket.AF_INET6 else Family.IPV4


async def _receive(stream: UNIXSocketStream, length: int) -> bytes:
    found = b""
    while len(found) < length:
        found += await stream.receive(length - len(found))
    return found


class Successor:
    """A router that has asked to replace this router. It gets our state only if ``compatible``."""

    def __init__(self, stream: UNIXSocketStream, *, compatible: bool) -> None:
        self._stream = stream
        self.compatible = compatible

    async def hand_over(
        self, data: HandoverData, sockets: Mapping[Family, SocketPair], taps: Sequence[int]
    ) -> None:
        """Hand over state and descriptors, and wait until the successor forwards."""
        descriptors = [*(fd for pair in sockets.values() for fd in pair), *taps]
        body = msgspec.msgpack.encode(data)
        with anyio.move_on_after(_TIMEOUT_S), suppress(anyio.BrokenResourceError):
            await self._stream.send_fds(b"\0", descriptors)
            await self._stream.send(_LENGTH.pack(len(body)) + body)
            log.info("handed over", extra=kv(peers=len(data.state.peers)))
            with suppress(anyio.EndOfStream):
                await self._stream.receive(1)

    async def close(self) -> None:
        """Close the connection. If nothing was handed over, the successor then starts normally."""
        await self._stream.aclose()


async def wait_for_successor(
    settings: RouterOptions, converged: Callable[[], Awaitable[None]]
) -> Successor:
    """Wait until a router asks to replace this one. Await ``converged``, and return that router."""
    path = _path(settings)
    try:
        listener = await anyio.create_unix_listener(path, mode=0o600)
    except OSError as err:
        # A systemd unit may lack permission to write there. No other router asks such a unit to
        # hand over, so this is not an error.
        log.debug("no router can take over from this one", extra=kv(addr=path, err=str(err)))
        await anyio.sleep_forever()
    try:
        while True:
            stream = await listener.accept()
            assert isinstance(stream, UNIXSocketStream)
            request = await _request(stream)
            if request is not None:
                await converged()
                return Successor(stream, compatible=request.matches(settings))
            await stream.aclose()
    finally:
        with anyio.CancelScope(shield=True):
            await listener.aclose()
        Path(path).unlink(missing_ok=True)  # noqa: ASYNC240 (one quick call at the end)


async def _request(stream: UNIXSocketStream) -> HandoverRequest | None:
    """Read a handover request. Return None if the sender is not authorised, or sends nothing.

    A request that cannot be decoded may come from another release. It is treated as incompatible.
    """
    raw = stream.extra_attributes[anyio.abc.SocketAttribute.raw_socket]()
    _, uid, _ = struct.unpack("3i", raw.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))
    if uid not in (0, os.geteuid()):
        return None
    try:
        return msgspec.msgpack.decode(await stream.receive(_REQUEST_LEN_MAX), type=HandoverRequest)
    except anyio.EndOfStream, anyio.BrokenResourceError:
        return None
    except msgspec.MsgspecError:
        return HandoverRequest("", 0, "", "")


def _path(settings: RouterOptions) -> str:
    return str(settings.control_socket.with_name(SOCKET_NAME))
