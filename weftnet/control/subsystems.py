"""Holds the subsystems of a node, and presents them to the HTTP API.

:mod:`weftnet.control.control` makes the subsystems and fills one :class:`Subsystems` record.
This module derives from that record the services that the API calls and the views that the status
shows. The API's modules are imported inside the methods, since most starts need none of them.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import cached_property
from typing import TYPE_CHECKING

from msgspec.structs import replace

from weftnet.api.node_view import KnownNetworks, NodeView, Observe
from weftnet.base.address_plan import AddressPlan
from weftnet.base.threads import run_in_thread
from weftnet.containers.service import ContainerService
from weftnet.contract.warnings import NodeWarning, not_writable
from weftnet.control.floods import FloodService
from weftnet.control.membership.mesh_service import MeshService
from weftnet.control.membership.opening import MemberSource
from weftnet.control.ping.queries import PeerQueries
from weftnet.host.firewall import drops
from weftnet.host.firewall.ruleset import table_name
from weftnet.host.range_watch import RangeWatch
from weftnet.host.service import HostService
from weftnet.ipam.service import IpamService
from weftnet.members.service import MemberService
from weftnet.networks.service import NetworkService
from weftnet.options import shared
from weftnet.options.node import ControlOptions
from weftnet.state.store import StateStore

if TYPE_CHECKING:
    from weftnet.api.app import Services
    from weftnet.api.attach import ContainerHost
    from weftnet.api.networks import NetworkHost
    from weftnet.api.ping import Emit, PingRequest
    from weftnet.api.views.network_records import NetworksView
    from weftnet.containers.audit import Owned
    from weftnet.containers.records import Attachment
    from weftnet.control.ping.service import PingService
    from weftnet.docker.driver import DockerDriver
    from weftnet.members.commands import MemberCommands
    from weftnet.nameserver.service import NameService


@dataclass(frozen=True, kw_only=True)
class Subsystems:
    """All subsystems of one node. A field is None if the node's options exclude that subsystem."""

    options: ControlOptions
    plan: AddressPlan
    store: StateStore
    mesh: MeshService
    #: None without host keys.
    members: MemberSource | None
    #: None without an address range.
    ipam: IpamService | None
    #: None without an address range, and in a pod.
    networks: NetworkService | None
    host: HostService
    #: None if ``networks`` is None.
    range_watch: RangeWatch | None
    containers: ContainerService
    #: None with ``--no-docker-plugin``, and if ``networks`` is None.
    docker: DockerDriver | None
    #: None with ``--no-dns``, and in a pod.
    names: NameService | None
    floods: FloodService
    peer_queries: PeerQueries
    #: Gathers the state of the whole node, which ``weft ping`` and ``weft doctor`` start from.
    observe: Observe

    # --- status ----------------------------------------------------------------------------------

    async def complete(self, view: NodeView) -> NodeView:
        """Return ``view`` with the state of all subsystems, taken at one moment."""
        records = self.containers.attachments.registry.records
        names = {each.host_ifname: each.label or each.container[:12] for each in records}
        dropped = await run_in_thread(drops.read, table_name(self.options.bridge), names)
        known = None
        if (networks := self.networks) is not None:
            await networks.until_stored()  # The status must not show what a crash would lose.
            known = KnownNetworks(networks.networks(), dict(networks.endpoints()))
        host = self.host.view()
        sources = (networks, self.range_watch, self.docker)
        warnings = [warning for source in sources if source for warning in source.warnings()]
        return replace(
            view,
            plan=self.plan,
            members=None if self.members is None else self.members.view(),
            ipam=None if self.ipam is None else self.ipam.view(),
            networks=known,
            clients=frozenset() if networks is None else networks.clients(),
            host=replace(host, warnings=(*host.warnings, *warnings)),
            containers=self.containers.view(),
            docker=None if self.docker is None else self.docker.view(),
            names=None if self.names is None else self.names.view(),
            drops=dropped,
            limits_floods=self.floods.is_active,
        )

    def mesh_warnings(self) -> tuple[NodeWarning, ...]:
        """Return the warnings of the state file, the member list and the mesh."""
        warnings = [not_writable(problem)] if (problem := self.store.problem()) else []
        if self.members is not None:
            warnings += self.members.warnings()
        return (*warnings, *self.mesh.warnings())

    # --- services of the API ---------------------------------------------------------------------

    def services(self) -> Services:
        """Make the services that the API offers besides the status."""
        from weftnet.api.app import Services

        return Services(
            commands=self.mesh if self.options.static is None else None,
            members=self._member_commands(),
            ipam=self.ipam,
            networks=self._network_host(),
            host=self.host,
            tracker="no-masq-local" if self.options.no_masq_local else "",
            containers=self._container_host,
            remove_networks=None if self.docker is None else self.docker.remove_networks,
            names=self.names,
            ping=self._ping,
            prove=self._prove,
        )

    def _member_commands(self) -> MemberCommands | None:
        from weftnet.members.commands import MemberCommands

        if not isinstance(self.members, MemberService):
            return None  # There are no host keys, or the Nodes of a cluster are the members.
        return MemberCommands(self.members, shared.words(self.options))

    @cached_property
    def _container_host(self) -> ContainerHost:
        from weftnet.api.attach import ContainerHost

        containers = self.containers
        return ContainerHost(
            containers.attachments,
            self.options.bridge,
            None if self.ipam is None else self._owned,
            containers.persistent,
            containers.networks,
            containers.releases.overdue,
        )

    def _owned(self) -> Owned:
        """List the allocated addresses, except those that Docker has leased for an endpoint."""
        assert self.ipam is not None
        leased = set() if self.docker is None else self.docker.pools.leased()
        return (each for each in self.ipam.owned() if each[0] not in leased)

    def _network_host(self) -> NetworkHost | None:
        from weftnet.api.networks import NetworkHost

        known, attached = self.networks, self.containers.networks
        if known is None or attached is None:
            return None

        async def remove(name: str) -> None:
            # This call comes before Docker's, because it fails while a container of any runtime is
            # attached. In that case nothing is removed.
            await attached.remove(name)
            if self.docker is not None:
                await self.docker.remove_network(name)

        def view(node: NodeView) -> NetworksView:
            from weftnet.api.views.network_records import NetworksView

            return NetworksView(node, known.networks(), known.endpoints(), known.unaware_peers())

        return NetworkHost(view, remove, known.forget)

    def _ping_service(self) -> PingService:
        from weftnet.control.ping.service import PingService

        running = self._container_host.running
        return PingService(self.observe, self.mesh.node, self.peer_queries, running)

    async def _ping(self, request: PingRequest, emit: Emit) -> None:
        await self._ping_service().ping(request, emit)

    async def _prove(self) -> list[dict[str, object]]:
        from weftnet.control.proofs.local_host import Parts
        from weftnet.control.proofs.service import prove

        def connected() -> list[Attachment]:
            return list(filter(self.containers.ports.is_connected, local.running()))

        files, local = self.containers.attachments.host.files, self._container_host
        queries, has_policy = self.peer_queries, self.options.kubernetes or self.options.expect_npc
        parts = Parts(self.store, self.host, files, connected, local.audit, queries, has_policy)
        return await prove(self._ping_service().look, parts)
