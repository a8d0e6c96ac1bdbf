"""Decides when to query the state of containers, and what follows from the responses. Sans-IO.

    take_queries ──▶ source ──▶ handle_state ──▶ subscriber ──▶ handle_outcome

A *source*, such as the kernel or a runtime, reports the state of containers. A *watch* follows one
container at one source. A *verdict* is a response on which the watch's subscriber has to act, for
example by releasing the addresses of a container that has ended.

A wrong verdict would give one address to two containers. A verdict is therefore always based on the
response that has just arrived, never on a timer or on the state UNKNOWN. A new attach invalidates
all earlier observations. Nothing is stored: after a restart, the subscribers add their watches
again, and the grace periods begin anew.

Ref: docs/protocol/attachments.md#container-liveness.
"""

from __future__ import annotations

import enum
import math
from collections.abc import Hashable, Iterable, KeysView

import msgspec

from weftnet.base.backoff import Backoff


class ContainerState(enum.Enum):
    """The state of a container. A source that cannot tell STOPPED from GONE reports GONE."""

    RUNNING = enum.auto()
    STOPPED = enum.auto()
    GONE = enum.auto()
    UNKNOWN = enum.auto()


class Observation(msgspec.Struct, frozen=True):
    """A source's response about one container. Only runtimes know ``pid`` and ``name``."""

    state: ContainerState
    pid: int = 0
    name: str = ""


class WatchRule(msgspec.Struct, frozen=True, kw_only=True):
    """When a source is queried, and which of its responses are verdicts."""

    poll_s: float = math.inf
    #: The time between the first response that shows a container's end and the confirming query.
    grace_s: float = 0.0
    #: The first and the longest delay after a failure of the subscriber or of a confirming query.
    retry_s: tuple[float, float]
    #: If true, a container is queried only on request. The query is repeated until the state is
    #: known, and every known state is a verdict. If false, all containers are polled together, and
    #: a response is a verdict only if it shows that a container has ended or runs again. In both
    #: modes, a requested check, the end of a grace period, or a retry queries only the container
    #: concerned.
    by_events: bool = False


class _Watch(msgspec.Struct):
    backoff: Backoff
    #: The time of a query for this watch alone.
    due_at: float = math.inf
    #: True while the source or the subscriber is working on a query.
    is_busy: bool = False
    #: The time of the first response that showed the end; None while the container runs.
    ended_at: float | None = None
    #: True if the last verdict that the subscriber completed was that the container has ended.
    is_released: bool = False


class Query[K: Hashable](msgspec.Struct, frozen=True):
    """One query about ``key``, which is void once ``watch`` is replaced or discarded."""

    """One query about ``key``. It becomes invalid once ``watch`` is replaced or discarded."""
    key: K
    watch: _Watch
    began_at: float


class LivenessCore[K: Hashable]:
    """The watches of containers by key. ``now`` is monotonic time in seconds."""

    def __init__(self, rule: WatchRule) -> None:
        self._rule = rule
        self._watches: dict[K, _Watch] = {}
        #: The watches that have a query due apart from the poll of all containers, and the time of
        #: the earliest such query.
        self._scheduled: dict[K, _Watch] = {}
        self._deadline = math.inf
        self._poll_at = math.inf

    @property
    def keys(self) -> KeysView[K]:
        """The keys of all watches."""
        return self._watches.keys()

    def add(self, key: K, now: float) -> None:
        """Watch a container that was just attached, and forget all that was observed of it."""
        due_at = now if self._rule.by_events else math.inf
        if (old := self._watches.get(key)) is not None:
            due_at = now if old.is_busy else min(due_at, old.due_at)
        self._scheduled.pop(key, None)
        watch = self._watches[key] = _Watch(Backoff(*self._rule.retry_s))
        self._schedule(key, watch, due_at)
        self._poll_later(now)

    def discard(self, key: K) -> None:
        """End the watch of a container, if there is one."""
        self._watches.pop(key, None)
        self._scheduled.pop(key, None)
        if not self._watches:
            self._poll_at = math.inf

    def request_check(self, keys: Iterable[K], due_at: float) -> None:
        """Schedule queries for these containers no later than ``due_at``. Skip unwatched ones."""
        for key in keys:
            if (watch := self._watches.get(key)) is not None:
                watch.backoff.reset()
                self._schedule(key, watch, due_at)

    def next_deadline(self) -> float:
        """Return the time at which to call :meth:`take_queries`; infinity if there is none."""
        return min(self._deadline, self._poll_at) if self._watches else math.inf

    def take_queries(self, now: float) -> list[Query[K]]:
        """Return the queries that are due. The caller must pass each to :meth:`handle_state`."""
        if now < self.next_deadline():
            return []
        is_poll = now >= self._poll_at
        due = {
            key: watch
            for key, watch in (self._watches if is_poll else self._scheduled).items()
            if not watch.is_busy and (is_poll or watch.due_at <= now)
        }
        if is_poll or len(due) == len(self._watches):
            self._poll_at = math.inf
        for key, watch in due.items():
            watch.is_busy, watch.due_at = True, math.inf
            self._scheduled.pop(key, None)
        idle = (watch for watch in self._scheduled.values() if not watch.is_busy)
        self._deadline = min((watch.due_at for watch in idle), default=math.inf)
        return [Query(key, watch, now) for key, watch in due.items()]

    def is_current(self, query: Query[K]) -> bool:
        """Return whether the container was neither attached nor detached since the query began."""
        return self._watches.get(query.key) is query.watch

    def handle_state(self, query: Query[K], state: ContainerState, now: float) -> bool:
        """Process a response, and return True if it is a verdict.

        After a verdict, the caller must call :meth:`handle_outcome`.
        """
        if not self.is_current(query):
            return False
        rule, watch = self._rule, query.watch
        if state is ContainerState.UNKNOWN:
            is_awaited = rule.by_events or (watch.ended_at is not None and not watch.is_released)
            self._finish(query, now, now + watch.backoff.next_delay() if is_awaited else math.inf)
            return False
        if state is ContainerState.RUNNING:
            watch.ended_at = None
        elif watch.ended_at is None:
            watch.ended_at = now
        due_at = math.inf
        ended_at = watch.ended_at
        if ended_at is not None and rule.grace_s and query.began_at < ended_at + rule.grace_s:
            due_at = ended_at + rule.grace_s
        elif rule.by_events or watch.is_released != (ended_at is not None):
            return True
        self._finish(query, now, due_at)
        return False

    def handle_outcome(self, query: Query[K], now: float, *, is_done: bool) -> None:
        """Record whether the subscriber has completed a verdict. If not, schedule a new query."""
        watch = query.watch
        if is_done:
            watch.is_released = watch.ended_at is not None
        if self.is_current(query):
            self._finish(query, now, math.inf if is_done else now + watch.backoff.next_delay())

    def _finish(self, query: Query[K], now: float, due_at: float) -> None:
        query.watch.is_busy = False
        self._schedule(query.key, query.watch, due_at)
        self._poll_later(now)

    def _poll_later(self, now: float) -> None:
        self._poll_at = min(self._poll_at, now + self._rule.poll_s)

    def _schedule(self, key: K, watch: _Watch, due_at: float) -> None:
        watch.due_at = min(watch.due_at, due_at)
        if watch.due_at < math.inf:
            self._scheduled[key] = watch
            if not watch.is_busy:
                self._deadline = min(self._deadline, watch.due_at)
