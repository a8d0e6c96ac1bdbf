"""The state of a node's host as status, reports and metrics show it."""

from __future__ import annotations

import msgspec

from weftnet.contract.warnings import NodeWarning


class HostView(msgspec.Struct, frozen=True):
    """The state of :class:`weftnet.host.service.HostService` at one moment.

    ``exposed`` are the bridge's own addresses with prefix lengths. ``counters`` maps names to
    values for the metrics.
    """

    exposed: tuple[str, ...]
    counters: dict[str, int]
    warnings: tuple[NodeWarning, ...] = ()
