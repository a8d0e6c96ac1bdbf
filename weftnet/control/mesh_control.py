"""The control plane of a node in a mesh: its services, made from the options and connected.

The options are checked, the state is opened and the name chosen, the host is inspected, and the
allocator is restored with the addresses found in use. A service calls those made before it, and
notifies those made after it by a signal.

Each subsystem has one method ``_add_…``, which makes it if the options call for it, connects its
signals, and registers its tasks, services and views (:mod:`weftnet.control.subsystems`).

Source of truth: docs/operate/service.md#start-and-stop.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Awaitable, Callable
from functools import cached_property, partial
from ipaddress import IPv4Network
from pathlib import Path
from typing import TYPE_CHECKING, Final

import anyio
from anyio.abc import TaskStatus
from msgspec.structs import replace

from weftnet.api.http_addr import loopback_ports
from weftnet.api.node_view import KnownNetworks, Membership, NodeView
from weftnet.base.errors import ConfigError
from weftnet.base.names import PeerName
from weftnet.base.reconciler import keep_running
from weftnet.base.signals import Signal
from weftnet.base.threads import run_in_thread
from weftnet.cni.cni_networks import CniNetworks
from weftnet.cni.codes import Code
from weftnet.cni.dispatch import Admission, Precondition
from weftnet.cni.host_moves import HostMoves
from weftnet.cni.netavark.podman_networks import PodmanNetworks
from weftnet.cni.network_lists import NETWORKS
from weftnet.cni.orphans import CniAddresses
from weftnet.cni.plugin import PodAddressing
from weftnet.cni.readiness import Problem
from weftnet.cni.service import CNI_SOCKET, CniService, CniSettings, NamedNetworks
from weftnet.containers.recovery import Recovered
from weftnet.containers.service import ContainerService, find_containers
from weftnet.contract.ipc import OpenPath, PathRefused, RouterReport, Snapshot
from weftnet.contract.networks import NETWORKS_COPY
from weftnet.contract.warnings import NodeWarning, not_writable
from weftnet.control.control import Control, Part
from weftnet.control.floods import FloodService
from weftnet.control.mac_history import HistoryKeeper
from weftnet.control.membership.mesh_service import MeshService
from weftnet.control.membership.opening import MemberSource, open_members, open_mesh
from weftnet.control.membership.shared_options import SharedOptions
from weftnet.control.paths.keeper import PathKeeper
from weftnet.control.ping.queries import PeerQueries
from weftnet.control.router_link.link import RouterUnavailableError
from weftnet.control.subsystems import Stage, Subsystems
from weftnet.host.files import HostFiles
from weftnet.host.overlap import check_subnet, parse_allowed
from weftnet.host.range_watch import RangeWatch
from weftnet.host.service import HostService, make_host, ring_addresses_on_bridge
from weftnet.ipam.mapping import cidr_of, container_at
from weftnet.ipam.service import IpamService, make_ipam
from weftnet.ipam.settings import IpamSettings, parse_allocation
from weftnet.ipam.status import State
from weftnet.members.service import MemberService
from weftnet.mesh.interface import Mesh
from weftnet.networks.closed import ClosedAddresses
from weftnet.networks.custom import fill_plan
from weftnet.networks.service import NetworkService, Node
from weftnet.networks.store import NetworkStore
from weftnet.networks.wire import Settings
from weftnet.options import shared
from weftnet.options.node import ControlOptions
from weftnet.state.password_record import PasswordRecord
from weftnet.state.store import StateStore

if TYPE_CHECKING:
    from weftnet.api.app import Services
    from weftnet.api.attach import ContainerHost
    from weftnet.api.networks import NetworkHost
    from weftnet.api.ping import Emit, PingRequest
    from weftnet.api.views.network_records import NetworksView
    from weftnet.control.ping.service import PingService
    from weftnet.docker.driver import DockerDriver
    from weftnet.nameserver.scopes import Scopes
    from weftnet.nameserver.service import NameService

log = logging.getLogger(__name__)


_CANNOT_ALLOCATE: Final = (State.ELECTING, State.WAITING, State.UNREACHABLE, State.STOPPED)


class MeshControl(Control):
    """A node in a mesh. ``ipam`` is None without an address range.

    The constructor blocks. Whatever has to be closed at the end is put on ``resources``.

    Raises:
        ConfigError: an option or the state is invalid.
    """

    def __init__(self, options: ControlOptions, resources: contextlib.ExitStack) -> None:
        allocation, plan = parse_allocation(options, in_cluster=options.kubernetes)
        mesh, store = open_mesh(
            options, plan, allocation, resources, self.remedies, self._send_path
        )
        self._members = self._open_members(options, mesh, store)
        super().__init__(options, mesh.data_plane.snapshot(), mesh.data_plane.handle_router_message)
        self.plan, self.mesh, self._store, self._resources = plan, mesh, store, resources
        self._subsystems = Subsystems()
        self._router_ready = Signal[[]]()

        self._add_store()
        self._add_mesh()
        self._add_password_record()
        self._add_members()
        keeper = self._add_path_keeper()
        found = find_containers(store, options.bridge, self._has_flow_cache, resources)
        stored = NetworkStore(store, options.control_socket.parent / NETWORKS_COPY)
        self.ipam = self._add_ipam(allocation, found, stored, keeper)
        networks = self._add_networks(stored, keeper)
        self.host = self._add_host()
        self._add_range_watch(allocation, networks)
        files = HostFiles.of(options.host_root, options.proc_path)
        self._cni = CniAddresses(store.path.parent, store, files)
        self.containers = self._add_containers(found, networks)
        scopes, self._names = self._add_names(networks, keeper)
        self._floods = self._add_floods()
        self._add_probes()
        self._subsystems.run(Stage.RUNTIMES, Part(self._serve_cni, awaited=True))
        if self.ipam is not None and networks is not None and scopes is not None:
            docker = self._add_docker(self.ipam, networks, scopes)
            self._add_network_users(self.ipam, networks, docker)

    # --- the subsystems, in the order in which they are made -------------------------------------

    def _add_store(self) -> None:
        def warnings() -> list[NodeWarning]:
            return [not_writable(problem)] if (problem := self._store.problem()) else []

        self._subsystems.run(Stage.WATCHERS, Part(self._store.keep_writable))
        self._subsystems.mesh_warnings.append(warnings)

    def _add_mesh(self) -> None:
        mesh, link, plane = self.mesh, self.link, self.mesh.data_plane

        def router_changed(ready: bool) -> None:
            if plane.streams is not None:
                plane.streams.set_router(takes_streams=link.core.stream_session is not None)
            if ready:
                mesh.node.describe(mtu=self.bridge_mtu())
                mesh.node.end_drain()
                self._router_ready.emit()

        self.router_changed.connect(router_changed)
        link.router_leaving.connect(lambda: link.send_drain(mesh.node.drain()))
        plane.snapshot_changed.connect(link.publish)
        plane.overlay_message.connect(link.send_overlay)
        if plane.streams is not None:
            plane.streams.opened.connect(link.send_stream)
        self._subsystems.serve(lambda: {"commands": mesh})
        self._subsystems.show(lambda: {"plan": self.plan})

    def _add_password_record(self) -> None:
        """Record whether the node encrypts: now, or as soon as the disk takes the change."""

        def save() -> None:
            PasswordRecord(self.options.db_prefix).save(self.mesh.node.may_encrypt)

        try:
            save()
        except ConfigError:
            retry = partial(keep_running, "record that it encrypts", partial(run_in_thread, save))
            self._subsystems.run(Stage.WATCHERS, Part(retry))

    def _add_members(self) -> None:
        if (members := self._members) is None:
            return

        def services() -> dict[str, object]:
            from weftnet.members.commands import MemberCommands

            if not isinstance(members, MemberService):
                return {}
            return {"members": MemberCommands(members, shared.words(self.options))}

        self._subsystems.run(Stage.WATCHERS, Part(members.run))
        self._subsystems.serve(services)
        self._subsystems.show(lambda: {"members": members.view()})
        self._subsystems.mesh_warnings.append(members.warnings)
        if isinstance(members, MemberService):
            kept = SharedOptions(self.options)
            self._router_ready.connect(kept.router_started)
            self.mesh.signals.roster_changed.connect(kept.roster_changed)
            self._subsystems.run(Stage.WATCHERS, Part(kept.run))

    def _add_path_keeper(self) -> PathKeeper:
        node = self.mesh.node
        keeper = PathKeeper(node, node.admits, self._ring_owners, self.link.send_verdicts)
        self.mesh.signals.roster_changed.connect(keeper.roster_changed)
        self.mesh.signals.directory_changed.connect(keeper.directory_changed)
        self.mesh.data_plane.path_reported.connect(keeper.note)
        self.link.router_linked.connect(lambda _: keeper.router_linked())
        self._subsystems.run(Stage.WATCHERS, Part(keeper.run))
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
            # the allocator needs the slots for the addresses in use
            used = (plan.ring_subnet(one.network) for each in found.alive for one in each.addresses)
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
            keeper.forwarding,
        )
        if ipam is None:
            return None
        if isinstance(self._members, MemberService):
            ipam.allocator.peers.listed_nick = self._members.nickname_of
        mesh.signals.topology_changed.connect(ipam.topology_changed)
        mesh.signals.duplicate_name.connect(ipam.set_duplicate_name)
        self._subsystems.run(Stage.ADDRESSES, Part(ipam.run, awaited=True, stop=ipam.stop))
        self._subsystems.serve(lambda: {"ipam": ipam})
        self._subsystems.show(lambda: {"ipam": ipam.view()})
        return ipam

    def _add_networks(self, stored: NetworkStore, keeper: PathKeeper) -> NetworkService | None:
        options, node, signals = self.options, self.mesh.node, self.mesh.signals
        if (ipam := self.ipam) is None or options.kubernetes:
            return None
        allowed = parse_allowed(options.allow_overlap or ())
        check = partial(check_subnet, bridge=options.bridge, allowed=allowed)
        networks = NetworkService(node.options.name, ipam, Node(node, ipam, stored, check))
        signals.started.connect(networks.mesh_started)
        signals.topology_changed.connect(lambda _: networks.peers_changed())
        signals.peer_timed_out.connect(networks.peer_timed_out)
        networks.keep_endpoints_of(keeper.reaches)
        self._subsystems.run(Stage.ADDRESSES, Part(networks.run, stop=networks.stop))
        self._subsystems.show(
            lambda: {"networks": KnownNetworks(networks.networks(), dict(networks.endpoints()))}
        )
        self._subsystems.before_view.append(networks.until_stored)
        self._subsystems.host_warnings.append(networks.warnings)
        return networks

    def _add_host(self) -> HostService:
        options, plane = self.options, self.mesh.data_plane
        ports = loopback_ports(options.http_addr)
        host = make_host(options, self.plan, self.ipam, self._store, ports)

        def list_routers() -> None:
            """Give the packet filter the addresses of the routers that trust this host's."""
            connections = ((to.addr, to.port) for to in self.link.core.snapshot.connections)
            paths = () if plane.paths is None else plane.paths.other_ports.values()
            host.set_routers([*connections, *paths])

        def view() -> dict[str, object]:
            own = host.view()
            more = (warning for source in self._subsystems.host_warnings for warning in source())
            return {"host": replace(own, warnings=(*own.warnings, *more))}

        plane.snapshot_changed.connect(lambda _: list_routers())
        if plane.paths is not None:
            plane.paths.other_ports_changed.connect(list_routers)
        tracker = "no-masq-local" if options.no_masq_local else ""
        self._subsystems.run(Stage.HOST, Part(host.run, awaited=True))
        self._subsystems.serve(lambda: {"host": host, "tracker": tracker})
        self._subsystems.show(view)
        return host

    def _add_range_watch(
        self, allocation: IpamSettings | None, networks: NetworkService | None
    ) -> None:
        options = self.options
        if allocation is None or networks is None:  # a pod's remedies are those of a cluster
            return
        ranges = self.plan.ranges(IPv4Network(str(allocation.universe)))
        watch = RangeWatch(ranges, options.bridge, parse_allowed(options.allow_overlap or ()))
        watch.set_networks(networks.own())
        networks.changed.connect(lambda: watch.set_networks(networks.own()))
        self._subsystems.run(Stage.WATCHERS, Part(watch.run))
        self._subsystems.host_warnings.append(watch.warnings)

    def _add_containers(
        self, found: Recovered, networks: NetworkService | None
    ) -> ContainerService:
        containers = ContainerService(
            self.options,
            self.mesh.node.options.name,
            found,
            self._store,
            self.ipam,
            self.host,
            self._cni,
            self._router_answers,
            networks=networks,
        )

        def snapshot_changed(snapshot: Snapshot) -> None:
            containers.peers_changed(frozenset(route.dst for route in snapshot.unicast))

        self.mesh.data_plane.snapshot_changed.connect(snapshot_changed)
        self._router_ready.connect(containers.router_started)
        self._subsystems.run(Stage.CONTAINERS, Part(containers.run, awaited=True))
        self._subsystems.run(
            Stage.RUNTIMES, Part(partial(containers.maintain, self._container_mtu))
        )
        self._subsystems.serve(lambda: {"containers": self._container_host})
        self._subsystems.show(lambda: {"containers": containers.view()})
        return containers

    @cached_property
    def _container_host(self) -> ContainerHost:
        from weftnet.api.attach import ContainerHost

        containers, owned = self.containers, None if self.ipam is None else self.ipam.owned
        return ContainerHost(
            containers.attachments,
            self.options.bridge,
            owned,
            containers.persistent,
            containers.networks,
        )

    def _add_names(
        self, networks: NetworkService | None, keeper: PathKeeper
    ) -> tuple[Scopes | None, NameService | None]:
        """Add DNS, except in a pod. The scopes of names exist with ``--no-dns`` too."""
        if self.options.kubernetes:
            return None, None
        from weftnet.control.names import make_names, runtime_dns
        from weftnet.nameserver.scopes import Scopes

        options, plan, containers = self.options, self.plan, self.containers
        registry, filters = containers.attachments.registry, self.host.settings.filters_packets
        scopes = Scopes(networks, plan, registry.of_containers, runtime_dns)
        names = make_names(
            options, plan, self.mesh, self._store, containers, scopes, filters=filters
        )
        if names is not None:
            names.keep_names_of(keeper.reaches)
            self._subsystems.run(Stage.NAMES, Part(names.run, awaited=True))
            self._subsystems.serve(lambda: {"names": names})
            self._subsystems.show(lambda: {"names": names.view()})
        return scopes, names

    def _add_floods(self) -> FloodService:
        mesh, ipam, containers = self.mesh, self.ipam, self.containers
        floods = FloodService(self.options, self.plan, mesh, self.link, ipam, self.host, containers)
        self._router_ready.connect(floods.joined.router_started)
        self._subsystems.run(Stage.HOST, Part(floods.run))
        self._subsystems.run(Stage.WATCHERS, Part(floods.joined.run))
        self._subsystems.show(lambda: {"floods": floods.view()})
        if ipam is not None:
            self._subsystems.on_stopped.append(
                HistoryKeeper(containers, ipam, mesh.node, self._store).save
            )
        return floods

    def _add_probes(self) -> None:
        node = self.mesh.node
        queries = PeerQueries(node, self.link)

        def service() -> PingService:
            from weftnet.control.ping.service import PingService

            return PingService(self.observe, node, queries, self._container_host.running)

        async def ping(request: PingRequest, emit: Emit) -> None:
            await service().ping(request, emit)

        async def prove() -> list[dict[str, str]]:
            from weftnet.control.proofs import service as proofs
            from weftnet.control.proofs.local_host import Parts

            files, running = self.containers.attachments.host.files, self._container_host.running
            has_policy = self.options.kubernetes or self.options.expect_npc
            parts = Parts(self._store, self.host, files, running, queries.ask, has_policy)
            return await proofs.prove(service().look, parts)

        self._router_ready.connect(queries.announce)
        self._subsystems.run(Stage.HOST, Part(queries.run))
        self._subsystems.serve(lambda: {"ping": ping, "prove": prove})

    def _add_docker(
        self, ipam: IpamService, networks: NetworkService, scopes: Scopes
    ) -> DockerDriver | None:
        if not self.host.settings.docker_driver:
            return None
        from weftnet.docker.driver import DockerDriver

        containers, adopts = self.containers, self.options.adopt
        docker = DockerDriver(
            containers, ipam, self._names, self._store, networks, self.host, adopts=adopts
        )
        scopes.network_name = docker.network_name
        scopes.is_unique = docker.is_unique
        self._subsystems.run(Stage.RUNTIMES, Part(docker.run, awaited=True, stop=docker.stop))
        self._subsystems.serve(lambda: {"remove_networks": docker.remove_networks})
        self._subsystems.show(lambda: {"docker": docker.view()})
        self._subsystems.host_warnings.append(docker.warnings)
        return docker

    def _add_network_users(
        self, ipam: IpamService, networks: NetworkService, docker: DockerDriver | None
    ) -> None:
        """Connect the networks to what is made after them: host, containers and Docker's driver."""
        host, registry = self.host, self.containers.attachments.registry

        def attachment_changed(key: tuple[str, str]) -> None:
            record = registry.get(*key)
            networks.set_interface(key, () if record is None else record.addresses)

        def list_networks() -> None:
            host.addresses.set_networks(networks.own())
            # a subnet that is open on this host stays so, even if other hosts isolate it
            own = {each.subnet for each in networks.own()}
            others = [each for each in networks.networks() if each.subnet not in own]
            host.set_networks(networks.enforced(), others, closed.addresses, networks.custom.absent)

        registry.changed.connect(attachment_changed)
        # not earlier: each feature that another subsystem offers changes the directory
        self.mesh.signals.directory_changed.connect(networks.peers_changed)
        networks.announce_filter(host.can_isolate())
        host.filter_changed.connect(lambda: networks.announce_filter(host.can_isolate()))
        ipam.allocator.set_container_names(partial(container_at, networks.endpoints, self.plan))
        closed = ClosedAddresses(networks, ipam.default_subnet)
        networks.changed.connect(list_networks)
        closed.changed.connect(list_networks)
        list_networks()
        moves = HostMoves(self.containers.attachments, host.addresses)
        self._subsystems.run(Stage.RUNTIMES, Part(moves.run))
        self._subsystems.serve(lambda: {"networks": self._network_host(networks, docker)})

    def _network_host(
        self, known: NetworkService, docker: DockerDriver | None
    ) -> NetworkHost | None:
        from weftnet.api.networks import NetworkHost

        if (attached := self.containers.networks) is None:
            return None

        async def remove(name: str) -> None:
            await attached.remove(name)  # first, since it refuses for containers of any runtime
            if docker is not None:
                await docker.remove_network(name)

        def view(node: NodeView) -> NetworksView:
            from weftnet.api.views.network_records import NetworksView

            return NetworksView(node, known.networks(), known.endpoints(), known.earlier_peers())

        return NetworkHost(view, remove, known.forget)

    # --- for the daemon and the API --------------------------------------------------------------

    def parts(self, api: Part) -> list[Part]:
        """List the parts by their stages, then the API, and the mesh last."""
        return [*self._subsystems.parts(self._policy_parts()), api, self._mesh_part()]

    def services(self) -> Services:
        """Return the services of all subsystems."""
        return self._subsystems.services()

    async def observe(self, macs_max: int) -> NodeView:
        """Gather the state of the router and of all subsystems."""
        return await self._subsystems.complete(await super().observe(macs_max))

    def membership(self, report: RouterReport | None) -> Membership:  # noqa: ARG002
        """Return the state of the mesh."""
        found = self.mesh.membership()
        more = (warning for source in self._subsystems.mesh_warnings for warning in source())
        return replace(found, warnings=(*more, *found.warnings))

    def stopped(self) -> None:
        """Store that the shutdown was clean."""
        for record in self._subsystems.on_stopped:
            record()
        self.mesh.stopped()

    def summary(self) -> str:
        """Return the numbers of peers and of connections."""
        return self.mesh.summary()

    def reload(self) -> None:
        """Log that there is no file to reread."""
        log.info("no peers file to reread; change the peers with weft connect and weft forget")

    def cni_problem(self) -> Problem | None:
        """Return the problem that keeps this node from serving containers; None without one."""
        if error := self.host.protection_problem():
            return Problem(Code.UNAVAILABLE, error)
        found = cni_problem(self.link.core.ready is not None, self.ipam, self.mesh.node)
        if (unwritten := self._store.problem()) and not (found and found.is_grave):
            return Problem(Code.UNAVAILABLE, unwritten)
        return found

    def bridge_mtu(self) -> int:
        """Return the bridge's MTU; 0 without a router."""
        return 0 if self.link.core.ready is None else self.link.core.ready.mtu

    # --- what other kinds of control replace -----------------------------------------------------

    def _open_members(
        self, options: ControlOptions, mesh: MeshService, _store: StateStore
    ) -> MemberSource | None:
        """Give the mesh its member list, if it has one; return the list's owner."""
        return open_members(options, mesh, self._until_applied, self._owner_names)

    def _container_mtu(self) -> int:
        """Return the MTU that new containers get; 0 while it is not known."""
        return self.bridge_mtu()

    def _mesh_part(self) -> Part:
        """Return the part that connects to peers."""
        return Part(self.mesh.run, awaited=True)

    def _policy_parts(self) -> list[Part]:
        """List the parts that replace Weave Net's rules and enforce network policy."""
        return [Part(self._replace_weave_net)] if self.options.adopt else []

    def _make_cni(self) -> CniService:
        """Open the socket for CNI plugins."""
        networks = self.containers.attachments.host.files.path(str(NETWORKS))
        return self._cni_service(Path(networks), None, None)

    # --- inside ----------------------------------------------------------------------------------

    async def _until_applied(self) -> None:
        """Wait until a router has applied the present state."""
        wanted = self.link.core.snapshot.seq
        while True:
            with contextlib.suppress(RouterUnavailableError):
                if (await self.link.request_report(0)).seq >= wanted:
                    return
            await anyio.sleep(0.05)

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
        cni = self._make_cni()
        self._resources.callback(cni.close)
        await cni.run(task_status=task_status)

    def _router_answers(self) -> bool:
        """Return whether the router notifies senders of a container's host by itself.

        Next to Weave Net it cannot, because floods from there may bypass the router.
        """
        neighbours = self.link.core.snapshot.connections
        return self._floods.is_active and not any(each.bridge_loses for each in neighbours)

    def _send_path(self, message: OpenPath | PathRefused) -> bool:
        if isinstance(message, OpenPath) and message.grant is not None:
            to_owner = int.from_bytes(message.peer) in self._ring_owners()
            message = replace(message, grant=replace(message.grant, to_owner=to_owner))
        return self.link.send_path(message)

    def _ring_owners(self) -> set[int]:
        ring = () if self.ipam is None else self.ipam.allocator.durable_ring
        return {entry.peer for entry in ring}


def cni_problem(router_ready: bool, ipam: IpamService | None, mesh: Mesh) -> Problem | None:
    """Return the problem with serving containers; None if containers can be added.

    ``ipam`` is None if addresses come from elsewhere. Runtimes and the pod's readiness ask
    every few seconds, so no view of all peers is built. See docs/protocol/cni.md#other-commands.
    """
    if not router_ready:
        return Problem(Code.UNAVAILABLE, "the router is not ready", is_grave=True)
    peers = len(mesh.peers)
    # the pause or death of its only neighbour must not make a healthy node unready
    connected = any(one.state == "established" or one.is_silent for one in mesh.connections())
    if peers > 1 and not connected:
        return Problem(Code.LIMITED, f"none of the {peers - 1} other peers is connected")
    if ipam is not None and (state := ipam.allocator.state()) in _CANNOT_ALLOCATE:
        reason = f"no address can be allocated: {state.fact}"
        return Problem(Code.UNAVAILABLE, reason, is_grave=state is State.STOPPED)
    return None
