"""Faults that an operator should look at, each with a remedy, and changes, as sentences."""

from __future__ import annotations

import statistics
from collections.abc import Iterator
from typing import Final

from weftnet.ui.overview import Host, Level, Overview, State
from weftnet.ui.words import count, latency

#: Most slow paths with a sentence each.
_SLOW_MAX: Final = 3


def findings(view: Overview) -> list[tuple[Level, str]]:
    """Return everything that needs attention, the most urgent first.

    Commands in the sentences are in single quotes.
    """
    found = [*_scarce(view), *_slow(view), *((Level.WARN, each.line) for each in view.warnings)]
    return sorted(found, key=lambda each: each[0] is not Level.BAD)


def _scarce(view: Overview) -> Iterator[tuple[Level, str]]:
    if view.addresses is None or view.range_level is Level.GOOD:
        return
    free = view.free()
    left = count(free, "address is", "addresses are") if free else "No address is"
    waiting = view.addresses.waiting
    those = f", and requests of {count(waiting, 'container')} wait" if waiting else ""
    yield (
        view.range_level,
        (
            f"{left} free in {view.addresses.range}{those}. Detach containers that nobody needs; "
            "'weft ps' lists those of a host. Or use a larger --ipalloc-range."
        ),
    )


def _slow(view: Overview) -> Iterator[tuple[Level, str]]:
    slow = [host for host in view.hosts if host.slow and host.rtt_ms is not None]
    others = [host.rtt_ms for host in view.hosts if host.rtt_ms is not None and not host.slow]
    usual = f", other hosts in {latency(statistics.median(others))}" if others else ""
    for host in slow[:_SLOW_MAX]:
        where = host.address.rpartition(":")[0] or host.name
        yield (
            Level.WARN,
            (
                f"{host.name} answers in {latency(host.rtt_ms or 0.0)}{usual}. "
                f"Look for load or loss on the way to {where}."
            ),
        )
    if len(slow) > _SLOW_MAX:
        yield Level.WARN, f"{len(slow) - _SLOW_MAX} more hosts answer slowly"


def changes(before: Overview, after: Overview) -> list[str]:
    """Return what has changed between two moments."""
    return [*_hosts_changed(before, after), *_containers_changed(before, after)]


def _hosts_changed(before: Overview, after: Overview) -> Iterator[str]:
    old = {host.key: host for host in before.hosts}
    new = {host.key: host for host in after.hosts}
    for key, host in new.items():
        if key not in old:
            yield f"{host.name} joined" if host.state is not State.AWAY else f"{host.name} is away"
        else:
            yield from _host_changed(old[key], host)
    yield from (f"{host.name} left" for key, host in old.items() if key not in new)


def _host_changed(old: Host, new: Host) -> Iterator[str]:
    if old.state is not new.state:
        was_away = State.AWAY in (old.state, new.state) and new.state is not State.AWAY
        yield f"{new.name} is {'back' if was_away else new.state.value}"
    elif new.slow and not old.slow:
        yield f"{new.name} became slow: {latency(new.rtt_ms or 0.0)}"
    elif old.slow and not new.slow:
        yield f"{new.name} is as fast as the others again"


def _containers_changed(before: Overview, after: Overview) -> Iterator[str]:
    old = {(one.ident, one.interface): one.name for one in before.containers or ()}
    new = {(one.ident, one.interface): one.name for one in after.containers or ()}
    yield from (f"container {name} was attached" for key, name in new.items() if key not in old)
    yield from (f"container {name} was detached" for key, name in old.items() if key not in new)
