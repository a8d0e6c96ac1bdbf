"""Decides which flows enter the flow cache and when they leave, and keeps conntrack correct.

The BPF programs report busy flows, and this module adds them to the kernel's map. Cached packets
bypass conntrack, and once conntrack has missed packets, it cannot track the TCP window again. So an
idle TCP connection stays in the map as *dormant*. Its packets take the ordinary path, but the
programs still track the connection until it ends. This module corrects the connection's conntrack
entry from the state that the programs have tracked.

Ref: docs/design/flow-cache.md#conntrack.
"""

from __future__ import annotations

import errno
import logging
import time
from collections import Counter, OrderedDict
from collections.abc import Iterable
from itertools import islice
from typing import Final

import msgspec

from weftnet.base.log import kv
from weftnet.linux.packet_filter.established import (
    Entry,
    EstablishedFlows,
    TcpState,
    is_tcp,
    ports_of,
    tcp_timeout_s,
)
from weftnet.native.flows import FLOWS_MAX, FlowMaps, FlowState

log = logging.getLogger(__name__)

#: Maximum number of cached flows of one container, so that other containers have room too.
PER_PORT_MAX: Final = FLOWS_MAX // 4
#: A flow is no longer cached after this long without a packet.
IDLE_S: Final = 1.0
#: Number of dormant connections that one round checks. Even with a full map, each connection is
#: checked well within conntrack's time-out of 300 s.
_DORMANT_PER_ROUND: Final = 256
#: DNS flows are never cached, because network policy must read the responses.
_DNS: Final = (53).to_bytes(2, "big")
#: Tolerance for comparing time-outs. conntrack may have refreshed an entry this long before the
#: flow's last packet.
_LAG_S: Final = 5


class _Flow(msgspec.Struct):
    """A flow in the map: the key of its reply direction, and the bridge port that reported it.

    ``state`` is the flow's state when its conntrack entry was last corrected. ``expires_at`` is the
    time at which the entry expires after that correction.
    """

    reply: bytes
    port: int
    state: FlowState | None = None
    expires_at: float = 0.0


