"""The networks of a node, and the endpoints on them: the shell around :class:`NetworkCore`."""

from __future__ import annotations

import logging
import math
import random
import time
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import suppress
from typing import Final, NamedTuple

import anyio

from weftnet.base.errors import AllocationError, ConfigError
from weftnet.base.ip import Interface
from weftnet.base.keyed_locks import KeyedLocks
from weftnet.base.log import kv
from weftnet.base.names import PeerName
from weftnet.base.reconciler import Reconciler, keep_running
from weftnet.base.threads import run_in_thread
from weftnet.base.trigger import Notification, Trigger
from weftnet.contract.features import Feature
from weftnet.contract.networks import DEFAULT_NETWORK, Endpoint, NamedNetwork, NetworkRequest
from weftnet.contract.warnings import NodeWarning
from weftnet.ipam.mapping import cidr_of
from weftnet.ipam.service import IpamService
from weftnet.ipam.store import Allocation, Change
from weftnet.mesh.core import MeshCore
from weftnet.mesh.interface import Mesh
from weftnet.mesh.options import MeshOptions
from weftnet.networks import status
from weftnet.networks.core import Changes, NetworkCore, Stored
from weftnet.networks.custom import CheckRoutes, CustomNetworks
from weftnet.networks.store import NetworkStore
from weftnet.networks.subnets import Space
from weftnet.networks.wire import Settings, is_name

log = logging.getLogger(__name__)

#: Longest waits before a network is created: for first connections, and for the ring.
CONNECT_S: Final = 4.0
RING_S: Final = 2.0
#: Pause between two writes of received records.
SAVE_S: Final = 0.2
#: Longest wait of a report for the disk.
STORED_S: Final = 1.0
_POLL_S: Final = 0.01
_PAUSE_MAX_S: Final = 0.25


class Node(NamedTuple):
    """The services through which networks are shared and stored."""

    mesh: Mesh
    ipam: IpamService
    store: NetworkStore
    #: Returns whether frames still reach a peer that has left the mesh. Its endpoints then stay.
    has_path: Callable[[PeerName], bool]
    check_routes: CheckRoutes | None = None


