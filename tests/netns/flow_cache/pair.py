"""Harness that compares two equal networks, one with the flow cache and one without.

Its calls block, and the flows send only while a call is in progress.
"""

from __future__ import annotations

import itertools
import os
import time
from collections.abc import AsyncIterator, Callable, Container, Iterable, Iterator
from contextlib import AbstractAsyncContextManager, ExitStack, asynccontextmanager, contextmanager
from typing import Final

from tests.netns.flow_cache.changes import Change
from tests.netns.flow_cache.flows import Plan
from tests.netns.flow_cache.network import HOSTS, PATIENCE_S, PLANS, FlowLab, Outcome

#: How long the cache may take to follow a change.
FOLLOWS_S: Final = 1.0
#: The messages of each direction in a window.
MESSAGES: Final = 12
_TICK_S: Final = 0.01


class ComparedTraffic:
    """The flows of some networks, which get the same messages. The first has the cache.

    On a kernel that ``is_slow``, a period of the cache may have only a few messages. It is enough
    then if each flow is seen cached in some window.
    """

    def __init__(self, *networks: FlowLab, is_slow: bool = False) -> None:
        self._is_slow = is_slow
        self._timeout_s = PATIENCE_S if is_slow else 30.0
        #: Of the messages of a window in both directions, fewer pass a bridge if a flow is cached.
        self._uncached_max = 2 * MESSAGES if is_slow else MESSAGES
        self.networks = networks
        self.cached = networks[0]
        self._windows = itertools.count(1)
        self._ports = itertools.cycle(range(10_000, 30_000))
        self.reopen(self.cached.flows)

    def reopen(self, plans: Iterable[Plan]) -> None:
        """Replace flows by new ones, from another port."""
        for plan in plans:
            port = next(self._ports)
            for network in self.networks:
                network.flows[plan].open(port)

    def _exchange(self, window: int, tick: int) -> None:
        due = time.monotonic() + _TICK_S
        for network in self.networks:
            for flow in network.flows.values():
                flow.exchange(window, tick)
        self.cached.wait_for_backlog()
        time.sleep(max(due - time.monotonic(), 0))

    def run_until(self, condition: Callable[[], bool], what: str) -> None:
        """Keep the flows running until a condition holds."""
        limit = time.monotonic() + self._timeout_s
        for tick in itertools.count():
            if condition():
                return
            assert time.monotonic() < limit, f"not within {self._timeout_s:g} s: {what}"
            self._exchange(0, tick)

    def run(self, seconds: float) -> None:
        """Keep the flows running for some time."""
        end = time.monotonic() + seconds
        self.run_until(lambda: time.monotonic() >= end, "the time is over")

    def record(self, seconds: float) -> list[bytes]:
        """Keep the flows running; return the frames that pass the first network's switch."""
        frames: list[bytes] = []
        end = time.monotonic() + seconds

        def is_over() -> bool:
            frames.extend(self.cached.taps["switch"].read())
            return time.monotonic() >= end

        self.cached.empty_taps()
        self.run_until(is_over, "the time is over")
        return frames

    def observe(self) -> list[Outcome]:
        """Send a window of messages; return what became of them in each network."""
        window = next(self._windows)
        for network in self.networks:
            network.empty_taps()
        with _ahead_of_others():
            for tick in range(MESSAGES):
                self._exchange(window, tick)
                for network in self.networks:
                    network.read_taps()
        self.run(3 * _TICK_S)  # for those that wait on another core
        return [network.collect(window) for network in self.networks]

    def warm_up(self) -> None:
        """Wait until all messages arrive, none by sleeve, and the first network caches each flow.

        A new router floods frames for a host's bridge by sleeve until that host's next ARP probe,
        which comes at another random time in each network.
        """
        limit = time.monotonic() + self._timeout_s
        never_cached: list[str] | None = None
        while True:
            self.cached.count_uncached()
            outcomes = self.observe()
            broken = {plan for outcome in outcomes for plan in find_broken(outcome)}
            by_sleeve = {plan for outcome in outcomes for plan in _find_sleeved(outcome)}
            uncached = self.find_uncached()
            if self._is_slow and never_cached is not None:
                uncached = [each for each in uncached if each in never_cached]
            never_cached = uncached
            if not (broken or by_sleeve or uncached):
                return
            assert time.monotonic() < limit, (
                f"broken: {sorted(map(str, broken))}; by sleeve: {sorted(map(str, by_sleeve))}; "
                f"not cached: {uncached}; {[host.alarms() for host in self.cached.lab.hosts]}"
            )
            self.reopen(
                plan for plan in self.cached.flows if plan in broken and plan.protocol == "tcp"
            )

    def find_uncached(self) -> list[str]:
        """Name the flows of which a bridge has seen too many messages of the last window."""
        counts = self.cached.count_uncached()
        return [
            f"{plan} on {host}"
            for plan in self.cached.flows
            for host in sorted({HOSTS[plan.client], HOSTS[plan.server]})
            if counts[host, plan.number] >= self._uncached_max
        ]

    @contextmanager
    def changed(self, *changes: Change) -> Iterator[None]:
        """Make changes under cached flows, and undo them afterwards."""
        self.warm_up()
        with ExitStack() as undoing:
            for change in changes:
                self.apply([change])
                undoing.callback(self.undo, [change])
            yield

    def apply(self, changes: Iterable[Change]) -> None:
        """Make changes in all networks, and wait until the kernels have them."""
        for change in changes:
            for network in self.networks:
                change.apply(network)
            self.run_until(lambda: all(map(change.is_applied, self.networks)), str(change))  # noqa: B023

    def undo(self, changes: Iterable[Change]) -> None:
        """Undo changes in all networks."""
        for change in changes:
            for network in self.networks:
                change.undo(network)
            self.reopen(plan for plan in change.spoils if plan in self.cached.flows)


