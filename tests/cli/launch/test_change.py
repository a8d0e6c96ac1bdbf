"""Tests of the state machine of a change, against a model of the four processes.

The search visits every order of events. At any point a process may die, a new process may get
stuck in its start, or the change may time out. The model follows weftnet/router/handover.py.
"""

from __future__ import annotations

from collections.abc import Iterator
from copy import copy
from enum import Enum, auto
from functools import cache
from typing import NamedTuple, Self

import pytest

from weftnet.cli.launch.change import Action, Change, Process, Step, Verb

CONTROL, ROUTER, NEW_CONTROL, NEW_ROUTER = PROCESSES = tuple(Process)
NEW = (NEW_CONTROL, NEW_ROUTER)
#: The number of processes that may die or get stuck in one change. The time-out comes on top.
FAULTS_MAX = 2
TIME_OUT = "too slow"

#: The name of a method of Change, and its arguments.
type Event = tuple[str, *tuple[str, ...]]
#: The attributes of a Change, in a form that can be hashed.
type Machine = tuple[tuple[str, object], ...]


def freeze(change: Change) -> Machine:
    return tuple((k, frozenset(v) if isinstance(v, set) else v) for k, v in vars(change).items())


@cache
def thaw(machine: Machine) -> Change:
    change = Change(())
    vars(change).update(machine)
    return change


@cache
def handle(machine: Machine, event: Event) -> tuple[Machine, list[Action]]:
    change = copy(thaw(machine))
    vars(change).update((k, set(v)) for k, v in machine if isinstance(v, frozenset))
    actions = getattr(change, event[0])(*event[1:])
    return freeze(change), actions


class Phase(Enum):
    CHECKING = auto()
    STANDBY = auto()
    STARTING = auto()
    #: The new router has the old one's state, and has not confirmed the handover.
    TAKING_OVER = auto()
    #: The new router starts without a handover. It ignores a withdrawal.
    COLD = auto()
    SERVING = auto()
    #: The old router waits for the confirmation.
    PAUSED = auto()
    #: The old router has got the confirmation.
    LEAVING = auto()
    GONE = auto()


class World(NamedTuple):
    """The processes, the supervisor's machine, and what is on the way between them."""

    machine: Machine
    phases: tuple[Phase, ...]
    #: False if the routers differ in a setting that rules out a handover, such as the port.
    is_compatible: bool
    #: The messages in the supervisor's socket.
    reports: tuple[Event, ...] = ()
    has_reported_forwarding: bool = False
    unnoticed_exits: frozenset[Process] = frozenset()
    stopped: frozenset[Process] = frozenset()
    killed: frozenset[Process] = frozenset()
    stuck: frozenset[Process] = frozenset()
    has_timed_out: bool = False

    @property
    def change(self) -> Change:
        return thaw(self.machine)

    def phase(self, process: Process) -> Phase:
        return self.phases[PROCESSES.index(process)]

    def enter(self, process: Process, phase: Phase, *reports: Event) -> Self:
        at = PROCESSES.index(process)
        return self._replace(
            phases=(*self.phases[:at], phase, *self.phases[at + 1 :]),
            reports=(*self.reports, *reports),
            unnoticed_exits=self.unnoticed_exits | ({process} if phase is Phase.GONE else set()),
        )

    def tell(self, *event: str) -> Self:
        """Pass an event to the machine, and carry out its actions."""
        machine, actions = handle(self.machine, event)
        world = self._replace(machine=machine)
        for verb, process in actions:
            check_action(world, verb, process)
            phase = world.phase(process)
            if verb is Verb.STOP:
                world = world._replace(stopped=world.stopped | {process})
            elif verb is Verb.BEGIN and phase is Phase.STANDBY:
                world = world.enter(process, Phase.STARTING)
            elif verb is Verb.WITHDRAW and phase in (Phase.STARTING, Phase.TAKING_OVER):
                world = world.enter(process, Phase.GONE)
        return world


def steps_of_children(world: World) -> Iterator[tuple[str, World]]:
    _, router, new_control, new_router = world.phases
    for process in PROCESSES:
        if process in world.stopped and world.phase(process) is not Phase.GONE:
            yield f"{process} stops", world.enter(process, Phase.GONE)
        if process not in world.stuck and world.phase(process) is Phase.CHECKING:
            yield (
                f"{process} is prepared",
                world.enter(process, Phase.STANDBY, ("prepared", process)),
            )

    if NEW_CONTROL not in world.stuck and new_control is Phase.STARTING:
        yield "new control serves", world.enter(NEW_CONTROL, Phase.SERVING, ("control_ready",))
    if new_control is new_router is Phase.SERVING and not world.has_reported_forwarding:
        reported = world.enter(NEW_CONTROL, Phase.SERVING, ("router_forwards",))
        yield "new control reports", reported._replace(has_reported_forwarding=True)

    if router is Phase.PAUSED and new_router is Phase.GONE:
        yield "router resumes", world.enter(ROUTER, Phase.SERVING)
    if router is Phase.LEAVING or (router is Phase.SERVING and new_router is Phase.COLD):
        yield "router leaves", world.enter(ROUTER, Phase.GONE)

    if NEW_ROUTER in world.stuck:
        return
    if new_router is Phase.STARTING and router is Phase.SERVING and world.is_compatible:
        paused = world.enter(ROUTER, Phase.PAUSED)
        yield "router hands over", paused.enter(NEW_ROUTER, Phase.TAKING_OVER)
    elif new_router is Phase.STARTING:
        yield "new router starts cold", world.enter(NEW_ROUTER, Phase.COLD)
    elif new_router is Phase.TAKING_OVER:
        leaving = world.enter(ROUTER, Phase.LEAVING) if router is Phase.PAUSED else world
        yield "new router confirms", leaving.enter(NEW_ROUTER, Phase.SERVING)
    elif new_router is Phase.COLD and router is Phase.GONE and new_control is Phase.SERVING:
        yield "new router forwards", world.enter(NEW_ROUTER, Phase.SERVING)


