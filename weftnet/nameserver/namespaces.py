"""This module starts and stops the DNS servers inside containers, one for each network namespace.

The servers themselves are in :mod:`weftnet.nameserver.embedded`.

A container of Docker always gets a server. Before version 28, Docker creates the namespace only
after its last call to the network driver, so a task waits for the namespace to appear.

A container of podman gets a server only while it is also on one of podman's own bridges. netavark
does not inform a plugin about those bridges, so a task watches the container's addresses.

Ref: docs/protocol/dns.md#in-front-of-a-runtimes-resolver.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import AsyncIterator, Callable, Collection, Iterable
from functools import partial
from ipaddress import ip_address
from typing import Final

import anyio
import msgspec
from anyio.abc import TaskGroup
from msgspec.structs import replace

from weftnet.base.errors import ConfigError, NetlinkError, WeftError
from weftnet.base.ip import Interface
from weftnet.base.keyed_locks import KeyedLocks
from weftnet.base.log import kv
from weftnet.base.threads import run_in_thread
from weftnet.base.trigger import Trigger
from weftnet.containers.records import Attachment
from weftnet.containers.runtimes.description import Description, Joined
from weftnet.contract.warnings import NodeWarning, WarningCode
from weftnet.host.files import HostFiles
from weftnet.linux import open_files
from weftnet.linux.addresses import list_addresses
from weftnet.linux.errors import NetnsError, NetnsGoneError
from weftnet.linux.link_events import LinkEvents
from weftnet.linux.links import find_link_of
from weftnet.linux.netns import Netns
from weftnet.linux.routes import route
from weftnet.linux.rtnetlink import RouteSocket
from weftnet.nameserver.clients import OUTSIDE, Clients, interface_to
from weftnet.nameserver.directory import Membership, Runtime, Scope
from weftnet.nameserver.embedded import (
    DOCKERS,
    DockersResolver,
    EmbeddedDns,
    PodmansResolver,
    Share,
    stop_dropping,
)
from weftnet.nameserver.responder import ScopedResponder
from weftnet.nameserver.scopes import Scopes
from weftnet.nameserver.server import Learning, Upstream

log = logging.getLogger(__name__)

#: Interval at which the node polls for a namespace that does not exist yet.
_POLL_S: Final = 0.004
#: Maximum duration of that polling. Afterwards the node checks again only at an event.
_WAIT_S: Final = 120.0
#: Pause after a change of a container's addresses, which limits the work if they keep changing.
_PAUSE_S: Final = 0.02
_BRIDGED_MAX: Final = 32
#: File descriptors for each namespace: one for the namespace, one for its nftables table, the UDP
#: and the TCP socket, and one to watch each of these two sockets.
_FILES: Final = 6
_NO_FILES: Final = "the node has too many files open"
#: Pauses before the retries of a failed server. The runtime may still be setting up the namespace.
_RETRIES_S: Final = (0.01, 0.05, 0.25, 1.0, 3.0)


class _Namespace(msgspec.Struct):
    """A container's network namespace. ``records`` has its attachments, by host interface name."""

    runtime: Runtime
    responder: ScopedResponder
    share: Share
    #: Whether programs may have sent queries before the server starts.
    is_running: bool
    records: dict[str, Attachment] = {}
    #: The networks that the runtime lists, in its order.
    joined: list[Joined] = []
    #: True if Docker's resolver itself keeps queries inside internal networks. Then any query may
    #: be passed to it, even if all of the container's networks are internal.
    is_guarded: bool = False
    #: An open handle of the namespace, if the namespace's path is not visible to the node.
    given: Netns | None = None
    problem: str = ""
    cancel: anyio.CancelScope = msgspec.field(default_factory=anyio.CancelScope)
    changed: Trigger = msgspec.field(default_factory=Trigger)
    described: anyio.Event = msgspec.field(default_factory=anyio.Event)
    #: Set when the server runs, or when its start has failed.
    served: anyio.Event = msgspec.field(default_factory=anyio.Event)


