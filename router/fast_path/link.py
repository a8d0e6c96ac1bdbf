"""The state machine for the VXLAN side of one connection or direct path. Sans-IO.

    trying ──heartbeats both ways──▶ up ──silence──▶ on hold ──a heartbeat──▶ up

This *link* runs beside the connection's sleeve side (:mod:`weftnet.router.connections.forwarder`).
It only decides whether the kernel may forward frames. While the link is not up, all frames go over
the sleeve.

A VXLAN heartbeat is as long as the longest packet, so the link stays down if the path MTU is lower.
Each end acknowledges the first heartbeat over TCP. While a link is trying, it sends *fast*
heartbeats, two per second. The neighbour replies to them at once, so the links of a restarted
router are up again within a second. When heartbeats stop arriving, we notify the neighbour, because
the path may be blocked in one direction only. Weave Net routers ignore that message.

A few lost heartbeats do not prove that the path drops long packets. So after missing two, we probe
the neighbour with fast heartbeats, which request a reply. Weave Net does not reply to them, so we
wait until a third heartbeat is missing instead (MAX_PROBES of RFC 8899). While neither end has
frames to send, a link that is up needs no heartbeats, and its time-out is paused.

These timers detect only two faults: the silence of a peer that does not support echoes, and the
loss of long packets. Once a link has been up, echoes (:mod:`weftnet.router.liveness`) detect every
other fault much sooner.

Ref: docs/protocol/sleeve.md#vxlan-heartbeats.
"""

from __future__ import annotations

import enum
import math
from typing import Final

import msgspec

from weftnet.base.timer_scale import scaled
from weftnet.base.timers import last_tick
from weftnet.contract.overlays import FAST_ACK, FAST_SILENCE, NO_FAST_HEARTBEATS
from weftnet.router.connections.forwarder import TICK_S
from weftnet.router.liveness import LinkStatus

FAST_HEARTBEAT_S: Final = 0.5
SLOW_HEARTBEAT_S: Final = scaled(10.0)
#: Heartbeats become slow after this long without a reply, since a firewall may block the port.
SLOW_DOWN_AFTER_S: Final = scaled(60.0)
#: The link goes on hold after this long without a heartbeat: 2.5 intervals of slow heartbeats.
SILENT_S: Final = scaled(25.0)
#: We begin to probe the neighbour this long before the link would go on hold.
OVERDUE_S: Final = scaled(4.0)
#: The interval of heartbeats on an idle link that has been down for SLOW_DOWN_AFTER_S.
IDLE_HEARTBEAT_S: Final = scaled(120.0)

#: Minimum interval before we repeat our acknowledgement. A neighbour that still sends fast
#: heartbeats after this time has missed the acknowledgement.
ACK_AGAIN_S: Final = 3.0
#: Time that a probed neighbour has for its reply. It replies to the second of our fast heartbeats.
PROBE_S: Final = 3.0

_ETH_LEN: Final = 14