def steps_of_supervisor(world: World) -> Iterator[tuple[str, World]]:
    """Yield the next events. The supervisor empties its socket before it handles an exit."""
    if world.reports:
        event, *rest = world.reports
        yield f"receives {event[0]}", world._replace(reports=tuple(rest)).tell(*event)
        return
    for process in world.unnoticed_exits:
        noticed = world._replace(unnoticed_exits=world.unnoticed_exits - {process})
        yield f"notices the end of {process}", noticed.tell("exited", process, process.value)


def faults(world: World) -> Iterator[tuple[str, World]]:
    if not world.has_timed_out:
        yield "time-out", world._replace(has_timed_out=True).tell("abort", TIME_OUT)
    if len(world.killed) + len(world.stuck) == FAULTS_MAX:
        return
    for process in PROCESSES:
        if world.phase(process) is not Phase.GONE:
            dead = world.enter(process, Phase.GONE)
            yield f"{process} dies", dead._replace(killed=world.killed | {process})
        if process in NEW and world.phase(process) not in (Phase.SERVING, Phase.GONE):
            yield f"{process} gets stuck", world._replace(stuck=world.stuck | {process})


def check_action(world: World, verb: Verb, process: Process) -> None:
    phase = world.phase(process)
    assert process is not ROUTER, "only its successor ends the old router"
    if verb is Verb.BEGIN:
        assert phase in (Phase.STANDBY, Phase.GONE), "it begins once, and after its checks"
    elif process is CONTROL:
        assert Phase.CHECKING not in world.phases, "a wrong option must not stop control"
    elif process is NEW_ROUTER and verb is Verb.STOP:
        # Without its predecessor and without a report, it cannot be told from a stuck router.
        seems_stuck = world.change.failure == TIME_OUT and world.phase(ROUTER) is Phase.GONE
        assert phase in (Phase.CHECKING, Phase.STANDBY, Phase.GONE) or seems_stuck
        assert not world.has_reported_forwarding or world.reports or phase is Phase.GONE


def check_state(world: World) -> None:
    control, router, new_control, new_router = world.phases
    assert control is Phase.GONE or new_control not in (Phase.STARTING, Phase.SERVING)
    assert not (router is new_router is Phase.SERVING)
    if world.is_compatible and world.killed.isdisjoint((ROUTER, NEW_ROUTER)):
        is_given_up = world.has_timed_out and NEW_ROUTER in world.stopped
        assert not (router is new_router is Phase.GONE) or is_given_up, "no router is left"


def check_outcome(world: World) -> None:
    control, router, new_control, new_router = world.phases
    if world.change.step is Step.SUCCEEDED:
        assert control is router is Phase.GONE
        assert world.stopped.isdisjoint(NEW)
        assert world.has_reported_forwarding or NEW_CONTROL in world.killed
    else:
        assert new_control is new_router is Phase.GONE
        causes = {*world.killed.intersection(NEW), *[TIME_OUT] * world.has_timed_out}
        assert world.change.failure in causes | ({NEW_ROUTER} if causes else set())


def search(start: World) -> set[World]:
    """Check all that can follow ``start``, and return the states in which the change is over."""
    paths: dict[World, tuple[str, ...]] = {start: ()}
    pending, ends = [start], set()
    for world in pending:
        try:
            check_state(world)
            if world.change.is_over:
                check_outcome(world)
                ends.add(world)
                continue
            steps = [*steps_of_children(world), *steps_of_supervisor(world)]
            # Every step is irreversible, so a change that can always go on also ends.
            assert steps or (world.stuck and not world.has_timed_out), "the change waits for ever"
            steps += faults(world)
        except AssertionError as err:
            err.add_note(f"after: {', '.join(paths[world])}")
            raise
        for name, following in steps:
            if following not in paths:
                paths[following] = (*paths[world], name)
                pending.append(following)
    return ends


@pytest.mark.parametrize("is_compatible", [True, False], ids=["handover", "cold"])
@pytest.mark.parametrize("missing", [(), (CONTROL,), (ROUTER,), (CONTROL, ROUTER)], ids="+".join)
def test_every_order_of_events(missing: tuple[Process, ...], is_compatible: bool) -> None:
    old = [Phase.GONE if each in missing else Phase.SERVING for each in (CONTROL, ROUTER)]
    change = Change(each for each in PROCESSES if each not in missing)
    phases = (*old, Phase.CHECKING, Phase.CHECKING)
    ends = search(
        World(freeze(change), phases, is_compatible, killed=frozenset({ROUTER} & {*missing}))
    )
    outcomes = {(end.change.step, NEW_CONTROL in end.killed) for end in ends}
    assert len(outcomes) == 4, "the death of the new control may leave either router"


def test_the_first_reason_is_kept() -> None:
    change = Change(PROCESSES)
    assert change.exited(NEW_ROUTER, "no such bridge") == [Action(Verb.STOP, NEW_CONTROL)]
    assert change.abort(TIME_OUT) == change.exited(NEW_CONTROL, "SIGTERM") == []
    assert (change.step, change.failure) == (Step.FAILED, "no such bridge")


def test_a_change_fails_if_only_one_new_process_could_be_started() -> None:
    change = Change((CONTROL, ROUTER, NEW_CONTROL))
    assert change.abort("no pids") == [Action(Verb.STOP, NEW_CONTROL)]
    assert change.prepared(NEW_CONTROL) == change.exited(NEW_CONTROL, "SIGTERM") == []
    assert (change.step, change.failure) == (Step.FAILED, "no pids")
