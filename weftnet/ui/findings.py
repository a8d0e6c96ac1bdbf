"""The texts of two sections of the web UI: "Needs attention", worst fault first, and "Changes"."""

from __future__ import annotations

import statistics
from collections.abc import Iterator
from typing import Final

import msgspec

from weftnet.contract.warnings import NodeWarning, Severity, WarningCode
from weftnet.ui.formatting import latency
from weftnet.ui.overview import Host, Level, Overview, State

#: Maximum number of hosts that are named for one kind of fault.
_NAMED_MAX: Final = 3
_LEVELS: Final = {
    Severity.ERROR: Level.BAD,
    Severity.WARNING: Level.WARN,
    Severity.INFO: Level.GOOD,
}
_HOST_DOWN: Final = (WarningCode.OWNER_UNREACHABLE, WarningCode.PEER_UNREACHABLE)


class Finding(msgspec.Struct, frozen=True):
    """The description of one fault.

    Commands in ``text`` are in single quotes. ``code`` is set if the fault is a node's warning.
    """

    level: Level
    text: str
    code: str = ""


def findings(view: Overview) -> list[Finding]:
    """Return the findings in this order: unreachable hosts, errors, path faults, other warnings."""
    down = [each for each in view.warnings if each.code in _HOST_DOWN]
    # The finding about a silent host says more than the warning LINK_SILENT. So the warning is not
    # listed by itself, and its remedy is appended to that finding.
    has_silent = any(host.is_silent for host in view.hosts)
    silent = [each for each in view.warnings if each.code is WarningCode.LINK_SILENT and has_silent]
    others = [each for each in view.warnings if each not in (*down, *silent)]
    found = [
        *(_warning(view, each, Level.BAD) for each in down),
        *_never_reached(view, {each.subject for each in down}),
        *_degraded(view, silent[0] if silent else None),
        *_slow(view),
        *(_warning(view, each, _LEVELS[each.code.severity]) for each in others),
    ]
    urgency = list(Level)[::-1]
    return sorted(found, key=lambda each: urgency.index(each.level))


def _warning(view: Overview, warning: NodeWarning, level: Level) -> Finding:
    text = str(warning)
    for host in view.hosts:  # Shorten NAME(NICKNAME). Commands keep the unique peer name.
        text = text.replace(f"{host.key}({host.name})", host.name)
    return Finding(level, text, warning.code)


def _never_reached(view: Overview, warned: set[str]) -> Iterator[Finding]:
    """Yield findings for unreachable hosts that own no addresses and that no warning covers.

    Such hosts are configured peers that cannot be dialled, and members without a part of the range.
    """
    hosts = [
        host
        for host in view.hosts
        if host.state is State.UNREACHABLE
        and not host.owned
        and not warned & {host.key, host.address}
    ]
    for host in hosts[:_NAMED_MAX]:
        yield Finding(Level.BAD, f"{host.name} is {host.condition}")
    yield from _more(hosts, Level.BAD, "are unreachable")


def _degraded(view: Overview, silence: NodeWarning | None) -> Iterator[Finding]:
    hosts = [
        host
        for host in view.hosts
        if host.state is State.PENDING or (host.degraded and host.level is Level.WARN)
    ]
    hosts.sort(key=lambda host: not host.is_silent)
    for host in hosts[:_NAMED_MAX]:
        state = (
            f"has a degraded path: {host.degraded}" if host.is_direct else f"is {host.condition}"
        )
        if silence is not None and host is hosts[0]:
            yield Finding(Level.WARN, f"{host.name} {state}; {silence.remedy}", silence.code)
        else:
            yield Finding(Level.WARN, f"{host.name} {state}")
    yield from _more(hosts, Level.WARN, "have no connection that works well")


def _slow(view: Overview) -> Iterator[Finding]:
    slow = [host for host in view.hosts if host.slow and host.rtt_ms is not None]
    others = [host.rtt_ms for host in view.hosts if host.rtt_ms is not None and not host.slow]
    usual = f", other hosts {latency(statistics.median(others))}" if others else ""
    for host in slow[:_NAMED_MAX]:
        yield Finding(
            Level.WARN,
            f"{host.name} has a round-trip time of {latency(host.rtt_ms or 0.0)}{usual}. "
            f"Check the path to {host.address or host.name} for load or loss with 'weft ping'.",
        )
    yield from _more(slow, Level.WARN, "are slow")


def _more(hosts: list[Host], level: Level, what: str) -> Iterator[Finding]:
    if len(hosts) > _NAMED_MAX:
        yield Finding(level, f"{len(hosts) - _NAMED_MAX} more hosts {what}")


def changes(before: Overview, after: Overview) -> list[str]:
    """Return a sentence for each change of a host or container between two views."""
    return [*_hosts_changed(before, after), *_containers_changed(before, after)]


def _hosts_changed(before: Overview, after: Overview) -> Iterator[str]:
    old = {host.key: host for host in before.hosts}
    new = {host.key: host for host in after.hosts}
    for key, host in new.items():
        if key not in old:
            yield (
                f"{host.name} joined"
                if host.state is not State.UNREACHABLE
                else f"{host.name} is unreachable"
            )
        else:
            yield from _host_changed(old[key], host)
    yield from (f"{host.name} left" for key, host in old.items() if key not in new)


def _host_changed(old: Host, new: Host) -> Iterator[str]:
    if old.state is not new.state:
        is_back = State.UNREACHABLE in (old.state, new.state) and new.state is not State.UNREACHABLE
        state = new.condition if new.state is State.RELAYED else new.state.value
        yield f"{new.name} is {'back' if is_back else state}"
    elif new.slow and not old.slow:
        yield f"{new.name} became slow: {latency(new.rtt_ms or 0.0)}"
    elif old.slow and not new.slow:
        yield f"{new.name} is as fast as the others again"


def _containers_changed(before: Overview, after: Overview) -> Iterator[str]:
    old = {one.ident: one.name for one in before.containers or ()}
    new = {one.ident: one.name for one in after.containers or ()}
    yield from (f"container {name} was attached" for key, name in new.items() if key not in old)
    yield from (f"container {name} was detached" for key, name in old.items() if key not in new)
