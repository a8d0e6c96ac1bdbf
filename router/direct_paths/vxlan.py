"""The fast path (VXLAN) for a direct path.

It differs from the fast path of a mesh connection in two ways. The two ends choose their VNIs
instead of deriving them from their short IDs (12-bit peer numbers). And since a direct path has no
TCP connection, VXLAN heartbeats are acknowledged by a flag in the path's messages.

Ref: docs/protocol/paths.md#the-fast-path.
"""

from __future__ import annotations

import math

from weftnet.contract.ipc import OpenPath
from weftnet.contract.overlays import FAST, FAST_ACK, VXLAN_PORT_STEP
from weftnet.linux.xfrm import Direction
from weftnet.native.fast import FastCounts, Vnis
from weftnet.native.paths import forwarder_of
from weftnet.router.direct_paths.path import Flag, Path
from weftnet.router.fast_path.fast_path import FastPath, NoFastPath
from weftnet.router.fast_path.link import FastLink, FastState, SendMessage
from weftnet.router.liveness import LinkStatus, Liveness


class PathVxlan:
    """The VXLAN side of the direct path that ``terms`` describe. ``peer`` is the peer's index."""

    def __init__(self, terms: OpenPath, peer: int, path: Path, liveness: Liveness) -> None:
        self._liveness = liveness
        self._terms = terms
        self._peer = peer
        self._path = path
        self._fast: FastPath | None = None
        self._link: FastLink | None = None
        self._refusal = ""
        self._receives_heartbeats = False
        self._before = FastCounts()
        #: The cached result of ``route_refusal``, with the addresses for which it was found.
        self._route_refusal: tuple[Direction, str] | None = None
        #: The addresses and the MTU that were last written to the kernel's map.
        self._programmed: tuple[Direction, int] | None = None

    @property
    def deadline(self) -> float:
        """The time at which :meth:`update` must be called next."""
        return math.inf if self._link is None else self._link.deadline

    def off_reason(self, now: float) -> str:
        """Return why the kernel does not forward the path's frames; "" if it does."""
        if self._link is None or self._fast is None:
            return self._refusal
        conflict = self._fast.kernel.conflict
        return self._link.reason(now, echoes=self._echoes(), cause=conflict)

    def counts(self) -> FastCounts:
        """Return the counts of the frames that the kernel has forwarded."""
        if self._fast is None:
            return FastCounts()
        return self._fast.kernel.maps.counts(self._peer).since(self._before)

    def heartbeat(self, uid: int, frame_len: int, now: float) -> None:
        """Handle a heartbeat that arrived over VXLAN."""
        if self._link is not None:
            self._link.heartbeat(uid, frame_len, now)

    def update(self, fast: FastPath | NoFastPath, source: str, now: float) -> None:
        """Start, update or stop VXLAN to match the path's state, and send a heartbeat if due.

        ``source`` is the source address of the path's datagrams.
        """
        path = self._path
        direction = Direction(source, path.remote[0])
        self._refusal = self._find_refusal(fast, direction)
        offered = 0 if self._refusal else Flag.VXLAN
        if offered and not path.peer_flags & Flag.VXLAN:
            self._refusal = "the other end does not offer the fast path, or sees a NAT"
        if self._refusal or not isinstance(fast, FastPath):
            self.close()
        else:
            self._run(fast, direction, now)
        path.set_flags(offered | (Flag.HEARD if self._receives_heartbeats else 0), now)

    def close(self) -> None:
        """Stop the kernel from forwarding the path's frames. The router forwards them again."""
        if self._fast is not None and self._programmed is not None:
            self._fast.kernel.maps.clear_peer(self._peer)
            self._fast.kernel.maps.set_echoes(self._terms.uid, None)
            self._liveness.watch(forwarder_of(self._peer), None, FAST)
            self._fast.set_unencrypted_link(self._terms.peer, None)
        self._link, self._programmed, self._receives_heartbeats = None, None, False

    def _echoes(self) -> LinkStatus:
        return self._liveness.status(forwarder_of(self._peer), FAST)

    def _find_refusal(self, fast: FastPath | NoFastPath, direction: Direction) -> str:
        terms, path = self._terms, self._path
        if terms.key:
            return "the router encrypts direct paths"
        if not isinstance(fast, FastPath):
            return fast.reason
        if not path.status.usable or not fast.is_started:
            return "the path is not established"
        if path.is_translated:
            return "the path leads through a NAT"
        if path.remote[1] != (port := fast.kernel.esp_manager.vxlan_port - VXLAN_PORT_STEP):
            return f"the peer uses UDP port {path.remote[1]}, not {port}"
        if self._route_refusal is None or self._route_refusal[0] != direction:
            refusal = fast.kernel.route_refusal(direction, trusted=bool(terms.trusted))
            self._route_refusal = direction, refusal
        return self._route_refusal[1]

    def _run(self, fast: FastPath, direction: Direction, now: float) -> None:
        terms, path, maps = self._terms, self._path, fast.kernel.maps
        if self._fast is None:
            self._fast, self._before = fast, maps.counts(self._peer)
        if self._link is None:
            self._link = FastLink(terms.uid, now)
            maps.block_cleartext(direction.target, 0)
            maps.set_echoes(terms.uid, self._peer)
        link = self._link
        link.set_acknowledged(bool(path.peer_flags & Flag.HEARD), now)
        link.timeout(now)
        is_up = link.state is FastState.UP
        uid = terms.uid if is_up and path.has_echoes else None
        self._liveness.watch(forwarder_of(self._peer), uid, FAST)
        mtu = min(link.mtu, path.mtu.mtu) if is_up and not self._echoes().state.is_given_up else 0
        if (direction, mtu) != self._programmed:
            self._programmed = direction, mtu
            vnis = Vnis(terms.vni_in, terms.vni_out)
            maps.set_peer(self._peer, direction.target, vnis, mtu, source=direction.source)
            fast.set_unencrypted_link(terms.peer, (self._peer, direction) if mtu else None)
        for action in link.take_actions():
            if not isinstance(action, SendMessage):
                fast.send_heartbeat(self._peer, terms.uid, path.mtu.mtu)
                if link.state is FastState.TRYING:
                    self._route_refusal = None  # Check the route again, since it may be at fault.
            elif self._receives_heartbeats and action.kind == FAST_ACK:
                # The peer has missed our flag. Clear it, so that update() sets and sends it again.
                path.set_flags(0, now)
            else:
                self._receives_heartbeats = action.kind == FAST_ACK
