"""The mesh on real sockets: the tasks that listen, dial, read, write and run the timers.

:mod:`weftnet.mesh.core` makes all decisions. This module passes bytes and the time to the core, and
acts on its events. The writer asks the core for more bytes only when a socket has taken the last
ones. So a slow neighbour gets merged gossip, and costs no extra memory.

The mesh port also accepts *streams*: TCP connections for frames, whose dialer presents a *ticket*
(:mod:`weftnet.mesh.stream_handshake`).

Events that this module does not handle go to the owner's ``handler``. They are delivered in order,
on the event loop's thread.

Ref: docs/protocol/mesh.md#transport.
"""

from __future__ import annotations

import errno
import ipaddress
import logging
import math
import os
import random
import socket
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, suppress
from functools import partial
from typing import Final

import anyio
import anyio.lowlevel
from anyio.abc import TaskGroup, TaskStatus

from weftnet.base.errors import ConfigError
from weftnet.base.ip import Family, join_host_port
from weftnet.base.log import kv
from weftnet.base.reconciler import keep_running
from weftnet.base.signals import Signal
from weftnet.base.timers import TIMERS_RETRY_S
from weftnet.base.trigger import Trigger
from weftnet.mesh import events
from weftnet.mesh.connection.close_reason import CloseReason, DialError
from weftnet.mesh.connection.intro import HEADER_LEN, MAGIC, VERSION_KEYS
from weftnet.mesh.core import MeshCore
from weftnet.mesh.dialer import ConfiguredPeer
from weftnet.mesh.endpoints import host_of, split_addr
from weftnet.mesh.interface import Mesh
from weftnet.mesh.listener import Gate, Listener, listen, new_socket
from weftnet.mesh.lookup import resolve, resolve_all
from weftnet.mesh.newcomers import IsRecursive
from weftnet.mesh.options import MeshOptions
from weftnet.mesh.stream_handshake import TICKET_LEN, TicketReader, present_ticket
from weftnet.mesh.timers import RateLimits
from weftnet.mesh.transport import READ_LEN, MeshSocket, error_text, set_options

log = logging.getLogger(__name__)

#: The burst of connections that one address may open, and the interval for each further one. The
#: limit is for each address, so that a flood from one address does not delay the others.
ACCEPT_BURST: Final = 64
ACCEPT_INTERVAL_S: Final = 0.05
_SOURCES_MAX: Final = 4096
#: Time-out of a dial, which allows for three SYNs. The next attempt follows soon anyway.
DIAL_TIMEOUT_S: Final = 5.0
#: Time-out of :meth:`MeshNode.knock`, which allows for two SYNs.
KNOCK_TIMEOUT_S: Final = 1.5
#: Interval at which a probed connection is checked for an acknowledgement.
ACK_POLL_S: Final = 0.05
#: Time after which the writer yields to other tasks. It may encrypt megabytes for each neighbour.
_WRITE_FOR_S: Final = 0.01
_HEADER_WAIT_S: Final = 0.5

Handler = Callable[[events.Event], None]


