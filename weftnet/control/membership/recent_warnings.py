"""Warnings about events, which are shown for a while after the last one. Sans-IO.

Other hosts cause these events, so the number of warnings is limited. All peers that are rejected
for their password share one, so that many of them cannot hide the others.
"""

from __future__ import annotations

from typing import Final, TypeVar

from weftnet.contract.warnings import NodeWarning, WarningCode

#: Time for which a warning is shown after its last event.
WARNING_S: Final = 600.0
WARNINGS_MAX: Final = 16
REFUSED_MAX: Final = 8
SAME_PASSWORD: Final = "give all nodes the same password"

_Key = TypeVar("_Key")


class RecentWarnings:
    """The warnings about the events of the last :data:`WARNING_S` seconds."""

    def __init__(self) -> None:
        self._added: dict[NodeWarning, float] = {}
        self._refused: dict[str, float] = {}
        self._others_at: float | None = None
        self._limited: dict[str, float] = {}

    def add(self, warning: NodeWarning, now: float) -> None:
        """Show a warning from now on, or for longer."""
        self._added = _fresh(self._added, now)
        if warning in self._added or len(self._added) < WARNINGS_MAX:
            self._added[warning] = now

    def refused(self, address: str, now: float) -> bool:
        """Note a peer at ``address`` without our password; return True if it was not listed yet."""
        self._refused = _fresh(self._refused, now)
        is_new = address not in self._refused
        if is_new and len(self._refused) >= REFUSED_MAX:
            self._others_at = now
            return False
        self._refused[address] = now
        return is_new

    def limited(self, address: str, now: float) -> None:
        """Note an address that has opened too many connections; only the last one is named."""
        self._limited = {address: now}

    def current(self, now: float) -> list[NodeWarning]:
        """Return the warnings that have not expired."""
        found = list(_fresh(self._added, now))
        if refused := sorted(_fresh(self._refused, now)):
            others = self._others_at is not None and now - self._others_at < WARNING_S
            where = ", ".join(refused) + (" and others" if others else "")
            text = f"refused for another password, or for none: {where}"
            found.append(NodeWarning(WarningCode.PASSWORD_MISMATCH, text, SAME_PASSWORD))
        found += (
            NodeWarning(
                WarningCode.MESH_CLIENT_LIMITED,
                f"{address} opened too many connections to the mesh port, so some were closed",
                "if it is no node of yours, close the port to it",
                address,
            )
            for address in _fresh(self._limited, now)
        )
        return found


def _fresh(times: dict[_Key, float], now: float) -> dict[_Key, float]:
    return {key: at for key, at in times.items() if now - at < WARNING_S}
