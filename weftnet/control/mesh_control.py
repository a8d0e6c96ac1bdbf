"""The control plane of a node in a mesh: its services, made from the options and connected.

The options are checked, the state is opened and the name chosen, the host is inspected, and the
allocator is restored with the addresses found in use. A service calls those made before it, and
notifies those made after it by a signal.

Source of truth: docs/protocol/node.md#start-and-stop.
"""

from __future__ import annotations

import contextlib
import logging
import os
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import anyio
from anyio.abc import TaskStatus
from msgspec.structs import replace

from weftnet.api.http_addr import loopback_ports
from weftnet.api.node_view import KnownNetworks, Membership, NodeView
from weftnet.base.names import PeerName
from weftnet.cni.cni_networks import CniNetworks
from weftnet.cni.codes import Code
from weftnet.cni.dispatch import Admission, Precondition
from weftnet.cni.netavark.podman_networks import PodmanNetworks
from weftnet.cni.network_lists import NETWORKS
from weftnet.cni.orphans import CniAddresses
from weftnet.cni.plugin import PodAddressing
from weftnet.cni.readiness import Problem
from weftnet.cni.service import CNI_SOCKET, CniService, CniSettings, NamedNetworks
from weftnet.containers.service import ContainerService, find_containers
from weftnet.contract.ipc import OpenPath, PathRefused, RouterReport, Snapshot
from weftnet.contract.networks import NETWORKS_COPY
from weftnet.control.cni_readiness import cni_problem
from weftnet.control.control import Control, Part
from weftnet.control.floods import FloodService
from weftnet.control.mac_history import HistoryKeeper
from weftnet.control.membership.mesh_service import MeshService, MeshSignals
from weftnet.control.membership.opening import MemberSource, open_members, open_mesh
from weftnet.control.paths.keeper import PathKeeper
from weftnet.control.ping.queries import PeerQueries
from weftnet.control.router_link.link import RouterUnavailableError
from weftnet.host.files import HostFiles
from weftnet.host.firewall.third_party import Backend
from weftnet.host.overlap import check_subnet, parse_allowed
from weftnet.host.service import make_host, numbers_on_bridge
from weftnet.ipam.mapping import cidr_of, container_at
from weftnet.ipam.service import make_ipam
from weftnet.ipam.settings import parse_allocation
from weftnet.members.service import MemberService
from weftnet.networks.closed import ClosedAddresses
from weftnet.networks.custom import fill_plan
from weftnet.networks.service import NetworkService, Node
from weftnet.networks.store import NetworkStore
from weftnet.options import shared
from weftnet.options.node import ControlOptions
from weftnet.state.password_record import PasswordRecord
from weftnet.state.store import StateStore

if TYPE_CHECKING:
    from weftnet.api.app import Services
    from weftnet.api.networks import NetworkHost
    from weftnet.api.ping import Emit, PingRequest
    from weftnet.api.views.network_records import NetworksView
    from weftnet.docker.driver import DockerDriver
    from weftnet.nameserver.scopes import Scopes
    from weftnet.nameserver.service import NameService

log = logging.getLogger(__name__)


