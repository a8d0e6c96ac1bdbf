"""Implements the protocol of the control link, between control and the router, on control's side.

A *session* is one accepted connection. It has no effect until its RouterHello arrives. It then
becomes the router's session, and the previous session is closed, because a restarted router must
not have to wait until the old process's connection ends.

The router gets a snapshot of the state, and then one delta per change, numbered without gaps. While
no router is connected, or the router is slow (:meth:`LinkCore.pause`), changes are merged into one.
Requests for reports are matched to their responses by ID.

Sans-IO: the methods take bytes and commands, and return actions in the order in which the caller
must run them. Nothing here uses sockets, tasks or time.

Ref: weftnet/contract/ipc.py.
"""

from __future__ import annotations

import msgspec

from weftnet.base.errors import RemoteProtocolError
from weftnet.contract.ipc import (
    SCHEMA_VERSION,
    AddressesClaimed,
    BridgeRepaired,
    BroadcastRoute,
    Drain,
    FloodUpdate,
    Leaving,
    MessageReader,
    NeedSnapshot,
    OpenPath,
    OverlayEstablished,
    OverlayFailed,
    OverlayMessage,
    PathAddress,
    PathMtuChanged,
    PathRefused,
    PathVerdicts,
    PathWanted,
    RemoteAddress,
    ReportRequest,
    RouterHello,
    RouterReady,
    RouterReport,
    Snapshot,
    SnapshotDelta,
    decode_for_control,
    encode,
)


class Send(msgspec.Struct, frozen=True):
    """Data to write to a session. With ``may_drop``, it is discarded if the queue is full."""

    session: int
    data: bytes
    may_drop: bool = False


class Close(msgspec.Struct, frozen=True):
    """A request to close a session's connection.

    ``reason`` is for the log. ``fault`` is true if the router has violated the protocol.
    """

    session: int
    reason: str
    fault: bool = False


class BecameReady(msgspec.Struct, frozen=True):
    """The router has reported that it is ready and forwards frames."""

    pid: int
    ready: RouterReady


class RouterLost(msgspec.Struct, frozen=True):
    """The router's connection has ended. ``was_ready`` is true if the router had been ready."""

    pid: int
    was_ready: bool


class RouterJoined(msgspec.Struct, frozen=True):
    """A router has sent its hello. ``fresh`` is true for a new process, which has no state yet."""

    pid: int
    fresh: bool


class RouterEvent(msgspec.Struct, frozen=True):
    """An event of the router worth a log line."""

    event: BridgeRepaired | PathMtuChanged


class OverlayEvent(msgspec.Struct, frozen=True):
    """A message of the router about the sleeve side of a mesh connection, or a direct path."""

    event: (
        OverlayMessage
        | OverlayEstablished
        | OverlayFailed
        | RemoteAddress
        | PathWanted
        | PathAddress
    )


class ReportArrived(msgspec.Struct, frozen=True):
    """The router's response to a request for a report."""

    report: RouterReport


Action = (
    Send
    | Close
    | RouterJoined
    | BecameReady
    | RouterLost
    | RouterEvent
    | OverlayEvent
    | ReportArrived
    | Leaving
)


class _Session(msgspec.Struct):
    reader: MessageReader = msgspec.field(default_factory=MessageReader)
    hello: RouterHello | None = None
    ready: RouterReady | None = None
    path_mtus: dict[bytes, PathMtuChanged] = msgspec.field(default_factory=dict)

    def note_path_mtu(self, message: PathMtuChanged) -> list[Action]:
        """Record a neighbour's MTU. Return an event if it differs from an earlier measurement.

        The first value of each connection is not a measurement, and has a ``pmtu_bytes`` of 0.
        """
        before = self.path_mtus.get(message.peer, message)
        self.path_mtus[message.peer] = message
        is_change = before.pmtu_bytes and message.pmtu_bytes and before.mtu != message.mtu
        return [RouterEvent(message)] if is_change else []