class MeshNode(Mesh):
    """The mesh on sockets. Register channels before :meth:`run`.

    ``host`` is the address to listen on and to dial from. "" and "::" mean all addresses, and
    "0.0.0.0" means all IPv4 addresses. The node neither dials nor keeps a connection for which
    ``is_recursive`` returns True.
    """

    def __init__(
        self,
        options: MeshOptions,
        *,
        is_recursive: IsRecursive,
        host: str = "",
        handler: Handler | None = None,
        rng: random.Random | None = None,
    ) -> None:
        core = MeshCore(options, time.monotonic(), rng or random.SystemRandom(), is_recursive)
        super().__init__(core, time.monotonic, self._process_events)
        #: The port to listen on. If the option is 0, this becomes the port that the kernel chose.
        self.port = options.port
        self._host = "" if host == "::" else host
        #: The families on which the node listens, once it runs.
        self.families: frozenset[Family] = frozenset()
        #: Emitted when an inbound connection presents a stream's ticket. The socket is then closed.
        self.stream_arrived = Signal[[bytes, socket.socket]]()
        self._handler = handler
        self._is_recursive = is_recursive
        self._gate: Gate | None = None
        self._divert: Callable[[socket.socket], None] | None = None
        #: Number of connections closed at once because their address had opened too many.
        self.refused = 0
        self._limits = RateLimits(ACCEPT_BURST, ACCEPT_INTERVAL_S, _SOURCES_MAX)
        self._links: dict[int, MeshSocket] = {}
        self._read_buffer = memoryview(bytearray(READ_LEN))
        self._to_write = Trigger()
        self._rearm = Trigger()
        #: The time until which :meth:`_run_timers` sleeps, if :attr:`_rearm` is not set.
        self._wakes_at = math.inf
        self._tasks: TaskGroup | None = None
        self._processing = False

    @property
    def host(self) -> str:
        """The only address that this node uses; "" if it uses all addresses of the host."""
        return "" if self._host == "0.0.0.0" else self._host

    def restrict(self, gate: Gate) -> None:
        """Connect only with the hosts that ``gate`` admits; call this before :meth:`run`."""
        self._gate = gate

    def admits(self, ip: str) -> bool:
        """Return whether a host at this address may connect."""
        return self._gate is None or self._gate.admits(ip)

    async def knock(self, addr: str) -> str:
        """Test whether the mesh port at ``addr`` accepts a connection; return why not, or "".

        The dial presents a stream's ticket that was never issued. A node closes such a connection
        without a log line or a warning.
        """
        (ip, port), reason = split_addr(addr) or ("", 0), "timed out"
        sources = (each.source for each in self._core.local if host_of(each.addr) == ip)
        with anyio.move_on_after(KNOCK_TIMEOUT_S):
            try:
                raw = await connect(ip, port, next(sources, self.host))
            except OSError as err:
                return error_text(err)
            reason = ""
            with raw, suppress(OSError):
                await present_ticket(raw, bytes(TICKET_LEN))
        return reason

    async def divert(self, take: Callable[[socket.socket], None]) -> None:
        """Until cancelled, give ``take`` the socket of each inbound connection with host keys."""
        self._divert = take
        try:
            await anyio.sleep_forever()
        finally:
            self._divert = None

    async def run(self, *, task_status: TaskStatus[None] = anyio.TASK_STATUS_IGNORED) -> None:
        """Listen, dial and gossip until cancelled; ``task_status`` reports when the port is open.

        Raises:
            ConfigError: the port or the address is not available.
        """
        try:
            listeners = listen(self._host, self.port)
        except OSError as err:
            raise ConfigError(_bind_error(self._host, self.port, err)) from err
        with ExitStack() as opened:
            self.port = listeners[0].port
            self.families = frozenset(opened.enter_context(each).family for each in listeners)
            async with anyio.create_task_group() as tasks:
                self._tasks = tasks
                for listener in listeners:
                    tasks.start_soon(self._accept, listener)
                persist = partial(keep_running, retry_s=TIMERS_RETRY_S)
                tasks.start_soon(persist, "run the timers of the mesh", self._run_timers)
                tasks.start_soon(persist, "write to its peers", self._write)
                self._flush()
                task_status.started()

    async def connect(self, texts: Iterable[str], *, replace: bool = False) -> list[str]:
        """Add configured peers (``host[:port]``); return an error text for each that is not valid.

        A name must have an address now. It is looked up again later, when its address may have
        changed.
        """
        found, errors = await resolve_all(texts)
        self.add(found, replace=replace)
        return errors

    def _process_events(self) -> None:
        """Act on the core's events, and wake the writer and the timer."""
        if self._processing:
            return  # The handler has given a command. The outer call will process its events.
        self._processing = True
        try:
            while taken := self._core.take_events():
                for event in taken:
                    self._act(event)
        finally:
            self._processing = False
        if not self._to_write.is_set() and any(self._writable()):
            self._to_write.set()
        deadline = self._core.next_deadline()
        if deadline is not None and deadline < self._wakes_at:
            self._rearm.set()

    def _writable(self) -> Iterator[tuple[int, MeshSocket]]:
        """Yield the connections that have bytes to send, and whose sockets take them."""
        for ident in self._core.ready():
            if (link := self._links.get(ident)) is not None and link.writable:
                yield ident, link

    def _act(self, event: events.Event) -> None:
        if isinstance(event, events.Dial):
            if self._tasks is not None:
                self._tasks.start_soon(self._dial, event)
        elif isinstance(event, events.LookUp):
            if self._tasks is not None:
                self._tasks.start_soon(self._look_up, event.text)
        elif isinstance(event, events.AwaitAck):
            if self._tasks is not None and (link := self._links.get(event.conn)) is not None:
                before = link.written()  # This count does not include the heartbeat yet.
                self._tasks.start_soon(self._await_ack, event.conn, link, before)
        elif isinstance(event, events.Close):
            level = logging.INFO if event.is_notable else logging.DEBUG
            log.log(level, "connection closed", extra=kv(conn=event.conn, reason=event.reason))
            if (link := self._links.pop(event.conn, None)) is not None:
                link.close(event.final_bytes)
        elif self._handler is not None:
            try:
                self._handler(event)
            except Exception:  # The remaining events must still be delivered.
                log.exception("event of the mesh not handled", extra=kv(what=type(event).__name__))

    # --- tasks -----------------------------------------------------------------------------------

    async def _accept(self, listener: Listener) -> None:
        while True:
            raw, remote = await listener.accept()
            if listener.family is Family.IPV6 and _is_link_local(remote[0]):
                raw.close()  # The data path cannot send to an address that needs a zone.
            elif self._tasks is not None:
                self._tasks.start_soon(self._serve_inbound, raw, join_host_port(*remote))

    async def _serve_inbound(self, raw: socket.socket, addr: str) -> None:
        if not self._limits.allow(self._core.strangers.unit_of(addr, self.now()), self.now()):
            self.refused += 1
            raw.close()
            self._act(events.SourceLimited(addr))
            return
        with ExitStack() as refusal:
            refusal.callback(raw.close)
            if self._gate is not None and not await self._gate.accept(host_of(addr)):
                return
            is_diverted = self._divert is not None and await _offers_keys(raw)
            refusal.pop_all()
        if is_diverted and self._divert is not None:
            self._divert(raw)
        else:
            await self._serve_accepted(raw, addr)

    async def _serve_accepted(self, raw: socket.socket, addr: str) -> None:
        """Serve an inbound mesh connection, or hand it over if it turns out to be a stream.

        Until its ticket has arrived, a stream has the same limits as any handshake.
        """
        link, reader = MeshSocket(raw, self._read_buffer), TicketReader()
        ident = self._core.accepted(addr, self.now(), link.source)
        stream: socket.socket | None = None

        def receive(data: bytes) -> None:
            nonlocal stream
            if data := reader.feed(data):
                self._receive(ident, data)
            elif reader.ticket:
                with suppress(OSError):
                    # Duplicate the socket, since the event loop closes the original.
                    stream = resources.enter_context(raw.dup())
                self._core.detach(ident)
                link.close(b"")

        with ExitStack() as resources:
            await self._serve(ident, link, receive)
            if stream is not None:
                self.stream_arrived.emit(reader.ticket, stream)

    async def _await_ack(self, ident: int, link: MeshSocket, before: int) -> None:
        """Notify the core once the other end's kernel acknowledges more than ``before`` bytes."""
        while self._links.get(ident) is link:
            if link.acknowledged() > before:
                self._core.acknowledged(ident, self.now())
                self._flush()
                return
            await anyio.sleep(ACK_POLL_S)

    async def _look_up(self, text: str) -> None:
        peer: ConfiguredPeer | None = None
        try:
            peer = await resolve(text)
        except ConfigError as err:
            log.debug("peer's name not resolved", extra=kv(reason=str(err)))
        self._core.looked_up(text, peer, self.now())
        self._flush()

    async def _dial(self, event: events.Dial) -> None:
        ip, port = split_addr(event.addr) or ("", 0)
        reason = "timed out"
        raw: socket.socket | None = None
        sources = [self.host]
        if self._host and Family.of(ip) not in self.families:
            sources, reason = [], f"--host {self._host} is not an {Family.of(ip)} address"
        elif self._is_recursive(ip, self.host):
            sources, reason = [], CloseReason.RECURSIVE
        elif (gate := self._gate) is not None:
            if not gate.admits(ip):
                sources, reason = [], gate.refusal
            elif not self.host and (preferred := gate.source(ip)):
                sources.insert(0, preferred)
        while sources and raw is None:
            try:
                with anyio.move_on_after(DIAL_TIMEOUT_S):
                    raw = await connect(ip, port, sources.pop(0))
            except ConnectionRefusedError:
                reason = DialError.REFUSED
            except OSError as err:
                reason = error_text(err)
        if raw is None:
            # Do not log repeated failures. It is normal to dial a peer behind NAT for ever.
            is_repeat = self._core.failed_before(event.addr, reason)
            level = logging.DEBUG if is_repeat else logging.INFO
            log.log(level, "dial failed", extra=kv(addr=event.addr, reason=reason))
            self._core.dial_failed(event.conn, reason, self.now())
            self._flush()
            return
        link = MeshSocket(raw, self._read_buffer)
        self._core.dialled(event.conn, event.addr, self.now(), link.source)
        await self._serve(event.conn, link, partial(self._receive, event.conn))

    async def _serve(self, ident: int, link: MeshSocket, receive: Callable[[bytes], None]) -> None:
        """Read and write one connection until either end closes it."""
        self._links[ident] = link
        self._flush()
        try:
            reason = await link.serve(receive, self._to_write.set)
        except Exception as err:  # A message from one peer must not end all connections.
            log.exception("connection failed", extra=kv(conn=ident))
            reason = f"internal error: {type(err).__name__}"
        self._links.pop(ident, None)
        self._core.closed(ident, self.now(), reason)
        self._flush()

    def _receive(self, ident: int, data: bytes) -> None:
        self._core.receive(ident, data, self.now())
        self._flush()

    async def _write(self) -> None:
        self._to_write.set()  # If the task restarts after an error, bytes may still be waiting.
        while True:
            await self._to_write.wait()
            pause_at = self.now() + _WRITE_FOR_S
            for ident, link in self._writable():
                if data := self._core.bytes_to_send(ident, self.now()):
                    link.write(data)
                if self.now() > pause_at:
                    await anyio.lowlevel.checkpoint()
                    pause_at = self.now() + _WRITE_FOR_S
            self._flush()  # Encoding the bytes may have closed a connection.

    async def _run_timers(self) -> None:
        while True:
            self._rearm.clear()
            deadline = self._core.next_deadline()
            self._wakes_at = math.inf if deadline is None else deadline
            await self._rearm.wait(max(0.0, self._wakes_at - self.now()))
            if (deadline := self._core.next_deadline()) is None or deadline > self.now():
                continue
            began = time.thread_time()
            self._core.timeout(self.now())
            self._flush()
            self._core.timeout_took(time.thread_time() - began, self.now())


