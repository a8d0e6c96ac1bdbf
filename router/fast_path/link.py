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

These timers notice an old router's silence, and the loss of long packets. Any other fault is found
much sooner by echoes (:mod:`weftnet.router.liveness`), which watch a link while it is up.

Source of truth: docs/protocol/sleeve.md#vxlan-heartbeats.
"""

from __future__ import annotations

import enum
from typing import Final

import msgspec

from weftnet.base.timer_scale import scaled
from weftnet.base.timers import last_tick
from weftnet.contract.overlays import FAST_ACK, FAST_SILENCE
from weftnet.router.connections.forwarder import TICK_S

FAST_HEARTBEAT_S: Final = 0.5
SLOW_HEARTBEAT_S: Final = scaled(10.0)
#: After this long without a reply heartbeats slow down: a firewall may block the port.
SLOW_DOWN_AFTER_S: Final = scaled(60.0)
#: Silence after which the link is on hold: two and a half slow heartbeats.
SILENT_S: Final = scaled(25.0)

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
    """VXLAN side of one connection. ``heard_us``: the neighbour has acknowledged a heartbeat."""

    def __init__(self, uid: int, now: float, *, heard_us: bool = False) -> None:
        self.uid = uid
        self.state = FastState.TRYING
        #: Longest IP packet that the neighbour's end takes; 0 before its first heartbeat.
        self.mtu = 0
        self._heard_us = heard_us
        self._began_at = now
        self._heard_at: float | None = None
        self._silent_at = now
        self._probing = False
        self._acked_at: float | None = None
        self._heartbeat_at = self._reply_from = now
        self._actions: list[FastAction] = []

    def reason(self, now: float, *, is_given_up: bool = False, cause: str = "") -> str:
        """Return why frames must not take the link; "" if they may.

        ``is_given_up`` is the verdict of the echoes. ``cause`` is a known fault of this host, which
        follows whichever symptom has shown first.
        """
        if self.state is FastState.UP and not is_given_up:
            return ""
        return f"{self._symptom(now)}; {cause}" if cause else self._symptom(now)

    def _symptom(self, now: float) -> str:
        if self.state is FastState.UP:
            return "VXLAN echoes have stopped"
        if self.state is FastState.ON_HOLD and self._heard_us:
            return "VXLAN heartbeats have stopped"
        if self.state is FastState.TRYING and now - self._began_at < SLOW_HEARTBEAT_S:
            return "waiting for the first VXLAN heartbeats"
        if self._heard_at is None:
            return "no VXLAN heartbeat received"
        return "the peer receives no VXLAN heartbeats"

    @property
    def deadline(self) -> float:
        """Time at which :meth:`timeout` has something to do."""
        if self.state is FastState.UP:
            return min(self._heartbeat_at, self._silent_at)
        return self._heartbeat_at

    def take_actions(self) -> list[FastAction]:
        """Return the actions since the last call, in order."""
        actions, self._actions = self._actions, []
        return actions

    def heartbeat(self, uid: int, frame_len: int, now: float) -> bool:
        """Handle a received heartbeat; return False if it belongs to another connection."""
        if uid != self.uid:
            return False
        fast = self._heard_at is not None and now - self._heard_at < 2 * FAST_HEARTBEAT_S
        self._heard_at, self._silent_at, self._probing = now, now + SILENT_S, False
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
        self._update_state(now)
        return True

    def probe(self, now: float) -> None:
        """Demand a heartbeat soon, since the path may be blocked; not for Weave Net."""
        if self.state is FastState.UP:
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
        if now >= self._heartbeat_at:
            self._send_heartbeat(now)

    def _update_state(self, now: float) -> None:
        silent = self._heard_at is None or now >= self._silent_at
        if self._heard_us and not silent:
            self.state = FastState.UP
        elif self.state is FastState.UP:
            self.state, self._probing = FastState.ON_HOLD, False
            if silent:
                self._actions.append(SendMessage(FAST_SILENCE))

    def _send_heartbeat(self, now: float) -> None:
        fast = self.state is FastState.TRYING and now < self._began_at + SLOW_DOWN_AFTER_S
        if fast or self._probing:
            self._heartbeat_at = now + FAST_HEARTBEAT_S
        else:
            self._heartbeat_at = last_tick(now + SLOW_HEARTBEAT_S, TICK_S)
        self._actions.append(SendHeartbeat())