class LinkCore:
    """The state of the link. ``snapshot`` is the state that the router should have now."""

    def __init__(self, snapshot: Snapshot) -> None:
        self.snapshot = snapshot
        #: The state that was last sent to the router. Sequence numbers continue from its ``seq``.
        self._sent = snapshot
        self._paused = False
        self._sessions: dict[int, _Session] = {}
        self._next_session = 1
        self._next_report = 1
        self._router: int | None = None
        self._instance: int | None = None

    # What is known of the router -----------------------------------------------------------------

    @property
    def router_pid(self) -> int | None:
        """The process id of the connected router, None without one."""
        session = self._current()
        return session.hello.pid if session and session.hello else None

    @property
    def ready(self) -> RouterReady | None:
        """The connected router's ready message, or None if no router has sent one."""
        session = self._current()
        return session.ready if session else None

    @property
    def path_mtus(self) -> dict[bytes, PathMtuChanged]:
        """Latest path MTU by neighbour, as the connected router measured it."""
        session = self._current()
        return dict(session.path_mtus) if session else {}

    @property
    def ready_session(self) -> int | None:
        """The router's session if the router is ready, and otherwise None."""
        return None if self.ready is None else self._router

    def _current(self) -> _Session | None:
        return None if self._router is None else self._sessions[self._router]

    # Connections ---------------------------------------------------------------------------------

    def open(self) -> int:
        """Add a session for an accepted connection; return the number by which actions name it."""
        session = self._next_session
        self._next_session += 1
        self._sessions[session] = _Session()
        return session

    def closed(self, session: int) -> list[Action]:
        """Remove a session whose connection has been closed by either end. Idempotent."""
        gone = self._sessions.pop(session, None)
        if gone is None or self._router != session:
            return []
        self._router = None
        assert gone.hello is not None
        return [RouterLost(gone.hello.pid, gone.ready is not None)]

    def receive(self, session: int, data: bytes) -> list[Action]:
        """Handle bytes that arrived; any bytes are acceptable input."""
        state = self._sessions.get(session)
        if state is None:
            return []
        actions: list[Action] = []
        try:
            for body in state.reader.feed(data):
                actions += self._handle(session, state, body)
                if session not in self._sessions:
                    break
        except RemoteProtocolError as err:
            actions += self._refuse(session, str(err))
        return actions

    def _refuse(self, session: int, reason: str) -> list[Action]:
        return [Close(session, reason, fault=True), *self.closed(session)]

    def _handle(self, session: int, state: _Session, body: bytes) -> list[Action]:
        message = decode_for_control(body)
        if isinstance(message, RouterHello):
            return self._handle_hello(session, state, message)
        if state.hello is None:
            return self._refuse(session, "sent a message before its hello")
        if isinstance(message, NeedSnapshot):
            return [self._send_snapshot(session)]
        if isinstance(message, RouterReady):
            state.ready = message
            return [BecameReady(state.hello.pid, message)]
        if isinstance(message, RouterReport):
            return [ReportArrived(message)]
        if isinstance(message, AddressesClaimed):
            return []
        if isinstance(message, Leaving):
            return [message]
        if isinstance(message, PathMtuChanged):
            return state.note_path_mtu(message)
        if isinstance(message, BridgeRepaired):
            return [RouterEvent(message)]
        return [OverlayEvent(message)]

    def _handle_hello(self, session: int, state: _Session, hello: RouterHello) -> list[Action]:
        if state.hello is not None:
            return self._refuse(session, "sent hello twice")
        if hello.schema != SCHEMA_VERSION:
            return self._refuse(
                session,
                f"router speaks schema {hello.schema}, control {SCHEMA_VERSION}: "
                "install the same release for both and restart them",
            )
        actions: list[Action] = []
        if self._router is not None:
            old = self._router
            actions += [Close(old, f"replaced by router with pid {hello.pid}"), *self.closed(old)]
        state.hello = hello
        self._router = session
        fresh = hello.instance != self._instance
        if fresh and self._instance is not None:
            # Drop the encrypted connections. The previous router process has used their keys with
            # sequence numbers from 0 upwards. The new process would start at 0 again, and no number
            # may be used twice with one key.
            self.snapshot = without_keys(self.snapshot)
        self._instance = hello.instance
        self._paused = False
        return [*actions, self._send_snapshot(session), RouterJoined(hello.pid, fresh)]

    # Commands ------------------------------------------------------------------------------------

    def replace(self, state: Snapshot) -> list[Action]:
        """Adopt a new state, number it and send it to the router. ``state.seq`` is ignored.

        Raises:
            ValueError: the state belongs to a router with another name.
        """
        sent = self._sent
        if state.name != sent.name:
            raise ValueError("the name of a running router cannot change")
        if self.snapshot is not sent:
            # The previous state was never sent, so keep its list of aborted connections too.
            cut = tuple(sorted({*self.snapshot.cut, *state.cut}))
            state = msgspec.structs.replace(state, cut=cut)
        changed = _settings(state) != _settings(sent) or diff(sent, state) is not None
        self.snapshot = msgspec.structs.replace(state, seq=sent.seq + changed)
        return self._send_changes()

    def pause(self, session: int) -> None:
        """Stop sending changes, since the router has not read the previous ones."""
        self._paused = self._paused or session == self._router

    def resume(self, session: int) -> list[Action]:
        """Send what has changed since :meth:`pause`, and go on sending changes."""
        if session != self._router or not self._paused:
            return []
        self._paused = False
        return self._send_changes()

    def _send_changes(self) -> list[Action]:
        if self._router is None or self._paused:
            return []
        sent, self._sent = self._sent, self.snapshot
        if _settings(self.snapshot) != _settings(sent):
            return [self._send_snapshot(self._router)]
        delta = diff(sent, self.snapshot)
        return [] if delta is None else [Send(self._router, encode(delta))]

    def _send_snapshot(self, session: int) -> Send:
        self._sent = self.snapshot
        return Send(session, encode(self.snapshot))

    def request_report(self, macs_max: int) -> tuple[int, list[Action]]:
        """Return the id of a new request, and the action that sends it if there is a router.

        The request may be dropped if the router is slow, since the caller can repeat it.
        """
        ident = self._next_report
        self._next_report += 1
        return ident, self._to_router(encode(ReportRequest(ident, macs_max)))

    def send_overlay(self, message: OverlayMessage) -> list[Action]:
        """Send the router a neighbour's message. It is dropped if the router is absent or slow."""
        return self._to_router(encode(message))

    def send_path(self, message: OpenPath | PathRefused) -> list[Action]:
        """Send the router a message about a direct path. It is dropped like a neighbour's."""
        return self._to_router(encode(message))

    def send_reliably(self, message: PathVerdicts | FloodUpdate) -> list[Action]:
        """Send a connected router a message that is never dropped."""
        return [] if self._router is None else [Send(self._router, encode(message))]

    def send_drain(self, message: Drain) -> list[Action]:
        """Respond to a router that is leaving."""
        return self._to_router(encode(message))

    def _to_router(self, data: bytes) -> list[Action]:
        return [] if self._router is None else [Send(self._router, data, may_drop=True)]


