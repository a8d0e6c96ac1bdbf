"""One direct path: hole punching, the choice of an address, liveness and MTU. Sans-IO.

    probing ──both use an address──▶ up ──idle, or the peer closes it──▶ closed
       │ ▲                           │                                    ▲
       │ └─────────no response───────┘                                    │
       └──────────────────────────no address works────────────────────────┘

Both ends send requests to all candidates. The offerer chooses among those that respond, and the
answerer follows, as in ICE (RFC 8445). An end sends frames only after a response has said that they
are accepted, and after the MTU is known. Until then they are relayed, so none is lost.

Echoes (:mod:`weftnet.router.liveness`) decide whether a path that is up still works. Only for a
peer that answers none do the requests take their place.

Callers pass in events with the time, send :meth:`Path.take_messages`, apply :attr:`Path.status`,
and call :meth:`Path.timeout` at the deadline.

Source of truth: docs/protocol/paths.md#messages, docs/protocol/paths.md.
"""

from __future__ import annotations

import enum
import math
import struct
from collections.abc import Callable, Iterable
from ipaddress import ip_address
from typing import Final, NamedTuple

from weftnet.base.timer_scale import scaled
from weftnet.contract.ipc import Candidate
from weftnet.contract.overlays import LinkState
from weftnet.native import lib
from weftnet.native.paths import Use
from weftnet.router.connections.path_mtu import PathMtu

#: The zeros of every special frame, then UID, kind, flags and value.
_FRAME: Final = struct.Struct("!14xQBBH")
FRAME_LEN: Final = _FRAME.size

#: The first requests pass our own NAT and end behind it. If they reached the peer's NAT before its
#: own datagrams have left, a NAT that accepts strangers would give these another port.
PUNCH_TTL: Final = 2
#: The time for which requests have that TTL. The answerer has to wait until its answer has arrived.
OFFERER_PUNCH_S: Final = 0.05
ANSWERER_PUNCH_S: Final = 1.0
#: The interval of requests without a response, and the time after which probing fails.
RETRY_S: Final = 0.2
PROBING_S: Final = 5.0
#: The same for a path that cannot be offered again: as long as a connection outlasts an outage.
ONLY_ROUTE_PROBING_S: Final = 60.0
#: The time for which a response from a better address is awaited.
CHOICE_S: Final = 0.25
#: The least time between requests while frames go unanswered, and the most while they do not.
REPROBE_S: Final = 1.0
HEARTBEAT_S: Final = scaled(10.0)
#: Without echoes: the time without a response after which frames are relayed again.
SILENT_S: Final = 1.25
#: The same while echoes return: the peer may have replaced the path, or only its kernel runs.
UNANSWERED_S: Final = 10.0
IDLE_S: Final = scaled(120.0)
CANDIDATES_MAX: Final = 16

Endpoint = tuple[str, int]
NOWHERE: Final[Endpoint] = ("", 0)


class Kind(enum.IntEnum):
    """The kinds of messages. A response repeats its request's value; an MTU ack has the MTU."""

    REQUEST = 1
    RESPONSE = 2
    MTU_TEST = 3
    MTU_ACK = 4
    CLOSE = 5


class Flag(enum.IntFlag):
    """What the sender of a message says about its end of the path."""

    #: The sender accepts frames from the address to which it sends the message.
    USE = 1
    #: The sender's kernel could forward the frames by VXLAN.
    VXLAN = 2
    #: VXLAN heartbeats arrive at the sender.
    HEARD = 4
    #: The sender answers echo requests.
    ECHO = 8


class Message(NamedTuple):
    """A message without its UID. Only an MTU test has another ``length``."""

    kind: int
    flags: int = 0
    value: int = 0
    length: int = FRAME_LEN

    @classmethod
    def of_body(cls, body: int, length: int) -> Message:
        """Make the message of a frame from the four bytes after its UID."""
        return cls(body >> 24, body >> 16 & 0xFF, body & 0xFFFF, length)

    def encode(self, uid: int) -> bytes:
        """Return the frame."""
        return _FRAME.pack(uid, self.kind, self.flags, self.value).ljust(self.length, b"\0")


class State(enum.Enum):
    """The state of a path, as in the diagram above."""

    PROBING = enum.auto()
    UP = enum.auto()
    CLOSED = enum.auto()


class Outgoing(NamedTuple):
    """A message to send; with ``ttl`` 0 it has the socket's TTL."""

    message: Message
    to: Endpoint
    ttl: int = 0


class Status(NamedTuple):
    """What the data path needs: the peer's address, the overlay MTU, and whether frames go."""

    remote: Endpoint = NOWHERE
    mtu: int = 0
    usable: bool = False


