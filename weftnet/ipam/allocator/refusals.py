"""The reasons why peers' rings are refused: logged once, and shown until the cause has gone."""

from __future__ import annotations

from typing import Final

from weftnet.ipam.allocator.event_buffer import EventBuffer

#: The time for which a refusal is shown if the peer does not connect again. It is longer than the
#: longest pause between two connections.
REFUSAL_S: Final = 900.0
_REFUSALS_MAX: Final = 16


class Refusals:
    """The last refusal of each peer, with the time until which it is shown."""

    def __init__(self, out: EventBuffer) -> None:
        self._out = out
        self._known: dict[int, tuple[str, float]] = {}

    def record(self, peer: int, text: str, now: float) -> None:
        """Record why a peer's ring is refused, and log the reason if it is new.

        Each connection to the peer breaks for the same reason, which is logged only once.
        """
        if text not in self.texts():
            self._out.notice(text, warning=True)
        self._known.pop(peer, None)
        if len(self._known) >= _REFUSALS_MAX:
            del self._known[next(iter(self._known))]
        self._known[peer] = text, now + REFUSAL_S

    def clear(self, peer: int) -> None:
        """Clear the refusal of a peer whose ring is accepted."""
        self._known.pop(peer, None)

    def texts(self) -> list[str]:
        """List the reasons, each of them once."""
        return list(dict.fromkeys(text for text, _ in self._known.values()))

    def next_deadline(self) -> float | None:
        """Return the time at which the next refusal expires; None if there is none."""
        return min((until for _, until in self._known.values()), default=None)

    def expire(self, now: float) -> None:
        """Expire refusals that have not recurred."""
        self._known = {peer: one for peer, one in self._known.items() if one[1] > now}
