"""The choice of the warnings that become Events of the Node. Without I/O."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from weftnet.contract.warnings import NodeWarning, Severity, WarningCode

#: No Events: the cluster knows of a dead Node, which all others would report, or cannot be reached.
_NO_EVENT: Final = (
    WarningCode.OWNER_UNREACHABLE,
    WarningCode.API_UNREACHABLE,
    WarningCode.POLICY_STALE,
)
#: These also appear for a moment while a peer's pod starts or is replaced.
_TRANSIENT: Final = (WarningCode.UDP_BLOCKED, WarningCode.PEER_UNREACHABLE)


class EventFilter:
    """A filter for the node's warnings, which are polled at a fixed interval."""

    def __init__(self) -> None:
        self._previous: set[tuple[WarningCode, str]] = set()

    def select(self, found: Sequence[NodeWarning]) -> list[NodeWarning]:
        """Return the warnings that are worth an Event; transient ones from their second poll on."""
        previous, self._previous = self._previous, {(each.code, each.subject) for each in found}
        return [
            each
            for each in found
            if each.code.severity is not Severity.INFO
            and each.code not in _NO_EVENT
            and (each.code not in _TRANSIENT or (each.code, each.subject) in previous)
        ]
