"""The state machine for the sleeve (UDP) side of one mesh connection. Sans-IO.

    waiting ──a heartbeat arrives──▶ pending ──our heartbeat is acknowledged──▶ established
       │                                │                                          │
       └───60 s without a heartbeat or echo response, or the key is refused────────┴──▶ failed

The end that dialled the TCP connection knows the neighbour's UDP address, and begins as pending.
The end that accepted the connection waits, and learns the address from the first heartbeat.

Until the neighbour has acknowledged one of our heartbeats over TCP, we send *fast* heartbeats:
every half second, and at first more often. After that we send a *slow* heartbeat every ten seconds.
A received heartbeat counts only if it has the connection's UID. We acknowledge the first one. If
the neighbour keeps sending fast heartbeats, it has missed the acknowledgement, and we repeat it.

A probe of the current MTU accompanies each slow heartbeat. Its acknowledgement over TCP also gives
the round-trip time. A *fragmentation test*, a very long frame without DF, checks from time to time
whether the underlay passes IP fragments. While no long frames are sent, the probe and the
repetitions of this test are postponed, as RFC 8899 allows.

The connection stays open as long as heartbeats or echo responses arrive. Echoes
(:mod:`weftnet.router.liveness`) take a broken connection out of the routes long before it fails
here, unless the neighbour does not support them.

While a TCP stream replaces UDP (:mod:`weftnet.router.connections.streams`), the connection needs
no UDP address, and sends no MTU or fragmentation tests.

The caller passes in each event with the current time, carries out the actions that
:meth:`Forwarder.take_actions` returns, and calls :meth:`Forwarder.timeout` at the deadline.

Ref: docs/protocol/sleeve.md#special-frames, docs/protocol/sleeve.md#life-of-a-connection,
docs/protocol/sleeve.md#mtu-of-a-path.
"""

from __future__ import annotations

import enum
import math
import statistics
from collections import deque
from collections.abc import Callable
from typing import Final

import msgspec

from weftnet.base.backoff import Backoff
from weftnet.base.timer_scale import scaled
from weftnet.base.timers import last_tick
from weftnet.contract.overlays import FRAGMENTS_ACK, HEARTBEAT_ACK, MTU_ACK
from weftnet.contract.status import OVER_TCP
from weftnet.native import lib
from weftnet.options.common import DEFAULT_PORT
from weftnet.router.connections.path_mtu import PACKET_MAX, PathMtu, too_small

FAST_HEARTBEAT_S: Final = 0.5
#: The first heartbeat is repeated this soon, because it often arrives before the neighbour's router
#: knows the connection.
FIRST_RETRY_S: Final = FAST_HEARTBEAT_S / 8
SLOW_HEARTBEAT_S: Final = scaled(10.0)
#: Slow heartbeats are sent on multiples of this interval, so that many connections share a wake-up.
TICK_S: Final = SLOW_HEARTBEAT_S / 5
TIMEOUT_S: Final = scaled(60.0)
#: We repeat our acknowledgement after receiving this many fast heartbeats in a row.
FAST_HEARTBEATS_UNACKED: Final = 4
#: Minimum interval between two such acknowledgements. The previous one may still be in flight.
ACK_AGAIN_S: Final = 3.0
#: Time from an acknowledged fragmentation test to the next test.
FRAG_TEST_S: Final = 300.0
#: Time from a lost fragmentation test to the next test. It doubles with each further loss.
FRAG_AGAIN_S: Final = 1.0
#: Minimum wait for the first acknowledgement of an MTU test. A peer that has just joined responds
#: slowly, because it sets up the connections to all its neighbours at once.
FIRST_MTU_ACK_S: Final = 0.5
#: Maximum number of one neighbour's tests that we acknowledge per second.
ACKS_PER_S: Final = 50
#: Status reports a connection as degraded after this long without a heartbeat.
SILENT_S: Final = 2.5 * SLOW_HEARTBEAT_S
#: Status reports a connection as degraded if an acknowledgement is missing for this long.
ACK_WAIT_S: Final = 5.0
_RTT_SAMPLES: Final = 7