def _settings(state: Snapshot) -> tuple[object, ...]:
    """Return the fields that may change while control runs, but that a delta cannot express."""
    return state.nick, state.is_encrypted, state.allows_unencrypted, state.mixed, state.underlay_mtu


def without_keys(state: Snapshot) -> Snapshot:
    """Return the state without encrypted connections and their routes, under the next ``seq``."""
    kept = tuple(each for each in state.connections if not each.key)
    names = {each.peer for each in kept}
    return msgspec.structs.replace(
        state,
        seq=state.seq + 1,
        connections=kept,
        unicast=tuple(route for route in state.unicast if route.via in names),
        broadcast=tuple(
            BroadcastRoute(route.src, tuple(via for via in route.via if via in names), route.parent)
            for route in state.broadcast
        ),
    )


def diff(old: Snapshot, new: Snapshot) -> SnapshotDelta | None:
    """Return the delta that turns ``old`` into ``new``, or None if they are equivalent.

    The delta's ``seq`` is ``old.seq + 1``, regardless of ``new.seq``. Both states must belong to
    the same router, because a delta has no fields for the name and the nickname.

    Raises:
        ValueError: name or nickname differ.
    """
    if (old.name, old.nick) != (new.name, new.nick):
        raise ValueError("a delta cannot change the router's name or nickname")
    # There may be thousands of peers, and most changes do not affect them.
    same_peers = old.peers == new.peers
    old_peers = {} if same_peers else {peer.name: peer for peer in old.peers}
    new_peers = {} if same_peers else {peer.name: peer for peer in new.peers}
    old_connections = {connection.peer: connection for connection in old.connections}
    new_connections = {connection.peer: connection for connection in new.connections}
    delta = SnapshotDelta(
        seq=old.seq + 1,
        peers=tuple(peer for name, peer in new_peers.items() if old_peers.get(name) != peer),
        peers_gone=tuple(name for name in old_peers if name not in new_peers),
        connections=tuple(
            connection
            for name, connection in new_connections.items()
            if old_connections.get(name) != connection
        ),
        connections_gone=tuple(name for name in old_connections if name not in new_connections),
        cut=tuple(name for name in old_connections if name in new.cut),
        unicast=None if old.unicast == new.unicast else new.unicast,
        broadcast=None if old.broadcast == new.broadcast else new.broadcast,
        revoked=None if old.revoked == new.revoked else new.revoked,
        per_packet=None if old.per_packet == new.per_packet else new.per_packet,
    )
    return None if delta == SnapshotDelta(seq=delta.seq) else delta