class Flows:
    """The flows in the kernel's map, by the key of their original direction.

    ``len()`` counts only the cached flows, not the dormant connections.
    """

    def __init__(self, maps: FlowMaps, conntrack: EstablishedFlows) -> None:
        self._maps = maps
        self._conntrack = conntrack
        self._cached: dict[bytes, _Flow] = {}
        self._dormant = OrderedDict[bytes, _Flow]()
        self._per_port = Counter[int]()
        #: Why conntrack did not know the last reported flow; "" if it knew the flow.
        self.untracked = ""

    def __len__(self) -> int:
        return len(self._cached)

    @property
    def has_dormant(self) -> bool:
        """True while the map has any dormant connection."""
        return bool(self._dormant)

    def snapshot(self) -> list[bytes]:
        """Return the keys of all flows, cached and dormant."""
        return [*self._cached, *self._dormant]

    def list_due(self) -> list[bytes]:
        """Return the keys for the next round of :meth:`check`."""
        return [*self._cached, *islice(self._dormant, _DORMANT_PER_ROUND)]

    def admit(self, key: bytes, port: int) -> None:
        """Add a reported flow if conntrack has it as established. Replace an outdated entry."""
        if _DNS in ports_of(key):
            return
        try:
            entry = self._conntrack.find(key)
            self.untracked = ""
            if entry is None or not self._is_admissible(entry, port):
                return
            if is_tcp(key):
                self._conntrack.loosen(entry, entry)
        except OSError as err:
            is_unknown = err.errno == errno.ENOENT
            self.untracked = "it has no entry" if is_unknown else err.strerror or str(err)
            return
        key = entry.original
        known = self._cached.get(key)
        if known is not None and known.reply == entry.reply and self._maps.read(key) is not None:
            return
        # Remove both directions. After a flush of conntrack, client and server may be swapped.
        for each in (key, entry.reply):
            self._remove(each)
        if len(self._cached) + len(self._dormant) >= FLOWS_MAX:
            self.release(next(iter(self._dormant)))
        if self._maps.add(key, entry.reply):
            self._cached[key] = _Flow(entry.reply, port)
            self._per_port[port] += 1

    def _is_admissible(self, entry: Entry, port: int) -> bool:
        key = entry.original
        if entry.state != TcpState.ESTABLISHED:
            return False
        if _DNS in (ports_of(key)[1], ports_of(entry.reply)[0]):
            return False
        if (state := self._maps.read(key)) is not None and state.has_reset:
            return False  # The flow was reported before its RST arrived.
        return key in self._cached or (
            len(self) < FLOWS_MAX and self._per_port[port] < PER_PORT_MAX
        )

    def check(self, keys: Iterable[bytes]) -> None:
        """Check these flows: stop caching the ended and idle ones, and correct conntrack."""
        for key in keys:
            if (flow := self._find(key)) is None:
                continue
            state, now = self._maps.read(key), time.monotonic()
            if state is None or state.has_reset:
                self.release(key)
            elif key in self._dormant:
                self._dormant.move_to_end(key)
                if state != flow.state or now >= flow.expires_at:
                    self._correct(key, flow)
            elif now - state.active_at >= IDLE_S:
                self._make_dormant(key, flow)
            elif state.has_stray_reset:
                self._correct(key, flow)

    def release(self, key: bytes) -> None:
        """Correct a flow's conntrack entry, and return the flow to the ordinary path."""
        flow = self._find(key)
        if flow and is_tcp(key) and (flow.state is None or flow.state != self._maps.read(key)):
            self._correct(key, flow)
        self._remove(key)

    def _find(self, key: bytes) -> _Flow | None:
        return self._cached.get(key) or self._dormant.get(key)

    def _make_dormant(self, key: bytes, flow: _Flow) -> None:
        if not is_tcp(key):
            self._remove(key)
            return
        self._uncount(key)
        self._dormant[key] = flow
        for each in (key, flow.reply):
            self._maps.make_dormant(each)
        self._correct(key, flow)

    def _correct(self, key: bytes, flow: _Flow) -> None:
        """Correct a connection's conntrack entry. Remove the flow if the entry is gone."""
        try:
            entry = self._conntrack.find(key)
            # We made the flow's entry liberal (it accepts packets outside of the TCP window). An
            # entry that is not liberal belongs to a later connection between the same ports.
            if entry is not None and entry.is_liberal and entry.reply == flow.reply:
                # Read the state last, to leave a new SYN the least time to arrive in between.
                state = flow.state = self._maps.read(key)
                if state is not None and key in self._cached:
                    # conntrack has a shorter time-out while data is unacknowledged. Do not apply
                    # it: the ACK may bypass conntrack, and would not restore the long time-out.
                    state = msgspec.structs.replace(state, is_unacknowledged=False)
                wanted = entry if state is None else _corrected(entry, state)
                self._conntrack.loosen(entry, wanted)
                flow.expires_at = time.monotonic() + wanted.timeout_s
                return
        except OSError as err:
            if err.errno != errno.ENOENT:
                log.debug("conntrack entry not updated", extra=kv(err=str(err)))
        self._remove(key)

    def _remove(self, key: bytes) -> None:
        if (flow := self._find(key)) is None:
            return
        self._maps.remove(key)
        self._maps.remove(flow.reply)
        if self._dormant.pop(key, None) is None:
            self._uncount(key)

    def _uncount(self, key: bytes) -> None:
        port = self._cached.pop(key).port
        self._per_port[port] -= 1
        if not self._per_port[port]:
            del self._per_port[port]


def _corrected(entry: Entry, flow: FlowState) -> Entry:
    """Return the entry that conntrack would have if it had seen each packet of a connection.

    Ref: Linux net/netfilter/nf_conntrack_proto_tcp.c, nf_conntrack_tcp_packet().
    """
    idle_s = int(time.monotonic() - flow.active_at)

    def with_timeout(timeout: str, state: int = TcpState.ESTABLISHED) -> Entry:
        left_s = max(tcp_timeout_s(timeout) - idle_s, 1)
        return msgspec.structs.replace(entry, state=state, timeout_s=left_s)

    is_alive = flow.has_stray_reset and not flow.has_reset
    if is_alive and entry.state in (TcpState.ESTABLISHED, TcpState.CLOSE):
        # Undo a stray RST. conntrack believes any RST, because it no longer knows the window.
        entry = with_timeout("established")
    if entry.state != TcpState.ESTABLISHED:
        return entry
    if flow.has_reset:
        return with_timeout("close", TcpState.CLOSE)
    if flow.is_unacknowledged or flow.is_probing:
        stalled = with_timeout("unacknowledged" if flow.is_unacknowledged else "max_retrans")
        return stalled if stalled.timeout_s < entry.timeout_s else entry
    # Only these two time-outs can be stale. Any other value is correct, or comes from an operator's
    # time-out policy.
    for stale in map(with_timeout, ("unacknowledged", "max_retrans")):
        if abs(stale.timeout_s - entry.timeout_s) <= _LAG_S:
            return with_timeout("established")
    return entry