class FastState(enum.Enum):
    """The state of a VXLAN link. See the diagram at the top of this module."""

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
    """The VXLAN side of one connection.

    ``heard_us`` says that the neighbour has acknowledged one of our heartbeats. ``replies`` says
    that the neighbour replies to fast heartbeats, which Weave Net does not.
    """

    def __init__(
        self, uid: int, now: float, *, heard_us: bool = False, replies: bool = True
    ) -> None:
        self.uid = uid
        self.state = FastState.TRYING
        #: The neighbour's MTU, taken from the length of its last heartbeat; 0 before the first.
        self.mtu = 0
        self._heard_us = heard_us
        self._replies = replies
        self._silent_s = SILENT_S if replies else SILENT_S + SLOW_HEARTBEAT_S
        self._down_since = self._sent_at = now
        self._is_idle = False
        #: While the time-out is paused, this is the time that was left of it.
        self._remaining_s = 0.0
        self._received_at: float | None = None
        self._silent_at = now
        self._probing = False
        self._acked_at: float | None = None
        self._heartbeat_at = self._reply_from = now
        self._actions: list[FastAction] = []

    def reason(self, now: float, *, echoes: LinkStatus | None = None, cause: str = "") -> str:
        """Return why frames must not use the link; "" if they may.

        ``echoes`` is the link's status according to echoes. ``cause`` is a known fault of this
        host, which is appended to the symptom.
        """
        if self.state is not FastState.UP:
            symptom = self._symptom(now)
        elif echoes is None or not echoes.state.is_given_up:
            return ""
        else:
            symptom = (
                "VXLAN loses many packets"
                if echoes.is_held_for_loss
                else "VXLAN echoes have stopped"
            )
        return f"{symptom}; {cause}" if cause else symptom

    def _symptom(self, now: float) -> str:
        stopped, never_received, not_heard = NO_FAST_HEARTBEATS
        if self.state is FastState.ON_HOLD and self._heard_us:
            return stopped
        if self.state is FastState.TRYING and now - self._down_since < SLOW_HEARTBEAT_S:
            return "waiting for the first VXLAN heartbeats"
        return never_received if self._received_at is None else not_heard

    @property
    def deadline(self) -> float:
        """The time at which :meth:`timeout` must be called next."""
        if self.state is FastState.UP:
            return min(self._heartbeat_at, self._silent_at, self._probe_at)
        return self._heartbeat_at

    @property
    def _probe_at(self) -> float:
        return self._silent_at - OVERDUE_S if self._replies and not self._probing else math.inf

    def take_actions(self) -> list[FastAction]:
        """Return the actions that were requested since the last call, in order."""
        actions, self._actions = self._actions, []
        return actions

    def heartbeat(self, uid: int, frame_len: int, now: float) -> bool:
        """Handle a received heartbeat; return False if it belongs to another connection."""
        if uid != self.uid:
            return False
        fast = self._received_at is not None and now - self._received_at < 2 * FAST_HEARTBEAT_S
        self._received_at, self._silent_at, self._probing = now, now + self._silent_s, False
        self.mtu = frame_len - _ETH_LEN
        again = self.state is FastState.ON_HOLD or (
            fast and self._acked_at is not None and now - self._acked_at >= ACK_AGAIN_S
        )
        if self._acked_at is None or again:
            self._acked_at = now
            self._actions.append(SendMessage(FAST_ACK))
        if fast and self.state is not FastState.TRYING and now >= self._reply_from:
            # Limit the rate of replies. A reply looks like a fast heartbeat, so the two ends would
            # otherwise reply to each other forever.
            self._reply_from = now + 2 * FAST_HEARTBEAT_S
            self._send_heartbeat(now)  # The neighbour has restarted or probes, and awaits a reply.
        elif self._is_idle and now >= self._sent_at + SLOW_HEARTBEAT_S / 2:
            # We are idle and send no heartbeats by ourselves, but the neighbour's end may be down
            # and need one.
            self._send_heartbeat(now)
        self._update_state(now)
        return True

    def set_idle(self, is_idle: bool, now: float) -> None:
        """Record whether both ends have announced that they have no frames for each other."""
        self._is_idle = is_idle
        self._update_state(now)

    def probe(self, now: float) -> None:
        """Request a heartbeat from the neighbour now, because the path may have been blocked.

        If no reply comes, the link goes on hold. So do not call this for a Weave Net router, which
        never replies.
        """
        if self.state is FastState.UP:
            self._run_timeout(now, runs=True)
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
        is_backed_off = self._is_idle and now >= self._down_since + SLOW_DOWN_AFTER_S
        return not is_backed_off or now >= self._sent_at + IDLE_HEARTBEAT_S

    def _run_timeout(self, now: float, *, runs: bool) -> None:
        """Resume (``runs``) or pause the heartbeat time-out."""
        if runs and self._silent_at == math.inf:
            self._silent_at = now + self._remaining_s
        elif not runs and self._silent_at < math.inf:
            self._remaining_s, self._silent_at = self._silent_at - now, math.inf

    def _update_state(self, now: float) -> None:
        silent = self._received_at is None or now >= self._silent_at
        if self._heard_us and not silent:
            self.state = FastState.UP
        elif self.state is FastState.UP:
            self.state, self._probing, self._down_since = FastState.ON_HOLD, False, now
            if silent:
                self._actions.append(SendMessage(FAST_SILENCE))
        is_paused = self.state is FastState.UP and self._is_idle and not self._probing
        self._run_timeout(now, runs=not is_paused)

    def _send_heartbeat(self, now: float) -> None:
        fast = self.state is FastState.TRYING and now < self._down_since + SLOW_DOWN_AFTER_S
        if fast or self._probing:
            self._heartbeat_at = now + FAST_HEARTBEAT_S
        else:
            self._heartbeat_at = last_tick(now + SLOW_HEARTBEAT_S, TICK_S)
        self._sent_at = now
        self._actions.append(SendHeartbeat())
