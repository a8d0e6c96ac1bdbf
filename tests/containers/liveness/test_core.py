"""Tests of the core that detects ended containers, under seeded random orders of events.

The source of container states is unreliable, and the node crashes.
"""

from __future__ import annotations

import math
import random

import pytest

from weftnet.containers.liveness.core import ContainerState, LivenessCore, Query, WatchRule

RULES = {
    "grace": WatchRule(poll_s=60, grace_s=30, retry_s=(5, 5)),
    "quick polls": WatchRule(poll_s=10, grace_s=30, retry_s=(10, 10)),
    "no grace": WatchRule(poll_s=30, retry_s=(30, 30)),
    "events": WatchRule(retry_s=(0.1, 10), by_events=True),
}
ADDRESSES = {1, 2, 3}


class SimulatedContainers:
    """Containers, and a node whose subscriber releases on each verdict without further checks."""

    def __init__(self, rule: WatchRule, seed: int) -> None:
        self.rule, self.rng = rule, random.Random(seed)
        self.now = 0.0
        self.failure_rate = 0.3
        self.releases = 0
        #: The addresses on the interfaces of running containers, and those in the state file.
        self.used: dict[str, int] = {}
        self.stored: dict[str, int] = {}
        self.ended_at: dict[str, float] = {}
        self.restart()

    def restart(self) -> None:
        self.core = LivenessCore[str](self.rule)
        self.queries: list[Query[str]] = []
        self.responses: list[tuple[Query[str], ContainerState]] = []
        self.verdicts: list[tuple[Query[str], ContainerState]] = []
        for name in self.stored:
            self.core.add(name, self.now)

    def pick(self) -> str:
        return self.rng.choice("abcd")

    def take(self, queue):
        return [queue.pop(self.rng.randrange(len(queue)))] if queue else []

    def fails(self) -> bool:
        return self.rng.random() < self.failure_rate

    def attach(self) -> None:
        name, free = self.pick(), ADDRESSES - {*self.stored.values()}
        if address := self.stored.get(name, min(free, default=0)):
            self.used[name] = self.stored[name] = address
            self.core.add(name, self.now)
        assert len({*self.used.values()}) == len(self.used), "an address is used twice"

    def detach(self) -> None:
        self.used.pop(name := self.pick(), None)
        self.stored.pop(name, None)
        self.core.discard(name)

    def end(self) -> None:
        if self.used.pop(name := self.pick(), None):
            self.ended_at[name] = self.now
            if self.rule.by_events or not self.fails():  # polls make up for a lost event
                self.core.request_check([name], self.now)

    def crash(self) -> None:
        self.end()
        self.now += self.rng.choice((0, 100))
        self.restart()

    def tick(self) -> None:
        self.now += self.rng.choice((0, 1, 10, 31))
        if self.core.next_deadline() <= self.now:
            self.queries += self.core.take_queries(self.now)

    def observe(self) -> None:
        for query in self.take(self.queries):
            ended = self.rng.choice((ContainerState.STOPPED, ContainerState.GONE))
            state = ContainerState.RUNNING if query.key in self.used else ended
            self.responses.append((query, ContainerState.UNKNOWN if self.fails() else state))

    def respond(self) -> None:
        for query, state in self.take(self.responses):
            if self.core.handle_state(query, state, self.now):
                assert state is not ContainerState.UNKNOWN
                if self.rng.random() < 0.5:
                    self.act(query, state)
                else:  # the subscriber waits for a lock
                    self.verdicts.append((query, state))

    def unlock(self) -> None:
        for query, state in self.take(self.verdicts):
            self.act(query, state, is_void=not self.core.is_current(query))

    def act(self, query: Query[str], state: ContainerState, *, is_void: bool = False) -> None:
        is_done = not (is_void or self.fails())
        if is_done and state is not ContainerState.RUNNING:
            assert query.key not in self.used, "the address of a running container is released"
            assert self.now >= self.ended_at[query.key] + self.rule.grace_s
            del self.stored[query.key]
            self.releases += 1
            # a polled watch that stays must not release again
            if self.rule.by_events or self.rng.random() < 0.5:
                self.core.discard(query.key)
        self.core.handle_outcome(query, self.now, is_done=is_done)


@pytest.mark.parametrize("rule", RULES)
def test_no_address_is_used_twice_or_leaked(rule: str) -> None:
    releases = 0
    for seed in range(150):
        host = SimulatedContainers(RULES[rule], seed)
        work = [host.tick, host.observe, host.respond, host.unlock]
        steps = [*work, host.attach, host.end, host.detach, host.crash]
        try:
            for step in host.rng.choices(steps, (20, 30, 30, 10, 10, 10, 2, 1), k=400):
                step()
            host.failure_rate = 0
            for step in work * 100:
                step()
            assert host.stored == host.used, "an address has leaked"
        except Exception as err:
            err.add_note(f"seed {seed}")
            raise
        releases += host.releases
    assert releases > 300


def test_only_a_query_after_the_grace_period_confirms_an_end() -> None:
    core = LivenessCore[str](RULES["quick polls"])
    core.add("a", 0)
    for began_at, responded_at, state, is_verdict in (
        (10, 10, ContainerState.GONE, False),
        (20, 20, ContainerState.RUNNING, False),
        (50, 50, ContainerState.GONE, False),
        (60, 90, ContainerState.GONE, False),
        (90, 90, ContainerState.GONE, True),
    ):
        (query,) = core.take_queries(began_at)
        assert core.handle_state(query, state, responded_at) == is_verdict


def test_all_watches_share_a_poll_and_the_last_takes_the_timer_along() -> None:
    core = LivenessCore[int](RULES["grace"])
    for key in range(5000):
        core.add(key, key / 100)
    queries = core.take_queries(core.next_deadline())
    assert len(queries) == 5000
    assert not any(core.handle_state(query, ContainerState.RUNNING, 60) for query in queries)
    assert core.next_deadline() == 120
    for key in range(5000):
        core.discard(key)
    assert core.next_deadline() == math.inf


def test_an_end_is_confirmed_without_queries_about_the_others() -> None:
    core = LivenessCore[int](RULES["grace"])
    for key in range(100):
        core.add(key, 0)
    core.request_check([7], 1)
    for now, is_verdict in ((1, False), (31, True)):
        assert core.next_deadline() == now
        (query,) = core.take_queries(now)
        assert (query.key, core.handle_state(query, ContainerState.GONE, now)) == (7, is_verdict)
    core.discard(7)
    assert core.next_deadline() == 60
    assert len(core.take_queries(60)) == 99
