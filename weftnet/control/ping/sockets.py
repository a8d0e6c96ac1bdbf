"""Sends the frames of ``weft ping`` through packet sockets, and matches responses to requests.

The kernel timestamps each frame when it is sent and when it arrives. A round-trip time therefore
does not include the time that this Python code needs.

Ref: Linux Documentation/networking/timestamping.rst.
"""

from __future__ import annotations

import os
import socket
import struct
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import ExitStack, asynccontextmanager, suppress
from typing import Final, Protocol

import anyio

from weftnet.base.errors import PlatformError
from weftnet.base.ip import Address
from weftnet.base.names import PeerName
from weftnet.base.threads import run_in_thread
from weftnet.control.ping import frames
from weftnet.control.ping.frames import Reply
from weftnet.linux import socket_filter, uapi
from weftnet.linux.socket_filter import ACCEPT, DROP, Instruction, load_byte, load_half, skip

FRAMES_PER_S: Final = 500
_KIND: Final = socket.SOCK_RAW | socket.SOCK_NONBLOCK
#: The timestamping flags for the receiving sockets and for the sending socket.
_STAMP_RECEIVED: Final = uapi.SOF_TIMESTAMPING_SOFTWARE | uapi.SOF_TIMESTAMPING_RX_SOFTWARE
_STAMP_SENT: Final = (
    uapi.SOF_TIMESTAMPING_SOFTWARE
    | uapi.SOF_TIMESTAMPING_TX_SCHED
    | uapi.SOF_TIMESTAMPING_OPT_TSONLY
)
_TIMESPEC: Final = struct.Struct("@ll")
_READ_LEN: Final = 512
_READS_MAX: Final = 64
#: A socket filter that accepts pings, which are the frames whose source MAC address is all zeros.
_PINGS: Final = (
    *(step for at in (6, 8, 10) for step in (load_half(at), skip(0, equal=1), DROP)),
    ACCEPT,
)
#: A socket filter that accepts ARP and neighbour advertisements.
_NEIGHBOURS: Final = (
    *(load_half(12), skip(uapi.ETH_P_ARP, other=1), ACCEPT, skip(uapi.ETH_P_IPV6, equal=1), DROP),
    *(load_byte(20), skip(socket.IPPROTO_ICMPV6, equal=1), DROP),
    *(load_byte(54), skip(frames.ADVERTISEMENT, equal=1), DROP, ACCEPT),
)


class Prober(Protocol):
    """The sender of probes. Each call returns the response, or None after ``timeout_s``."""

    async def ping(
        self, peer: PeerName, flags: int, timeout_s: float, size: int = frames.SIZE_MIN
    ) -> Reply | None:
        """Send a ping to a peer's router."""

    async def solicit(self, address: Address, mac: bytes, timeout_s: float) -> Reply | None:
        """Send an ARP request or neighbour solicitation. It is unicast if ``mac`` is set."""


class _Waiter:
    def __init__(self, mac: bytes) -> None:
        self.mac = mac
        self.sent_ns = time.time_ns()
        self.done = anyio.Event()
        self.reply: Reply | None = None


