"""Helpers that wait for a condition. All tests poll through them.

The time limit only ends a test that has failed, so it is long enough for a busy machine. Where a
deadline is a promise of the product, assert the returned duration::

    assert await until(is_repaired, "the bridge is repaired") < REPAIRED_S
"""

from __future__ import annotations

import inspect
import re
import time
from collections.abc import Callable
from typing import Final

import anyio

TIMEOUT_S: Final = 60.0
#: The progress line that ``weft stop`` and ``weft reset`` print only on a busy machine.
SLOW_STOP: Final = re.compile(r"weft: waiting for process \d+ to end\n")


async def until(
    condition: Callable[[], object],
    what: str = "the condition holds",
    *,
    timeout_s: float = TIMEOUT_S,
    poll_s: float | None = None,
) -> float:
    """Wait until a plain or async function returns a true value; return the seconds that took.

    ``timeout_s`` is for what takes long by design, such as a rollout.

    Raises:
        AssertionError: the condition did not hold in time; the message has ``what``.
    """
    begun = time.monotonic()
    while True:
        checked = time.monotonic()
        result = condition()
        if await result if inspect.isawaitable(result) else result:
            return time.monotonic() - begun
        await anyio.sleep(_next_pause(begun, checked, what, timeout_s, poll_s))


def until_sync(
    condition: Callable[[], object],
    what: str = "the condition holds",
    *,
    timeout_s: float = TIMEOUT_S,
    poll_s: float | None = None,
) -> float:
    """Wait as :func:`until` does, blocking the thread."""
    begun = checked = time.monotonic()
    while not condition():
        time.sleep(_next_pause(begun, checked, what, timeout_s, poll_s))
        checked = time.monotonic()
    return time.monotonic() - begun


def _next_pause(
    begun: float, checked: float, what: str, timeout_s: float, poll_s: float | None
) -> float:
    waited = time.monotonic() - begun
    if waited >= timeout_s:
        raise AssertionError(f"not within {timeout_s:g} s: {what}")
    # Short waits end at once, and long ones or costly checks leave the CPU to what they wait for.
    return poll_s or min(0.002 + max(waited / 10, time.monotonic() - checked), 0.5)
