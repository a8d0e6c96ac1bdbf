"""The peers to which no direct path could be opened, with the time of the next attempt. Sans-IO."""

from __future__ import annotations

from typing import Final, NamedTuple

#: The first pause after a failure, and the longest; each is twice the one before.
RETRY_FIRST_S: Final = 5.0
RETRY_MAX_S: Final = 300.0
#: A failure is forgotten when no frame has caused another attempt for so long after its pause.
_KEPT_S: Final = 120.0


class _Failure(NamedTuple):
    reason: str
    attempts: int
    retry_at: float


class Failures:
    """The last failure of each peer."""

    def __init__(self) -> None:
        self._by_name: dict[bytes, _Failure] = {}
        self._swept_at = 0.0

    def add(self, name: bytes, reason: str, now: float) -> float:
        """Record a failure; return the time of the next attempt."""
        self._sweep(now)
        before = self.count(name)
        retry_at = now + min(RETRY_FIRST_S * 2 ** min(before, 16), RETRY_MAX_S)
        self._by_name[name] = _Failure(reason, before + 1, retry_at)
        return retry_at

    def forget(self, name: bytes) -> None:
        """Forget the failures of a peer whose path works."""
        self._by_name.pop(name, None)

    def count(self, name: bytes) -> int:
        """Return the number of a peer's failures in a row."""
        failure = self._by_name.get(name)
        return 0 if failure is None else failure.attempts

    def reasons(self, now: float) -> dict[bytes, str]:
        """Return the reason of each peer's last failure."""
        self._sweep(now)
        return {name: each.reason for name, each in self._by_name.items()}

    def _sweep(self, now: float) -> None:
        if now >= self._swept_at + RETRY_FIRST_S:
            self._swept_at = now
            kept = self._by_name.items()
            self._by_name = {name: each for name, each in kept if now < each.retry_at + _KEPT_S}
