"""Makes and connects the subsystems that form the control plane of a node.

The constructor of :class:`Control` checks the options, opens the state file, inspects the host,
and restores the allocator with the addresses that it found in use. Each subsystem has one method
``_add_…``, which makes the subsystem if the options call for it, connects its signals, and adds its
tasks. The finished subsystems go into one :class:`~weftnet.control.subsystems.Subsystems`
record, from which the API gets its services and views.

A subsystem receives all its dependencies in its constructor. It may call earlier subsystems
directly. To reach a subsystem that is made later, it uses either a signal, or a method of
:class:`Control` that it is given as a callback.

Two subclasses add what a cluster needs: :mod:`weftnet.kube_pod.control` for a node in a pod, and
:mod:`weftnet.kube_pod.outside` for a host that joins a cluster's mesh from outside.

Ref: docs/internals/architecture.md#patterns.
"""

from __future__ import annotations

import contextlib
import enum
import os
import time
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from functools import partial
from ipaddress import IPv4Address, IPv4Network
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import anyio
from anyio.abc import TaskStatus
from msgspec.structs import replace

from weftnet.api.http_addr import loopback_ports
from weftnet.api.node_view import NodeView, Remedies
from weftnet.base.errors import ConfigError
from weftnet.base.names import PeerName
from weftnet.base.reconciler import failing_tasks, keep_running
from weftnet.base.signals import Signal
from weftnet.base.stderr import LOG_TASK, log_problem
from weftnet.base.threads import run_in_thread
from weftnet.base.version import VERSION
from weftnet.cni.cni_networks import CniNetworks
from weftnet.cni.codes import CniCode
from weftnet.cni.dispatch import Admission, Precondition
from weftnet.cni.host_moves import HostMoves
from weftnet.cni.netavark.podman_networks import PodmanNetworks
from weftnet.cni.network_lists import NETWORKS
from weftnet.cni.orphans import CniAddresses
from weftnet.cni.plugin import PodAddressing
from weftnet.cni.readiness import CniProblem
from weftnet.cni.service import CNI_SOCKET, CniService, CniSettings, NamedNetworks
from weftnet.containers.recovery import Recovered
from weftnet.containers.service import ContainerService, find_containers, gateway_use
from weftnet.contract.ipc import OpenPath, PathRefused, RouterReport, Snapshot
from weftnet.contract.networks import NETWORKS_COPY
from weftnet.contract.overlays import VXLAN_PORT_STEP
from weftnet.contract.warnings import NodeWarning
from weftnet.control.floods import FloodService
from weftnet.control.membership.mesh_service import MeshService
from weftnet.control.membership.opening import MemberSource, open_members, open_mesh
from weftnet.control.membership.shared_options import SharedOptions
from weftnet.control.paths.keeper import PathKeeper
from weftnet.control.ping.queries import PeerQueries
from weftnet.control.restarts import RestartLog, restart_warnings
from weftnet.control.router_link.link import LinkServer, RouterUnavailableError
from weftnet.control.settings_check import SettingsCheck
from weftnet.control.subsystems import Subsystems
from weftnet.host.addresses.environment import Use
from weftnet.host.files import HostFiles
from weftnet.host.firewall.per_packet_watch import PerPacketWatch
from weftnet.host.overlap import check_subnet, parse_allowed
from weftnet.host.range_watch import RangeWatch
from weftnet.host.service import HostService, make_host, ring_addresses_on_bridge
from weftnet.ipam.mapping import cidr_of, container_at
from weftnet.ipam.service import Guard, IpamService, make_ipam
from weftnet.ipam.settings import IpamSettings, parse_allocation
from weftnet.ipam.status import AllocatorState
from weftnet.members.service import MemberService
from weftnet.mesh.interface import Mesh
from weftnet.networks.closed import ClosedAddresses
from weftnet.networks.custom import fill_plan
from weftnet.networks.service import NetworkService, Node
from weftnet.networks.store import NetworkStore
from weftnet.networks.wire import Settings
from weftnet.options import settings
from weftnet.options.node import ControlOptions
from weftnet.state.password_record import PasswordRecord
from weftnet.state.store import StateStore

