"""The service that queries the state of containers, and calls subscribers when one has ended.

It performs the I/O for :mod:`weftnet.containers.liveness.core`, which defines the terms *source*,
*watch* and *verdict*. A subscriber uses it like this::

    watches = liveness.subscribe(sources.runtimes(sockets), release)
    watches.add(key)        # after each attach
    watches.discard(key)    # after a detach

Queries run in tasks of their own, so a source that hangs delays no other.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Awaitable, Callable, Collection, Hashable, Iterable, Mapping
from functools import partial
from typing import Any

import anyio
import msgspec
from anyio.abc import TaskGroup

from weftnet.base.log import kv
from weftnet.base.trigger import Trigger
from weftnet.containers.liveness.core import (
    ContainerState,
    LivenessCore,
    Observation,
    Query,
    WatchRule,
)
from weftnet.containers.runtimes.events import RuntimeEvents

log = logging.getLogger(__name__)


class LivenessSource[K: Hashable](msgspec.Struct, frozen=True):
    """A source of containers' states.

    A key is UNKNOWN if ``query`` omits it or fails. With ``one_by_one``, ``query`` is called for
    each key separately, because the query for a single container may hang. ``forget`` is called
    with the key of each watch that ends.
    """

    query: Callable[[list[K]], Awaitable[Mapping[K, Observation]]]
    rule: WatchRule
    one_by_one: bool = False
    forget: Callable[[K], object] = lambda _: None


class LivenessVerdict[K: Hashable](msgspec.Struct, frozen=True):
    """An observation on which a subscriber has to act.

    A subscriber that has waited for a lock must call ``is_current`` first, because the container
    may have been attached again meanwhile.
    """

    key: K
    seen: Observation
    is_current: Callable[[], bool]


#: Acts on a verdict, and returns False if that has to be retried.
type Subscriber[K: Hashable] = Callable[[LivenessVerdict[K]], Awaitable[bool]]


class Watches[K: Hashable]:
    """The containers that one subscriber watches. Call the methods in the event loop's thread."""

    def __init__(
        self,
        source: LivenessSource[K],
        on_ended: Subscriber[K],
        on_running: Subscriber[K] | None,
        clock: Callable[[], float],
    ) -> None:
        self._source = source
        self._on_ended, self._on_running = on_ended, on_running
        self._now = clock
        self._core = LivenessCore[K](source.rule)
        self._timer = Trigger()
        self._wakes_at = self._core.next_deadline()
        #: One event for each batch of queries in progress. It is set when the batch ends.
        self._under_way: set[anyio.Event] = set()

    def __contains__(self, key: K) -> bool:
        return key in self._core.keys

    def add(self, key: K) -> None:
        """Watch a container that was just attached, and forget all that was observed of it."""
        self._core.add(key, self._now())
        self._rearm()

    def discard(self, key: K) -> None:
        """End the watch of a container, if there is one."""
        self._core.discard(key)
        self._source.forget(key)
        self._rearm()

    def set_keys(self, keys: Collection[K], among: Iterable[K] | None = None) -> None:
        """Add and end watches so that exactly ``keys`` are watched. Existing watches continue.

        If ``among`` is given, only the watches of those keys may be ended.
        """
        watched = self._core.keys if among is None else self._core.keys & among
        for key in watched - set(keys):
            self.discard(key)
        for key in keys:
            if key not in self:
                self.add(key)

    def request_check(self, keys: Iterable[K] | None = None, delay_s: float = 0.0) -> None:
        """Query the source about these containers, by default all, within ``delay_s``."""
        self._core.request_check(self._core.keys if keys is None else keys, self._now() + delay_s)
        self._rearm()

    async def check(self) -> None:
        """Wait for running queries, then query all containers, and wait for the subscriber."""
        while self._under_way:
            await next(iter(self._under_way)).wait()
        self.request_check()
        async with anyio.create_task_group() as tasks:
            self._start_queries(tasks)

    async def run(self, tasks: TaskGroup) -> None:
        """Start the queries in ``tasks`` when they are due, until cancelled."""
        while True:
            self._start_queries(tasks)
            self._wakes_at = self._core.next_deadline()
            await self._timer.wait(self._wakes_at - self._now())

    def _rearm(self) -> None:
        if self._core.next_deadline() != self._wakes_at:
            self._timer.set()

    def _start_queries(self, tasks: TaskGroup) -> None:
        if queries := self._core.take_queries(self._now()):
            for batch in ([one] for one in queries) if self._source.one_by_one else [queries]:
                self._under_way.add(ended := anyio.Event())
                tasks.start_soon(self._query_and_notify, batch, ended)

    async def _query_and_notify(self, queries: list[Query[K]], ended: anyio.Event) -> None:
        try:
            await self._query(queries)
        finally:
            self._under_way.remove(ended)
            ended.set()

    async def _query(self, queries: list[Query[K]]) -> None:
        core = self._core
        try:
            found = await self._source.query([query.key for query in queries])
        except Exception as err:  # noqa: BLE001  a failure must not end the process
            log.warning("cannot poll the runtimes for ended containers", extra=kv(err=err))
            found = {}
        responded_at = self._now()
        for query in queries:
            seen = found.get(query.key, Observation(ContainerState.UNKNOWN))
            if core.handle_state(query, seen.state, responded_at):
                act = self._on_running if seen.state is ContainerState.RUNNING else self._on_ended
                verdict = LivenessVerdict(query.key, seen, partial(core.is_current, query))
                try:
                    is_done = act is None or await act(verdict)
                except Exception as err:  # noqa: BLE001  a failure must not end the process
                    fields = kv(container=query.key, err=err)
                    log.warning("cannot act on a container's state, will retry", extra=fields)
                    is_done = False
                core.handle_outcome(query, self._now(), is_done=is_done)
        self._rearm()


class ContainerLiveness:
    """All watches of a node, and the ``events`` of its runtimes."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self.events = RuntimeEvents()
        self._clock = clock
        self._unstarted: list[Watches[Any]] = []
        self._subscribed = Trigger()

    def subscribe[K: Hashable](
        self,
        source: LivenessSource[K],
        on_ended: Subscriber[K],
        on_running: Subscriber[K] | None = None,
    ) -> Watches[K]:
        """Return an empty set of watches. ``on_ended`` gets the verdicts STOPPED and GONE."""
        watches = Watches(source, on_ended, on_running, self._clock)
        self._unstarted.append(watches)
        self._subscribed.set()
        return watches

    async def run(self) -> None:
        """Serve all subscribers until cancelled."""
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(self.events.run)
            while True:
                while self._unstarted:
                    tasks.start_soon(self._unstarted.pop().run, tasks)
                await self._subscribed.wait()
