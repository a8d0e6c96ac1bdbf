"""Tests of the path MTU search, on paths that drop oversized packets and on lossy paths.

Ref: docs/protocol/sleeve.md#search-for-the-mtu.
"""

from __future__ import annotations

import heapq
import math
import random
from collections.abc import Callable
from itertools import pairwise

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from weftnet.router.connections.forwarder import ACKS_PER_S, FIRST_MTU_ACK_S, SLOW_HEARTBEAT_S
from weftnet.router.connections.path_mtu import (
    MTU_MIN,
    PROBE_WAIT_S,
    PROOFS,
    SMALL,
    TRIES_MAX,
    WIDER_FIRST_S,
    WIDER_MAX_S,
    PathMtu,
    fitting,
    too_small,
)

PLAIN = 62
FULL = 1500 - PLAIN
#: Longest search on a path without loss whose answers come within milliseconds. Most take a second.
FOUND_S = 2.0


class SimulatedPath:
    """A search on a simulated path with heartbeats, a neighbour that answers, and a clock.

    ``carries`` is the largest overlay packet that gets through, ``loss`` the part of the others
    that does not. ``kernel`` is what our kernel believes in.
    """

    def __init__(
        self,
        carries: int,
        *,
        kernel: int = 1500,
        trip_s: float = 0.002,
        seed: int = 0,
        initial_wait_s: float = 0.0,
    ) -> None:
        self.search = PathMtu(PLAIN, initial_wait_s)
        self.carries, self.kernel, self.trip_s = carries, kernel, trip_s
        self.loss = 0.0
        #: Others keep a policer's bucket so empty that it has at most this many bytes for a test.
        self.tokens = 0
        self.now = 0.0
        self.sent: list[tuple[float, int]] = []
        self.mtus: list[tuple[float, int]] = []
        self._random = random.Random(seed)
        self._acks: list[tuple[float, int, int]] = []
        self._answered: dict[int, int] = {}
        self._heartbeat_at = SLOW_HEARTBEAT_S
        self.search.handle_kernel_mtu(kernel, self.now)
        self._note()

    def run(self, until: float, stop: Callable[[], bool] = lambda: False) -> float:
        """Let time pass, until ``stop`` says that it is enough; the time then."""
        while not stop():
            deadline = self.search.deadline
            at = min(
                self._heartbeat_at,
                self._acks[0][0] if self._acks else until,
                until if deadline is None else deadline,
            )
            if at >= until:
                self.now = until
                break
            self.now = max(self.now, at)
            if self._acks and self._acks[0][0] <= self.now:
                self.search.handle_ack(heapq.heappop(self._acks)[2], self.now)
            elif self._heartbeat_at <= self.now:
                self._heartbeat_at += SLOW_HEARTBEAT_S
                self.search.handle_kernel_mtu(self.kernel, self.now)
                self.search.probe(self.now)
            else:
                self.search.timeout(self.now)
            self._note()
        return self.now

    def settle(self, within_s: float = 60.0) -> int:
        """The MTU once nothing is searched any more."""
        self.run(self.now + within_s, lambda: not self.search.searching)
        assert not self.search.searching
        return self.search.mtu

    def until(self, mtu: int, within_s: float) -> float:
        """How long it takes until this MTU is in use."""
        began = self.now
        self.run(began + within_s, lambda: self.search.mtu == mtu and not self.search.searching)
        assert self.search.mtu == mtu
        return self.now - began

    def _note(self) -> None:
        if not self.mtus or self.mtus[-1][1] != self.search.mtu:
            self.mtus.append((self.now, self.search.mtu))
        tokens = self._random.uniform(0, self.tokens) if self.tokens else math.inf
        for size in self.search.take_tests():
            self.sent.append((self.now, size))
            if (
                size <= min(self.carries, self.kernel - PLAIN, tokens - PLAIN)
                and self._random.random() >= self.loss
            ):
                second = int(self.now)
                self._answered[second] = self._answered.get(second, 0) + 1
                if self._answered[second] <= ACKS_PER_S:
                    entry = (self.now + self.trip_s, len(self.sent), size)
                    heapq.heappush(self._acks, entry)


# --- paths without loss ---


def test_a_correct_kernel_pmtu_is_confirmed() -> None:
    path = SimulatedPath(FULL)
    assert path.search.mtu == FULL  # at once
    assert path.search.searching
    assert path.settle() == FULL
    assert [size for _, size in path.sent] == [FULL]
    assert not path.search.below_kernel_mtu


@pytest.mark.parametrize("carries", [200, 552, 553, 700, 1000, 1376, 1437])
def test_too_high_a_kernel_pmtu_starts_a_search(carries: int) -> None:
    path = SimulatedPath(carries)
    assert path.settle() == carries
    assert path.search.below_kernel_mtu
    assert path.now < FOUND_S


