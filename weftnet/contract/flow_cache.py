"""The flow cache as the report has it, and the text that status, doctor and web UI make of that."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from weftnet.contract.ipc import RouterReport

#: A port is hooked, and so appears in the report, once its container has sent this much: more than
#: ARP, neighbour discovery and multicast reports of a new interface amount to.
BUSY_BYTES: Final = 4096
#: Most ports whose reason a summary names.
_PORTS_NAMED: Final = 3


def record(report: RouterReport | None) -> dict[str, Any] | None:
    """Return the report's ``FlowCache``; None without a router, or with one of an older release."""
    if report is None or (cache := report.flow_cache) is None:
        return None
    return {
        "Enabled": not cache.reason,
        "Reason": cache.reason or None,
        "IPv6Reason": cache.ipv6_reason or None,
        "Flows": cache.flows,
        "Packets": cache.packets,
        "RefusedPorts": [
            {"Interface": name, "Reason": reason}
            for name, reason in sorted(cache.refused_ports.items())
        ],
        "DeliveredBytes": dict(sorted(cache.delivered_bytes.items())),
    }


def summary(cache: Mapping[str, Any]) -> str:
    """Summarise a :func:`record` in a line, which is not escaped."""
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
