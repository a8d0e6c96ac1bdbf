"""One factor that shortens long timers, so that tests of whole nodes need not wait for them.

All nodes of a network need the same ``WEFT_TIMER_SCALE``, because one node's heartbeat interval
must be shorter than another node's time-out. The variable is not meant for production.
"""

from __future__ import annotations

import os
from contextlib import suppress
from typing import Final

VARIABLE: Final = "WEFT_TIMER_SCALE"
#: The minimum factor. Below it, scaled timers would be shorter than the unscaled retries and waits.
_FACTOR_MIN: Final = 0.1


def scaled(seconds: float, *, power: int = 1) -> float:
    """Return ``seconds`` multiplied by the factor of ``WEFT_TIMER_SCALE``.

    The factor is applied ``power`` times, so that even a timer of an hour can shrink to seconds.
    Modules call this function to define constants, so an invalid factor ends the process.
    """
    text = os.environ.get(VARIABLE) or "1"
    with suppress(ValueError):
        if _FACTOR_MIN <= (factor := float(text)) <= 1:
            return seconds * factor**power
    raise SystemExit(f"weft: {VARIABLE}: {text!r} is not a number from {_FACTOR_MIN} to 1")