class NetworkPair(ComparedTraffic):
    """A network with the cache, and one without."""

    def compare(self, plans: Container[Plan] = PLANS, flushed: Container[str] = ()) -> Outcome:
        """Check that the same messages arrive with the same headers, a second from now.

        ``flushed`` are the hosts whose conntrack table has just been flushed.
        """
        # after a flush of conntrack, a period must not end between a message and the other end's
        with _ahead_of_others():
            self.run(FOLLOWS_S)
        cached, plain = self.observe()
        plain = {key: arrivals for key, arrivals in plain.items() if key[0] in plans}
        differing = {key[0] for key in plain if cached[key] != plain[key]}
        untranslated = {each for each in differing if self._lost_translation(each, flushed, cached)}
        reset = [str(each) for each in untranslated if each.protocol == "tcp"]
        assert len(reset) <= 1, f"too many for chance were reset by a flush: {reset}"
        differences = [
            f"{key[0]}, direction {key[1]}:\n  with the cache {cached[key]}\n  without {plain[key]}"
            for key in plain
            if cached[key] != plain[key] and key[0] not in untranslated
        ]
        assert not differences, "\n".join(differences)
        return plain

    def _lost_translation(self, plan: Plan, flushed: Container[str], cached: Outcome) -> bool:
        """Return whether a flush hit a flow to a Service between its client's and server's message.

        With the cache, a flush takes effect when the flow's period ends, which may be at that
        moment. Conntrack then sees the server first and cannot translate, as it would without the
        cache. UDP leaves an entry in the reverse direction, and TCP is reset.
        """
        host = HOSTS[plan.client]
        if not plan.service or host not in flushed:
            return False
        if plan.protocol == "udp":
            return self.cached.is_tracked_from_server(host, plan)
        return cached[plan, 0].count == cached[plan, 1].count == 0


@contextmanager
def _ahead_of_others() -> Iterator[None]:
    """Raise this thread's priority, so that other processes do not delay its messages."""
    before = os.getpriority(os.PRIO_PROCESS, 0)
    os.setpriority(os.PRIO_PROCESS, 0, -20)
    try:
        yield
    finally:
        os.setpriority(os.PRIO_PROCESS, 0, before)


def find_broken(outcome: Outcome) -> set[Plan]:
    """Return the flows of which a message is missing."""
    return {plan for (plan, _), arrivals in outcome.items() if arrivals.count != MESSAGES}


def _find_sleeved(outcome: Outcome) -> set[Plan]:
    """Return the flows of which a router has sent a message by sleeve."""
    return {
        plan
        for (plan, _), arrivals in outcome.items()
        if any(each.endswith("ports 6783 > 6783") for each in arrivals.headers)
    }


@asynccontextmanager
async def open_pair(
    start: Callable[..., AbstractAsyncContextManager[FlowLab]], *, is_slow: bool = False
) -> AsyncIterator[NetworkPair]:
    """Start both networks by a function that takes the nodes' options."""
    async with start("--no-flow-cache") as plain, start() as cached:
        for network in (cached, plain):
            await network.wait_for_fast_path()
        yield NetworkPair(cached, plain, is_slow=is_slow)
