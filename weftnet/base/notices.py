"""The warnings that status and report show to the operator.

Fixed warnings hold for the whole run. Warnings about events stay for a while after the last event.
All peers that are refused for their password share one line, so that many of them cannot hide
other warnings.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

#: Time for which a warning is shown after its last event.
WARNING_S: Final = 600.0
WARNINGS_MAX: Final = 16
REFUSED_MAX: Final = 8
REFUSED: Final = "refused for another password, or for none"
SAME_PASSWORD: Final = "give all nodes the same password, in Kubernetes by the Secret weave-passwd"


class Notices:
    """The current warnings; other hosts cannot raise their number above a limit.

    ``fixed`` are the warnings for the whole run.
    """

    def __init__(self, fixed: Iterable[str] = ()) -> None:
        self._fixed = tuple(fixed)
        self._told: dict[str, float] = {}
        self._refused: dict[str, float] = {}
        self._others_at: float | None = None

    def tell(self, text: str, now: float) -> None:
        """Show a warning for the next :data:`WARNING_S` seconds."""
        self._told = _fresh(self._told, now)
        if text in self._told or len(self._told) < WARNINGS_MAX:
            self._told[text] = now

    def refused(self, address: str, now: float) -> bool:
        """Note a peer at ``address`` without our password; return True if it was not listed yet."""
        self._refused = _fresh(self._refused, now)
        news = address not in self._refused
        if news and len(self._refused) >= REFUSED_MAX:
            self._others_at = now
            return False
        self._refused[address] = now
        return news

    def texts(self, now: float) -> list[str]:
        """Return all current warnings, fixed ones first."""
        texts = [*self._fixed, *_fresh(self._told, now)]
        if refused := sorted(_fresh(self._refused, now)):
            others = self._others_at is not None and now - self._others_at < WARNING_S
            where = ", ".join(refused) + (" and others" if others else "")
            texts.append(f"{REFUSED}: {where}; {SAME_PASSWORD}")
        return texts


def _fresh(said: dict[str, float], now: float) -> dict[str, float]:
    return {text: at for text, at in said.items() if now - at < WARNING_S}
