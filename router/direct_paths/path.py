"""The state machine of one direct path: hole punching, address choice, liveness and MTU. Sans-IO.

    probing ──both use an address──▶ up ──idle, or the peer closes it──▶ closed
       │ ▲                           │                                    ▲
       │ └─────────no response───────┘                                    │
       └──────────────────────────no address works────────────────────────┘

The control processes of both peers have already exchanged an *offer* and an *answer*. These list
the *candidates*, the addresses at which each peer may be reachable. Both ends now send requests to
all candidates. The offerer chooses one of the addresses that respond, and the answerer follows that
choice, as in ICE (RFC 8445). An end sends frames only when a response has confirmed that the peer
accepts them, and when the MTU is known. Until then frames are relayed, so none is lost.

Echoes (:mod:`weftnet.router.liveness`) decide whether a path that is up still works. If the peer
does not support echoes, this module's requests are used for that instead.

The caller passes in each event with the current time, applies :attr:`Path.status`, sends what
:meth:`Path.take_messages` returns, and calls :meth:`Path.timeout` at the deadline.

Ref: docs/protocol/paths.md#messages, docs/protocol/paths.md#life-of-a-path.
"""

from __future__ import annotations

import enum
import math
import struct
from collections.abc import Callable, Iterable
from ipaddress import ip_address
from typing import Final, NamedTuple

from weftnet.base.timer_scale import scaled
from weftnet.contract.ipc import PathCandidate
from weftnet.contract.overlays import LinkState
from weftnet.native import lib
from weftnet.native.paths import Use
from weftnet.router.connections.path_mtu import PathMtu

#: A message: the 14 zeros of every special frame, then UID, kind, flags and value.
_FRAME: Final = struct.Struct("!14xQBBH")
FRAME_LEN: Final = _FRAME.size

#: The TTL of the first requests. They open a mapping in our own NAT, and expire just beyond it.
#: They must not reach the peer's NAT before the peer has sent its own requests. A NAT that accepts
#: unsolicited datagrams would give the port to our requests, and map the peer to another port.
PUNCH_TTL: Final = 2
#: The time for which requests have that TTL. The answerer needs longer, because the offerer begins
#: only when the answer has reached it.
OFFERER_PUNCH_S: Final = 0.05
ANSWERER_PUNCH_S: Final = 1.0
#: Interval at which a request without a response is repeated.
RETRY_S: Final = 0.2
#: Probing fails after this long.
PROBING_S: Final = 5.0
#: Probing fails after this long if the path is the only route to its peer, so that no new offer
#: could reach the peer. A mesh connection survives an outage of the same length.
ONLY_ROUTE_PROBING_S: Final = 60.0
#: After the first response, the offerer waits this long for a response from a better address.
CHOICE_S: Final = 0.25
#: Interval between requests on a path without echoes, while we send frames and receive none.
REPROBE_S: Final = 1.0
#: Interval between requests on a path that works.
HEARTBEAT_S: Final = scaled(10.0)
#: Without echoes, frames are relayed again when a request has had no response for this long.
SILENT_S: Final = 1.25
#: With echoes, this longer time-out replaces SILENT_S. It is still needed, because echoes may
#: return although the peer has replaced the path, or although only the peer's kernel still runs.
UNANSWERED_S: Final = 10.0
#: A path closes after this long without frames.
IDLE_S: Final = scaled(120.0)
CANDIDATES_MAX: Final = 16

Endpoint = tuple[str, int]
NOWHERE: Final[Endpoint] = ("", 0)


class Kind(enum.IntEnum):
    """The kinds of messages. A response has its request's value. An MTU ack has the tested MTU."""

    REQUEST = 1
    RESPONSE = 2
    MTU_TEST = 3
    MTU_ACK = 4
    CLOSE = 5


class Flag(enum.IntFlag):
    """The flags by which the sender of a message describes its end of the path."""

    #: The sender accepts frames from the address to which it sends the message.
    USE = 1
    #: The sender's kernel could forward the frames by VXLAN.
    VXLAN = 2
    #: VXLAN heartbeats arrive at the sender.
    HEARD = 4
    #: The sender answers echo requests.
    ECHO = 8


