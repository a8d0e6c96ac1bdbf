"""NameService joins the parts of a node's DNS into one object, which the daemon starts and stops.

::

    names = NameService(settings, mesh, NameStore(state), host, scopes, files)
    async with anyio.create_task_group() as tasks:
        await tasks.start(names.run)       # this host's names are in the table
        ...
        names.end_learning()               # the names of other hosts have arrived
        names.topology_changed()           # routers have joined or left
        names.reconcile_soon()             # containers were attached or detached

The service itself watches the links and addresses of the host.

Ref: docs/protocol/dns.md.
"""

from __future__ import annotations

import random
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, suppress
from functools import lru_cache, partial
from ipaddress import IPv4Interface, IPv4Network
from itertools import chain, filterfalse
from typing import Any, Final

import anyio
import msgspec
from anyio.abc import TaskGroup, TaskStatus

from weftnet.base.address_plan import IPV4_ONLY, AddressPlan
from weftnet.base.errors import WeftError
from weftnet.base.ip import Family, Interface, Network, join_host_port
from weftnet.base.names import PeerName, format_peer
from weftnet.base.reconciler import Reconciler, keep_running
from weftnet.base.text import list_some
from weftnet.base.threads import run_in_thread
from weftnet.base.trigger import Trigger
from weftnet.containers.records import Attachment, is_of_docker_driver
from weftnet.contract.networks import NetworkEndpoint
from weftnet.contract.warnings import NodeWarning, WarningCode
from weftnet.host.files import HostFiles
from weftnet.linux import network_addresses, open_files
from weftnet.linux.addresses import addresses_of
from weftnet.linux.link_events import LinkEvents
from weftnet.linux.netns import Netns
from weftnet.mesh.interface import Mesh
from weftnet.nameserver.catch_up import PAUSE_S, CatchUpChannel
from weftnet.nameserver.channel import HasPath, NameChannel
from weftnet.nameserver.clients import Clients
from weftnet.nameserver.directory import Directory, Scope
from weftnet.nameserver.domain import Domain
from weftnet.nameserver.forwarder import PORT, DnsForwarder
from weftnet.nameserver.holders import Holders
from weftnet.nameserver.hosts import Hosts
from weftnet.nameserver.listeners import Listeners
from weftnet.nameserver.local import EndpointNames, Host, Idents, LocalNames
from weftnet.nameserver.namespaces import NamespaceServers
from weftnet.nameserver.resolved import ResolvedLink
from weftnet.nameserver.resolvers import HostResolvers
from weftnet.nameserver.responder import Responder, ScopedResponder
from weftnet.nameserver.scopes import Scopes
from weftnet.nameserver.server import ANYWHERE, Address, Learning
from weftnet.nameserver.status import NO_ADDRESS, NamesView
from weftnet.nameserver.store import NameStore
from weftnet.nameserver.table import all_entries
from weftnet.networks.endpoints import EndpointChange
from weftnet.options.common import DEFAULT_DOMAIN
from weftnet.options.node import NameOptions

#: Time for which changes are collected before they are gossiped.
GOSSIP_DELAY_S: Final = 0.05
#: Pause between a change on the host and the reconciliation, since changes come in bursts.
DEBOUNCE_S: Final = 0.05
#: Interval of reconciliations while an address cannot be served, or names wait to expire or merge.
RETRY_S: Final = 5.0
#: Maximum time for which a holder's host is probed. It exceeds the time-outs of a silent link.
_PROBE_S: Final = 30.0
#: Maximum number of client addresses whose responder is cached.
_CLIENTS_MAX: Final = 16384
#: Size of the response cache for clients that are on no isolated network.
_OPEN_CACHE_BYTES: Final = 8 * 1024 * 1024