class Path:
    """One end of a path. ``outbound``: this end made the offer.

    ``measure`` returns the kernel's path MTU to an address and the overhead of datagrams there.
    A path that another router has handed over begins up, with its status as ``resumed``.
    """

    def __init__(
        self,
        candidates: Iterable[Candidate],
        measure: Callable[[Endpoint], tuple[int, int]],
        now: float,
        *,
        outbound: bool,
        resumed: Status | None = None,
    ) -> None:
        self.state = State.PROBING
        self.remote = NOWHERE
        self.mtu = PathMtu(0)
        self.rtt_s = 0.0
        #: Why a closed path has failed; "" if it was only not needed any more.
        self.failure = ""
        #: True while no offer could reach the peer. The path then stays although it is idle.
        self.is_only_route = False
        #: Our flags about VXLAN, and the peer's.
        self.flags = self.peer_flags = 0
        self._is_own = {(each.addr, each.port): each.own for each in candidates}
        self._measure = measure
        self._echoes = LinkState.UNKNOWN
        self._outbound = outbound
        self._was_up = self._has_mtu = self._large = False
        self._used_at = self._confirmed_at = self._mtu_tested_at = now
        self._punch_until = now + (OFFERER_PUNCH_S if outbound else ANSWERER_PUNCH_S)
        self._request_at = now
        self._give_up_at = now + PROBING_S
        self._probed_s = 0.0
        self._best: Endpoint | None = None
        self._choose_at = math.inf
        self._request = (0, now)
        self._out: list[Outgoing] = []
        if resumed is not None:
            self._punch_until = now
            self._select(resumed.remote, now)
            self.mtu.mtu, self._has_mtu = resumed.mtu, True
            self._confirm(now)
            self._request_at = now  # the peer has to learn our flags

    # --- results ---------------------------------------------------------------------------------

    def take_messages(self) -> list[Outgoing]:
        """Return the messages to send, in order."""
        for size in self.mtu.take_tests():
            test = Message(Kind.MTU_TEST, length=min(size + lib.WN_ETH_LEN, lib.WN_FRAME_MAX))
            self._out.append(Outgoing(test, self.remote))
        taken, self._out = self._out, []
        return taken

    @property
    def status(self) -> Status:
        """The settings of the path's forwarder."""
        return Status(self.remote, self.mtu.mtu, self.state is State.UP and self._has_mtu)

    @property
    def has_echoes(self) -> bool:
        """True if the path is to be watched by echoes."""
        return self._was_up and bool(self.peer_flags & Flag.ECHO)

    @property
    def is_translated(self) -> bool:
        """True if the peer's datagrams come through a NAT."""
        return not self._is_own.get(self.remote)

    @property
    def deadline(self) -> float:
        """The time at which :meth:`timeout` has something to do."""
        times = (self._request_at, self._give_up_at, self._choose_at, self._used_at + IDLE_S)
        return min(*times, math.inf if self.mtu.deadline is None else self.mtu.deadline)

    # --- events ----------------------------------------------------------------------------------

    def receive(self, message: Message, source: Endpoint, now: float) -> None:
        """Handle a message that has the path's UID; ignore one of an unknown kind."""
        if self.state is State.CLOSED:
            return
        match message.kind:
            case Kind.REQUEST:
                self._handle_request(message, source, now)
            case Kind.RESPONSE:
                self._handle_response(message, source, now)
            case Kind.MTU_TEST:
                ack = Message(Kind.MTU_ACK, value=message.length - lib.WN_ETH_LEN)
                self._out.append(Outgoing(ack, source))
            case Kind.MTU_ACK:
                self.mtu.handle_ack(message.value, now)
            case Kind.CLOSE:
                self.state = State.CLOSED
        self._note_mtu()

    def used(self, use: Use, now: float) -> None:
        """Handle frames that the path has forwarded."""
        self._used_at = now
        self._large |= use.large
        is_unproven = not use.received and self._echoes is LinkState.UNKNOWN
        if self.state is State.UP and is_unproven and self._give_up_at == math.inf:
            self._request_at = min(self._request_at, self._confirmed_at + REPROBE_S)

    def handle_echoes(self, state: LinkState, now: float) -> None:
        """Follow the verdict of the echoes: a path that falls silent probes all addresses again."""
        before, self._echoes = self._echoes, state
        if state is LinkState.SILENT and before is not state and self.state is State.UP:
            self._give_up(now)

    def set_flags(self, flags: int, now: float) -> None:
        """Change what our messages say about VXLAN, and notify the peer."""
        if flags != self.flags and self.state is State.UP:
            self._request_at = now
        self.flags = flags

    def announce(self, now: float) -> None:
        """Send a request out of turn, by which the peer learns our new address."""
        self._request_at = now
        self.read_kernel_mtu(now)

    def read_kernel_mtu(self, now: float) -> None:
        """Follow the kernel's path MTU, which may have changed."""
        if self.state is State.UP and (kernel_bytes := self._measure(self.remote)[0]):
            self.mtu.handle_kernel_mtu(kernel_bytes, now)

    def close(self) -> None:
        """End the path, and notify the peer."""
        if self.remote != NOWHERE:
            self._out.append(Outgoing(Message(Kind.CLOSE), self.remote))
        self.state = State.CLOSED

    def timeout(self, now: float) -> None:
        """Send the requests and MTU tests that are due, and close an idle or silent path."""
        if self.is_only_route:
            self._used_at = now
        if now >= self._used_at + IDLE_S:
            self.close()
        elif now >= self._give_up_at:
            self._give_up(now)
        if self.state is State.CLOSED:
            return
        if now >= self._choose_at:
            self._choose(now)
        if now >= self._request_at:
            self._send_requests(now)
        self.mtu.timeout(now)
        self._note_mtu()

    # --- inside ----------------------------------------------------------------------------------

    def _handle_request(self, request: Message, source: Endpoint, now: float) -> None:
        self.peer_flags = request.flags
        is_new = source not in self._is_own and len(self._is_own) < CANDIDATES_MAX
        if is_new:
            self._is_own[source] = False
        is_chosen = bool(request.flags & Flag.USE) and source != self.remote
        if is_chosen:
            self._select(source, now)
        self._send(Kind.RESPONSE, request.value, source)
        if self.state is State.PROBING and (is_new or is_chosen):
            self._send(Kind.REQUEST, self._request[0], source)

    def _handle_response(self, response: Message, source: Endpoint, now: float) -> None:
        self.peer_flags = response.flags
        if response.flags & Flag.USE and source == self.remote:
            if self.state is State.UP and response.value == self._request[0]:
                self.rtt_s = now - self._request[1]
            self._confirm(now)
        elif self.state is State.PROBING and self._outbound:
            if self._best is not None and self._rank(source) >= self._rank(self._best):
                return
            self._best = source
            if self._rank(source) <= min(map(self._rank, (source, *self._is_own))):
                self._choose(now)
            else:
                self._choose_at = min(self._choose_at, now + CHOICE_S)

    def _rank(self, endpoint: Endpoint) -> tuple[bool, bool]:
        """Return a sort key: private before public, and a host's address before a NAT's."""
        return ip_address(endpoint[0]).is_global, not self._is_own.get(endpoint)

    def _choose(self, now: float) -> None:
        self._choose_at = math.inf
        if self._best is not None:
            self._select(self._best, now)
            self._send(Kind.REQUEST, self._request[0], self.remote)

    def _select(self, remote: Endpoint, now: float) -> None:
        is_other_host, self.remote = remote[0] != self.remote[0], remote
        if is_other_host:
            self.mtu, self._has_mtu = PathMtu(self._measure(remote)[1]), False
            self.read_kernel_mtu(now)

    def _confirm(self, now: float) -> None:
        was_probing, self.state, self._was_up = self.state is State.PROBING, State.UP, True
        self._confirmed_at, self._request_at = now, now + HEARTBEAT_S
        self._give_up_at = self._choose_at = math.inf
        if was_probing:
            self._probed_s = 0.0
            self.read_kernel_mtu(now)
        elif self._large and now >= self._mtu_tested_at + HEARTBEAT_S:
            self._large, self._mtu_tested_at = False, now
            self.read_kernel_mtu(now)
            self.mtu.probe(now)

    def _note_mtu(self) -> None:
        self._has_mtu |= self.state is State.UP and not self.mtu.searching

    def _give_up(self, now: float) -> None:
        if self.state is State.UP:
            self.state, self._best = State.PROBING, None
            self._request_at, self._give_up_at = now, now + PROBING_S
            return
        if self.is_only_route and self._probed_s + PROBING_S < ONLY_ROUTE_PROBING_S:
            self._probed_s += PROBING_S
            self._best, self._give_up_at = None, now + PROBING_S
            return
        self.failure = (
            "the direct path has stopped working"
            if self._was_up
            else "no address of the peer responds: a firewall, or a NAT with random ports?"
        )
        self.close()

    def _send_requests(self, now: float) -> None:
        number = (self._request[0] + 1) & 0xFFFF
        self._request, self._request_at = (number, now), now + RETRY_S
        if self.state is State.UP:
            wait_s = SILENT_S if self._echoes is LinkState.UNKNOWN else UNANSWERED_S
            self._give_up_at = min(self._give_up_at, now + wait_s)
            self._send(Kind.REQUEST, number, self.remote)
            return
        punches = now < self._punch_until
        if punches:
            self._request_at = min(self._request_at, self._punch_until)
        for each in self._is_own.keys() | {self.remote} - {NOWHERE}:
            ttl = PUNCH_TTL if punches and each != self.remote else 0
            self._send(Kind.REQUEST, number, each, ttl)

    def _send(self, kind: Kind, value: int, to: Endpoint, ttl: int = 0) -> None:
        flags = self.flags | Flag.ECHO | (Flag.USE if to == self.remote else 0)
        self._out.append(Outgoing(Message(kind, flags, value), to, ttl))