async def dial_stream(addr: str, source: str, ticket: bytes) -> socket.socket:
    """Open a stream from ``source`` to the mesh port at ``addr`` (``IP:port``).

    Raises:
        OSError: the port cannot be reached in time, or the ticket is refused.
    """
    ip, port = split_addr(addr) or ("", 0)
    with anyio.move_on_after(DIAL_TIMEOUT_S), ExitStack() as on_failure:
        raw = on_failure.enter_context(await connect(ip, port, source))
        set_options(raw)
        await present_ticket(raw, ticket)
        on_failure.pop_all()
        return raw
    raise OSError(errno.ETIMEDOUT, os.strerror(errno.ETIMEDOUT))


async def _offers_keys(raw: socket.socket) -> bool:
    """Return whether the dialer's header offers version 3, the protocol with host keys.

    The wait is limited, since the dialer of a stream sends nothing before it has our header.
    """
    with anyio.move_on_after(_HEADER_WAIT_S), suppress(OSError):
        await anyio.wait_readable(raw)
        header = raw.recv(HEADER_LEN, socket.MSG_PEEK)
        return header.startswith(MAGIC) and header[HEADER_LEN - 1 :] == bytes((VERSION_KEYS,))
    return False


async def connect(ip: str, port: int, local_host: str) -> socket.socket:
    """Open a connection from ``local_host``, or from any address if that is empty.

    Raises:
        OSError: no router listens there, or the host cannot be reached.
    """
    # anyio's own connect cannot set socket options before the first segment is sent.
    raw = new_socket(Family.of(ip))
    try:
        if local_host:
            raw.bind((local_host, 0))
        error = raw.connect_ex((ip, port))
        if error == errno.EINPROGRESS:
            await anyio.wait_writable(raw)
            error = raw.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
        if error:
            raise OSError(error, os.strerror(error))
    except BaseException:  # This includes the cancellation of a dial that takes too long.
        raw.close()
        raise
    return raw


def _is_link_local(ip: str) -> bool:
    return ipaddress.IPv6Address(ip).is_link_local


def _bind_error(host: str, port: int, err: OSError) -> str:
    where = join_host_port(host, port) if host else f"port {port}"
    if err.errno == errno.EADDRINUSE:
        return f"--port: {where} is in use; is another router running here?"
    return f"--host, --port: cannot listen on {where}: {(err.strerror or str(err)).lower()}"
