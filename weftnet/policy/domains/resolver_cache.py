"""A cache of the API objects that name the cluster's resolvers."""

from __future__ import annotations

from collections.abc import Callable, Collection
from http import HTTPStatus
from typing import Final

import anyio

from weftnet.kube_api.api import Api
from weftnet.kube_api.store import Source, Store
from weftnet.kube_api.watching import reflect
from weftnet.policy.domains import resolvers
from weftnet.policy.domains.resolvers import Resolvers, find_resolvers

#: How long the first pod that needs the resolvers waits for their lists.
_FIRST_LIST_S: Final = 2.0


class ResolverCache:
    """The resolvers, kept up to date once they are needed.

    Those ``saved`` by the last run are used until the lists are complete. ``on_change`` is called
    when :attr:`current` or :attr:`is_awaited` has changed.
    """

    def __init__(
        self, api: Api, configured: Collection[str], saved: Resolvers, on_change: Callable[[], None]
    ) -> None:
        self._api = api
        self._configured = configured
        self._on_change = on_change
        self._services = Store(Source(resolvers.SERVICES), resolvers.read_service)
        self._slices = Store(Source(resolvers.SLICES), resolvers.read_slice)
        self._needed = anyio.Event()
        self._synced = anyio.Event()
        fixed = find_resolvers((), (), configured)
        self.current = Resolvers(
            saved.backends, fixed.configured, saved.node_local | fixed.node_local
        )
        self._announced = self.current, self.is_awaited

    async def run(self) -> None:
        """Watch the API from the first :meth:`require` on, until cancelled."""
        await self._needed.wait()
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(reflect, self._api, self._services, self._update)
            tasks.start_soon(reflect, self._api, self._slices, self._update)

    async def require(self) -> None:
        """Begin to watch; the first call waits briefly if no resolvers were saved."""
        if not self._needed.is_set():
            self._needed.set()
            with anyio.move_on_after(0 if self.current.backends else _FIRST_LIST_S):
                await self._synced.wait()

    @property
    def is_awaited(self) -> bool:
        """True while no resolvers of the cluster are known, and their lists may still arrive."""
        return not (self.current.backends or self._synced.is_set() or self.is_forbidden)

    @property
    def is_forbidden(self) -> bool:
        """True while the API server refuses this account the lists."""
        return HTTPStatus.FORBIDDEN in (self._services.failure_status, self._slices.failure_status)

    def problem(self) -> str:
        """Return why the resolvers may be stale; "" if they are not."""
        return self._services.problem or self._slices.problem

    def _update(self) -> None:
        if self._services.synced and self._slices.synced:
            self._synced.set()
            services, slices = self._services.items.values(), self._slices.items.values()
            self.current = find_resolvers(services, slices, self._configured)
        if (self.current, self.is_awaited) != self._announced:
            self._announced = self.current, self.is_awaited
            self._on_change()