class NamespaceServers:
    """The DNS servers in containers, by namespace path. ``upstream`` is the host's forwarder.

    ``has_successor`` returns whether another control process will follow if this one ends now.
    """

    def __init__(
        self,
        files: HostFiles,
        scopes: Scopes,
        responder: Callable[[Scope], ScopedResponder],
        clients: Clients,
        upstream: Upstream,
        tasks: TaskGroup,
        learning: Learning,
        has_successor: Callable[[], bool],
    ) -> None:
        self._learning = learning
        self._has_successor = has_successor
        self._files = files
        self._scopes = scopes
        self._responder = responder
        self._clients = clients
        self._upstream = upstream
        self._tasks = tasks
        self._by_path: dict[str, _Namespace] = {}
        self._path_of: dict[str, str] = {}
        #: Maps each container of podman to the host interface names of its served attachments.
        self._of_podman: dict[str, set[str]] = {}
        self._locks = KeyedLocks()
        #: The number of namespaces that are being served.
        self._count = 0

    async def join(self, path: str, record: Attachment) -> None:
        """Serve DNS for a Docker endpoint. If its namespace exists, wait until the server runs."""
        space = self._add(path, record, Runtime.DOCKER)
        if self._exists(path):
            await space.served.wait()

    def join_podman(self, records: Iterable[Attachment], netns: Netns) -> None:
        """Serve DNS for those of a container's attachments that are on podman's networks."""
        for record in records:
            if self._scopes.dns_of(record).is_podmans and record.netns_id == netns.ident:
                is_hidden = record.netns not in self._by_path and not self._exists(record.netns)
                space = self._add(record.netns, record, Runtime.PODMAN)
                if is_hidden:
                    space.given = Netns.from_fd(netns.fileno(), record.netns)

    def describe(self, path: str, found: Description, internal: Iterable[str]) -> None:
        """Apply Docker's description of a container; ``internal`` names its internal networks."""
        if (space := self._by_path.get(path)) is not None:
            space.joined = found.joined_networks(internal)
            space.is_guarded = found.guards_queries()
            self._set_scope(space)
            space.responder.is_paused = False
            space.described.set()
            space.changed.set()

    def leave(self, port: str) -> None:
        """Remove the attachment with the host interface ``port``.

        If that was the last attachment of its namespace, stop the server there.
        """
        if (path := self._path_of.pop(port, None)) is not None:
            space = self._by_path[path]
            gone = {*space.records.pop(port).addresses}
            space.joined = [each for each in space.joined if gone.isdisjoint(each.addresses)]
            self._set_scope(space)
            space.changed.set()
            if not space.records:
                self._by_path.pop(path).cancel.cancel()

    def sync_podman(self, containers: Collection[str] | None) -> None:
        """Update the servers of podman's ``containers``; None means all containers.

        If the path of a namespace has disappeared, the container has ended. Its server is then
        stopped, because the server's sockets would keep the namespace alive.
        """
        wanted = {
            each.host_ifname: each
            for each in self._scopes.records(containers)
            if self._scopes.dns_of(each).is_podmans
            and (self._is_given(each.netns) or self._exists(each.netns))
        }
        for container in list(self._of_podman if containers is None else containers):
            for port in self._of_podman.pop(container, set()) - wanted.keys():
                self.leave(port)
        for record in wanted.values():
            self._add(record.netns, record, Runtime.PODMAN)

    def networks_changed(self, containers: Collection[str]) -> None:
        """Recompute the list of networks (the scope) of these containers."""
        for space in self._by_path.values():
            if any(each.container in containers for each in space.records.values()):
                self._set_scope(space)

    def bridged_addresses(self, record: Attachment) -> list[Interface]:
        """Return a container's addresses on other bridges of this host. This blocks."""
        with contextlib.suppress(WeftError), self._files.netns(record.netns) as netns:
            if netns.ident == record.netns_id:
                return list(_gateways(netns, record.bridge))
        return []

    def warnings(self) -> list[NodeWarning]:
        """Return a warning if containers cannot resolve the names of other hosts."""
        return [
            NodeWarning(
                WarningCode.DOCKER_DNS,
                f"containers do not resolve names of other hosts: {space.problem}",
                open_files.REMEDY
                if space.problem == _NO_FILES
                else "on Linux before 5.12 or without nft_nat, run them with $(weft dns-args)",
            )
            for space in self._by_path.values()
            if space.problem
        ][:1]

    def _add(self, path: str, record: Attachment, runtime: Runtime) -> _Namespace:
        port = record.host_ifname
        if runtime is Runtime.PODMAN:
            self._of_podman.setdefault(record.container, set()).add(port)
        if self._path_of.get(port) != path:
            self.leave(port)
        if (space := self._by_path.get(path)) is None:
            share = Share(self._clients, record.addresses[0].ip.compressed)
            space = _Namespace(runtime, self._responder(Scope(())), share, bool(record.netns))
            self._by_path[path] = space
            self._tasks.start_soon(self._serve, path, space, record.bridge)
        if space.records.get(port) != record:
            self._path_of[port] = path
            space.records[port] = record
            self._set_scope(space)
            space.changed.set()
        return space

    def _set_scope(self, space: _Namespace) -> None:
        """Combine the networks of the attachments with those that the runtime lists."""
        # The host's forwarder identifies the container by its first address.
        for record in list(space.records.values())[:1]:
            space.share.address = str(record.addresses[0].ip)
        scope = self._scopes.of_records(space.records.values())
        ours = {each.network: each for each in scope.networks}
        network_at = {
            address.ip: endpoint.network
            for record in space.records.values()
            for endpoint in self._scopes.endpoints(record)
            for address in endpoint.addresses
        }
        members = []
        for joined in space.joined:
            names = (network_at[own.ip] for own in joined.addresses if own.ip in network_at)
            subnets = tuple(own.network for own in joined.addresses)
            member = ours.get(next(names, "")) or Membership(joined.name, subnets, is_ours=False)
            internal = member.internal or joined.internal
            members.append(replace(member, links=joined.links, internal=internal))
        listed = {each.network for each in members if each.is_ours}
        members += [each for each in scope.networks if each.network not in listed]
        forwards = space.is_guarded or not all(each.internal for each in members)
        space.responder.set_scope(Scope(tuple(members), space.runtime, forwards))

    async def _serve(self, path: str, space: _Namespace, bridge: str) -> None:
        """Serve until the last attachment leaves; try again after a failure."""
        try:
            with space.cancel, space.given or await self._wait_for(path, space) as netns:
                # After a quick reconnect, the previous server may still own the nftables table.
                async with self._locks.hold(path):
                    for pause_s in _RETRIES_S:
                        try:
                            await self._serve_in(netns, space, bridge)
                        except* (WeftError, OSError) as group:
                            log.debug("DNS in a container failed", extra=kv(err=_reason(group)))
                        space.served.set()
                        space.is_running = True
                        await anyio.sleep(pause_s)
                    await self._serve_in(netns, space, bridge)
        except* Exception as group:  # noqa: BLE001  one container must not end the process
            space.problem = _reason(group)
            log.warning("cannot serve DNS in a container", extra=kv(err=space.problem))
        finally:
            space.served.set()

    async def _serve_in(self, netns: Netns, space: _Namespace, bridge: str) -> None:
        if (self._count + 1) * _FILES > open_files.budget().attachments:
            raise ConfigError(_NO_FILES)
        netns.refuse_own()
        self._count += 1
        try:
            if space.runtime is Runtime.PODMAN:
                space.changed.set()
                await self._follow_bridges(netns, space, bridge)
            else:
                behind = DockersResolver(netns, space.responder, space.share, space.described)
                async with self._serving(space, behind, [DOCKERS]):
                    await anyio.sleep_forever()
        finally:
            self._count -= 1

    async def _follow_bridges(self, netns: Netns, space: _Namespace, bridge: str) -> None:
        """Intercept queries to podman's resolver while the container is on a bridge of podman."""
        served: list[str] = []
        with netns.run(partial(LinkEvents, ipv6=True)) as events:
            async with anyio.create_task_group() as tasks, contextlib.AsyncExitStack() as server:
                tasks.start_soon(partial(events.watch, space.changed.set, pause_s=_PAUSE_S))
                while await space.changed.wait():
                    gateways, has_outbound = await run_in_thread(
                        lambda: (_gateways(netns, bridge), netns.run(_has_default_route))
                    )
                    space.joined = [Joined("", (each,), not has_outbound) for each in gateways]
                    self._set_scope(space)
                    settings = map(self._scopes.dns_of, space.records.values())
                    ours = [resolver for setting in settings for resolver in setting.servers]
                    theirs = list(gateways.values())
                    if served != (wanted := theirs and theirs + ours):
                        await server.aclose()
                        if served := wanted:
                            behind = PodmansResolver(
                                netns, space.responder, space.share, theirs, self._upstream
                            )
                            await server.enter_async_context(self._serving(space, behind, wanted))

    @contextlib.asynccontextmanager
    async def _serving(
        self, space: _Namespace, behind: DockersResolver | PodmansResolver, resolvers: list[str]
    ) -> AsyncIterator[None]:
        server = await run_in_thread(
            EmbeddedDns, behind, resolvers, self._learning, space.is_running
        )
        is_interrupted = True
        try:
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(server.run)
                space.served.set()
                yield
                is_interrupted = False
                tasks.cancel_scope.cancel()
        finally:
            with anyio.CancelScope(shield=True):
                if not (is_interrupted and space.records and self._has_successor()):
                    await run_in_thread(stop_dropping, behind.netns)
                await run_in_thread(server.close)

    async def _wait_for(self, path: str, space: _Namespace) -> Netns:
        """Poll until the namespace is mounted at ``path``, since the mount causes no event.

        If the mount never appears, the Docker driver reports that.
        """
        polls_until = anyio.current_time() + _WAIT_S
        while (netns := self._open(path)) is None:
            await space.changed.wait(_POLL_S if anyio.current_time() < polls_until else None)
        return netns

    def _is_given(self, path: str) -> bool:
        return path in self._by_path and self._by_path[path].given is not None

    def _exists(self, path: str) -> bool:
        with contextlib.suppress(WeftError), self._files.netns(path):
            return True
        return False

    def _open(self, path: str) -> Netns | None:
        """Open a namespace; return None if its path is missing or nothing is mounted there yet."""
        try:
            return self._files.netns(path)
        except NetnsGoneError, NetnsError:
            return None


def _reason(error: BaseException) -> str:
    return _reason(error.exceptions[0]) if isinstance(error, BaseExceptionGroup) else str(error)


def _has_default_route() -> bool:
    return any(map(interface_to, OUTSIDE))


def _gateways(netns: Netns, own_bridge: str) -> dict[Interface, str]:
    """Map each address of a container on another bridge to the host's address on that bridge.

    This call blocks.
    """
    with netns.run(RouteSocket) as inside:
        addresses = [address.address for address in list_addresses(inside)]
    found = {}
    with RouteSocket() as host:
        for address in [candidate for candidate in addresses if not candidate.is_link_local][
            :_BRIDGED_MAX
        ]:
            with contextlib.suppress(NetlinkError):
                path = route(str(address.ip))
                link = find_link_of(host, path.interface)
                is_bridge = link is not None and link.kind == "bridge" and link.name != own_bridge
                if is_bridge and ip_address(path.source) in address.network:
                    found[address] = path.source
    return found
