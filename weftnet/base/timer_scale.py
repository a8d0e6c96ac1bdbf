"""One factor that shortens long timers, so that tests of whole nodes need not wait for them.

All nodes of a network need the same ``WEFT_TIMER_SCALE``: one node's heartbeat interval has to fit
into another's time-out. It is not meant for production.
"""

from __future__ import annotations

import os
from contextlib import suppress
from typing import Final

VARIABLE: Final = "WEFT_TIMER_SCALE"
#: Below this the scaled timers would be shorter than retries and waits that are not scaled.
_LEAST: Final = 0.1


def scaled(seconds: float, *, power: int = 1) -> float:
    """Return the length of a timer in this process; for constants, so a bad factor ends it.

    The factor applies ``power`` times, so that a timer of an hour can take seconds too.
    """
    text = os.environ.get(VARIABLE) or "1"
    with suppress(ValueError):
        if _LEAST <= (factor := float(text)) <= 1:
            return seconds * factor**power
    raise SystemExit(f"weft: {VARIABLE}: {text!r} is not a number from {_LEAST} to 1")