class SocketProber:
    """Sends pings on the router's ``port``, and neighbour requests on the ``bridge``."""

    def __init__(self, ourself: PeerName, port: str, bridge: str, resources: ExitStack) -> None:
        self._ourself, self._port, self._bridge = ourself, port, bridge
        # Sending needs its own socket. Send timestamps wait in the socket's error queue, and the
        # event loop would treat them as an error of a socket that it watches.
        self._sender = resources.enter_context(socket.socket(socket.AF_PACKET, _KIND))
        self._sender.setsockopt(socket.SOL_SOCKET, uapi.SO_TIMESTAMPING, _STAMP_SENT)
        self.receivers = (
            _receiver(port, _PINGS, resources),
            neighbour_socket(bridge, resources),
        )
        self._own_mac: bytes = self.receivers[1].getsockname()[4]
        self._waiters: dict[bytes, list[_Waiter]] = {}
        self._pacing = anyio.Lock()

    async def ping(
        self, peer: PeerName, flags: int, timeout_s: float, size: int = frames.SIZE_MIN
    ) -> Reply | None:
        """Send a ping to a peer's router."""
        ident = os.urandom(frames.ID_LEN)
        frame = frames.ping(ident, self._ourself, peer, flags, size)
        return await self._exchange(self._port, frame, ident, b"", timeout_s)

    async def solicit(self, address: Address, mac: bytes, timeout_s: float) -> Reply | None:
        """Send an ARP request or neighbour solicitation. It is unicast if ``mac`` is set."""
        frame = frames.solicitation(self._own_mac, address, mac)
        return await self._exchange(self._bridge, frame, address.packed, mac, timeout_s)

    async def _exchange(
        self, device: str, frame: bytes, key: bytes, mac: bytes, timeout_s: float
    ) -> Reply | None:
        async with self._pacing:
            await anyio.sleep(1 / FRAMES_PER_S)
        # Discard the send timestamps that later devices on its path added for the previous frame.
        self._take_send_times()
        waiter = _Waiter(mac)
        with suppress(OSError):  # A frame that the kernel refuses counts as lost.
            self._sender.sendto(frame, (device, int.from_bytes(frame[12:14])))
        stamps = (each for each in self._take_send_times() if each >= waiter.sent_ns)
        waiter.sent_ns = next(stamps, waiter.sent_ns)
        waiters = self._waiters.setdefault(key, [])
        waiters.append(waiter)
        try:
            with anyio.move_on_after(timeout_s):
                await waiter.done.wait()
        finally:
            waiters.remove(waiter)
            if not waiters:
                del self._waiters[key]
        return waiter.reply

    def _take_send_times(self) -> list[int]:
        stamps = []
        with suppress(OSError):
            while True:
                stamps.append(_read(self._sender, socket.MSG_ERRQUEUE)[1])
        return stamps

    async def receive(self, sock: socket.socket) -> None:
        """Read one of :attr:`receivers` until cancelled, and match its responses to requests."""
        while True:
            await anyio.wait_readable(sock)
            with suppress(OSError):  # Nothing is left to read, or the device went down.
                for _ in range(_READS_MAX):
                    self._match(*_read(sock))

    def _match(self, frame: bytes, at_ns: int) -> None:
        if (reply := frames.decode(frame)) is None:
            return
        for waiter in self._waiters.get(reply.key, ()):
            if waiter.reply is None and waiter.mac in (b"", reply.mac) and at_ns >= waiter.sent_ns:
                waiter.reply = reply._replace(rtt_s=(at_ns - waiter.sent_ns) / 1e9)
                waiter.done.set()


@asynccontextmanager
async def open_prober(ourself: PeerName, port: str, bridge: str) -> AsyncIterator[Prober]:
    """Open a prober, and close its sockets at the end of the ``with`` block.

    Raises:
        PlatformError: a device is missing, or the process lacks CAP_NET_RAW.
    """
    resources = ExitStack()
    try:
        try:
            prober = SocketProber(ourself, port, bridge, resources)
        except OSError as err:
            raise PlatformError(
                "send probes on", bridge, err.strerror or "", err.errno or 0
            ) from err
        async with anyio.create_task_group() as tasks:
            for sock in prober.receivers:
                tasks.start_soon(prober.receive, sock)
            yield prober
            tasks.cancel_scope.cancel()
    finally:
        # Close in a thread, since closing a packet socket blocks for an RCU grace period.
        with anyio.CancelScope(shield=True):
            await run_in_thread(resources.close)


def neighbour_socket(device: str, resources: ExitStack) -> socket.socket:
    """Open a socket that receives a device's ARP and neighbour advertisements. Raises OSError."""
    return _receiver(device, _NEIGHBOURS, resources)


def _receiver(device: str, program: Sequence[Instruction], resources: ExitStack) -> socket.socket:
    sock = resources.enter_context(socket.socket(socket.AF_PACKET, _KIND))
    socket_filter.attach(sock, program)
    sock.setsockopt(uapi.SOL_PACKET, uapi.PACKET_IGNORE_OUTGOING, 1)
    sock.setsockopt(socket.SOL_SOCKET, uapi.SO_TIMESTAMPING, _STAMP_RECEIVED)
    # Bind to all protocols. A socket for a single protocol would get no frames on a bridge port,
    # because the bridge takes them first.
    sock.bind((device, socket.ETH_P_ALL))
    return sock


def _read(sock: socket.socket, flags: int = 0) -> tuple[bytes, int]:
    """Read one frame, and return its first bytes and its timestamp in nanoseconds."""
    frame, extras, _, _ = sock.recvmsg(_READ_LEN, _READ_LEN, flags)
    for level, kind, data in extras:
        if (level, kind) == (socket.SOL_SOCKET, uapi.SO_TIMESTAMPING):
            seconds, ns = _TIMESPEC.unpack_from(data)
            return frame, seconds * 10**9 + ns
    return frame, time.time_ns()
