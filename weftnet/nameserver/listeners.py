"""This module runs a DNS server for each listening address, as the host's bridges come and go.

If the node bound port 53 on any one address, no container could publish that port on all addresses.
So the servers listen on ports that the kernel chooses, and nftables rules redirect port 53 to them.
The servers bind port 53 only if the user has named the addresses, or if redirection is impossible.

Ref: docs/protocol/dns.md#port-53.
"""

from __future__ import annotations

import errno
import logging
import os
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import suppress
from typing import Final

import anyio
import msgspec
from anyio.abc import TaskGroup

from weftnet.base.ip import Family, join_host_port
from weftnet.base.log import kv
from weftnet.base.reconciler import keep_running
from weftnet.base.threads import run_in_thread
from weftnet.base.trigger import Trigger
from weftnet.base.user_namespace import in_user_namespace
from weftnet.contract.warnings import NodeWarning, WarningCode
from weftnet.host.firewall.ruleset import dns_table_name
from weftnet.linux.listeners import is_held_by, udp_listeners
from weftnet.linux.packet_filter.conntrack import delete_translated_flows
from weftnet.linux.packet_filter.nft_events import NftEvents
from weftnet.linux.packet_filter.redirect import Redirect, RewriteTables
from weftnet.linux.packet_filter.table_watch import delete_tables
from weftnet.nameserver.clients import Clients
from weftnet.nameserver.forwarder import PORT, DnsForwarder
from weftnet.nameserver.responder import Responder
from weftnet.nameserver.server import ANYWHERE, Address, DnsServer, Learning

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
#: The programs that hold the host's socket for a container's published port.
_RUNTIMES: Final = ("dockerd", "docker-proxy", "podman", "conmon")
#: Maximum number of addresses that get their own socket, which is faster. All further addresses of
#: a family share one wildcard socket.
_SOCKETS_MAX: Final = 4
_WILDCARD: Final = {Family.of(each): each for each in ANYWHERE}
#: Minimum interval between two checks for other DNS servers on the host.
_CHECK_S: Final = 1.0


def explain(address: Address, error: OSError) -> NodeWarning:
    """Return why DNS is not served on an address, and the remedy for that error."""
    reason = (error.strerror or str(error)).lower()
    remedy = _REMEDIES.get(error.errno, _OTHER_REMEDY)
    where = join_host_port(*address)
    text = f"cannot listen for DNS on {where}: {reason}"
    return NodeWarning(WarningCode.DNS_LISTEN_FAILED, text, remedy, where)


def _why_refused(error: OSError) -> str:
    if error.errno == errno.EPERM and in_user_namespace():
        return "this kernel lets no rule of a user namespace rewrite a port"
    return (error.strerror or str(error)).lower()


class _Running(msgspec.Struct):
    server: DnsServer
    scope: anyio.CancelScope


