"""The addresses on which DNS is served: they come and go with the host's bridges."""

from __future__ import annotations

import errno
import logging
from collections.abc import Iterable
from typing import Final

import anyio
import msgspec
from anyio.abc import TaskGroup

from weftnet.base.ip import join_host_port
from weftnet.base.log import kv
from weftnet.contract.warnings import NodeWarning, WarningCode
from weftnet.nameserver.clients import Clients
from weftnet.nameserver.forwarder import DnsForwarder
from weftnet.nameserver.responder import Responder
from weftnet.nameserver.server import Address, DnsServer

log = logging.getLogger(__name__)

#: The remedy if a socket cannot be opened, by errno.
_REMEDIES: Final[dict[int | None, str]] = {
    errno.EADDRINUSE: (
        "stop the other DNS server there, or choose other addresses with --dns-listen-address"
    ),
    errno.EACCES: (
        "give the node the capability CAP_NET_BIND_SERVICE (CapabilityBoundingSet= of its service)"
    ),
    errno.EADDRNOTAVAIL: "give --dns-listen-address an address that this host has",
    errno.EAFNOSUPPORT: "this host has no IPv6; give --dns-listen-address an IPv4 address",
    errno.EMFILE: "raise the node's limit of open files (LimitNOFILE= of its service, ulimit -n)",
    errno.ENFILE: "raise the host's limit of open files (sysctl fs.file-max)",
}
_OTHER_REMEDY: Final = "choose other addresses with --dns-listen-address, or turn DNS off: --no-dns"


def explain(address: Address, error: OSError) -> NodeWarning:
    """Return why DNS is not served on an address, and the remedy for that error."""
    reason = (error.strerror or str(error)).lower()
    remedy = _REMEDIES.get(error.errno, _OTHER_REMEDY)
    where = join_host_port(*address)
    text = f"cannot listen for DNS on {where}: {reason}"
    return NodeWarning(WarningCode.DNS_LISTEN_FAILED, text, remedy, where)


class _Running(msgspec.Struct):
    server: DnsServer
    scope: anyio.CancelScope


class Listeners:
    """A server for each address."""

    def __init__(self, responder: Responder, forwarder: DnsForwarder, clients: Clients) -> None:
        #: Why DNS is not served on an address, with the remedy, by address.
        self.problems: dict[Address, NodeWarning] = {}
        self._responder = responder
        self._forwarder = forwarder
        self._clients = clients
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
        """The number of queries so far that were forwarded."""
        return self._forwarded + sum(each.server.forwarded for each in self._running.values())

    def sync(self, wanted: Iterable[Address], tasks: TaskGroup) -> None:
        """Serve exactly these addresses, as far as their ports are free."""
        self._wanted = list(dict.fromkeys(wanted))
        for address in self._running.keys() - set(self._wanted):
            self._running[address].scope.cancel()
        before, self.problems = self.problems, {}
        for address in self._wanted:
            if address in self._running:
                continue
            try:
                server = DnsServer(address, self._responder, self._forwarder, self._clients)
            except OSError as err:
                self.problems[address] = explain(address, err)
                if before.get(address) != self.problems[address]:
                    log.warning(
                        "cannot listen for DNS",
                        extra=kv(addr=join_host_port(*address), err=err.strerror or str(err)),
                    )
                continue
            running = self._running[address] = _Running(server, anyio.CancelScope())
            log.info("listening for DNS", extra=kv(addr=join_host_port(*address)))
            tasks.start_soon(self._run, address, running)

    async def _run(self, address: Address, running: _Running) -> None:
        with running.server as server, running.scope:
            await server.run()
        del self._running[address]
        self._queries += server.queries
        self._forwarded += server.forwarded
