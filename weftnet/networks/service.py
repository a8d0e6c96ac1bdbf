"""The service through which the rest of a node uses named networks and their endpoints.

It is the I/O shell around :class:`NetworkCore`: it polls the core, stores its state, and passes it
the changes of the IPAM ring. :mod:`weftnet.networks.core` defines the terms.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable, Collection, Container, Iterable, Mapping
from contextlib import suppress
from typing import Final, NamedTuple

import anyio
from msgspec.structs import replace

from weftnet.base.errors import AllocationError, ConfigError
from weftnet.base.ip import Interface
from weftnet.base.keyed_locks import KeyedLocks
from weftnet.base.log import kv
from weftnet.base.names import PeerName
from weftnet.base.reconciler import Reconciler, keep_running
from weftnet.base.threads import run_in_thread
from weftnet.base.trigger import Notification, Trigger
from weftnet.contract.features import Feature
from weftnet.contract.networks import (
    DEFAULT_NETWORK,
    EXPOSE_USER,
    NamedNetwork,
    NetworkEndpoint,
    NetworkRequest,
)
from weftnet.contract.warnings import NodeWarning
from weftnet.ipam.mapping import cidr_of
from weftnet.ipam.requests import GiveBack
from weftnet.ipam.service import IpamService
from weftnet.ipam.store import Allocation, IpamChange
from weftnet.mesh.interface import Mesh, mesh_without_peers
from weftnet.networks import status
from weftnet.networks.core import Changes, NetworkCore, Stored
from weftnet.networks.custom import CheckRoutes, CustomNetworks
from weftnet.networks.store import NetworkStore
from weftnet.networks.subnets import Space
from weftnet.networks.wire import Settings, is_name

log = logging.getLogger(__name__)

#: Maximum waits before a network is created: for the first connection, and for the IPAM ring.
CONNECT_S: Final = 4.0
RING_S: Final = 2.0
#: Minimum interval between two writes of received records.
SAVE_S: Final = 0.2
#: Maximum time for which a status report waits until the records are stored.
STORED_S: Final = 1.0
_POLL_S: Final = 0.01
_PAUSE_MAX_S: Final = 0.25


class Node(NamedTuple):
    """The parts of the node that :class:`NetworkService` needs to share and store networks."""

    mesh: Mesh
    ipam: IpamService
    store: NetworkStore
    #: Returns whether frames still reach a peer that has left the mesh. Its endpoints then stay.
    has_path: Callable[[PeerName], bool]
    check_routes: CheckRoutes | None = None


class MacUser(NamedTuple):
    """A container of another host. That host ``precedes`` this one if its peer name is lower."""

    label: str
    host: str
    is_live: bool
    precedes: bool

    def __str__(self) -> str:
        return f"container {self.label} on {self.host}"


class NetworkService:
    """The networks that the node ``name`` knows. Use it only from the event loop's thread.

    The host has a network as long as a *user* holds a reference to it. The users are ``docker:ID``,
    ``podman``, ``cni``, ``attach`` and ``expose``. Without a ``node``, the service neither sends
    nor stores anything, and :meth:`run` need not be called.

    Raises:
        ConfigError: the stored networks cannot be read.
    """

    def __init__(self, name: PeerName, addresses: IpamService, node: Node | None = None) -> None:
        self.name = name
        self._addresses = addresses
        self._node = node
        self._mesh = mesh_without_peers(name) if node is None else node.mesh
        self._store = None if node is None else node.store
        stored = Stored() if self._store is None else self._store.load()
        self._work = Trigger()
        self._saver = Reconciler("store the networks", self._save, pause_s=SAVE_S)
        self._names, self._writing = KeyedLocks(), anyio.Lock()
        self._saved_unaware = stored.unaware
        self._saved = Notification()
        self._has_mesh_started = False
        #: The owner of each range of the ring, by its first address, to detect when a range moves.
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
        #: Emitted when the result of :meth:`networks` has changed.
        self.changed = core.changed
        #: Emitted when the endpoints of one host have changed.
        self.endpoints_changed = core.endpoints_changed
        self.custom = CustomNetworks(addresses.plan, core, self._mesh, node and node.check_routes)
        self.changed.connect(self.custom.update)
        self.changed.connect(self._update_allocator)
        if node is not None:
            self._follow(node.ipam)
        core.refresh()

    # --- networks --------------------------------------------------------------------------------

    async def acquire(self, request: NetworkRequest, user: str) -> NamedNetwork:
        """Create or join a network for a user, store that, and return the network.

        Call this before each attach. A repeated call is cheap.

        Raises:
            ConfigError: the request is invalid, contradicts a network of any host, or is for the
                loser of a conflict; or the network cannot be stored.
        """
        name, core = request.name, self._core
        if name == DEFAULT_NETWORK or not (request.isolated or is_name(name)):
            subnet = request.subnet or self._addresses.default_subnet
            # The node creates Docker's default network by itself, so a client may have it too.
            wants_share = subnet == self._addresses.default_subnet and self.name not in core.clients
            if self._node is not None and wants_share:
                self._node.ipam.take_default_share()
            return NamedNetwork(name, subnet, request.gateway, isolated=False)
        async with self._names.hold(name):
            is_new = (known := core.get(name)) is None or self.name not in known.hosts
            if is_new and request.isolated and self._node is not None:
                await self._catch_up(self._node)
            network = await self._acquire(request, user)
            if is_new and network in core.catalogue.lost_to:
                # Another host created a conflicting network a moment ago. Decide again.
                await self._change(lambda: core.drop(name, user))
                network = await self._acquire(request, user)
            return core.networks[network]

    async def drop(self, name: str, user: str) -> None:
        """Drop a user's reference to a network. An unknown network or user is not an error.

        Raises:
            ConfigError: the change cannot be stored.
        """
        async with self._names.hold(name):
            await self._change(lambda: self._core.drop(name, user))

    async def forget(self, name: str) -> None:
        """Delete, on all nodes, the claims that unreachable hosts have to a network.

        A host that returns announces its claim again. Raises ConfigError like :meth:`drop`.
        """
        self._core.forget(name)
        await self._change(lambda: self._core.remembered(name))

    def users(self) -> Mapping[str, frozenset[str]]:
        """Return the users of each network of this host, by the network's name."""
        found: dict[str, frozenset[str]] = {}
        for network, users in self._core.own.items():
            found[network.name] = users.union(found.get(network.name, ()))
        return found

    def networks(self) -> list[NamedNetwork]:
        """List the networks of all hosts, except the default network.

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
        """Return this host's network with this name, or else the winner; None if there is none."""
        return self._core.get(name)

    async def find(self, name: str) -> NamedNetwork:
        """Return a network as :meth:`get` does, after asking the peers. Raises ConfigError."""
        if self.get(name) is None and self._node is not None:
            await self._catch_up(self._node)
        if (network := self.get(name)) is None:
            raise ConfigError(f"no host has a network {name[:64]!r}; 'weft network ls' lists them")
        return network

    def named(self, name: str) -> list[NamedNetwork]:
        """List this host's networks with this name, even losers; if it has none, the winner."""
        return self._core.named(name)

    def network_of(self, address: Interface) -> NamedNetwork | None:
        """Return the isolated network that a local interface with this address is on, if any."""
        subnet = self._addresses.plan.ring_subnet(address.network)
        found = None if subnet is None else self._core.catalogue.enforced.get(cidr_of(subnet))
        return None if found is None else self._core.networks[found]

    def unaware_peers(self) -> frozenset[PeerName]:
        """Return the peers that know no networks, such as Weave Net routers."""
        self._core.replication.survey()
        return frozenset((*self._core.replication.unaware, *self._core.unaware))

    async def may_be_of_unaware_peers(
        self, name: str, timeout_s: float, *, needs_ring: bool
    ) -> bool:
        """Catch up with the peers; return whether an unaware peer may have a network of this name.

        The result is False if this node knows the name, or if there is no unaware peer.

        Raises:
            AllocationError: ``needs_ring`` is set, and the ring did not arrive within the time-out.
        """
        if (node := self._node) is None or self.get(name) is not None:
            return False
        deadline = anyio.current_time() + timeout_s
        if needs_ring:
            await node.ipam.prime(timeout_s)
        await self._catch_up(node)
        while self.get(name) is None:
            if self.unaware_peers():
                return True
            # Wait while a reachable peer has not announced its features. A Weave Net router never
            # does, and is recognised only after a long silence.
            if not any(map(self._mesh.routes.frame_hop, self._core.replication.unknown)):
                break
            if anyio.current_time() > deadline:
                return True
            await anyio.sleep(_POLL_S)
        return False

    def warnings(self) -> list[NodeWarning]:
        """Return the warnings about conflicts, duplicate names, and nodes that lack a feature."""
        core, mesh = self._core, self._mesh
        core.refresh()
        return [
            *status.warnings(core.catalogue, core.unaware),
            *status.unfiltered(core.catalogue, mesh),
            *status.duplicate_names(core.endpoints, mesh),
        ]

    def announce_filter(self, can_isolate: bool) -> None:
        """Announce whether this node enforces isolation. If it does not, every node warns."""
        self._mesh.offer(Feature.UNFILTERED, when=not can_isolate)

    def clients(self) -> frozenset[PeerName]:
        """Return the hosts that are clients, including those that are off."""
        return self._core.clients

    async def become_client(self) -> None:
        """Give this host's free addresses to hosts with containers, unless it has some itself."""
        if self._core.is_bare():
            await self._addresses.submit(GiveBack(frozenset(map(int, self._core.endpoints))))

    # --- endpoints -------------------------------------------------------------------------------

    def set_endpoints(
        self, endpoints: Iterable[NetworkEndpoint], containers: Collection[str] | None = None
    ) -> None:
        """Replace this host's endpoints of the given containers, or with None all of them."""
        self._core.set_endpoints(endpoints, containers)

    def endpoints(self) -> Mapping[PeerName, tuple[NetworkEndpoint, ...]]:
        """Return the endpoints of all hosts, by peer name."""
        return self._core.endpoints

    def mac_users(self, macs: Container[str]) -> dict[str, list[MacUser]]:
        """Return the containers of other hosts that have one of ``macs``, by MAC address.

        A container is live if frames reach its host. A failed host's endpoints stay for a minute.
        """
        found: dict[str, list[MacUser]] = {}
        for peer, endpoints in self._core.endpoints.items():
            for one in endpoints if peer != self.name else ():
                if one.mac and one.mac in macs:
                    host = known.nick if (known := self._mesh.peers.get(peer)) else str(peer)
                    is_live = self._mesh.routes.frame_hop(peer) is not None
                    label, precedes = one.label or one.container[:12], int(peer) < int(self.name)
                    found.setdefault(one.mac, []).append(MacUser(label, host, is_live, precedes))
        return found

    # --- for control -----------------------------------------------------------------------------

    def set_interface(self, key: object, addresses: Iterable[Interface]) -> None:
        """Set the addresses of a container's interface; give none when it is detached."""
        ring_addresses = filter(None, map(self._addresses.plan.ring_address, addresses))
        self._core.set_interface(
            key, [(int(each), each.network.prefixlen) for each in ring_addresses]
        )

    def peers_changed(self) -> None:
        """Handle a change of the topology, or of a peer's information."""
        self._core.replication.peers_changed()

    def peer_timed_out(self, peer: PeerName) -> None:
        """Handle a peer whose connection has timed out."""
        self._core.replication.peer_timed_out(peer)

    def mesh_started(self) -> None:
        """Record that the mesh has started, and knows which peers to dial."""
        self._has_mesh_started = True
        if self._node is not None:
            # The previous run may have ended before it received its share of a network's subnet.
            # So request the missing shares again.
            self._node.ipam.renew_shares()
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
            # A poll takes longer with each network. So pause after a slow poll, which lets the next
            # poll handle several records of a burst at once.
            if (cost_s := time.thread_time() - began) > _POLL_S:
                await anyio.sleep(min(3 * cost_s, _PAUSE_MAX_S))
            await self._work.wait(None if deadline == math.inf else deadline - self._mesh.now())

    async def until_stored(self) -> None:
        """Wait up to STORED_S until all records are stored, so a crash loses none that we show."""
        with anyio.move_on_after(STORED_S):
            while not self._saver.last_error and (self._is_unsaved() or self._writing.locked()):
                self._saver.request()
                await self._saved.wait()

    async def stop(self) -> None:
        """Store the received records that are not stored yet."""
        with suppress(ConfigError):
            await self._change(dict)

    # --- inside ----------------------------------------------------------------------------------

    def _update_allocator(self) -> None:
        """Pass the networks to the allocator, each with only the hosts that need a share of it."""
        clients = self._core.clients - {self.name}
        exposed = {name: {self.name} for name, by in self.users().items() if by == {EXPOSE_USER}}
        self._addresses.set_networks(
            replace(each, hosts=each.hosts.difference(clients, exposed.get(each.name, ())))
            for each in self.networks()
        )

    def _follow(self, ipam: IpamService) -> None:
        def committed(change: IpamChange) -> None:
            self._core.allocated(*self.custom.in_addresses(change))
            is_moved = any(self._tokens.get(each.token) != each.peer for each in change.entries)
            if is_moved or change.tokens_gone or change.reset:
                ring = ipam.durable_ring
                self._tokens = {each.token: each.peer for each in ring}
                self._core.set_ring(ring)
            self._core.refresh()

        owned = ipam.records()
        in_use = (Allocation(*each, ident, False) for ident, cidrs in owned for each in cidrs)
        committed(IpamChange(reset=True, allocations=tuple(in_use)))
        self._core.set_leaving(ipam.has_left)
        ipam.committed.connect(committed)
        ipam.peer_removed.connect(self._core.remove_peer)
        ipam.leaving.connect(self._core.set_leaving)

    async def _catch_up(self, node: Node) -> None:
        """Wait a limited time for the ring and for the networks of all reachable peers."""
        with anyio.move_on_after(CONNECT_S):
            while not self._has_mesh_started or self._is_connecting():  # noqa: ASYNC110
                await anyio.sleep(_POLL_S)
        if not node.ipam.durable_ring:
            with suppress(AllocationError):
                await node.ipam.prime(RING_S)
        await self.fetch_records()

    async def fetch_records(self) -> None:
        """Wait a limited time for the networks and endpoints of the peers that are reachable."""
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
            await self.custom.check_network(network, self._node.ipam.outside)
        async with self._writing:
            # Decide again, since another network may have taken the subnet in the meantime.
            network, changes = self._core.acquire(request, user)
            is_new = self._core.own.get(network, frozenset()) <= {EXPOSE_USER}
            await self._commit(changes)
        if is_new and network.isolated and user != EXPOSE_USER:
            self._update_allocator()
            await self._addresses.take_share(self._core.networks[network].subnet, request.ip_range)
        return network

    async def _change(self, decide: Callable[[], Changes]) -> None:
        async with self._writing:
            await self._commit(decide())

    def _obsolete(self) -> Changes:
        # The mesh starts last. Until it has started, the host's containers may not be known yet.
        return self._core.obsolete() if self._has_mesh_started else {}

    def _is_unsaved(self) -> bool:
        core = self._core
        return self._store is not None and (
            bool(core.table.unsaved) or core.unaware != self._saved_unaware
        )

    async def _commit(self, changes: Changes) -> None:
        """Store changes together with all received records, and then apply them."""
        table, unaware = self._core.table, self._core.unaware
        if self._store is not None and (changes or self._is_unsaved()):
            records, table.unsaved = table.unsaved, {}
            try:
                await run_in_thread(self._store.save, changes, records, unaware)
            except BaseException:
                table.unsaved = records | table.unsaved
                raise
            self._saved_unaware = unaware
        if changes:
            self._core.apply(changes)

    async def _save(self) -> None:
        try:
            await self._change(self._obsolete)
        finally:
            self._saved.notify_all()