class Message(NamedTuple):
    """A message without its UID. Only an MTU test is longer than FRAME_LEN."""

    kind: int
    flags: int = 0
    value: int = 0
    length: int = FRAME_LEN

    @classmethod
    def of_body(cls, body: int, length: int) -> Message:
        """Decode a message from ``body``, the four bytes that follow the UID in its frame."""
        return cls(body >> 24, body >> 16 & 0xFF, body & 0xFFFF, length)

    def encode(self, uid: int) -> bytes:
        """Return the special frame that contains this message."""
        return _FRAME.pack(uid, self.kind, self.flags, self.value).ljust(self.length, b"\0")


class State(enum.Enum):
    """The state of a path. See the diagram at the top of this module."""

    PROBING = enum.auto()
    UP = enum.auto()
    CLOSED = enum.auto()


class Outgoing(NamedTuple):
    """A message to send. A ``ttl`` of 0 means the socket's default TTL."""

    message: Message
    to: Endpoint
    ttl: int = 0


class Status(NamedTuple):
    """The peer's address, the overlay MTU, and whether frames may use the path."""

    remote: Endpoint = NOWHERE
    mtu: int = 0
    usable: bool = False


class Path:
    """One end of a direct path. ``outbound`` says that this end made the offer.

    ``measure`` returns the kernel's path MTU to an address, and the overhead of a datagram to it.
    In a handover, ``resumed`` is the path's status in the predecessor, and the path begins as up.
    """

    def __init__(
        self,
        candidates: Iterable[PathCandidate],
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
        #: Why a closed path has failed; "" if it was closed because it was no longer needed.
        self.failure = ""
        #: True while no new offer could reach the peer. The path then stays open even when idle.
        self.is_only_route = False
        #: The VXLAN flags of our messages, and the flags of the peer's last message.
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
            self._request_at = now  # Send a request at once, so that the peer learns our flags.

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
        """The settings that the path's forwarder in the data path must have."""
        return Status(self.remote, self.mtu.mtu, self.state is State.UP and self._has_mtu)

    @property
    def has_echoes(self) -> bool:
        """True if the path has been up and the peer supports echoes, so echoes should watch it."""
        return self._was_up and bool(self.peer_flags & Flag.ECHO)

    @property
    def is_translated(self) -> bool:
        """True if the peer's datagrams come through a NAT."""
        return not self._is_own.get(self.remote)

    @property
    def deadline(self) -> float:
        """The time at which :meth:`timeout` must be called next."""
        times = (self._request_at, self._give_up_at, self._choose_at, self._used_at + IDLE_S)
        return min(*times, math.inf if self.mtu.deadline is None else self.mtu.deadline)

    # --- events ----------------------------------------------------------------------------------

    def receive(self, message: Message, source: Endpoint, now: float) -> None:
        """Handle a message that has the path's UID. Ignore a message of an unknown kind."""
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
        """Record that frames were sent or received on the path."""
        self._used_at = now
        self._large |= use.large
        is_unproven = not use.received and self._echoes is LinkState.UNKNOWN
        if self.state is State.UP and is_unproven and self._give_up_at == math.inf:
            self._request_at = min(self._request_at, self._confirmed_at + REPROBE_S)

    def handle_echoes(self, state: LinkState, now: float) -> None:
        """Handle the link state from echoes. A silent path probes all addresses again."""
        before, self._echoes = self._echoes, state
        if state is LinkState.SILENT and before is not state and self.state is State.UP:
            self._give_up(now)

    def set_flags(self, flags: int, now: float) -> None:
        """Set the VXLAN flags of our messages, and notify the peer if they have changed."""
        if flags != self.flags and self.state is State.UP:
            self._request_at = now
        self.flags = flags

    def announce(self, now: float) -> None:
        """Send an extra request now, from which the peer learns our new address."""
        self._request_at = now
        self.read_kernel_mtu(now)

    def read_kernel_mtu(self, now: float) -> None:
        """Re-read the kernel's path MTU, and pass it to the path's MTU discovery."""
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
        """Return a sort key: private before public addresses, then a host's before a NAT's."""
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