class State(enum.Enum):
    """The state of a connection's sleeve side. See the diagram at the top of this module."""

    WAITING = "waiting"
    PENDING = "pending"
    ESTABLISHED = "established"
    FAILED = "failed"


class SendSpecial(msgspec.Struct, frozen=True):
    """Request to send a special frame of ``length`` bytes. Only a heartbeat has a ``uid``."""

    length: int
    df: bool
    uid: int | None = None


class SendControl(msgspec.Struct, frozen=True):
    """Request to send a control message to the neighbour over TCP."""

    kind: int
    data: bytes = b""


class SetAddress(msgspec.Struct, frozen=True):
    """Request to send the neighbour's datagrams to this address."""

    addr: str
    port: int


class SetMtu(msgspec.Struct, frozen=True):
    """Request to use this overlay MTU. ``stack_frag`` says that IP fragments cross the underlay."""

    mtu: int
    stack_frag: bool


class ReadKernelMtu(msgspec.Struct, frozen=True):
    """Request to read the kernel's path MTU and pass it to :meth:`Forwarder.handle_kernel_mtu`."""


class Established(msgspec.Struct, frozen=True):
    """Event: the neighbour has acknowledged a heartbeat."""


class Failed(msgspec.Struct, frozen=True):
    """Event: datagrams do not get through on this connection."""

    reason: str


Action = SendSpecial | SendControl | SetAddress | SetMtu | ReadKernelMtu | Established | Failed