@pytest.mark.parametrize(
    ("trip_s", "most_s"), [(0.0003, 1.5), (0.03, 2.0), (0.2, 6.0), (1.0, 18.0)]
)
def test_the_search_takes_few_round_trips(trip_s: float, most_s: float) -> None:
    path = SimulatedPath(1000, trip_s=trip_s)
    assert path.settle() == 1000
    assert path.now < most_s


@given(
    carries=st.integers(SMALL[-1], 9000),
    kernel=st.integers(MTU_MIN + PLAIN, 9062),
    trip_s=st.floats(0.0001, 0.5),
)
@settings(max_examples=200, deadline=None)
def test_it_ends_at_the_largest_size_that_gets_through(
    carries: int, kernel: int, trip_s: float
) -> None:
    path = SimulatedPath(carries, kernel=kernel, trip_s=trip_s)
    assert path.settle() == min(carries, kernel - PLAIN)


def test_a_very_low_kernel_pmtu_is_used_without_probes() -> None:
    path = SimulatedPath(0, kernel=150)
    assert path.settle() == 150 - PLAIN
    assert path.sent == []


def test_a_path_that_narrows_silently_is_noticed() -> None:
    path = SimulatedPath(FULL)
    path.settle()
    path.carries = 650
    path.run(SLOW_HEARTBEAT_S)
    assert path.until(650, 60.0) < PROBE_WAIT_S + FOUND_S
    assert path.search.below_kernel_mtu


def test_a_path_that_is_down_keeps_its_mtu() -> None:
    path = SimulatedPath(FULL)
    path.settle()
    path.carries = 0
    before = len(path.sent)
    path.run(SLOW_HEARTBEAT_S + 9.0)
    tests = [size for _, size in path.sent[before:]]
    assert tests.count(FULL) == 1 + TRIES_MAX
    assert not path.search.searching
    path.carries = FULL
    path.run(600.0)
    assert [mtu for _, mtu in path.mtus] == [FULL]


def test_a_smaller_size_from_the_kernel_counts_at_once() -> None:
    path = SimulatedPath(FULL)
    path.settle()
    assert path.search.handle_kernel_mtu(1400, path.now)
    assert path.search.mtu == 1338
    assert not path.search.handle_kernel_mtu(1500, path.now)
    assert path.search.mtu == 1338  # first there is a test


def test_acknowledgements_of_other_sizes_are_ignored() -> None:
    search = PathMtu(PLAIN)
    search.handle_kernel_mtu(1500, 0.0)
    for _ in range(PROOFS + 1):
        for size in (0, MTU_MIN, 551, FULL - 1, FULL + 1, 59986):
            assert not search.handle_ack(size, 0.0)
    assert search.searching
    assert search.mtu == FULL


def test_no_search_starts_before_the_kernel_pmtu_is_known() -> None:
    search = PathMtu(PLAIN)
    assert not search.handle_ack(59986, 0.0)
    assert (search.mtu, search.deadline, list(search.take_tests())) == (65473, None, [])


# --- paths that become wider ---


@pytest.mark.parametrize("wider", [1001, 1300, FULL])
def test_a_path_that_is_wider_again_is_noticed_soon_after_its_fall(wider: int) -> None:
    path = SimulatedPath(1000)
    path.settle()
    path.carries = wider
    assert path.until(wider, 60.0) < WIDER_FIRST_S + FOUND_S


def test_a_narrow_path_is_tested_less_and_less_often() -> None:
    path = SimulatedPath(1000)
    path.settle()
    path.run(3600.0)
    times = [at for at, size in path.sent if size == 1001]
    began = [at for before, at in pairwise(times) if at - before > 1.0]
    waits = [after - before for before, after in pairwise(began)]
    assert all(after > before - 0.01 for before, after in pairwise(waits))
    assert waits[0] < 4 * WIDER_FIRST_S
    assert waits[-1] == pytest.approx(WIDER_MAX_S, rel=0.05)
    path.carries = FULL
    assert path.until(FULL, 400.0) < WIDER_MAX_S + FOUND_S
    assert {mtu for _, mtu in path.mtus} == {1000, FULL}


def test_a_higher_kernel_pmtu_is_probed_before_it_is_used() -> None:
    path = SimulatedPath(FULL)
    path.settle()
    path.kernel = 9000
    path.run(120.0)
    assert [mtu for _, mtu in path.mtus] == [FULL]  # the report was wrong
    path.carries = 8938
    path.kernel = 9001
    assert path.until(8938, 60.0) < SLOW_HEARTBEAT_S + FOUND_S


# --- paths that lose what fits ---


@pytest.mark.parametrize("loss", [0.02, 0.3, 0.6, 0.75, 0.85, 0.95])
def test_loss_is_not_taken_for_a_narrow_path(loss: float) -> None:
    """Two hundred paths that lose much for a minute and a half, then nothing."""
    wrong_s = 0.0
    for seed in range(200):
        path = SimulatedPath(FULL, seed=seed)
        path.loss = loss
        path.run(90.0)
        path.loss = 0.0
        path.until(FULL, 4 * WIDER_FIRST_S)
        path.run(200.0)
        assert path.search.mtu == FULL
        ends = [*(at for at, _ in path.mtus[1:]), path.now]
        wrong_s += sum(
            end - at for (at, mtu), end in zip(path.mtus, ends, strict=True) if mtu != FULL
        )
    assert wrong_s / 200 < 0.01 * 90.0