class NetworkService:
    """The networks that the node ``name`` knows. For the event loop's thread.

    The host has a network while a *user* has a reference to it: ``docker:ID``, ``podman``, ``cni``
    or ``attach``. Without a ``node``, nothing is sent or stored, and the service need not run.

    Raises:
        ConfigError: the stored networks cannot be read.
    """

    def __init__(self, name: PeerName, addresses: IpamService, node: Node | None = None) -> None:
        self.name = name
        self._addresses = addresses
        self._node = node
        self._mesh = _without_peers(name) if node is None else node.mesh
        self._store = None if node is None else node.store
        stored = Stored() if self._store is None else self._store.load()
        self._work = Trigger()
        self._saver = Reconciler("store the networks", self._save, pause_s=SAVE_S)
        self._names, self._writing = KeyedLocks(), anyio.Lock()
        self._saved_earlier = stored.earlier
        self._saved = Notification()
        self._has_mesh_started = False
        #: The owner of each token of the ring.
        self._tokens: dict[int, int] = {}
        space = Space(cidr_of(addresses.universe), cidr_of(addresses.default_subnet))
        has_path = (lambda _: False) if node is None else node.has_path
        core = self._core = NetworkCore(
            self._mesh, space, stored, time.time, self._work.set, has_path
        )
        for each in stored.own_claims:
            if not core.catalogue.is_valid(each.claim):
                reason = "its subnet is outside the address range, or contains the default subnet"
                fields = kv(network=each.claim.settings.name, reason=reason)
                log.warning("stored network is ignored, and not isolated", extra=fields)
        #: The result of :meth:`networks` has changed.
        self.changed = core.changed
        #: Endpoints of one host have changed.
        self.endpoints_changed = core.endpoints_changed
        self.custom = CustomNetworks(addresses.plan, core, self._mesh, node and node.check_routes)
        self.changed.connect(self.custom.update)
        self.changed.connect(lambda: addresses.set_networks(self.networks()))
        if node is not None:
            self._follow(node.ipam)
        core.refresh()

    # --- networks --------------------------------------------------------------------------------

    async def acquire(self, request: NetworkRequest, user: str) -> NamedNetwork:
        """Create or join a network, durably. Call it before each attach; a repetition is cheap.

        Raises:
            ConfigError: the request is invalid, contradicts a network of any host, or is for the
                loser of a conflict; or the network cannot be stored.
        """
        name, core = request.name, self._core
        if name == DEFAULT_NETWORK or not (request.isolated or is_name(name)):
            subnet = request.subnet or self._addresses.default_subnet
            if self._node is not None and subnet == self._addresses.default_subnet:
                self._node.ipam.take_default_share()
            return NamedNetwork(name, subnet, request.gateway, isolated=False)
        async with self._names.hold(name):
            is_new = (known := core.get(name)) is None or self.name not in known.hosts
            if is_new and request.isolated and self._node is not None:
                await self._catch_up(self._node)
            network = await self._acquire(request, user)
            if is_new and network in core.catalogue.lost_to:  # another host was a moment earlier
                await self._change(lambda: core.drop(name, user))
                network = await self._acquire(request, user)
            return core.networks[network]

    async def drop(self, name: str, user: str) -> None:
        """Drop a user's reference to a network; an unknown one is no error.

        Raises:
            ConfigError: the change cannot be stored.
        """
        async with self._names.hold(name):
            await self._change(lambda: self._core.drop(name, user))

    async def forget(self, name: str) -> None:
        """Drop the claims of unreachable hosts to a network, on all nodes.

        A host that returns announces its claim again. Raises as :meth:`drop`.
        """
        self._core.forget(name)
        await self._change(lambda: self._core.remembered(name))

    def users(self) -> Mapping[str, frozenset[str]]:
        """Return the users of each network of this host."""
        found: dict[str, frozenset[str]] = {}
        for network, users in self._core.own.items():
            found[network.name] = users.union(found.get(network.name, ()))
        return found

    def networks(self) -> list[NamedNetwork]:
        """List the networks of all hosts, without the default one.

        A name appears more than once if hosts have it with different settings.
        """
        return list(self._core.networks.values())

    def own(self) -> list[NamedNetwork]:
        """List the networks that this host has."""
        return [self._core.networks[each] for each in self._core.own]

    def enforced(self) -> list[NamedNetwork]:
        """List the networks that this host isolates. Their subnets do not overlap."""
        return [self._core.networks[each] for each in self._core.catalogue.enforced.values()]

    def get(self, name: str) -> NamedNetwork | None:
        """Return the network with this name; of several this host's, or else the winner."""
        return self._core.get(name)

    def named(self, name: str) -> list[NamedNetwork]:
        """List all networks of this host with a name, losers too; without any, the winner."""
        return self._core.named(name)

    def network_of(self, address: Interface) -> NamedNetwork | None:
        """Return the isolated network of an interface of this host with this address."""
        subnet = self._addresses.plan.ring_subnet(address.network)
        found = None if subnet is None else self._core.catalogue.enforced.get(cidr_of(subnet))
        return None if found is None else self._core.networks[found]

    def earlier_peers(self) -> frozenset[PeerName]:
        """Return the peers that know no networks: nodes of earlier releases, and Weave Net's."""
        self._core.replication.survey()
        return frozenset((*self._core.replication.unaware, *self._core.earlier))

    async def may_be_of_earlier_nodes(
        self, name: str, timeout_s: float, *, needs_ring: bool
    ) -> bool:
        """Catch up with the peers; return whether only earlier nodes can know about this name.

        Raises:
            AllocationError: with ``needs_ring``, the node has not met its peers in time.
        """
        if (node := self._node) is None or self.get(name) is not None:
            return False
        deadline = anyio.current_time() + timeout_s
        if needs_ring:
            await node.ipam.prime(timeout_s)
        await self._catch_up(node)
        while self.get(name) is None:
            if self.earlier_peers():
                return True
            # Weave Net shows itself only by a long silence
            if not any(map(self._mesh.routes.frame_hop, self._core.replication.unknown)):
                break
            if anyio.current_time() > deadline:
                return True
            await anyio.sleep(_POLL_S)
        return False

    def warnings(self) -> list[NodeWarning]:
        """List conflicts of networks and of names, and the nodes that lack a feature."""
        core, mesh = self._core, self._mesh
        core.refresh()
        peers = (*core.replication.capable, *core.replication.unaware)
        return [
            *status.warnings(core.catalogue, core.earlier),
            *status.unfiltered(core.catalogue, mesh),
            *status.without_custom_subnets(core.catalogue, mesh, peers),
            *status.duplicate_names(core.endpoints, mesh),
        ]

    def announce_filter(self, can_isolate: bool) -> None:
        """Announce whether this node enforces isolation; if not, every node warns of it."""
        self._mesh.offer(Feature.UNFILTERED, when=not can_isolate)

    # --- endpoints -------------------------------------------------------------------------------

    def set_endpoints(
        self, endpoints: Iterable[Endpoint], containers: Collection[str] | None = None
    ) -> None:
        """Announce the endpoints of some containers of this host, by default of all."""
        self._core.set_endpoints(endpoints, containers)

    def endpoints(self) -> Mapping[PeerName, tuple[Endpoint, ...]]:
        """Return the endpoints of all hosts, by peer name."""
        return self._core.endpoints

    # --- for control -----------------------------------------------------------------------------

    def set_interface(self, key: object, addresses: Iterable[Interface]) -> None:
        """Set the addresses of a container's interface; none once it is detached."""
        ring_addresses = filter(None, map(self._addresses.plan.ring_address, addresses))
        self._core.set_interface(
            key, [(int(each), each.network.prefixlen) for each in ring_addresses]
        )

    def peers_changed(self) -> None:
        """Handle a change of the topology, or of what peers say about themselves."""
        self._core.replication.peers_changed()

    def peer_timed_out(self, peer: PeerName) -> None:
        """Handle a peer whose connection has timed out."""
        self._core.replication.peer_timed_out(peer)

    def mesh_started(self) -> None:
        """Note that the mesh has its peers to dial."""
        self._has_mesh_started = True
        if self._node is not None:  # the previous run may have ended before a share arrived
            self._node.ipam.allocator.shares.renew()
        self._work.set()

    async def run(self) -> None:
        """Exchange and store records until cancelled."""
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(self._saver.run)
            await keep_running("exchange networks with its peers", self._exchange)

    async def _exchange(self) -> None:
        while True:
            began = time.thread_time()
            deadline = self._core.poll()
            if self._is_unsaved() or self._obsolete():
                self._saver.request()
            # a round costs more with each network, so a burst of records has to share rounds
            if (cost_s := time.thread_time() - began) > _POLL_S:
                await anyio.sleep(min(3 * cost_s, _PAUSE_MAX_S))
            await self._work.wait(None if deadline == math.inf else deadline - self._mesh.now())

    async def until_stored(self) -> None:
        """Wait briefly until all records are stored, so that a report still holds after a crash."""
        with anyio.move_on_after(STORED_S):
            while not self._saver.last_error and (self._is_unsaved() or self._writing.locked()):
                self._saver.request()
                await self._saved.wait()

    async def stop(self) -> None:
        """Store what has been received."""
        with suppress(ConfigError):
            await self._change(dict)

    # --- inside ----------------------------------------------------------------------------------

    def _follow(self, ipam: IpamService) -> None:
        def committed(change: Change) -> None:
            self._core.allocated(*self.custom.in_addresses(change))
            is_moved = any(self._tokens.get(each.token) != each.peer for each in change.entries)
            if is_moved or change.tokens_gone or change.reset:
                ring = ipam.allocator.durable_ring
                self._tokens = {each.token: each.peer for each in ring}
                self._core.set_ring(ring)
            self._core.refresh()

        owned = ipam.allocator.owned()
        in_use = (Allocation(*each, ident, False) for ident, cidrs in owned for each in cidrs)
        committed(Change(reset=True, allocations=tuple(in_use)))
        self._core.set_leaving(ipam.allocator.has_left)
        ipam.committed.connect(committed)
        ipam.peer_removed.connect(self._core.remove_peer)
        ipam.leaving.connect(self._core.set_leaving)

    async def _catch_up(self, node: Node) -> None:
        """Wait a limited time for the ring and for the networks of all reachable peers."""
        with anyio.move_on_after(CONNECT_S):
            while not self._has_mesh_started or self._is_connecting():  # noqa: ASYNC110
                await anyio.sleep(_POLL_S)
        if not node.ipam.allocator.durable_ring:
            with suppress(AllocationError):
                await node.ipam.prime(RING_S)
        self._core.replication.catch_up()
        while self._core.replication.is_catching_up:  # noqa: ASYNC110
            await anyio.sleep(_POLL_S)

    def _is_connecting(self) -> bool:
        """Return whether a node without neighbours has yet to try one of its peers."""
        mesh = self._mesh
        if mesh.connection_count:
            return False
        if targets := mesh.targets():
            return any(each.last_error is None for each in targets)
        return mesh.count_other_configured_peers() > 0

    async def _acquire(self, request: NetworkRequest, user: str) -> Settings:
        network, changes = self._core.acquire(request, user)
        if not changes:
            return network
        if network not in self._core.own and self._node is not None:
            await self.custom.check_network(network, self._node.ipam.allocator.outside)
        async with self._writing:
            # another name may have got the subnet meanwhile
            network, changes = self._core.acquire(request, user)
            is_new = network not in self._core.own
            await self._commit(changes)
        if is_new and network.isolated:
            await self._addresses.take_share(self._core.networks[network].subnet, request.ip_range)
        return network

    async def _change(self, decide: Callable[[], Changes]) -> None:
        async with self._writing:
            await self._commit(decide())

    def _obsolete(self) -> Changes:
        # the mesh starts last: until then the host's containers may be unknown
        return self._core.obsolete() if self._has_mesh_started else {}

    def _is_unsaved(self) -> bool:
        core = self._core
        return self._store is not None and (
            bool(core.table.unsaved) or core.earlier != self._saved_earlier
        )

    async def _commit(self, changes: Changes) -> None:
        """Store changes together with all received records, and then apply them."""
        table, earlier = self._core.table, self._core.earlier
        if self._store is not None and (changes or self._is_unsaved()):
            records, table.unsaved = table.unsaved, {}
            try:
                await run_in_thread(self._store.save, changes, records, earlier)
            except BaseException:
                table.unsaved = records | table.unsaved
                raise
            self._saved_earlier = earlier
        if changes:
            self._core.apply(changes)

    async def _save(self) -> None:
        try:
            await self._change(self._obsolete)
        finally:
            self._saved.notify_all()


def _without_peers(name: PeerName) -> Mesh:
    core = MeshCore(MeshOptions(name=name, nick="", uid=1), time.monotonic(), random.Random())
    return Mesh(core, time.monotonic, lambda: None)