if TYPE_CHECKING:
    from weftnet.api.app import Services
    from weftnet.docker.driver import DockerDriver
    from weftnet.nameserver.service import NameService


_CANNOT_ALLOCATE: Final = (
    AllocatorState.ELECTING,
    AllocatorState.WAITING,
    AllocatorState.UNREACHABLE,
    AllocatorState.STOPPED,
)


class ControlPart(NamedTuple):
    """A task of the control process, which runs until it is cancelled.

    If ``awaited`` is true, the next part starts only after ``run`` has reported its own start
    through ``task_status``. At shutdown, all parts ``drain`` their callers' requests at the same
    time, while everything still runs. Then ``stop`` is called, in the order of the start, and
    finally the tasks are cancelled.
    """

    run: Callable[..., Any]
    awaited: bool = False
    drain: Callable[[], Coroutine[Any, Any, None]] | None = None
    stop: Callable[[], Awaitable[None]] | None = None


class Stage(enum.IntEnum):
    """The order in which tasks start and stop. Within a stage, they run in the order added."""

    ADDRESSES = enum.auto()
    HOST = enum.auto()
    CONTAINERS = enum.auto()
    #: Tasks that only react to changes.
    WATCHERS = enum.auto()
    NAMES = enum.auto()
    POLICY = enum.auto()
    #: Tasks that attach and change containers on behalf of their runtimes.
    RUNTIMES = enum.auto()


