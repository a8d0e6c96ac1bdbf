"""The texts of the web UI's section "Needs attention", worst fault first."""

from __future__ import annotations

import statistics
from collections.abc import Callable, Iterator
from typing import Final

import msgspec

from weftnet.contract.warnings import NodeWarning, Severity, WarningCode
from weftnet.ui.formatting import latency
from weftnet.ui.overview import Host, Level, Overview

#: Maximum number of hosts that are named for one kind of fault.
_NAMED_MAX: Final = 3
_LEVELS: Final = {
    Severity.ERROR: Level.BAD,
    Severity.WARNING: Level.WARN,
    Severity.INFO: Level.GOOD,
}
_HOST_DOWN: Final = (WarningCode.OWNER_UNREACHABLE, WarningCode.PEER_UNREACHABLE)
_LINK_FAULTY: Final = (WarningCode.LINK_SILENT, WarningCode.LINK_LOSSY, WarningCode.UDP_BLOCKED)


class Finding(msgspec.Struct, frozen=True):
    """The description of one fault.

    Commands in ``text`` are in single quotes. ``code`` is set if the fault is a node's warning.
    """

    level: Level
    text: str
    code: str = ""


def findings(view: Overview) -> list[Finding]:
    """Return the findings in this order: unreachable hosts, errors, path faults, other warnings.

    A host's state is a finding of its own only if no warning describes it.
    """
    warnings = view.report.warning_details

    def unwarned(codes: tuple[WarningCode, ...], level: Level) -> list[Host]:
        about = {one for each in warnings if each.code in codes for one in each.about}
        hosts = (host for host in view.hosts if about.isdisjoint((host.key, host.address)))
        return [host for host in hosts if host.level is level and (host.fault or not host.slow)]

    def slow(host: Host) -> str:
        others = [one.rtt_ms for one in view.hosts if one.rtt_ms is not None and not one.slow]
        usual = f", other hosts {latency(statistics.median(others))}" if others else ""
        return (
            f"{host.name} has a round-trip time of {latency(host.rtt_ms or 0.0)}{usual}. "
            f"Check the path to {host.address or host.name} for load or loss with 'weft ping'."
        )

    found = [
        *(_warning(view, each) for each in warnings if each.code in _HOST_DOWN),
        *_some(unwarned(_HOST_DOWN, Level.BAD), _condition, "are unreachable"),
        *_some(unwarned(_LINK_FAULTY, Level.WARN), _condition, "have no link that works well"),
        *_some([host for host in view.hosts if host.slow], slow, "are slow"),
        *(_warning(view, each) for each in warnings if each.code not in _HOST_DOWN),
    ]
    return sorted(found, key=lambda each: list(Level).index(each.level))


def _warning(view: Overview, warning: NodeWarning) -> Finding:
    text = str(warning)
    for host in view.hosts:  # Shorten NAME(NICKNAME). Commands keep the unique peer name.
        text = text.replace(f"{host.key}({host.name})", host.name)
    level = Level.BAD if warning.code in _HOST_DOWN else _LEVELS[warning.code.severity]
    return Finding(level, text, warning.code)


def _condition(host: Host) -> str:
    return f"{host.name} is {host.condition}"


def _some(hosts: list[Host], describe: Callable[[Host], str], what: str) -> Iterator[Finding]:
    yield from (Finding(host.level, describe(host)) for host in hosts[:_NAMED_MAX])
    if len(hosts) > _NAMED_MAX:
        yield Finding(hosts[0].level, f"{len(hosts) - _NAMED_MAX} more hosts {what}")
