"""The VXLAN side of one mesh connection: heartbeats and their acknowledgements. Sans-IO.

    trying ──heartbeats both ways──▶ up ──silence──▶ on hold ──a heartbeat──▶ up

A link runs next to the connection's sleeve side (:mod:`weftnet.router.connections.forwarder`) and
only decides whether the kernel may forward frames. While the link is not up, all frames go over the
sleeve.

A heartbeat is as long as the longest packet, so a path with too low an MTU never comes up. Each end
acknowledges over TCP the first heartbeat that arrives. An end without any heartbeat yet sends two a
second and gets a reply at once, so that a restarted router is back within a second. An end whose
neighbour falls silent notifies the neighbour, since the path may be blocked in one direction only.
Weave Net routers ignore that message.

Lost heartbeats alone prove no narrow path. So an end that has missed two asks for more, by fast
ones of its own. Weave Net does not reply to these, and may miss three (MAX_PROBES of RFC 8899).
While both ends have no frames, a link that is up needs no heartbeats, and its time-out stands
still.

These timers notice the silence of a peer without echoes, and the loss of long packets. Any other
fault is found much sooner by echoes (:mod:`weftnet.router.liveness`), which watch a link once it
has been up.

Source of truth: docs/protocol/sleeve.md#vxlan-heartbeats.
"""

from __future__ import annotations

import enum
import math
from typing import Final

import msgspec

from weftnet.base.timer_scale import scaled
from weftnet.base.timers import last_tick
from weftnet.contract.overlays import FAST_ACK, FAST_SILENCE
from weftnet.router.connections.forwarder import TICK_S
from weftnet.router.liveness import LinkStatus

FAST_HEARTBEAT_S: Final = 0.5
SLOW_HEARTBEAT_S: Final = scaled(10.0)
#: After this long without a reply heartbeats slow down: a firewall may block the port.
SLOW_DOWN_AFTER_S: Final = scaled(60.0)
#: Silence after which the link is on hold: two and a half slow heartbeats.
SILENT_S: Final = scaled(25.0)
#: For this last part of the silence the neighbour is probed.
OVERDUE_S: Final = scaled(4.0)
#: The interval of heartbeats on an idle link that has been down for SLOW_DOWN_AFTER_S.
IDLE_HEARTBEAT_S: Final = scaled(120.0)

#: A neighbour still sending fast heartbeats has missed the acknowledgement: repeat it after this.
ACK_AGAIN_S: Final = 3.0
#: Time for a probed neighbour's reply: it comes with the second of our fast heartbeats.
PROBE_S: Final = 3.0

_ETH_LEN: Final = 14


class FastState(enum.Enum):
    """State of a VXLAN link, as in the diagram above."""

    TRYING = "trying"
    UP = "up"
    ON_HOLD = "on hold"


class SendHeartbeat(msgspec.Struct, frozen=True):
    """Request to send a heartbeat over VXLAN."""


class SendMessage(msgspec.Struct, frozen=True):
    """Request to send the neighbour :data:`FAST_ACK` or :data:`FAST_SILENCE` over TCP."""

    kind: int


FastAction = SendHeartbeat | SendMessage