class Control:
    """The control plane of one node. ``ipam`` is None without an address range.

    The constructor blocks. It pushes everything that must be closed at shutdown onto ``resources``.

    Raises:
        ConfigError: an option or the state is invalid.
    """

    remedies = Remedies()
    #: The warnings of :func:`weftnet.control.kept_options.keep_options`.
    not_applied: Sequence[NodeWarning] = ()
    #: Whether another control process will follow if this one ends now. That is so in a change, and
    #: from the moment a router forwards until the whole node stops.
    has_successor = False

    def __init__(self, options: ControlOptions, resources: contextlib.ExitStack) -> None:
        allocation, plan = parse_allocation(options, in_cluster=options.kubernetes)
        mesh, store = open_mesh(
            options, plan, allocation, resources, self.remedies, self._send_path
        )
        self._members = self._open_members(options, mesh, store)
        self.options, plane = options, mesh.data_plane
        #: Emits True when the router has become ready, and False when the router is gone.
        self.router_changed = Signal[[bool]]()
        self.link = LinkServer(
            plane.snapshot(), self.router_changed.emit, plane.handle_router_message
        )
        self.restarts = RestartLog(options.control_socket)
        self._settings = SettingsCheck(settings.Settings.take(os.environ))
        self.plan, self.mesh, self._store, self._resources = plan, mesh, store, resources
        self._parts: list[tuple[Stage, ControlPart]] = []
        self._router_ready = Signal[[]]()
        # Set the attribute now. The allocator may read it to look up a container's name while it
        # restores its state, which is before the network service is made.
        self.networks: NetworkService | None = None

        self._add_task(Stage.WATCHERS, ControlPart(store.keep_writable))
        self._add_mesh()
        if not self.mesh.is_locked_by_default:  # such a node has no keys that it could lose
            self._add_password_record()
        self._add_members()
        keeper = self._add_path_keeper()
        found = find_containers(store, options.bridge, self._has_flow_cache, resources)
        stored = NetworkStore(store, options.control_socket.parent / NETWORKS_COPY)
        self.ipam = self._add_ipam(allocation, found, stored, keeper)
        self.networks = self._add_networks(stored, keeper)
        self.host = self._add_host()
        range_watch = self._add_range_watch(allocation)
        files = HostFiles.of(options.host_root, options.proc_path)
        self._cni = CniAddresses(store.path.parent, store, files)
        self.containers = self._add_containers(found)
        docker = self._make_docker()
        self._names = self._add_names(docker, keeper)
        self._floods = self._add_floods()
        peer_queries = self._add_peer_queries()
        self._add_task(
            Stage.RUNTIMES, ControlPart(self._serve_cni, awaited=True, drain=self._drain_cni)
        )
        if docker is not None:
            serve_docker = partial(docker.run, self._names)
            self._add_task(
                Stage.RUNTIMES, ControlPart(serve_docker, awaited=True, drain=docker.drain)
            )
        if self.ipam is not None and self.networks is not None:
            self._connect_networks(self.ipam, self.networks)
        self._subsystems = Subsystems(
            options=options,
            plan=plan,
            store=store,
            mesh=mesh,
            members=self._members,
            ipam=self.ipam,
            networks=self.networks,
            host=self.host,
            range_watch=range_watch,
            containers=self.containers,
            docker=docker,
            names=self._names,
            floods=self._floods,
            peer_queries=peer_queries,
            observe=self.observe,
        )

    def _add_task(self, stage: Stage, part: ControlPart) -> None:
        self._parts.append((stage, part))

    # --- the subsystems, in the order in which they are made -------------------------------------

    def _add_mesh(self) -> None:
        mesh, link, plane = self.mesh, self.link, self.mesh.data_plane

        def router_changed(ready: bool) -> None:
            if plane.streams is not None:
                plane.streams.set_router(is_ready=link.core.ready is not None)
            if ready:
                self.has_successor = True
                mesh.node.describe(mtu=self.bridge_mtu())
                mesh.node.end_drain()
                self._router_ready.emit()

        self.router_changed.connect(router_changed)
        link.router_leaving.connect(lambda: link.send_drain(mesh.node.drain()))
        plane.snapshot_changed.connect(link.publish)
        plane.overlay_message.connect(link.send_overlay)
        if plane.streams is not None:
            plane.streams.opened.connect(link.send_stream)

    def _add_password_record(self) -> None:
        """Record on disk whether the node encrypts. If the write fails, add a task that retries."""

        def save() -> None:
            PasswordRecord(self.options.db_prefix).save(self.mesh.node.may_encrypt)

        try:
            save()
        except ConfigError:
            retry = partial(keep_running, "record that it encrypts", partial(run_in_thread, save))
            self._add_task(Stage.WATCHERS, ControlPart(retry))

    def _add_members(self) -> None:
        if (members := self._members) is None:
            return

        self._add_task(Stage.WATCHERS, ControlPart(members.run))
        if isinstance(members, MemberService):
            kept = SharedOptions(self.options)
            self._router_ready.connect(kept.router_started)
            self.mesh.signals.roster_changed.connect(kept.roster_changed)
            self._add_task(Stage.WATCHERS, ControlPart(kept.run))

    def _add_path_keeper(self) -> PathKeeper:
        node = self.mesh.node
        keeper = PathKeeper(node, node.admits, self._ring_owners, self.link.send_verdicts)
        self.mesh.signals.roster_changed.connect(keeper.roster_changed)
        self.mesh.signals.directory_changed.connect(keeper.directory_changed)
        self.mesh.data_plane.path_reported.connect(keeper.note)
        self.link.router_linked.connect(lambda _: keeper.router_linked())
        self._add_task(Stage.WATCHERS, ControlPart(keeper.run))
        return keeper

    def _add_ipam(
        self,
        allocation: IpamSettings | None,
        found: Recovered,
        stored: NetworkStore,
        keeper: PathKeeper,
    ) -> IpamService | None:
        options, plan, mesh = self.options, self.plan, self.mesh
        own: list[Settings] = []
        if allocation is not None and not options.kubernetes:
            # The allocator can restore addresses of custom subnets only if it knows their slots,
            # which are the parts of the allocation range that stand for these subnets in the ring.
            used = (
                plan.ring_subnet(address.network)
                for record in found.alive
                for address in record.addresses
            )
            stored.recover({cidr_of(each) for each in used if each})
            own = [each.claim.settings for each in stored.own_claims()]
            fill_plan(plan, own)
        gateways = {each.gateway for each in own}
        on_bridge = partial(ring_addresses_on_bridge, options.bridge, plan, gateways=gateways)
        ipam = make_ipam(
            allocation,
            plan,
            mesh.node,
            self._store,
            found.addresses_in_use,
            on_bridge,
            forwarding=keeper.forwarding,
            guard=self._allocation_guard(),
            listed_nick=self._listed_nick,
            container_at=self._container_at,
        )
        if ipam is None:
            return None
        mesh.signals.topology_changed.connect(ipam.topology_changed)
        mesh.signals.duplicate_name.connect(ipam.set_duplicate_name)
        self._add_task(Stage.ADDRESSES, ControlPart(ipam.run, awaited=True, stop=ipam.stop))
        return ipam

    def _add_networks(self, stored: NetworkStore, keeper: PathKeeper) -> NetworkService | None:
        options, node, signals = self.options, self.mesh.node, self.mesh.signals
        if (ipam := self.ipam) is None or options.kubernetes:
            return None
        allowed = parse_allowed(options.allow_overlap or ())
        check = partial(check_subnet, bridge=options.bridge, allowed=allowed)
        networks = NetworkService(
            node.options.name, ipam, Node(node, ipam, stored, keeper.reaches, check)
        )
        signals.started.connect(networks.mesh_started)
        signals.topology_changed.connect(lambda _: networks.peers_changed())
        signals.peer_timed_out.connect(networks.peer_timed_out)
        self._add_task(Stage.ADDRESSES, ControlPart(networks.run, stop=networks.stop))
        return networks

    def _add_host(self) -> HostService:
        options, plane = self.options, self.mesh.data_plane
        ports = loopback_ports(options.http_addr)
        host = make_host(
            options,
            self.plan,
            self.ipam,
            self._store,
            ports,
            read_use=self._gateway_use,
            announce_to_peers=self._announce_addresses,
        )

        def list_routers() -> None:
            """Give the packet filter the UDP addresses of the routers that accept our frames."""
            connections = ((to.addr, to.port) for to in self.link.core.snapshot.connections)
            paths = () if plane.paths is None else plane.paths.other_ports.values()
            host.filter.set_routers([*connections, *paths])

        plane.snapshot_changed.connect(lambda _: list_routers())
        if plane.paths is not None:
            plane.paths.other_ports_changed.connect(list_routers)
        rules = PerPacketWatch(options.bridge, options.port + VXLAN_PORT_STEP, plane.set_per_packet)
        self._add_task(Stage.HOST, ControlPart(rules.run))
        self._add_task(Stage.HOST, ControlPart(host.run, awaited=True))
        return host

    def _add_range_watch(self, allocation: IpamSettings | None) -> RangeWatch | None:
        options, networks = self.options, self.networks
        if allocation is None or networks is None:
            return None  # A pod checks its range itself, and gives advice that suits a cluster.
        ranges = self.plan.ranges(IPv4Network(str(allocation.universe)))
        watch = RangeWatch(ranges, options.bridge, parse_allowed(options.allow_overlap or ()))
        watch.set_networks(networks.own())
        networks.changed.connect(lambda: watch.set_networks(networks.own()))
        self._add_task(Stage.WATCHERS, ControlPart(watch.run))
        return watch

    def _add_containers(self, found: Recovered) -> ContainerService:
        containers = ContainerService(
            self.options,
            found,
            self._store,
            self.ipam,
            self.host,
            self._cni,
            self._router_answers,
            networks=self.networks,
            default_mtu=self._container_mtu,
            announce_to_peers=self._announce_addresses,
        )

        def snapshot_changed(snapshot: Snapshot) -> None:
            containers.peers_changed(frozenset(route.dst for route in snapshot.unicast))

        self.mesh.data_plane.snapshot_changed.connect(snapshot_changed)
        self._router_ready.connect(containers.router_started)
        self._add_task(Stage.CONTAINERS, ControlPart(containers.run, awaited=True))
        self._add_task(Stage.RUNTIMES, ControlPart(containers.maintain))
        return containers

    def _make_docker(self) -> DockerDriver | None:
        ipam, networks = self.ipam, self.networks
        if ipam is None or networks is None or not self.host.settings.fixed.docker_driver:
            return None
        from weftnet.docker.driver import DockerDriver

        adopts = self.options.adopt
        return DockerDriver(self.containers, ipam, self._store, networks, self.host, adopts=adopts)

    def _add_names(self, docker: DockerDriver | None, keeper: PathKeeper) -> NameService | None:
        """Add DNS, except in a pod. With ``--no-dns``, only announce the containers' endpoints."""
        if self.options.kubernetes:
            return None
        from weftnet.control.names import (
            follow_podman,
            learn_names,
            make_names,
            replies_to_ping,
            runtime_dns,
        )
        from weftnet.nameserver.scopes import Scopes

        records = self.containers.attachments.registry.of_containers
        names = make_names(
            self.options,
            self.plan,
            self.mesh,
            self._store,
            self.containers,
            Scopes(self.networks, self.plan, records, runtime_dns, docker),
            filters=self.host.settings.filters_packets,
            has_path=keeper.reaches,
            has_successor=lambda: self.has_successor,
        )
        if names is not None:
            names.probe_holders(partial(replies_to_ping, self.link, self.mesh.node.options.name))
            self._add_task(Stage.NAMES, ControlPart(names.run, awaited=True))
            follow = partial(follow_podman, names.local, self.containers)
            self._add_task(Stage.NAMES, ControlPart(follow))
            former = {*self._store.neighbours(), *self._owner_names()}
            learn = partial(learn_names, names, self.mesh, self.networks, former, keeper.reaches)
            self._add_task(Stage.NAMES, ControlPart(learn))
        return names

    def _add_floods(self) -> FloodService:
        floods = FloodService(self.options, self.plan, self.mesh, self.link, self.ipam, self.host)
        self._add_task(Stage.HOST, ControlPart(floods.run))
        return floods

    def _add_peer_queries(self) -> PeerQueries:
        queries = PeerQueries(self.mesh.node, self.link)
        self._add_task(Stage.HOST, ControlPart(queries.run))
        return queries

    def _connect_networks(self, ipam: IpamService, networks: NetworkService) -> None:
        """Connect the networks to the host and the containers, which are made after them."""
        host, registry = self.host, self.containers.attachments.registry

        def attachment_changed(key: tuple[str, str]) -> None:
            record = registry.get(*key)
            networks.set_interface(key, () if record is None else record.addresses)

        def list_networks() -> None:
            host.addresses.set_networks(networks.own())
            # If this host's own network on a subnet is not isolated, the subnet is not isolated
            # here, even if other hosts isolate it.
            own = {each.subnet for each in networks.own()}
            others = [each for each in networks.networks() if each.subnet not in own]
            host.set_networks(networks.enforced(), others, closed.addresses, networks.custom.absent)

        registry.changed.connect(attachment_changed)
        # Connect this signal only after all subsystems are made. It fires whenever a peer's record
        # changes, including this node's own record each time a subsystem offers a feature.
        self.mesh.signals.directory_changed.connect(networks.peers_changed)
        networks.announce_filter(host.can_isolate())
        host.filter_changed.connect(lambda: networks.announce_filter(host.can_isolate()))
        closed = ClosedAddresses(networks, ipam.default_subnet)
        networks.changed.connect(list_networks)
        closed.changed.connect(list_networks)
        list_networks()
        moves = HostMoves(self.containers.attachments, host.addresses)
        self._add_task(Stage.RUNTIMES, ControlPart(moves.run))

    # --- for the daemon and the API --------------------------------------------------------------

    def parts(self, api: ControlPart) -> list[ControlPart]:
        """List the parts in the order of start and stop: by stage, then ``api``, and the mesh."""
        staged = [*self._parts, *((Stage.POLICY, part) for part in self._policy_parts())]
        staged.sort(key=lambda entry: entry[0])
        return [*(part for _, part in staged), api, self._mesh_part()]

    def services(self) -> Services:
        """Return the services of all subsystems."""
        return self._subsystems.services()

    async def observe(self, macs_max: int) -> NodeView:
        """Gather the node's state for the API, with at most ``macs_max`` MAC addresses."""
        of_settings = await self._settings.warnings()
        report: RouterReport | None = None
        with contextlib.suppress(RouterUnavailableError):
            report = await self.link.request_report(macs_max)
        log_failure = {LOG_TASK: problem} if (problem := log_problem()) else {}
        core, now_s = self.link.core, time.time()
        exits = self.restarts.recent(now_s)
        # Read what has to agree with the router's report first, since the subsystems may take time.
        view = NodeView(
            version=VERSION,
            port=self.options.port,
            control_pid=os.getpid(),
            router_pid=core.router_pid,
            membership=self.mesh.membership(),
            mesh_warnings=self._subsystems.mesh_warnings(),
            snapshot=core.snapshot,
            ready=core.ready,
            path_mtus=core.path_mtus,
            report=report,
            now_s=now_s,
            remedies=self.remedies,
            service_warnings=(*self.not_applied, *of_settings, *restart_warnings(exits, now_s)),
            restarts=tuple(each.record() for each in exits),
            failing_tasks=failing_tasks() | log_failure | (report.failing_tasks if report else {}),
        )
        return await self._subsystems.complete(view)

    def stopped(self) -> None:
        """Store that the shutdown was clean."""
        self.mesh.stopped()

    def cni_problem(self) -> CniProblem | None:
        """Return the problem that keeps this node from serving containers; None without one."""
        if error := self.host.protection_problem():
            return CniProblem(CniCode.UNAVAILABLE, error)
        found = cni_problem(self.link.core.ready is not None, self.ipam, self.mesh.node)
        if (unwritten := self._store.problem()) and not (found and found.is_grave):
            return CniProblem(CniCode.UNAVAILABLE, unwritten)
        return found

    def bridge_mtu(self) -> int:
        """Return the bridge's MTU; 0 without a router."""
        return 0 if self.link.core.ready is None else self.link.core.ready.mtu

    # --- methods that subclasses override --------------------------------------------------------

    def _open_members(
        self, options: ControlOptions, mesh: MeshService, _store: StateStore
    ) -> MemberSource | None:
        """Give the mesh its member list, and return the list's source; None without host keys."""
        return open_members(options, mesh, self._until_applied, self._owner_names)

    def _container_mtu(self) -> int:
        """Return the MTU that new containers get; 0 while it is not known."""
        return self.bridge_mtu()

    def _allocation_guard(self) -> Guard | None:
        """Return the check that precedes each allocation. Only a node in a pod has one."""
        return None

    async def _announce_addresses(self) -> None:
        """Wait until peers know this host's new addresses. Only network policy needs this wait."""
        await anyio.lowlevel.checkpoint_if_cancelled()

    def _mesh_part(self) -> ControlPart:
        """Return the part that connects to peers."""
        return ControlPart(self.mesh.run, awaited=True)

    def _policy_parts(self) -> list[ControlPart]:
        """List the parts that replace Weave Net's rules and enforce network policy."""
        return [ControlPart(self._replace_weave_net)] if self.options.adopt else []

    def _make_cni(self) -> CniService:
        """Open the socket for CNI plugins."""
        networks = self.containers.attachments.host.files.path(str(NETWORKS))
        return self._cni_service(Path(networks), None, None)

    # --- callbacks through which a subsystem reaches another that is made later ------------------

    def _container_at(self, peer: PeerName, addr: int) -> str:
        if self.networks is None:
            return ""
        return container_at(self.networks.endpoints, self.plan, peer, addr)

    async def _gateway_use(self, ring_address: IPv4Address) -> Use:
        return await gateway_use(self.containers.attachments, self.options.bridge, ring_address)

    def _router_answers(self) -> bool:
        """Return whether the router tells peers by itself that a silent container is on this host.

        The router does that by reverse ARP, but only while it limits floods. It cannot do so while
        a neighbour runs Weave Net, whose floods may bypass the router.
        """
        neighbours = self.link.core.snapshot.connections
        return self._floods.is_active and not any(each.bridge_loses for each in neighbours)

    def _ring_owners(self) -> set[int]:
        ring = () if self.ipam is None else self.ipam.durable_ring
        return {entry.peer for entry in ring}

    # --- helpers ---------------------------------------------------------------------------------

    async def _until_applied(self) -> None:
        """Wait until a router has applied the present state."""
        wanted = self.link.core.snapshot.seq
        while True:
            with contextlib.suppress(RouterUnavailableError):
                if (await self.link.request_report(0)).seq >= wanted:
                    return
            await anyio.sleep(0.05)

    def _listed_nick(self, peer: PeerName) -> str:
        return self._members.nickname_of(peer) if isinstance(self._members, MemberService) else ""

    def _owner_names(self) -> set[PeerName]:
        return set(map(PeerName.from_int, self._ring_owners()))

    async def _replace_weave_net(self, *replacements: Callable[[], Awaitable[None]]) -> None:
        """Remove what Weave Net has left, once our rules and ``replacements`` are applied."""
        from weftnet.migration.leftovers import clean_up

        options, filters = self.options, self.host.settings.filters_packets
        ours = None if options.expect_npc else [self.host.rules_applied, *replacements]
        await clean_up(options.bridge, self.containers.bridge_ready, ours, filters=filters)

    def _has_flow_cache(self) -> bool:
        return (ready := self.link.core.ready) is None or ready.flow_cache

    def _cni_service(
        self,
        networks: Path,
        mtu: Callable[[], int] | None,
        admission: Admission | None,
        addressing: PodAddressing | None = None,
        precondition: Precondition | None = None,
    ) -> CniService:
        options = self.options
        named, state, containers = None, self._store, self.containers
        if (local := containers.networks) is not None:
            allowed = parse_allowed(options.allow_overlap or ())
            named = NamedNetworks(
                CniNetworks(local, state, networks, is_upgrade=options.adopt or not state.is_new),
                PodmanNetworks(local, state, containers.attachments.host.files, allowed),
                containers.stored,
            )
        return CniService(
            CniSettings(
                options.control_socket.with_name(CNI_SOCKET),
                Path(options.db_prefix).parent,
                networks,
            ),
            self.containers.attachments,
            self.containers.liveness,
            self._cni.records,
            self.host,
            self.cni_problem,
            mtu,
            None if self._names is None else self._names.cni_settings,
            admission,
            None if self._names is None else self._names.attached_by_cni,
            addressing,
            precondition=precondition,
            named=named,
        )

    async def _serve_cni(self, *, task_status: TaskStatus[None]) -> None:
        """Serve CNI plugins. The socket is opened only when the services behind it run."""
        self._cni_server = self._make_cni()
        self._resources.callback(self._cni_server.close)
        await self._cni_server.run(task_status=task_status)

    async def _drain_cni(self) -> None:
        await self._cni_server.drain()

    def _send_path(self, message: OpenPath | PathRefused) -> bool:
        if isinstance(message, OpenPath) and message.grant is not None:
            to_owner = int.from_bytes(message.peer) in self._ring_owners()
            message = replace(message, grant=replace(message.grant, to_owner=to_owner))
        return self.link.send_path(message)


def cni_problem(router_ready: bool, ipam: IpamService | None, mesh: Mesh) -> CniProblem | None:
    """Return the problem that prevents adding containers, or None if there is none.

    ``ipam`` is None if the addresses come from elsewhere. Runtimes and the pod's readiness probe
    ask every few seconds, so this function avoids building a view of all peers.

    Ref: docs/protocol/cni.md#other-commands.
    """
    if not router_ready:
        return CniProblem(CniCode.UNAVAILABLE, "the router is not ready", is_grave=True)
    peers = len(mesh.peers)
    # A connection whose echoes go unanswered counts too, so that a healthy node stays ready if its
    # only neighbour stops.
    connected = any(one.state == "established" or one.is_silent for one in mesh.connections())
    if peers > 1 and not connected:
        return CniProblem(CniCode.LIMITED, f"none of the {peers - 1} other peers is connected")
    if ipam is not None and (state := ipam.state()) in _CANNOT_ALLOCATE:
        reason = f"no address can be allocated: {state.fact}"
        return CniProblem(CniCode.UNAVAILABLE, reason, is_grave=state is AllocatorState.STOPPED)
    return None
