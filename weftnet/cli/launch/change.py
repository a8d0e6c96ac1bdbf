"""The state machine by which a supervisor replaces its control and its router. Sans-IO.

A change has four steps:

1. The new control and the new router start on standby, and check their options.
2. The old control stops, while the old router keeps forwarding.
3. The new control begins.
4. The new router begins, and takes over from the old one (:mod:`weftnet.router.handover`).

If a new process ends, or the change takes too long, both new processes are stopped, and the change
has failed. The supervisor then restarts whichever old process is missing. The end of an old process
fails nothing, since its successor is on its way.

In step 4, only the routers know which of them forwards. The new router is therefore not stopped,
but asked to withdraw, which it ignores if it has taken over. The router that exits decides the
outcome. If that is the old one, the change has succeeded, and the end of the new control counts as
an ordinary crash.

Ref: docs/design/supervision.md#changes.
"""

from __future__ import annotations

from collections.abc import Iterable
from enum import Enum, StrEnum, auto
from typing import Final, NamedTuple


class Process(StrEnum):
    """The children of a supervisor. The new ones exist only during a change."""

    CONTROL = "control"
    ROUTER = "router"
    NEW_CONTROL = "new control"
    NEW_ROUTER = "new router"

    @property
    def role(self) -> str:
        """The name that the process has outside a change."""
        return self.removeprefix("new ")


#: Maps each process to the one that replaces it.
SUCCESSORS: Final = {Process.CONTROL: Process.NEW_CONTROL, Process.ROUTER: Process.NEW_ROUTER}
_NEW: Final = frozenset(SUCCESSORS.values())


class Step(Enum):
    """What a change waits for, or how it has ended."""

    PREPARING = auto()
    STOPPING_CONTROL = auto()
    STARTING_CONTROL = auto()
    HANDING_OVER = auto()
    WITHDRAWING = auto()
    UNDOING = auto()
    SUCCEEDED = auto()
    FAILED = auto()


class Verb(Enum):
    """What the supervisor can do to a child."""

    BEGIN = auto()
    STOP = auto()
    WITHDRAW = auto()


class Action(NamedTuple):
    """An order to the supervisor."""

    verb: Verb
    process: Process


class Change:
    """One change. ``alive`` are the processes that run, including the new ones on standby.

    Each method takes an event, and returns the actions that follow from it.
    """

    def __init__(self, alive: Iterable[Process]) -> None:
        self.step = Step.PREPARING
        #: The first reason to go back, or "".
        self.failure = ""
        self._alive = set(alive)
        self._prepared: set[Process] = set()
        self._is_control_ready = self._forwards = False

    @property
    def is_over(self) -> bool:
        """True once the change has succeeded or failed."""
        return self.step in (Step.SUCCEEDED, Step.FAILED)

    def prepared(self, process: Process) -> list[Action]:
        """Handle the report of a new process that it has checked its options."""
        self._prepared.add(process)
        return self._advance()

    def control_ready(self) -> list[Action]:
        """Handle the report of the new control that it serves."""
        self._is_control_ready = True
        return self._advance()

    def router_forwards(self) -> list[Action]:
        """Handle the report that the new router forwards."""
        self._forwards = True
        return self._advance()

    def exited(self, process: Process, reason: str) -> list[Action]:
        """Handle the end of a process."""
        self._alive.discard(process)
        return self.abort(reason) if process in _NEW else self._advance()

    def abort(self, reason: str) -> list[Action]:
        """Go back, unless the new router has taken over."""
        self.failure = self.failure or reason
        return self._advance()

    def _advance(self) -> list[Action]:
        actions: list[Action] = []
        while not self.is_over and (step := self._next()) is not self.step:
            self.step = step
            actions += (each for each in _ON_ENTRY.get(step, ()) if each.process in self._alive)
        return actions

    def _next(self) -> Step:
        """Return the step that follows the present one, or the present one while it waits."""
        match self.step:
            case Step.UNDOING if self._alive.isdisjoint(_NEW):
                return Step.FAILED
            case Step.HANDING_OVER | Step.WITHDRAWING if Process.NEW_ROUTER in self._alive:
                return self._decide()
            case _ if self.failure:
                return Step.UNDOING
            case Step.PREPARING if self._prepared == _NEW:
                return Step.STOPPING_CONTROL
            case Step.STOPPING_CONTROL if Process.CONTROL not in self._alive:
                return Step.STARTING_CONTROL
            case Step.STARTING_CONTROL if self._is_control_ready:
                return Step.HANDING_OVER
        return self.step

    def _decide(self) -> Step:
        """Return the next step while the new router may have taken over."""
        if Process.ROUTER in self._alive:
            return Step.WITHDRAWING if self.failure else self.step
        # Without the new control, nobody would report that the new router forwards.
        if self._forwards or Process.NEW_CONTROL not in self._alive:
            return Step.SUCCEEDED
        return Step.UNDOING if self.failure else self.step


_ON_ENTRY: Final = {
    Step.STOPPING_CONTROL: [Action(Verb.STOP, Process.CONTROL)],
    Step.STARTING_CONTROL: [Action(Verb.BEGIN, Process.NEW_CONTROL)],
    Step.HANDING_OVER: [Action(Verb.BEGIN, Process.NEW_ROUTER)],
    Step.WITHDRAWING: [Action(Verb.WITHDRAW, Process.NEW_ROUTER)],
    Step.UNDOING: [Action(Verb.STOP, Process.NEW_ROUTER), Action(Verb.STOP, Process.NEW_CONTROL)],
}