@pytest.mark.parametrize("tokens", [250, 342, 742, 1400, 1600])
def test_a_policer_is_not_taken_for_a_narrow_path(tokens: int) -> None:
    for seed in range(20):
        path = SimulatedPath(FULL, seed=seed)
        path.settle()
        path.tokens = tokens
        path.run(300.0)
        assert [mtu for _, mtu in path.mtus] == [FULL]


@pytest.mark.parametrize("loss", [0.02, 0.1, 0.3])
def test_a_narrow_path_is_found_in_spite_of_loss(loss: float) -> None:
    for seed in range(50):
        path = SimulatedPath(1000, seed=seed)
        path.loss = loss
        assert path.until(1000, 60.0) < 15.0, seed


@given(
    carries=st.integers(600, 2000),
    loss=st.floats(0.0, 0.9),
    lossy_s=st.floats(0.0, 200.0),
    seed=st.integers(0, 2**32),
)
@settings(max_examples=100, deadline=None)
def test_whatever_was_lost_the_right_mtu_comes(
    carries: int, loss: float, lossy_s: float, seed: int
) -> None:
    path = SimulatedPath(carries, seed=seed)
    path.loss = loss
    path.run(lossy_s)
    path.loss = 0.0
    path.until(min(carries, FULL), 2 * WIDER_MAX_S)


# --- arithmetic, bounds ---


@pytest.mark.parametrize("overhead", [62, 86])
def test_a_path_too_narrow_for_tcp_is_named(overhead: int) -> None:
    assert too_small(0, overhead) == ""
    assert too_small(overhead + MTU_MIN, overhead) == ""
    words = too_small(overhead + MTU_MIN - 1, overhead)
    assert f"path MTU {overhead + MTU_MIN - 1} is too small for TCP" in words
    assert fitting(overhead + 1, overhead) == MTU_MIN


@pytest.mark.parametrize("news", [256, 150])
def test_a_lower_kernel_pmtu_ends_the_probe_of_a_higher_one(news: int) -> None:
    search = PathMtu(PLAIN)
    for kernel_bytes in (68, 300):
        search.handle_kernel_mtu(kernel_bytes, 0.0)
    (size,) = search.take_tests()
    search.handle_ack(size, 0.0)  # the search goes on up to what the kernel believes
    search.handle_kernel_mtu(news, 0.0)
    for number in range(40):
        now = float(number)
        for size in search.take_tests():
            search.handle_ack(size, now)
        search.timeout(now)
        assert search.mtu <= fitting(news, PLAIN)
    assert search.mtu == fitting(news, PLAIN)


_STEPS = st.lists(
    st.tuples(
        st.sampled_from(("handle_kernel_mtu", "probe", "handle_ack", "sent", "timeout")),
        st.integers(0, 70_000),
        st.floats(0, 20),
    ),
    max_size=60,
)


@pytest.mark.slow
@given(_STEPS)
@settings(max_examples=300, deadline=None)
def test_whatever_happens_the_mtu_stays_within_bounds(steps: list[tuple[str, int, float]]) -> None:
    search, now, tests = PathMtu(PLAIN), 0.0, [0]
    for what, number, wait_s in steps:
        now += wait_s
        match what:
            case "handle_kernel_mtu":
                search.handle_kernel_mtu(max(68, number), now)
            case "probe":
                search.probe(now)
            case "handle_ack":
                search.handle_ack(number, now)
            case "sent":
                search.handle_ack(tests[number % len(tests)], now)
            case _:
                search.timeout(now)
        assert MTU_MIN <= search.mtu <= 65473
        assert search.mtu <= fitting(search.kernel_bytes or 65535, PLAIN)
        for size in search.take_tests():
            assert MTU_MIN <= size <= 65473
            tests.append(size)
        if search.searching:
            assert search.deadline is not None


def test_only_the_first_ack_is_waited_for_longer() -> None:
    search = PathMtu(PLAIN, initial_wait_s=0.5)
    search.handle_kernel_mtu(1500, 0.0)
    search.timeout(0.4)
    assert list(search.take_tests()) == [FULL, SMALL[0]]
    search.handle_ack(FULL, 0.4)
    search.handle_kernel_mtu(1400, 1.0)
    assert search.deadline == pytest.approx(1.01)


@pytest.mark.parametrize("carries", [576, 1342, FULL - 1])
def test_the_longer_first_wait_does_not_prolong_a_black_hole(carries: int) -> None:
    patient = SimulatedPath(carries, initial_wait_s=FIRST_MTU_ACK_S)
    assert patient.until(carries, FOUND_S) <= SimulatedPath(carries).until(carries, FOUND_S)