class NameSettings(msgspec.Struct, frozen=True):
    """The DNS options, and the values that are parsed from them.

    ``listen`` are the addresses that the user has given to listen on. If there are none, the node
    listens on the addresses of ``bridges``, and only the host and its containers may query. The
    first bridge is the node's own. ``networks`` are the subnets in which containers get addresses.
    ``filters`` is false if the node must not change the host's packet filter.
    """

    options: NameOptions
    domain: Domain
    listen: tuple[Address, ...]
    bridges: tuple[str, ...]
    timeout_s: float
    networks: tuple[Network, ...] = ()
    plan: AddressPlan = IPV4_ONLY
    filters: bool = True


class NameService:
    """The DNS service of one node.

    Construct it before the mesh has connections, and call its methods in the event loop.
    ``has_successor`` returns whether another control process will follow if this one ends now.

    Raises:
        ConfigError: the stored names cannot be read.
    """

    #: The servers inside containers, once the service runs.
    namespaces: NamespaceServers

    def __init__(
        self,
        settings: NameSettings,
        mesh: Mesh,
        store: NameStore,
        host: Host,
        scopes: Scopes,
        files: HostFiles,
        has_path: HasPath | None = None,
        has_successor: Callable[[], bool] = lambda: False,
    ) -> None:
        self.domain = settings.domain
        self.learning = Learning()
        self._has_successor = has_successor
        self._settings = settings
        self._mesh = mesh
        self._hosts = Hosts(mesh, scopes.networks, has_path)
        self._updates = Trigger()
        self._reconciler = Reconciler(
            "serve DNS on this host's addresses",
            self._reconcile,
            interval_s=lambda: (
                RETRY_S if self._listeners.problems or not self._is_settled() else None
            ),
            debounce_s=DEBOUNCE_S,
        )
        shell = (mesh.peers, time.time, self._updates.set)
        self._ipv6 = CatchUpChannel(
            *shell,
            mesh.routes.gossip_hop,
            has_prefix=settings.plan.prefix is not None,
            has_path=has_path,
        )
        self._channels = (NameChannel(*shell, has_path=has_path), self._ipv6)
        self._tables = [each.table for each in self._channels]
        self._gossip = {each: mesh.channel(each.wire.channel, each) for each in self._channels}
        self._directory = Directory(self._tables, settings.domain, self._hosts.named)
        self._holders = Holders(store.standings.load(), self._directory, self._hosts, time.time)
        self.local = LocalNames(self._channels, settings.domain, store, host, self._holders)
        self._resolvers = HostResolvers(partial(files.path, settings.options.resolv_conf))
        self._clients = Clients(
            open_files.limit(), None if settings.listen else settings.bridges[0], settings.plan
        )
        self._forwarder = DnsForwarder(
            self._resolvers,
            self._serves,
            self._clients,
            settings.timeout_s,
            upstream_of=self._upstream_of,
        )
        self._responder_for = lru_cache(_CLIENTS_MAX)(self._find_responder)
        redirects = settings.filters and not settings.listen
        self._listeners = Listeners(
            self._responder_for,
            self._forwarder,
            self._clients,
            files.proc,
            settings.bridges[0],
            redirects=redirects,
            learning=self.learning,
        )
        self._resolved = ResolvedLink(settings.bridges[0])
        self._scopes, self._files = scopes, files
        self._unscoped = Responder(
            self._directory,
            settings.options.dns_ttl,
            random.SystemRandom(),
            prefer_local=settings.options.dns_prefer_local,
            networks=settings.networks,
        )
        self._of_scope: dict[Scope, Responder] = {}
        self._bridged: dict[str, dict[Attachment, list[Interface]]] = {}
        #: The containers that the next reconciliation has to read again; None means all.
        self._stale: set[str] | None = None
        self._reconciling = anyio.Lock()
        #: The host's addresses in isolated networks.
        self._on_networks: list[str] = []
        #: The addresses of each bridge on which DNS can be served.
        self._on_bridges: list[list[str]] = []

    async def run(self, *, task_status: TaskStatus[None] = anyio.TASK_STATUS_IGNORED) -> None:
        """Serve until cancelled. The task counts as started when this host's names are known."""
        links = LinkEvents(ipv6=self._settings.plan.prefix is not None)
        with links, ExitStack() as at_exit:
            at_exit.callback(self._close_listeners)
            async with anyio.create_task_group() as tasks:
                self._tasks = tasks
                self.namespaces = NamespaceServers(
                    self._files,
                    self._scopes,
                    self._scoped,
                    self._clients,
                    self._forwarder,
                    tasks,
                    self.learning,
                    self._has_successor,
                )
                self._follow_networks()
                listeners, notify = self._listeners, self.reconcile_soon
                tasks.start_soon(
                    keep_running, "watch the rules for DNS", partial(listeners.watch_tables, notify)
                )
                try:
                    await self._reconcile()
                except WeftError, OSError:
                    notify()  # Start the node anyway. The reconciler retries and reports the error.
                for name, task in (
                    ("watch other DNS servers", partial(listeners.watch_others, notify)),
                    ("gossip DNS records", self._gossip_updates),
                    ("watch links for DNS", partial(links.watch, notify, pause_s=DEBOUNCE_S)),
                ):
                    tasks.start_soon(keep_running, name, task)
                tasks.start_soon(self.local.saver.run)
                # A domain of the user's choice may have other names, which the host still needs.
                if self.domain.text == DEFAULT_DOMAIN:
                    tasks.start_soon(self._resolved.rounds.run)
                task_status.started()
                await self._reconciler.run()

    async def attached_by_cni(
        self, ident: str, records: Sequence[Attachment], netns: Netns
    ) -> None:
        """Name a container's interfaces and serve its queries, before its programs start."""
        records = [record for record in records if record.bridge == self._settings.bridges[0]]
        self.namespaces.join_podman(records, netns)
        named = [
            EndpointNames(record.addresses, self._scopes.dns_of(record).names) for record in records
        ]
        if any(record.names for record in named):
            await self.local.name_endpoints(ident, named)
        servers = (server for record in records for server in self._scopes.dns_of(record).servers)
        if not self._listeners.hosts.issuperset(servers):
            await self._reconcile()

    async def rename_container(self, ident: str, new: Iterable[str], old: Iterable[str]) -> None:
        """Give a container the DNS names ``new``, and remove the ``old`` ones.

        Raises:
            ConfigError: the disk write failed.
        """
        for full in filter(None, map(self.domain.of_container, old)):
            await self.local.remove(ident, full, None)
        await self.local.name_container(ident, new)

    def end_learning(self) -> None:
        """Record that the node has the names of all peers that it can reach."""
        self.local.end_learning()
        self.learning.end()

    def probe_holders(self, replies: Callable[[PeerName], Awaitable[bool]]) -> None:
        """Give a new copy its names after all if the holder's host turns out to be dead.

        ``replies`` pings a peer once. The pings make the router notice a link that is silent.
        """

        async def probe(origin: int, copy: NetworkEndpoint) -> None:
            with anyio.move_on_after(_PROBE_S), suppress(WeftError):
                while self._hosts.reaches(origin):
                    if await replies(PeerName.from_int(origin)):
                        return
                if not self._hosts.is_visiting_alone(copy.network):
                    await self.local.claim(copy.container)

        self._holders.ceded.connect(lambda *ceded: self._tasks.start_soon(probe, *ceded))

    def reconcile_soon(self) -> None:
        """Reconcile with the host's addresses soon, because some have changed."""
        self._reconciler.request()

    def containers_changed(self, idents: Idents) -> None:
        """Read the attachments of these containers again soon; None means all containers."""
        if idents is None:
            self._stale = None
        elif self._stale is not None:
            self._stale.update(idents)
        self._reconciler.request()

    def topology_changed(self) -> None:
        """Handle routers that have joined or left the mesh."""
        self._ipv6.set_legacy_peers(self._mesh.legacy_peers())
        for channel in self._channels:
            channel.topology_changed()
        self.paths_changed()
        self.learning.changed.notify_all()
        if not self._is_settled():
            self.reconcile_soon()

    def paths_changed(self) -> None:
        """Find the routers that frames do not reach, whether or not they have left the mesh."""
        origins = {int(peer.name) for peer in self._mesh.peers}.union(self._tables[0].origins())
        self._directory.set_unreachable(frozenset(filterfalse(self._hosts.reaches, origins)))

    def directory_changed(self) -> None:
        """Update which peers run Weave Net, and so lack the IPv6 names."""
        self._ipv6.set_legacy_peers(self._mesh.legacy_peers())

    def peer_timed_out(self, peer: PeerName) -> None:
        """Handle a router whose connection has timed out."""
        for channel in self._channels:
            channel.fell_silent(peer)
        self.topology_changed()

    def resolvers(self, *, any_port: bool = False) -> list[str]:
        """Return the resolver addresses for containers, at most one of each family.

        The result comes from the first bridge on which DNS is served, unless the user has named
        specific addresses to listen on. Since resolv.conf cannot name a port, only port 53 counts
        unless ``any_port`` is set.
        """
        served = [host for host, port in self._listeners.addresses if any_port or port == PORT]
        everywhere = {Family.of(host) for host in served if host in ANYWHERE}
        if everywhere or not self._settings.listen:
            on_bridges = (
                [host for host in hosts if host in served or Family.of(host) in everywhere]
                for hosts in self._on_bridges
            )
            served = next(filter(None, on_bridges), [])
        first = {Family.of(host): host for host in reversed(served)}
        return [first[family] for family in Family if family in first]

    def no_address(self) -> str:
        """Return what is shown in place of an address while none is served, with the remedy."""
        if problem := next(iter(self._listeners.problems.values()), None):
            return f"none; {problem}"
        if self.resolvers(any_port=True):
            return "none on port 53, the only one that containers can use; see --dns-listen-address"
        return NO_ADDRESS

    def search(self) -> tuple[str, ...]:
        """Return the domains in which containers should search for bare names."""
        return (self.domain.text, *self._resolvers.read(time.monotonic()).search)

    def cni_settings(self, subnet: IPv4Network | None = None) -> dict[str, Any]:
        """Return the resolver settings of a container under the keys of a CNI result.

        If ``subnet`` is that of an isolated network, the resolver is the host's address in it.
        """
        listen = self._settings.listen
        everywhere = {Family.of(host) for host, port in listen if host in ANYWHERE and port == PORT}
        own = [] if subnet is None else self._addresses_in(subnet)
        near = [each for each in own if not listen or Family.of(each) in everywhere]
        addresses = near or self.resolvers()
        return {"nameservers": addresses, "search": [*self.search()]} if addresses else {}

    def view(self) -> NamesView:
        """Return the present state for status, report and metrics."""
        served, hidden = self._listeners.addresses, set(self._on_networks)
        shown = [each for each in served if each[0] not in hidden] or served[:1]
        return NamesView(
            domain=self.domain.text,
            upstream=tuple(self._forwarder.servers()),
            addresses=tuple(join_host_port(*each) for each in shown),
            ttl=self._settings.options.dns_ttl,
            living=sum(table.living() for table in self._tables),
            own=sum(len(table.own()) for table in self._tables),
            entries=partial(all_entries, *self._tables),
            counters={
                "queries": self._listeners.queries,
                "forwarded": self._listeners.forwarded,
                "unanswered": self._forwarder.unanswered,
                "damaged": sum(channel.damaged for channel in self._channels),
            },
            warnings=tuple(self._warnings()),
            no_address=self.no_address(),
        )

    # --- internals -------------------------------------------------------------------------------

    def _close_listeners(self) -> None:
        if self._settings.filters and self._has_successor():
            self._listeners.drop_queries()
        else:
            self._listeners.close()

    def _is_settled(self) -> bool:
        return all(channel.is_settled for channel in self._channels)

    def _addresses_in(self, subnet: IPv4Network) -> list[str]:
        if self._scopes.isolated(IPv4Interface(str(subnet))) is None:
            return []
        marked = sorted(network_addresses.read(self._settings.bridges[0]), key=int)
        subnets = self._settings.plan.networks(subnet)
        return [str(each.ip) for each in marked if each.network in subnets]

    def _follow_networks(self) -> None:
        if (networks := self._scopes.networks) is None:
            return
        known: set[tuple[str, IPv4Network, object]] = set()

        def endpoints_changed(change: EndpointChange) -> None:
            before = self._directory.generation
            self._directory.change_endpoints(int(change.host), change.gone, change.new)
            if self._directory.generation != before:
                self._forget_clients()
                self.learning.changed.notify_all()
            if change.host != networks.name and (
                copies := {*filter(None, map(self._holders.handle_endpoint, change.new))}
            ):
                self.containers_changed(copies)

        def networks_changed() -> None:
            nonlocal known
            listed = networks.networks()
            # systemd-resolved sends the reverse queries for the bridge's subnets to the node, so
            # they must not be forwarded back to it.
            custom = map(self._settings.plan.networks, (e.subnet for e in networks.own() if e.slot))
            self._unscoped.networks = (*self._settings.networks, *chain.from_iterable(custom))
            now: set[tuple[str, IPv4Network, object]] = {
                *((each.name, each.subnet, (each.isolated, each.internal)) for each in listed),
                *((each.name, each.subnet, None) for each in networks.enforced()),
            }
            if changed := now ^ known:
                known = now
                self._directory.set_isolated(each.name for each in listed if each.isolated)
                self._forget_clients()
                names = {name for name, _, _ in changed}
                subnets = {subnet for name, subnet, _ in (*changed, *now) if name in names}
                if idents := self._scopes.containers_on(names, subnets):
                    self.namespaces.networks_changed(idents)
                    self.containers_changed(idents)

        networks.endpoints_changed.connect(endpoints_changed)
        networks.changed.connect(networks_changed)
        networks_changed()
        for peer, endpoints in networks.endpoints().items():
            endpoints_changed(EndpointChange(peer, [], list(endpoints)))

    def _forget_clients(self) -> None:
        self._responder_for.cache_clear()
        self._of_scope.clear()

    def _find_responder(self, client: str) -> Responder:
        if (scope := self._scopes.of_client(client, self._directory)) is None:
            return self._unscoped
        if (found := self._of_scope.get(scope)) is None:
            found = self._of_scope[scope] = self._scoped(scope)
            if not any(each.isolated for each in scope.networks):
                found.cache_bytes_max = _OPEN_CACHE_BYTES
        return found

    def _upstream_of(self, client: str) -> tuple[str, ...]:
        found = self._responder_for(client)
        return found.scope.upstream if isinstance(found, ScopedResponder) else ()

    def _scoped(self, scope: Scope) -> ScopedResponder:
        settings = self._settings
        return ScopedResponder(
            self._directory,
            scope,
            settings.options.dns_ttl,
            random.SystemRandom(),
            prefer_local=settings.options.dns_prefer_local,
            networks=settings.networks,
        )

    async def _reconcile(self) -> None:
        async with self._reconciling:
            idents, self._stale = self._stale, set()
            try:
                await self._read_host(idents, self._tasks)
                self.namespaces.sync_podman(idents)
                await self._find_bridged(idents)
            except BaseException:
                self._stale = None
                raise

    async def _find_bridged(self, idents: Idents) -> None:
        """Find the addresses that certain containers have on Docker's own bridge.

        These are the containers that ``weft attach`` has put on an isolated network. They send
        their queries from their address on Docker's bridge, so the server needs that address to
        find their networks.
        """
        found: dict[str, dict[Attachment, list[Interface]]] = {}
        for record in self._scopes.records(idents):
            is_isolated = any(map(self._scopes.isolated, record.addresses))
            if is_isolated and not record.memo and not is_of_docker_driver(record):
                if (known := self._bridged.get(record.container, {}).get(record)) is None:
                    known = await run_in_thread(self.namespaces.bridged_addresses, record)
                found.setdefault(record.container, {})[record] = known
        for ident in {*found, *(self._bridged if idents is None else idents)}:
            if found.get(ident) != self._bridged.get(ident):
                self._set_bridged(ident, found.get(ident, {}))

    def _set_bridged(self, ident: str, found: dict[Attachment, list[Interface]]) -> None:
        bridged = self._scopes.bridged
        for each in chain.from_iterable(self._bridged.pop(ident, {}).values()):
            if bridged.get(each.ip) == ident:
                del bridged[each.ip]
        if found:
            self._bridged[ident] = found
        bridged.update((each.ip, ident) for each in chain.from_iterable(found.values()))
        self._forget_clients()

    async def _read_host(self, idents: Idents, tasks: TaskGroup) -> None:
        """Read the host's containers and addresses, and drop the names of departed routers."""
        for channel in self._channels:
            channel.topology_changed()
        self.paths_changed()
        self._clients.links_changed()
        bridges = self._settings.bridges
        found = await run_in_thread(partial(addresses_of, bridges))
        exposed = found.get(bridges[0], [])
        await self.local.sync(idents, {int(address) for address in exposed}, tasks)
        has_prefix = self._settings.plan.prefix is not None
        self._on_bridges = [
            [
                str(address)
                for address in found.get(name, [])
                if address.version == 4 or (has_prefix and name == bridges[0])
            ]
            for name in bridges
        ]
        marked = await run_in_thread(network_addresses.read, bridges[0])
        self._on_networks = [str(each.ip) for each in sorted(marked, key=int)]
        default = [
            (host, PORT) for hosts in (*self._on_bridges, self._on_networks) for host in hosts
        ]
        own = {*self._on_bridges[0], *self._on_networks}
        await self._listeners.sync(self._settings.listen or default, own, tasks)
        served = (host for host, port in self._listeners.addresses if host in own and port == PORT)
        self._resolved.server = next(served, "")
        self._resolved.rounds.request()

    async def _gossip_updates(self) -> None:
        """Gossip the changes in batches."""
        while True:
            timeout_s = PAUSE_S if self._ipv6.has_unicasts else None
            await self._updates.wait(timeout_s, debounce_s=GOSSIP_DELAY_S)
            for channel, gossip in self._gossip.items():
                changed, received = channel.take_updates()
                if changed is not None:
                    gossip.broadcast(changed)
                if received is not None:
                    gossip.gossip(received)
            for peer, message in self._ipv6.take_unicasts():
                self._gossip[self._ipv6].send(peer, message)

    def _serves(self, address: str) -> bool:
        return address in self._listeners.hosts

    def _warnings(self) -> Iterator[NodeWarning]:
        yield from self._listeners.warnings()
        yield from self.namespaces.warnings()
        yield from self._clients.warnings()
        if anywhere := " and ".join(filter(self._serves, ANYWHERE)):
            yield NodeWarning(
                WarningCode.DNS_OPEN_RESOLVER,
                f"DNS is served on {anywhere}, to anyone who reaches this host",
                "name single addresses with --dns-listen-address, or close port 53 in the firewall",
            )
        for server in self._forwarder.loops.looping():
            yield NodeWarning(
                WarningCode.DNS_LOOP,
                f"the resolver {server} of this host sends the node's queries back to it",
                f"have it forward only {self.domain.text} to the node, or name other resolvers "
                "with --resolv-conf",
            )
        skews = {
            name: skew_s for channel in self._channels for name, skew_s in channel.skews().items()
        }
        if clocks := [
            f"the clock of {format_peer(name, peer.nick)} is {abs(seconds)} s "
            f"{'ahead of' if seconds > 0 else 'behind'} this host's"
            for name, seconds in sorted(skews.items())
            if (peer := self._mesh.peers.get(name)) is not None
        ]:
            yield NodeWarning(
                WarningCode.CLOCK_SKEW,
                f"{list_some(clocks)}, which is too much for the DNS records of Weave Net",
                "synchronise the clocks",
                about=tuple(str(name) for name in skews if name in self._mesh.peers),
            )
