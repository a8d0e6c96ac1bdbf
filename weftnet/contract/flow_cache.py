"""Formats the state of the flow cache for status, doctor and web UI.

The flow cache forwards established TCP and UDP flows by BPF, past the bridge and the packet filter.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

#: Number of bytes that a container must send before the cache is attached to its bridge port. Only
#: then does the port appear in the report. An idle container stays below this number, although a
#: new interface sends ARP, neighbour discovery and multicast reports.
BUSY_BYTES: Final = 4096
#: Maximum number of bridge ports for which a summary says why their flows are not cached.
_PORTS_NAMED: Final = 3


def summary(cache: Mapping[str, Any]) -> str:
    """Summarise the report's ``FlowCache`` in one line, which the caller must escape."""
    if not cache["Enabled"]:
        return f"disabled: {cache['Reason']}"
    text = f"enabled, {cache['Flows']} flows, {cache['Packets']} packets"
    if reason := cache.get("IPv6Reason"):
        text += f"; IPv6 left out: {reason}"
    if reasons := [each["Reason"] for each in cache["RefusedPorts"]]:
        text += f"; ports left out: {'; '.join(reasons[:_PORTS_NAMED])}"
    if len(reasons) > _PORTS_NAMED:
        text += f"; {len(reasons) - _PORTS_NAMED} more in weft report"
    return text