class MeshControl(Control):
    """A node in a mesh. ``ipam`` is None without an address range, ``names`` without DNS.

    The constructor blocks. Whatever has to be closed at the end is put on ``held``.

    Raises:
        ConfigError: an option or the state is invalid.
    """

    def __init__(self, options: ControlOptions, held: contextlib.ExitStack) -> None:
        allocation, plan = parse_allocation(options, in_cluster=options.kubernetes)
        mesh, store = open_mesh(options, plan, allocation, held, self.remedies, self._send_path)
        self._members = self._open_members(options, mesh, store)
        PasswordRecord(options.db_prefix).save(mesh.node.may_encrypt)
        super().__init__(options, mesh.data_plane.snapshot(), mesh.data_plane.handle_router_message)
        self.plan, self.mesh, self._store, self._held = plan, mesh, store, held
        files = HostFiles.of(options.host_root, options.proc_path)
        node, name = mesh.node, mesh.node.options.name

        found = find_containers(store, options.bridge, self._has_flow_cache, held)
        on_bridge = partial(numbers_on_bridge, options.bridge, plan)
        stored = NetworkStore(store, options.control_socket.parent / NETWORKS_COPY)
        if allocation is not None and not options.kubernetes:
            # the allocator needs the slots for the addresses in use
            used = (plan.number(one.network) for each in found.alive for one in each.addresses)
            stored.recover({cidr_of(each) for each in used if each})
            fill_plan(plan, (each.claim.settings for each in stored.own_claims()))
        ipam = self.ipam = make_ipam(
            allocation, plan, node, store, found.addresses_in_use, on_bridge
        )
        self.networks: NetworkService | None = None
        if ipam is not None and not options.kubernetes:
            allowed = parse_allowed(options.allow_overlap or ())
            check = partial(check_subnet, bridge=options.bridge, allowed=allowed)
            own = Node(node, ipam, stored, check)
            self.networks = NetworkService(name, ipam, own)
        host = self.host = make_host(options, plan, ipam, store, loopback_ports(options.http_addr))
        self._cni = CniAddresses(store.path.parent, store, files)
        containers = self.containers = ContainerService(
            options,
            name,
            found,
            store,
            ipam,
            host,
            self._cni,
            self._router_answers,
            networks=self.networks,
        )
        self.names: NameService | None
        scopes, self.names = (None, None) if options.kubernetes else self._make_names()
        self._path_keeper = PathKeeper(
            node, node.admits, self._ring_owners, self.link.send_verdicts
        )
        if self.names is not None:
            self.names.keep_names_of(self._path_keeper.reaches)
        self._floods = FloodService(options, plan, mesh, self.link, ipam, host, containers)
        self._mac_history = None if ipam is None else HistoryKeeper(containers, ipam, node, store)
        self._ping_queries = PeerQueries(node, self.link)
        self._docker: DockerDriver | None = None
        if (
            scopes is not None
            and ipam is not None
            and self.networks is not None
            and host.settings.docker_driver
        ):
            from weftnet.docker.driver import DockerDriver

            self._docker = DockerDriver(
                containers, ipam, self.names, store, self.networks, host, adopts=options.adopt
            )
            scopes.network_name = self._docker.network_name
            scopes.is_unique = self._docker.is_unique
        self._connect(mesh.signals)

    def _make_names(self) -> tuple[Scopes, NameService | None]:
        from weftnet.control.names import make_names, runtime_dns
        from weftnet.nameserver.scopes import Scopes

        options, plan, containers = self.options, self.plan, self.containers
        registry = containers.attachments.registry
        scopes = Scopes(self.networks, plan, lambda: registry.records, runtime_dns)
        return scopes, make_names(
            options, plan, self.mesh, self._store, containers, scopes, filters=filters(options)
        )

    def _open_members(
        self, options: ControlOptions, mesh: MeshService, _store: StateStore
    ) -> MemberSource | None:
        """Give the mesh its member list, if it has one; return the list's owner."""
        return open_members(options, mesh, self._until_applied, self._owner_names)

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

    def _connect(self, signals: MeshSignals) -> None:
        """Connect router link and mesh to each other, and to services that know neither."""
        self.router_changed.connect(self._on_router)
        self.link.router_leaving.connect(lambda: self.link.send_drain(self.mesh.node.drain()))
        self.mesh.data_plane.snapshot_changed.connect(self._on_snapshot)
        signals.roster_changed.connect(self._path_keeper.roster_changed)
        self.mesh.data_plane.overlay_message.connect(self.link.send_overlay)
        if self.mesh.data_plane.paths is not None:
            self.mesh.data_plane.paths.other_ports_changed.connect(self._list_routers)
            self.mesh.data_plane.paths.reported.connect(self._path_keeper.note)
            self.link.router_linked.connect(lambda _: self._path_keeper.router_linked())
        if self.mesh.data_plane.streams is not None:
            self.mesh.data_plane.streams.opened.connect(self.link.send_stream)
        if self.networks is not None:
            self._connect_networks(self.networks, signals)
        if (ipam := self.ipam) is not None:
            signals.topology_changed.connect(ipam.topology_changed)
            signals.duplicate_name.connect(ipam.set_duplicate_name)
        if ipam is not None and (networks := self.networks) is not None:
            ipam.allocator.set_container_names(partial(container_at, networks.endpoints, self.plan))
            closed = ClosedAddresses(networks, ipam.default_subnet)

            def list_networks() -> None:
                self.host.addresses.set_networks(networks.own())
                # a subnet that is open on this host stays so, even if other hosts isolate it
                own = {each.subnet for each in networks.own()}
                others = [each for each in networks.networks() if each.subnet not in own]
                absent = networks.custom.absent
                self.host.set_networks(networks.enforced(), others, closed.addresses, absent)

            networks.changed.connect(list_networks)
            closed.changed.connect(list_networks)
            list_networks()

    def _connect_networks(self, networks: NetworkService, signals: MeshSignals) -> None:
        registry = self.containers.attachments.registry

        def attachment_changed(key: tuple[str, str]) -> None:
            record = registry.get(*key)
            networks.set_interface(key, () if record is None else record.addresses)

        registry.changed.connect(attachment_changed)
        signals.started.connect(networks.mesh_started)
        signals.topology_changed.connect(lambda _: networks.peers_changed())
        signals.directory_changed.connect(networks.peers_changed)
        signals.peer_timed_out.connect(networks.peer_timed_out)
        networks.keep_endpoints_of(self._path_keeper.reaches)
        networks.announce_filter(self.host.can_isolate())
        self.host.filter_changed.connect(lambda: networks.announce_filter(self.host.can_isolate()))

    def parts(self, api: Part) -> list[Part]:
        """List the parts: addresses, then all that need them, and the mesh last."""
        ipam, docker, networks = self.ipam, self._docker, self.networks
        return [
            *([] if ipam is None else [Part(ipam.run, awaited=True, stop=ipam.stop)]),
            *([] if networks is None else [Part(networks.run, stop=networks.stop)]),
            Part(self.host.run, awaited=True),
            Part(self._floods.run),
            Part(self._ping_queries.run),
            Part(self.containers.run, awaited=True),
            Part(self._floods.joined.run),
            Part(self._path_keeper.run),
            *([] if self._members is None else [Part(self._members.run)]),
            *([] if self.names is None else [Part(self.names.run, awaited=True)]),
            *self._policy_parts(),
            Part(partial(self.containers.maintain, self._container_mtu)),
            Part(self._serve_cni, awaited=True),
            *([] if docker is None else [Part(docker.run, awaited=True, stop=docker.stop)]),
            api,
            self._mesh_part(),
        ]

    def services(self) -> Services:
        """Return the services of this node."""
        from weftnet.api.app import Services
        from weftnet.api.attach import ContainerHost
        from weftnet.members.commands import MemberCommands

        owned = None if self.ipam is None else self.ipam.owned
        members = None
        if isinstance(self._members, MemberService):
            members = MemberCommands(self._members, shared.words(self.options))
        containers = ContainerHost(
            self.containers.attachments,
            self.options.bridge,
            owned,
            self.containers.persistent,
            self.containers.networks,
        )

        async def ping(request: PingRequest, emit: Emit) -> None:
            from weftnet.control.ping.service import PingService

            node, queries = self.mesh.node, self._ping_queries
            await PingService(self.observe, node, queries, containers.running).ping(request, emit)

        return Services(
            commands=self.mesh,
            ipam=self.ipam,
            tracker="no-masq-local" if self.options.no_masq_local else "",
            containers=containers,
            ping=ping,
            host=self.host,
            names=self.names,
            remove_networks=None if self._docker is None else self._docker.remove_networks,
            networks=self._network_host(),
            members=members,
        )

    def _network_host(self) -> NetworkHost | None:
        from weftnet.api.networks import NetworkHost

        if (known := self.networks) is None or (attached := self.containers.networks) is None:
            return None

        async def remove(name: str) -> None:
            await attached.remove(name)  # first, since it refuses for containers of any runtime
            if self._docker is not None:
                await self._docker.remove_network(name)

        def view(node: NodeView) -> NetworksView:
            from weftnet.api.views.network_records import NetworksView

            return NetworksView(node, known.networks(), known.endpoints(), known.earlier_peers())

        return NetworkHost(view, remove, known.forget)

    def membership(self, report: RouterReport | None) -> Membership:  # noqa: ARG002
        """Return the state of the mesh."""
        found = self.mesh.membership()
        if self._members is None:
            return found
        return replace(found, warnings=(*self._members.warnings(), *found.warnings))

    def summary(self) -> str:
        """Return the numbers of peers and of connections."""
        return self.mesh.summary()

    def reload(self) -> None:
        """Log that there is no file to reread."""
        log.info("no peers file to reread; change the peers with weft connect and weft forget")

    def stopped(self) -> None:
        """Store that the shutdown was clean."""
        if self._mac_history is not None:
            self._mac_history.save()
        self.mesh.stopped()

    async def observe(self, macs_max: int) -> NodeView:
        """Gather the state of the router and of all services."""
        view = await super().observe(macs_max)
        if self.networks is not None:
            await self.networks.until_stored()
        host = self.host.view()
        docker = () if self._docker is None else self._docker.warnings()
        networks = () if self.networks is None else self.networks.warnings()
        known = None
        if self.networks is not None:
            known = KnownNetworks(self.networks.networks(), dict(self.networks.endpoints()))
        return replace(
            view,
            ipam=None if self.ipam is None else self.ipam.view(),
            plan=self.plan,
            members=None if self._members is None else self._members.view(),
            floods=self._floods.view(),
            docker=None if self._docker is None else self._docker.view(),
            networks=known,
            host=replace(host, warnings=(*host.warnings, *networks, *docker)),
            containers=self.containers.view(),
            names=None if self.names is None else self.names.view(),
        )

    def cni_problem(self) -> Problem | None:
        """Return the problem that keeps this node from serving containers; None without one."""
        if error := self._store.stall_reason() or self.host.protection_problem():
            return Problem(Code.UNAVAILABLE, error)
        return cni_problem(self.link.core.ready is not None, self.ipam, self.mesh.node)

    def bridge_mtu(self) -> int:
        """Return the bridge's MTU; 0 without a router."""
        return 0 if self.link.core.ready is None else self.link.core.ready.mtu

    def _container_mtu(self) -> int:
        """Return the MTU that new containers get; 0 while it is not known."""
        return self.bridge_mtu()

    def _mesh_part(self) -> Part:
        """Return the part that connects to peers."""
        return Part(self.mesh.run, awaited=True)

    def _policy_parts(self) -> list[Part]:
        """List the parts that replace Weave Net's rules and enforce network policy."""
        return [Part(self._replace_weave_net)] if self.options.adopt else []

    async def _replace_weave_net(self, *replacements: Callable[[], Awaitable[None]]) -> None:
        """Remove what Weave Net has left, once our rules and ``replacements`` are applied."""
        from weftnet.migration.leftovers import clean_up

        options = self.options
        ours = None if options.expect_npc else [self.host.rules_applied, *replacements]
        await clean_up(options.bridge, self.containers.bridge_ready, ours, filters=filters(options))

    def _has_flow_cache(self) -> bool:
        return (ready := self.link.core.ready) is None or ready.flow_cache

    def _make_cni(self) -> CniService:
        """Open the socket for CNI plugins."""
        networks = self.containers.attachments.host.files.path(str(NETWORKS))
        return self._cni_service(Path(networks), None, None)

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
        if (holds := containers.networks) is not None:
            named = NamedNetworks(
                CniNetworks(holds, state, networks, is_upgrade=options.adopt or not state.is_new),
                PodmanNetworks(holds, state, containers.attachments.host.files),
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
            None if self.names is None else self.names.cni_settings,
            admission,
            None if self.names is None else self.names.attached_by_cni,
            addressing,
            precondition=precondition,
            named=named,
        )

    async def _serve_cni(self, *, task_status: TaskStatus[None]) -> None:
        """Serve CNI plugins. The socket is opened only when the services behind it run."""
        cni = self._make_cni()
        self._held.callback(cni.close)
        await cni.run(task_status=task_status)

    def _on_router(self, ready: bool) -> None:
        if self.mesh.data_plane.streams is not None:
            self.mesh.data_plane.streams.set_router(
                takes_streams=self.link.core.stream_session is not None
            )
        if ready:
            self.mesh.node.describe(mtu=self.bridge_mtu())
            self.mesh.node.end_drain()
            self._ping_queries.announce()
            self.containers.router_started()
            self._floods.joined.router_started()

    def _on_snapshot(self, snapshot: Snapshot) -> None:
        self.link.publish(snapshot)
        self.containers.peers_changed(frozenset(route.dst for route in snapshot.unicast))
        self._list_routers()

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

    def _list_routers(self) -> None:
        """Give the packet filter the addresses of the routers that trust this host's."""
        connections = ((to.addr, to.port) for to in self.link.core.snapshot.connections)
        paths = (
            ()
            if self.mesh.data_plane.paths is None
            else self.mesh.data_plane.paths.other_ports.values()
        )
        self.host.set_routers([*connections, *paths])


def filters(options: ControlOptions) -> bool:
    """Return whether the node may change the host's packet filter."""
    return not options.no_packet_filter and Backend.of(os.environ) is not Backend.NONE
