"""The addresses on which names are answered: they come and go with the host's bridges."""

from __future__ import annotations

import logging
from collections.abc import Iterable

import anyio
import msgspec
from anyio.abc import TaskGroup

from weftnet.base.log import kv
from weftnet.nameserver.answers import Answers
from weftnet.nameserver.forwarder import Forwarder
from weftnet.nameserver.server import Address, Served

log = logging.getLogger(__name__)


class _Running(msgspec.Struct):
    server: Served
    scope: anyio.CancelScope


class Listeners:
    """A server for each address."""

    def __init__(self, answers: Answers, forwarder: Forwarder) -> None:
        #: Why names are not answered on an address, by address.
        self.problems: dict[Address, str] = {}
        self._answers = answers
        self._forwarder = forwarder
        self._wanted: list[Address] = []
        self._running: dict[Address, _Running] = {}
        self._queries = 0
        self._forwarded = 0

    @property
    def addresses(self) -> list[Address]:
        """The addresses that are served, the most useful ones first."""
        return [address for address in self._wanted if address in self._running]

    @property
    def queries(self) -> int:
        """The number of queries so far."""
        return self._queries + sum(each.server.queries for each in self._running.values())

    @property
    def forwarded(self) -> int:
        """The number of queries so far that other servers had to answer."""
        return self._forwarded + sum(each.server.forwarded for each in self._running.values())

    def follow(self, wanted: Iterable[Address], tasks: TaskGroup) -> None:
        """Serve exactly these addresses, as far as their ports are free."""
        self._wanted = list(dict.fromkeys(wanted))
        for address in self._running.keys() - set(self._wanted):
            self._running[address].scope.cancel()
        before, self.problems = self.problems, {}
        for address in self._wanted:
            if address in self._running:
                continue
            try:
                server = Served(address, self._answers, self._forwarder)
            except OSError as err:
                reason = self.problems[address] = (err.strerror or str(err)).lower()
                if before.get(address) != reason:
                    log.warning(
                        "names not answered here",
                        extra=kv(addr="{}:{}".format(*address), err=reason),
                    )
                continue
            running = self._running[address] = _Running(server, anyio.CancelScope())
            log.info("names are answered", extra=kv(addr="{}:{}".format(*address)))
            tasks.start_soon(self._run, address, running)

    async def _run(self, address: Address, running: _Running) -> None:
        with running.server as server, running.scope:
            await server.run()
        del self._running[address]
        self._queries += server.queries
        self._forwarded += server.forwarded
