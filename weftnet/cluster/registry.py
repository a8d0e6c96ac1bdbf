"""The I/O around :mod:`cluster.upkeep`: reads the ConfigMap, carries out steps, writes changes."""

from __future__ import annotations

import logging
import random
from collections.abc import Mapping
from typing import Final

import anyio
import msgspec

from weftnet.base.backoff import Backoff
from weftnet.base.errors import TakeOverRefusedError, WeftError
from weftnet.base.log import kv
from weftnet.cluster.api import Api
from weftnet.cluster.book import NAME, Book, Entry, created
from weftnet.cluster.directory import Directory
from weftnet.cluster.errors import BACKOFF_S, ApiError
from weftnet.cluster.events import NodeEvents
from weftnet.cluster.local import LocalNode
from weftnet.cluster.upkeep import Divide, TakeOver, Upkeep, Write

log = logging.getLogger(__name__)

#: Interval of checks while no Node comes or goes; longer in large clusters.
_LOOK_S: Final = 60.0
_NODES_PER_LOOK: Final = 200
#: The same interval until the router has started, which tells the MTU.
_STARTING_S: Final = 3.0
#: Most steps in a row; more would mean that another program undoes them.
_STEPS_MAX: Final = 100
_CONFLICT: Final = 409
_NOT_FOUND: Final = 404


class Registry:
    """The task that keeps this node's part of the ConfigMap, and removes dead peers.

    ``namespace`` is that of the ConfigMap. ``divides`` is explained at :class:`Upkeep`.
    """

    def __init__(
        self,
        api: Api,
        namespace: str,
        directory: Directory,
        local: LocalNode,
        events: NodeEvents,
        rng: random.Random,
        *,
        divides: bool,
    ) -> None:
        self._api = api
        self._maps = f"/api/v1/namespaces/{namespace}/configmaps"
        self._directory = directory
        self._nodes_changed = directory.subscribe()
        self._local = local
        self._events = events
        self._rng = rng
        self._upkeep = Upkeep(local.peer, directory.name, divides=divides)
        #: The peer with the smallest known MTU.
        self.narrowest: Entry | None = None
        #: The last failure; "" after a success.
        self.problem = ""

    async def run(self) -> None:
        """Keep the ConfigMap up to date until cancelled."""
        backoff = Backoff(*BACKOFF_S, self._rng)
        while True:
            seen = self._directory.identities
            try:
                await self._take_steps()
            except (ApiError, msgspec.DecodeError) as err:
                if str(err) != self.problem:
                    self.problem = str(err)
                    log.warning("ConfigMap not updated", extra=kv(name=NAME, reason=err))
                await anyio.sleep(max(backoff.next_delay(), getattr(err, "retry_after_s", 0.0)))
                continue
            self.problem = ""
            backoff.reset()
            await self._wait_for_change(seen)

    @property
    def _size(self) -> float:
        """The cluster's size in units of 200 nodes, 1 at least."""
        return max(1.0, len(self._directory.nodes) / _NODES_PER_LOOK)

    async def _wait_for_change(self, seen: frozenset[str]) -> None:
        """Wait until a Node comes or goes, or until the next regular check."""
        now = anyio.current_time()
        look_s = _LOOK_S * self._size * self._rng.uniform(0.8, 1.2)
        until = now + self._upkeep.wait_s(now, look_s if self._local.mtu else _STARTING_S)
        while self._directory.identities == seen:
            if (left_s := until - anyio.current_time()) <= 0:
                return
            await self._nodes_changed.wait(left_s)
        # all nodes notice the change at once, and one of them is enough to act
        await anyio.sleep(self._rng.uniform(0.0, self._size))

    async def _take_steps(self) -> None:
        """Carry out all steps that are due, one after the other.

        Raises:
            ApiError, msgspec.DecodeError: the server refuses, or its answer cannot be read.
        """
        for _ in range(_STEPS_MAX):
            book = await self._read()
            self.narrowest = book.narrowest
            step = self._upkeep.next_step(
                book,
                self._directory.nodes,
                anyio.current_time(),
                knows_division=self._local.knows_division(),
                mtu=self._local.mtu,
            )
            match step:
                case Write(notes):
                    await self._write(book, notes)
                case Divide():
                    self._local.divide()
                    log.info("address range divided", extra=kv(peer=self._local.peer))
                case TakeOver():
                    if not await self._take_over(step, book):
                        return
                case None:
                    return

    async def _take_over(self, step: TakeOver, book: Book) -> bool:
        """Take over a removed peer's addresses; return False if that is not possible now."""
        peer, node = step.entry.peer, step.entry.node
        try:
            count = await self._local.take_over(peer)
        except TakeOverRefusedError as err:
            log.warning("removed node keeps its addresses", extra=kv(node=node, reason=err))
            await self._write(book, self._upkeep.refused(peer, book, anyio.current_time()).notes)
            return True
        except WeftError as err:
            log.warning("addresses not taken over yet", extra=kv(node=node, reason=err))
            return False
        await self._write(book, self._upkeep.taken(peer, book).notes)
        log.info("removed node forgotten", extra=kv(node=node, peer=peer, addresses=count))
        if count and (own := self._directory.own) is not None:
            text = f"{count:,} addresses of the removed node {node} taken over"
            await self._events.tell("AddressesReclaimed", text, own.uid)
        return True

    async def _read(self) -> Book:
        try:
            return Book.read(await self._api.request("GET", f"{self._maps}/{NAME}"))
        except ApiError as err:
            if err.status != _NOT_FOUND:
                raise
            return Book()

    async def _write(self, book: Book, notes: Mapping[str, str | None]) -> None:
        """Write annotations, unless another node has written since; the next step then decides."""
        if not notes:
            return
        try:
            if book.version:
                path, kind = f"{self._maps}/{NAME}", "application/merge-patch+json"
                await self._api.request("PATCH", path, body=book.patch(notes), content_type=kind)
            else:
                await self._api.request("POST", self._maps, body=created(notes))
        except ApiError as err:
            if err.status not in (_CONFLICT, _NOT_FOUND):
                raise
            # wait at random: a thousand nodes may start together, and only one can write at a time
            await anyio.sleep(self._rng.uniform(0.0, max(0.1, len(self._directory.nodes) / 100)))