class FastLink:
    """VXLAN side of one connection. ``heard_us``: the neighbour has acknowledged a heartbeat.

    ``replies``: it replies to fast heartbeats, as Weave Net does not.
    """

    def __init__(
        self, uid: int, now: float, *, heard_us: bool = False, replies: bool = True
    ) -> None:
        self.uid = uid
        self.state = FastState.TRYING
        #: Longest IP packet that the neighbour's end takes; 0 before its first heartbeat.
        self.mtu = 0
        self._heard_us = heard_us
        self._replies = replies
        self._silent_s = SILENT_S if replies else SILENT_S + SLOW_HEARTBEAT_S
        self._down_since = self._sent_at = now
        self._is_idle = False
        #: The time left to the silence while the link is up and idle.
        self._remaining_s = 0.0
        self._heard_at: float | None = None
        self._silent_at = now
        self._probing = False
        self._acked_at: float | None = None
        self._heartbeat_at = self._reply_from = now
        self._actions: list[FastAction] = []

    def reason(self, now: float, *, echoes: LinkStatus | None = None, cause: str = "") -> str:
        """Return why frames must not take the link; "" if they may.

        ``echoes`` has their verdict. ``cause`` is a known fault of this host, which follows
        whichever symptom has shown first.
        """
        if self.state is not FastState.UP:
            symptom = self._symptom(now)
        elif echoes is None or not echoes.state.is_given_up:
            return ""
        else:
            symptom = "VXLAN loses many packets" if echoes.is_left else "VXLAN echoes have stopped"
        return f"{symptom}; {cause}" if cause else symptom

    def _symptom(self, now: float) -> str:
        if self.state is FastState.ON_HOLD and self._heard_us:
            return "VXLAN heartbeats have stopped"
        if self.state is FastState.TRYING and now - self._down_since < SLOW_HEARTBEAT_S:
            return "waiting for the first VXLAN heartbeats"
        if self._heard_at is None:
            return "no VXLAN heartbeat received"
        return "the peer receives no VXLAN heartbeats"

    @property
    def deadline(self) -> float:
        """Time at which :meth:`timeout` has something to do."""
        if self.state is FastState.UP:
            return min(self._heartbeat_at, self._silent_at, self._probe_at)
        return self._heartbeat_at

    @property
    def _probe_at(self) -> float:
        return self._silent_at - OVERDUE_S if self._replies and not self._probing else math.inf

    def take_actions(self) -> list[FastAction]:
        """Return the actions since the last call, in order."""
        actions, self._actions = self._actions, []
        return actions

    def heartbeat(self, uid: int, frame_len: int, now: float) -> bool:
        """Handle a received heartbeat; return False if it belongs to another connection."""
        if uid != self.uid:
            return False
        fast = self._heard_at is not None and now - self._heard_at < 2 * FAST_HEARTBEAT_S
        self._heard_at, self._silent_at, self._probing = now, now + self._silent_s, False
        self.mtu = frame_len - _ETH_LEN
        again = self.state is FastState.ON_HOLD or (
            fast and self._acked_at is not None and now - self._acked_at >= ACK_AGAIN_S
        )
        if self._acked_at is None or again:
            self._acked_at = now
            self._actions.append(SendMessage(FAST_ACK))
        if fast and self.state is not FastState.TRYING and now >= self._reply_from:
            # a reply looks like a fast heartbeat, so two ends would reply to each other for ever
            self._reply_from = now + 2 * FAST_HEARTBEAT_S
            self._send_heartbeat(now)  # the neighbour has restarted and waits for a heartbeat
        elif self._is_idle and now >= self._sent_at + SLOW_HEARTBEAT_S / 2:
            self._send_heartbeat(now)  # the neighbour's end may be down, and get no other
        self._update_state(now)
        return True

    def set_idle(self, is_idle: bool, now: float) -> None:
        """Record whether both ends have said that they have no frames."""
        self._is_idle = is_idle
        self._update_state(now)

    def probe(self, now: float) -> None:
        """Demand a heartbeat soon, since the path may be blocked; not for Weave Net."""
        if self.state is FastState.UP:
            self._run_clock(now, runs=True)
            self._silent_at = min(self._silent_at, now + PROBE_S)
            self._probing = True
            self._send_heartbeat(now)

    def set_acknowledged(self, heard_us: bool, now: float) -> None:
        """Record whether the neighbour receives our heartbeats."""
        self._heard_us = heard_us
        self._update_state(now)

    def timeout(self, now: float) -> None:
        """Update the state and send a heartbeat if one is due."""
        self._update_state(now)
        if self.state is FastState.UP and now >= self._probe_at:
            self._probing, self._heartbeat_at = True, now
        if now < self._heartbeat_at:
            return
        if self._needs_heartbeat(now):
            self._send_heartbeat(now)
        else:
            self._heartbeat_at = last_tick(now + SLOW_HEARTBEAT_S, TICK_S)

    def _needs_heartbeat(self, now: float) -> bool:
        if self.state is FastState.UP:
            return self._silent_at < math.inf
        is_hopeless = self._is_idle and now >= self._down_since + SLOW_DOWN_AFTER_S
        return not is_hopeless or now >= self._sent_at + IDLE_HEARTBEAT_S

    def _run_clock(self, now: float, *, runs: bool) -> None:
        """Stop the time to the silence, or let it go on."""
        if runs and self._silent_at == math.inf:
            self._silent_at = now + self._remaining_s
        elif not runs and self._silent_at < math.inf:
            self._remaining_s, self._silent_at = self._silent_at - now, math.inf

    def _update_state(self, now: float) -> None:
        silent = self._heard_at is None or now >= self._silent_at
        if self._heard_us and not silent:
            self.state = FastState.UP
        elif self.state is FastState.UP:
            self.state, self._probing, self._down_since = FastState.ON_HOLD, False, now
            if silent:
                self._actions.append(SendMessage(FAST_SILENCE))
        rests = self.state is FastState.UP and self._is_idle and not self._probing
        self._run_clock(now, runs=not rests)

    def _send_heartbeat(self, now: float) -> None:
        fast = self.state is FastState.TRYING and now < self._down_since + SLOW_DOWN_AFTER_S
        if fast or self._probing:
            self._heartbeat_at = now + FAST_HEARTBEAT_S
        else:
            self._heartbeat_at = last_tick(now + SLOW_HEARTBEAT_S, TICK_S)
        self._sent_at = now
        self._actions.append(SendHeartbeat())
