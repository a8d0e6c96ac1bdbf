"""Helpers that format values for messages. Sans-IO."""

from __future__ import annotations

from collections.abc import Sequence


def list_some(texts: Sequence[str], most: int = 3, separator: str = ", ") -> str:
    """List the first ``most`` of ``texts`` and count the remainder: ``a, b, c and 2 more``."""
    more = f" and {len(texts) - most} more" if len(texts) > most else ""
    return separator.join(texts[:most]) + more


def milliseconds(value: float) -> str:
    """Format a time in ms without its unit, as precisely as is useful: 0.042, 0.35, 4.2, 120."""
    return f"{value:.{sum(value < limit for limit in (0.0995, 0.995, 9.95))}f}"