class Listeners:
    """The DNS servers on the host. ``responders`` returns the responder for a client's address.

    If ``redirects`` is false, the servers bind their ports instead of using redirection. ``proc``
    is the path of the host's /proc.
    """

    def __init__(
        self,
        responders: Callable[[str], Responder],
        forwarder: DnsForwarder,
        clients: Clients,
        proc: str,
        bridge: str,
        *,
        redirects: bool,
        learning: Learning | None = None,
    ) -> None:
        #: The addresses that are served, the most useful ones first.
        self.addresses: list[Address] = []
        self.hosts: set[str] = set()
        #: Why DNS is not served on an address, with the remedy, by address.
        self.problems: dict[Address, NodeWarning] = {}
        self._responders = responders
        self._forwarder = forwarder
        self._clients = clients
        self._learning = learning
        self._proc = proc
        self._redirects = redirects
        #: Why the kernel has refused the redirection.
        self._refusal = ""
        self._tables = RewriteTables(dns_table_name(bridge))
        #: Maps the inode of each other socket on port 53 to whether it is for a published port.
        self._is_published: dict[int, bool] = {}
        self._queried = Trigger()
        self._running: dict[Address, _Running] = {}
        self._queries = 0
        self._forwarded = 0

    @property
    def queries(self) -> int:
        """The number of queries so far."""
        return self._queries + sum(each.server.queries for each in self._running.values())

    @property
    def forwarded(self) -> int:
        """The number of queries so far that were forwarded."""
        return self._forwarded + sum(each.server.forwarded for each in self._running.values())

    async def sync(self, wanted: Iterable[Address], own: Collection[str], tasks: TaskGroup) -> None:
        """Serve DNS on exactly the ``wanted`` addresses, except those that another server has.

        ``own`` are the addresses that the node itself has added to the host. They are served even
        if another server listens on port 53 of the wildcard address.
        """
        wanted = list(dict.fromkeys(wanted))
        errors: dict[Address, OSError] = {}
        if self._redirects:
            try:
                errors = await self._redirect([host for host, _ in wanted], own, tasks)
            except OSError as err:
                if err.errno in (errno.EMFILE, errno.ENFILE, errno.ENOMEM):
                    errors = {each: err for each in wanted if each[0] not in self.hosts}
                else:
                    self._refusal = _why_refused(err)
                    log.warning("cannot redirect port 53, binding it", extra=kv(err=self._refusal))
                    self._redirects = False
        if not self._redirects:
            self._keep_only(wanted)
            errors = self._open(wanted, tasks)
            await run_in_thread(self.close)
        for address, error in list(errors.items()):
            if error.errno == errno.EADDRNOTAVAIL and (self._redirects or address[0] in own):
                del errors[address]  # The address was removed from its bridge in the meantime.
                wanted.remove(address)
        before, self.problems = self.problems, {at: explain(at, err) for at, err in errors.items()}
        for address, error in errors.items():
            if before.get(address) != self.problems[address]:
                fields = kv(addr=join_host_port(*address), err=error.strerror or str(error))
                log.warning("cannot listen for DNS", extra=fields)
        self.addresses = [each for each in wanted if each not in errors]
        for address in self.addresses:
            if address[0] not in self.hosts:
                log.info("listening for DNS", extra=kv(addr=join_host_port(*address)))
        self.hosts = {host for host, _ in self.addresses}

    def warnings(self) -> Iterator[NodeWarning]:
        """Yield a warning for each address without DNS, and one if port 53 cannot be redirected."""
        yield from self.problems.values()
        if self._refusal:
            yield NodeWarning(
                WarningCode.DNS_PORT_BOUND,
                f"the node binds port 53, since it cannot redirect it: {self._refusal}",
                "give any other DNS server of this host a single address",
            )

    async def watch_others(self, on_change: Callable[[], None]) -> None:
        """Call ``on_change`` when the set of other servers on port 53 changes.

        The kernel has no event for this, so the sockets are polled while queries arrive.
        """
        while await self._queried.wait() and self._redirects:
            with suppress(OSError):
                others = await run_in_thread(udp_listeners, PORT)
                if others.keys() != self._is_published.keys():
                    on_change()
            await anyio.sleep(_CHECK_S)

    async def watch_tables(self, on_change: Callable[[], None]) -> None:
        """Call ``on_change`` when our nftables tables change, as at a reload of the firewall."""
        with suppress(OSError), NftEvents() as events:
            while self._redirects:
                changes, lost = await events.wait()
                if lost or any(each.table == self._tables.name for each in changes):
                    on_change()

    def close(self) -> None:
        """End the redirection, or the dropping of queries that a previous process has begun."""
        delete_tables(self._tables.name)

    def drop_queries(self) -> None:
        """Drop the queries until the next control process serves them.

        A refusal would send a client on to its next resolver, which denies the network's names.
        The queries are redirected to port 0, because any user could bind the servers' former ports.
        """
        served = [host for host, port in self.addresses if port == PORT and host not in ANYWHERE]
        redirects = [
            Redirect(hosts, PORT, hosts[0], (0, 0))
            for family in Family
            if (hosts := tuple(each for each in served if Family.of(each) is family))
        ]
        with suppress(OSError):
            self._tables.apply(redirects)

    async def _redirect(
        self, hosts: list[str], own: Collection[str], tasks: TaskGroup
    ) -> dict[Address, OSError]:
        taken = await run_in_thread(self._taken) if hosts else set()
        errors: dict[Address, OSError] = {}
        served: dict[Address, list[str]] = {}
        for host in hosts:
            if host in taken or (host not in own and not taken.isdisjoint(ANYWHERE)):
                errors[host, PORT] = OSError(errno.EADDRINUSE, os.strerror(errno.EADDRINUSE))
            else:
                target = host if len(served) < _SOCKETS_MAX else _WILDCARD[Family.of(host)]
                served.setdefault((target, 0), []).append(host)
        for address, error in self._open(served, tasks).items():
            errors |= {(host, PORT): error for host in served.pop(address)}
        redirects = [
            Redirect(tuple(originals), PORT, address[0], self._running[address].server.ports)
            for address, originals in served.items()
        ]
        await run_in_thread(self._apply, redirects)
        self._keep_only(served)
        return errors

    def _taken(self) -> set[str]:
        """Return the addresses on which other servers have bound port 53. This call blocks.

        A container's port that is published on all addresses does not count.
        """
        others = udp_listeners(PORT)
        self._is_published = {
            inode: self._is_published[inode]
            if inode in self._is_published
            else host in ANYWHERE and is_held_by(inode, _RUNTIMES, self._proc)
            for inode, host in others.items()
        }
        return {host for inode, host in others.items() if not self._is_published[inode]}

    def _apply(self, redirects: list[Redirect]) -> None:
        """Bring the tables up to date. This blocks."""
        if self._tables.apply(redirects) and any(self._is_published.values()):
            # While our tables were missing, queries may have gone to a container that publishes
            # port 53. Delete those conntrack entries, or the clients would stay with it.
            delete_translated_flows(
                (address for redirect in redirects for address in redirect.addresses), PORT
            )

    def _open(self, wanted: Iterable[Address], tasks: TaskGroup) -> dict[Address, OSError]:
        errors = {}
        for address in wanted:
            if address not in self._running:
                try:
                    server = DnsServer(
                        address, self._responders, self._forwarder, self._clients, self._learning
                    )
                except OSError as err:
                    errors[address] = err
                    continue
                server.queried.connect(self._queried.set)
                running = self._running[address] = _Running(server, anyio.CancelScope())
                tasks.start_soon(_run, running)
        return errors

    def _keep_only(self, wanted: Iterable[Address]) -> None:
        for address in self._running.keys() - set(wanted):
            running = self._running.pop(address)
            running.scope.cancel()
            self._queries += running.server.queries
            self._forwarded += running.server.forwarded


async def _run(running: _Running) -> None:
    with running.server as server, running.scope:
        await keep_running("serve DNS", server.run)
