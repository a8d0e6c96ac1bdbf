"""Formats rates, latencies, counts, names and host states as short texts for the web UI."""

from __future__ import annotations

import re
import unicodedata
from typing import Final

from weftnet.base.text import milliseconds
from weftnet.ui.overview import Host, Overview, State

_STEPS: Final = ("bit/s", "kbit/s", "Mbit/s", "Gbit/s", "Tbit/s")
#: A rate below this counts as idle, since gossip and heartbeats continue in an idle network.
QUIET_BPS: Final = 20_000
_ID: Final = re.compile(r"[0-9a-f]{64}")
_WITH_DOMAIN: Final = re.compile(r"([\w-]+)(?:\.[\w-]+)*\.[A-Za-z]{2,}")
_DIGITS: Final = re.compile(r"(\d+)")


def rate(bits_per_second: float) -> str:
    """Return a data rate with two or three digits, such as ``1.2 Gbit/s``, or "idle".

    The rate is rounded coarsely so that the text changes only when the traffic really changes.
    """
    if bits_per_second < QUIET_BPS:
        return "idle"
    value, step = bits_per_second, 0
    while value >= 999.5 and step < len(_STEPS) - 1:
        value /= 1000
        step += 1
    return f"{_short(value)} {_STEPS[step]}"


def latency(rtt_ms: float) -> str:
    """Return a latency, such as ``0.35 ms`` or ``120 ms``."""
    return f"{milliseconds(rtt_ms)} ms"


def _short(value: float) -> str:
    return f"{value:.1f}" if value < 9.95 else f"{value:.0f}"


def count(number: int, noun: str, plural: str = "") -> str:
    """Return a number with its noun: ``1 host``, ``1,024 addresses``."""
    return f"{number:,} {noun if number == 1 else plural or f'{noun}s'}"


def natural(name: str) -> tuple[tuple[str, int], ...]:
    """Return a key that sorts names as people do: host2 before host10."""
    parts = _DIGITS.split(name.casefold())
    numbers = [int(digits[:18]) for digits in parts[1::2]]
    return tuple(zip(parts[::2], [*numbers, -1], strict=True))


def letters(text: str) -> float:
    """Estimate the width of a text, in average lower-case letters. SVG cannot fit a box to text."""
    return sum(map(_letter, text))


def _letter(char: str) -> float:
    if unicodedata.east_asian_width(char) in "WF" or char in "MWmw…":
        return 1.7
    return 1.25 if char.isupper() else 1.0


def shortened(name: str, length: int) -> str:
    """Shorten a name to the width of ``length`` letters: drop its domain, and then its middle."""
    if letters(name) > length and (found := _WITH_DOMAIN.fullmatch(name)):
        name = found[1]
    text, kept = name, min(len(name), length)
    while letters(text) > length and kept > 0:
        kept -= 1
        text = f"{name[: kept - kept // 2]}…{name[len(name) - kept // 2 :]}"
    return text


def short_id(ident: str) -> str:
    """Shorten a container ID to 12 digits, as runtimes do. Return any other name unchanged."""
    return ident[:12] if _ID.fullmatch(ident) else ident


# Hosts ------------------------------------------------------------------------------------------


def figures(host: Host) -> str:
    """Return the state of a host in a few words: its fault, or its latency and throughput."""
    if host.state is State.RELAYED:
        return f"via {shortened(host.relay, 16)}"
    if not host.is_direct:
        return host.state.value
    parts = [headline(host)]
    if host.traffic is not None:
        parts.append(rate(host.traffic.total))
    return " · ".join(filter(None, parts))


def headline(host: Host) -> str:
    """Return the one fact about a host that matters most, in at most 13 characters."""
    if not host.is_direct:
        return host.state.value
    if host.fault:
        return "degraded"
    return "" if host.rtt_ms is None else latency(host.rtt_ms) + (", slow" if host.slow else "")


def spoken(view: Overview, host: Host) -> str:
    """Return a host's description for screen readers."""
    parts = [host.condition]
    if host.rtt_ms is not None:
        parts.append(f"latency {latency(host.rtt_ms)}")
    if host.traffic is not None and host.traffic.total >= QUIET_BPS:
        parts += [f"sends {rate(host.traffic.sent)}", f"receives {rate(host.traffic.received)}"]
    if owned := view.owned[host.key]:
        parts.append(f"{view.used[host.key]:,} of {count(owned, 'address', 'addresses')} in use")
    return f"{host.name}: {', '.join(parts)}"