class Forwarder:
    """The state machine of one connection. ``addr`` is "" while the UDP address is unknown.

    Args:
        established: an earlier router process had established the connection.
        acked: an earlier router process had acknowledged one of the neighbour's heartbeats.
        own_port: the UDP port to which the neighbour sends.
        unreached_before: the previous connection to this neighbour never worked over UDP.
            :meth:`degraded` then reports a problem at once.
        tick_origin: the time from which the multiples of :data:`TICK_S` are counted.
        take_long: returns whether long frames were sent since it was last called.
        quiet_s: returns the time since the neighbour's last echo response.
    """

    def __init__(
        self,
        uid: int,
        overhead: int,
        now: float,
        *,
        addr: str = "",
        port: int = 0,
        established: bool = False,
        acked: bool = False,
        own_port: int = DEFAULT_PORT,
        unreached_before: bool = False,
        tick_origin: float = 0.0,
        take_long: Callable[[], bool] = lambda: True,
        quiet_s: Callable[[], float] = lambda: math.inf,
    ) -> None:
        self.uid = uid
        self.addr, self.port = addr, port
        self.acked = acked
        self._acked_at = now
        self._fast_heartbeats = 0
        self.stack_frag = False
        self.path = PathMtu(overhead, FIRST_MTU_ACK_S)
        self.on_stream = False
        self._received_on_stream = False
        #: UDP is known to be blocked. We then send slow heartbeats only, and never time out.
        self.standby = False
        self.received_at: float | None = None
        self.state = State.PENDING if addr else State.WAITING
        self._own_port = own_port
        self._tick_origin = tick_origin
        self._take_long = take_long
        self._quiet_s = quiet_s
        #: No long frames were sent recently, so the MTU probe and fragmentation test are postponed.
        self._is_unused = False
        self._is_frag_test_waiting = False
        self._began_at = now - ACK_WAIT_S if unreached_before else now
        self._expires_at = now + TIMEOUT_S
        self._heartbeat_at: float | None = now if addr else None
        self._frag_test_at: float | None = None
        self._frag_backoff = Backoff(FRAG_AGAIN_S, FRAG_TEST_S)
        self._frag_silent_since: float | None = None
        self._probed: tuple[int, float | None] | None = None
        self._rtts: deque[float] = deque(maxlen=_RTT_SAMPLES)
        self._acks = (now, 0)
        self._actions: list[Action] = [SetMtu(self.path.mtu, False)]
        if addr and established:
            self._send_heartbeat_frame()
            self._establish(now)

    # --- results ---------------------------------------------------------------------------------

    def take_actions(self) -> list[Action]:
        """Return the actions that were requested since the last call, in order."""
        actions, self._actions = self._actions, []
        return actions

    @property
    def deadline(self) -> float | None:
        """The time at which :meth:`timeout` must be called next; None after a failure."""
        if self.state is State.FAILED:
            return None
        others = (
            self._heartbeat_at,
            self._frag_test_at,
            None if self.on_stream else self.path.deadline,
        )
        return min((at for at in others if at is not None), default=self._expires_at)

    @property
    def mtu(self) -> int:
        """The overlay MTU in use. On a TCP stream it is limited only by the longest datagram."""
        return PACKET_MAX - self.path.overhead if self.on_stream else self.path.mtu

    @property
    def rtt_s(self) -> float:
        """The median round-trip time of the last probes in seconds; 0 before the first probe."""
        return statistics.median(self._rtts) if self._rtts else 0.0

    def degraded(self, now: float) -> str:
        """Describe the connection's current problem for status; return "" if there is none."""
        received_ago_s = None if self.received_at is None else now - self.received_at
        if self.state is State.FAILED:
            return "datagrams do not get through"
        # Blame UDP only once a heartbeat came over the stream. A hung router is silent on both.
        if self.on_stream and self._received_on_stream:
            return f"{OVER_TCP}: is UDP port {self.port or self._own_port} blocked?"
        if self.state is not State.ESTABLISHED:
            if now - self._began_at < ACK_WAIT_S:
                return ""
            if received_ago_s is None:
                return f"no heartbeat received: is UDP port {self._own_port} blocked?"
            return f"heartbeats are not acknowledged: is UDP port {self.port} blocked one way?"
        if received_ago_s is None and now - self._began_at > SILENT_S:
            # The neighbour receives our heartbeats, but its side of the connection stays pending.
            return f"no heartbeat received: is UDP port {self._own_port} blocked one way?"
        if received_ago_s is not None and min(received_ago_s, self._quiet_s()) > SILENT_S:
            return f"no heartbeat for {received_ago_s:.0f} s"
        if reason := too_small(self.path.kernel_bytes, self.path.overhead):
            return reason
        if self.path.searching:
            return "searching for the path MTU"
        if self.path.below_kernel_mtu:
            return f"MTU black hole: the path silently drops packets above {self.path.mtu}"
        since = self._frag_silent_since
        if since is not None and now - since > ACK_WAIT_S:
            return "IP fragments do not get through"
        return ""

    # --- from the neighbour's datagrams ----------------------------------------------------------

    def heartbeat(self, uid: int, addr: str, port: int, now: float) -> bool:
        """Handle a received heartbeat. ``addr`` is "" if it came over the TCP stream.

        Returns False if the heartbeat is ignored: it has another UID, or the connection has failed.
        """
        if uid != self.uid or self.state is State.FAILED:
            return False
        fast = self.received_at is not None and now - self.received_at < 2 * FAST_HEARTBEAT_S
        self._fast_heartbeats = self._fast_heartbeats + 1 if fast else 0
        self.received_at = now
        self._received_on_stream |= not addr
        self._expires_at = now + TIMEOUT_S
        if addr and (addr, port) != (self.addr, self.port):
            self.addr, self.port = addr, port
            self._actions.append(SetAddress(addr, port))
            if self.state is State.WAITING:
                self.state = State.PENDING
                self._send_heartbeat(now)
        unacked = (
            self._fast_heartbeats >= FAST_HEARTBEATS_UNACKED and now >= self._acked_at + ACK_AGAIN_S
        )
        if not self.acked or unacked:
            self.acked = True
            self._acked_at = now
            self._actions.append(SendControl(HEARTBEAT_ACK))
        return True

    def frag_test(self, all_zero: bool, now: float) -> None:
        """Acknowledge a fragmentation test if it was reassembled intact, with all bytes zero."""
        if all_zero and self._may_ack(now):
            self._actions.append(SendControl(FRAGMENTS_ACK))

    def mtu_test(self, frame_len: int, now: float) -> None:
        """Acknowledge an MTU test or probe of ``frame_len`` bytes."""
        size = frame_len - lib.WN_ETH_LEN
        if 0 <= size <= 0xFFFF and self._may_ack(now):
            self._actions.append(SendControl(MTU_ACK, size.to_bytes(2, "big")))

    # --- from the neighbour over TCP -------------------------------------------------------------

    def control(self, kind: int, data: bytes, now: float) -> None:
        """Handle a control message; ignore an invalid or unexpected one."""
        if self.state is State.FAILED:
            return
        if kind == HEARTBEAT_ACK:
            if self.state is not State.WAITING:  # While waiting, we have sent no heartbeat yet.
                self._establish(now)
        elif kind == FRAGMENTS_ACK:
            if not self.stack_frag and self._frag_silent_since is not None:
                self.stack_frag = True
                self._frag_silent_since = None
                self._frag_test_at, self._is_frag_test_waiting = now + FRAG_TEST_S, False
                self._set_mtu()
        elif kind == MTU_ACK and len(data) >= 2:
            size = int.from_bytes(data[:2], "big")
            self._measure(size, now)
            self._sync_path(self.path.handle_ack(size, now), now)

    # --- from the kernel -------------------------------------------------------------------------

    def handle_kernel_mtu(self, kernel_bytes: int, now: float) -> None:
        """Handle a reading of the kernel's path MTU, made on request or after EMSGSIZE."""
        if self.addr and not self.on_stream:
            self._sync_path(self.path.handle_kernel_mtu(kernel_bytes, now), now)

    def announce(self) -> None:
        """Send an extra heartbeat now, from which the neighbour learns our new address."""
        if self.addr and self.state is not State.FAILED:
            self._send_heartbeat_frame()

    def reprobe(self, now: float, *, test: bool) -> None:
        """Read the kernel's path MTU now. With ``test``, also probe the MTU in use."""
        if self.state is not State.ESTABLISHED or self.on_stream:
            return
        self._actions.append(ReadKernelMtu())
        if test:
            self.path.probe(now)
            self._sync_path(False, now)

    def follow_use(self, now: float) -> None:
        """Send the postponed MTU probe and fragmentation test, if long frames are in use now."""
        if self._is_unused:
            self._probe_if_used(now)
            self._sync_path(False, now)

    def set_standby(self, now: float, *, on: bool) -> None:
        """Enter or leave standby. This restarts the time-out, to leave time to open a stream."""
        if on != self.standby:
            self.standby, self._expires_at = on, now + TIMEOUT_S

    def use_stream(self, now: float, *, on: bool) -> None:
        """Record that datagrams use a TCP stream from now on (``on``), or UDP again."""
        self.on_stream, self.stack_frag, self._received_on_stream = on, False, False
        self._frag_test_at = self._frag_silent_since = None
        self._is_unused = self._is_frag_test_waiting = False
        self._set_mtu()
        if on and self.state is State.WAITING:
            self.state = State.PENDING
        if on and self.state is not State.FAILED:
            self._send_heartbeat(now)
        elif self.state is State.ESTABLISHED and self.addr:
            self._actions.append(ReadKernelMtu())
            self._test_fragments(now)

    # --- time ------------------------------------------------------------------------------------

    def fail(self, reason: str) -> None:
        """Put the connection into the failed state, and report the reason once."""
        if self.state is not State.FAILED:
            self.state = State.FAILED
            self._actions.append(Failed(reason))

    def timeout(self, now: float) -> None:
        """Send the heartbeats and tests that are due, or fail after a minute of silence."""
        if self.state is State.FAILED:
            return
        if self.standby:
            self._expires_at = now + TIMEOUT_S
        # A lossy link may lose all six heartbeats, so an echo response extends the time-out too.
        if now >= self._expires_at:
            self._expires_at = max(self._expires_at, now - self._quiet_s() + TIMEOUT_S)
        if now >= self._expires_at:
            self.fail(f"no heartbeat for {TIMEOUT_S:.0f} s")
            return
        if self._heartbeat_at is not None and now >= self._heartbeat_at:
            self._send_heartbeat(now)
        if self._frag_test_at is not None and now >= self._frag_test_at:
            if self._is_unused:
                self._frag_test_at, self._is_frag_test_waiting = None, True
                self._distrust_fragments()
            else:
                self._test_fragments(now)
        if not self.on_stream:
            self._sync_path(self.path.timeout(now), now)

    # --- inside ----------------------------------------------------------------------------------

    def _establish(self, now: float) -> None:
        if self.state is not State.ESTABLISHED:
            self.state = State.ESTABLISHED
            self._actions.append(Established())
        self._heartbeat_at = self._next_slow_heartbeat(now)
        if self.on_stream:
            return
        self._test_fragments(now)
        # This frame exceeds most path MTUs. The kernel then refuses it, and we read the path MTU.
        self._actions.append(SendSpecial(lib.WN_PMTU_PROBE_LEN, df=True))

    def _send_heartbeat(self, now: float) -> None:
        self._send_heartbeat_frame()
        is_established = self.state is State.ESTABLISHED
        if is_established or (self.standby and not self.on_stream):
            self._heartbeat_at = self._next_slow_heartbeat(now)
        else:
            # Wait for as long as the connection has existed, which doubles the interval each time.
            age_s = now - self._began_at
            self._heartbeat_at = now + min(max(age_s, FIRST_RETRY_S), FAST_HEARTBEAT_S)
        if is_established and self.addr and not self.on_stream:
            self._actions.append(ReadKernelMtu())
            self._probe_if_used(now)

    def _probe_if_used(self, now: float) -> None:
        self._is_unused = not self._take_long()
        if self._is_unused or self.state is State.FAILED:
            return
        self.path.probe(now)
        if self._is_frag_test_waiting:
            self._test_fragments(now)

    def _next_slow_heartbeat(self, now: float) -> float:
        return last_tick(now + SLOW_HEARTBEAT_S, TICK_S, self._tick_origin)

    def _send_heartbeat_frame(self) -> None:
        self._actions.append(SendSpecial(lib.WN_HEARTBEAT_LEN, df=True, uid=self.uid))

    def _test_fragments(self, now: float) -> None:
        # The test has dozens of fragments and is easily lost, so only repeated losses count.
        if self._frag_silent_since is None:
            self._frag_silent_since = now
            self._frag_backoff.reset()
        self._frag_test_at = now + self._frag_backoff.next_delay()
        self._is_frag_test_waiting = False
        self._distrust_fragments()
        self._actions.append(SendSpecial(lib.WN_FRAG_TEST_LEN, df=False))

    def _distrust_fragments(self) -> None:
        if self.stack_frag:
            self.stack_frag = False
            self._set_mtu()

    def _sync_path(self, changed: bool, now: float) -> None:
        """Turn the results of path MTU discovery into actions. ``changed``: the MTU is new."""
        if changed:
            self._set_mtu()
            if self.stack_frag and self.path.below_kernel_mtu:
                # The kernel fragments by its own, larger path MTU, so its fragments are lost too.
                self._test_fragments(now)
        sizes = list(self.path.take_tests())
        if sizes:  # Time only the first test. A second one is the small test that accompanies it.
            again = self._probed is not None and self._probed[0] == sizes[0]
            self._probed = (sizes[0], None if again else now)
        for size in sizes:
            length = _test_length(size)
            if length is not None:
                self._actions.append(SendSpecial(length, df=True))

    def _measure(self, size: int, now: float) -> None:
        """Record a test's round-trip time, unless the test was repeated (Karn's algorithm)."""
        if self._probed is not None and self._probed[0] == size:
            if self._probed[1] is not None:
                self._rtts.append(now - self._probed[1])
            self._probed = None

    def _set_mtu(self) -> None:
        self._actions.append(SetMtu(self.mtu, self.stack_frag))

    def _may_ack(self, now: float) -> bool:
        second, count = self._acks
        if now - second >= 1:
            second, count = now, 0
        self._acks = (second, count + 1)
        return self.state is not State.FAILED and count < ACKS_PER_S


def _test_length(size: int) -> int | None:
    """Return the length of the frame that tests an overlay MTU; None if no frame can test it.

    The receiver tells special frames apart by their length. So an MTU test must not have the length
    of a heartbeat or of a fragmentation test.
    """
    length = size + lib.WN_ETH_LEN
    if length > lib.WN_FRAME_MAX or length in (lib.WN_HEARTBEAT_LEN, lib.WN_FRAG_TEST_LEN):
        return None
    return length
