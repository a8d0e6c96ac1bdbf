"""Follows whether Docker's containers are ready to serve. Sans-IO.

A container is *ready* unless it is paused, has been sent its stop signal, or has a health check
that has not passed. Events are applied without a further inspection, because dockerd accepts no
requests while it shuts down and stops its containers.

Ref: Docker Engine API, "Monitor events"; docs/protocol/dns.md#selection-of-addresses.
"""

from __future__ import annotations

import signal
from typing import Final

import msgspec

from weftnet.containers.runtimes.description import Description
from weftnet.containers.runtimes.events import Event

#: The actions of the events that change whether a container is ready, without their details.
ACTIONS: Final = ("health_status", "pause", "unpause", "kill", "die")
_FAILING: Final = ("starting", "unhealthy")
#: The numbers of the signals by their names in Docker, which counts the real-time ones from 34.
_SIGNALS: Final = {
    **{name.removeprefix("SIG"): int(each) for name, each in signal.Signals.__members__.items()},
    **{f"RTMIN+{offset}": 34 + offset for offset in range(1, 16)},
    **{f"RTMAX-{offset}": 64 - offset for offset in range(1, 15)},
}


class _Run(msgspec.Struct):
    """One run of a container. ``stop_signal`` is a number, as in an event."""

    stop_signal: str
    health: str
    is_paused: bool
    is_stopping: bool

    @property
    def is_ready(self) -> bool:
        return not (self.health in _FAILING or self.is_paused or self.is_stopping)


class DockerReadiness:
    """The state of the running containers that have been described."""

    def __init__(self) -> None:
        self._runs: dict[str, _Run] = {}

    def describe(self, found: Description) -> bool:
        """Record a container's description, and return whether the container is ready."""
        name = found.config.stop_signal.upper().removeprefix("SIG") or "TERM"
        # Only an event shows the stop signal: Docker describes a stopping container as running.
        is_stopping = found.id in self._runs and self._runs[found.id].is_stopping
        state = found.state
        run = _Run(str(_SIGNALS.get(name, name)), state.health.status, state.paused, is_stopping)
        if state.running:
            self._runs[found.id] = run
        return run.is_ready

    def handle_event(self, event: Event) -> bool | None:
        """Return whether a container is ready after an event; None if it was not described."""
        if (run := self._runs.get(event.actor)) is None:
            return None
        match event.action.partition(": "):
            case "health_status", _, health:
                run.health = health
            case ("pause" | "unpause") as action, _, _:
                run.is_paused = action == "pause"
            case "kill", _, _:  # Other signals make a program reload, or reopen its logs.
                run.is_stopping |= event.attributes.get("signal") == run.stop_signal
            case "die", _, _:
                del self._runs[event.actor]
                return False
        return run.is_ready

    def clear(self) -> None:
        """Forget all containers, since events were missed."""
        self._runs.clear()
