"""A count of the repairs of containers' ports, which also shows repairs that are undone repeatedly.

This module does no I/O; times are in seconds of a monotonic clock.
"""

from __future__ import annotations

from collections import deque
from typing import Final

import msgspec

from weftnet.contract.warnings import NodeWarning, WarningCode

#: With this many repairs of one port within a minute, some other program keeps changing the port.
OFTEN: Final = 5
_PERIOD_S: Final = 60.0
#: Shortest time between two repairs of such a port.
_REST_S: Final = 5.0


class _Port(msgspec.Struct):
    container: str
    what: str
    repaired_s: deque[float] = msgspec.field(default_factory=lambda: deque(maxlen=OFTEN))

    def is_undone(self, now: float) -> bool:
        return len(self.repaired_s) == OFTEN and now - self.repaired_s[0] < _PERIOD_S


class Repairs:
    """The repairs of all ports. ``count`` is their number so far."""

    def __init__(self) -> None:
        self.count = 0
        self._ports: dict[str, _Port] = {}

    def note(self, port: str, container: str, what: str, now: float) -> None:
        """Record a repair; ``what`` describes it for people."""
        self.count += 1
        known = self._ports.setdefault(port, _Port(container, what))
        known.container, known.what = container, what
        known.repaired_s.append(now)

    def due_at(self, port: str, now: float) -> float:
        """Return the earliest time at which a port may be repaired again."""
        known = self._ports.get(port)
        if known is None or not known.is_undone(now):
            return now
        return max(now, known.repaired_s[-1] + _REST_S)

    def warnings(self, now: float) -> tuple[NodeWarning, ...]:
        """Return a warning about ports whose repairs are undone repeatedly."""
        for port, known in list(self._ports.items()):
            if now - known.repaired_s[-1] >= _PERIOD_S:
                del self._ports[port]
        undone = [(port, known) for port, known in self._ports.items() if known.is_undone(now)]
        if not undone:
            return ()
        port, known = undone[0]
        more = f" and {len(undone) - 1} more" if len(undone) > 1 else ""
        text = (
            f"port {port} of container {known.container}{more}: another program keeps changing it, "
            f"and the node keeps repairing it (last: {known.what})"
        )
        remedy = "have NetworkManager or systemd-networkd leave vethwe* alone"
        return (NodeWarning(WarningCode.PORT_CHANGED, text, remedy, port),)
