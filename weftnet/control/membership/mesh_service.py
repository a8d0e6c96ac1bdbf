"""The membership of a node in the mesh: its start and stop, and the signals to other services.

Start: the state file is opened and the name chosen; peers are resolved; the port is opened; the
first attempts are made. Only then is anything stored. An error in the user's input ends the start
with one line: a port in use, a name that another router has, and on a node that has not served
containers yet a peer's name that does not exist. Other names that do not resolve, as while the host
boots, are looked up again.

Source of truth: docs/protocol/mesh.md#dialling, docs/operate/service.md#start-and-stop.
"""

from __future__ import annotations

import ipaddress
import logging
import time
from collections.abc import Callable
from functools import partial
from typing import Final

import anyio
from anyio.abc import TaskStatus

from weftnet.api.node_view import Membership
from weftnet.base.errors import ConfigError
from weftnet.base.log import kv
from weftnet.base.names import PeerName
from weftnet.base.reconciler import Reconciler
from weftnet.base.signals import Signal
from weftnet.base.threads import run_in_thread
from weftnet.base.version import VERSION
from weftnet.contract.features import Feature
from weftnet.contract.ipc import (
    OpenPath,
    PathRefused,
)
from weftnet.control.membership.configured_peers import ConfiguredPeers
from weftnet.control.membership.data_plane import DataPlane
from weftnet.control.membership.mesh_options import mesh_options, parse_host
from weftnet.control.membership.mesh_view import PeerViews, membership
from weftnet.control.membership.mesh_warnings import MeshWarnings
from weftnet.control.membership.own_addresses import OwnAddresses
from weftnet.control.membership.own_routes import OwnRoutes
from weftnet.control.password import Password
from weftnet.linux.underlay import is_recursive
from weftnet.mesh import events
from weftnet.mesh.connection.close_reason import CloseReason
from weftnet.mesh.connection.key_handshake import Roster
from weftnet.mesh.dialer import ConfiguredPeer
from weftnet.mesh.gossip.dns_relay import DnsRelay
from weftnet.mesh.gossip.dns_wire import CHANNEL as NAMES
from weftnet.mesh.node import MeshNode
from weftnet.options.node import MembershipOptions
from weftnet.state.store import StateStore

#: Longest time that the start waits for the first peers: enough to learn that the name is
#: taken, on a busy host too. A dial that times out takes longer, and the start continues.
FIRST_ATTEMPTS_S: Final = 4.0
_POLL_S: Final = 0.02
_STORE_AFTER_S: Final = 2.0
#: Variable with the ciphers to offer, for tests and comparisons; unset: what this CPU does best.
CIPHERS_VARIABLE: Final = "WEFT_CIPHERS"
#: The setting with the addresses of neighbours outside the trusted subnets.
_FALLBACKS: Final = "fallback_addresses"

log = logging.getLogger(__name__)


class MeshSignals:
    """The signals that :class:`MeshService` emits."""

    def __init__(self) -> None:
        #: The mesh has begun to dial its peers.
        self.started = Signal[[]]()
        #: Peers, routes or targets have changed; with the peers that were removed.
        self.topology_changed = Signal[[tuple[PeerName, ...]]]()
        #: What a peer says about itself has changed, or the list of legacy peers.
        self.directory_changed = Signal[[]]()
        #: A peer accepted this node (False), or refused it since another has its name (True).
        self.duplicate_name = Signal[[bool]]()
        #: The connection to a neighbour has timed out, and its router answers no echoes.
        self.peer_timed_out = Signal[[PeerName]]()
        #: The member list has changed.
        self.roster_changed = Signal[[]]()
        #: Any event of the mesh.
        self.mesh_event = Signal[[events.Event]]()


class MeshService:
    """The membership of one node in the mesh, from start to stop.

    ``ciphers`` are offered to peers, and ``prefix``, the IPv6 prefix of containers, is announced.
    ``keys``: a member list follows before the start. For ``to_router`` and ``esp`` see
    :class:`DataPlane`.
    """

    def __init__(
        self,
        settings: MembershipOptions,
        name: PeerName,
        password: Password,
        store: StateStore,
        to_router: Callable[[OpenPath | PathRefused], bool] | None = None,
        ciphers: str = "",
        prefix: ipaddress.IPv6Network | None = None,
        *,
        keys: bool = False,
        esp: bool = False,
    ) -> None:
        self._settings = settings
        self._store = store
        self.signals = MeshSignals()
        self._peers_known = False
        options = mesh_options(settings, name, password, ciphers)
        self.node = MeshNode(
            options,
            is_recursive=partial(is_recursive, settings.bridge),
            host=parse_host(settings.host),
            handler=self._handle,
        )
        self.configured = ConfiguredPeers(self.node, settings, store, self._emit_topology)
        self.connect, self.forget = self.configured.connect, self.configured.forget
        self.own_addresses = OwnAddresses(self.node, settings.bridge)
        #: None with ``--host``, which is the source whatever the routes say.
        self._own_routes = None if self.node.host else OwnRoutes(self.node)
        # many connections are established together
        self._neighbours = Reconciler(
            "store its neighbours", self._store_neighbours, debounce_s=_STORE_AFTER_S
        )
        self._peer_views = PeerViews()
        self._warnings = MeshWarnings(self.node, settings, password.warnings)
        self.node.channel(NAMES, DnsRelay(self.node.peers, time.time))
        sealed = bool(password.value) or keys
        self.data_plane = DataPlane(self.node, settings, to_router, ciphers, sealed=sealed, esp=esp)
        self.node.describe(prefix=str(prefix or ""), release=VERSION)
        self.node.offer(Feature.IPV6)
        self.node.offer(Feature.PATHS, when=self.data_plane.paths is not None)
        self.node.offer(Feature.DETOURS)
        self.node.offer(Feature.THIN, when=options.may_be_thin)
        self.node.offer(Feature.TRUSTED, when=bool(options.trusted_subnets))

    # --- for the daemon --------------------------------------------------------------------------

    def summary(self) -> str:
        """Return the numbers of peers and of connections."""
        return f"{len(self.node.peers)} peers, {self.node.connection_count} connections"

    def membership(self) -> Membership:
        """Return the state of the mesh for status and reports."""
        streams = self.data_plane.streams
        streaming = () if streams is None else streams.planner.streaming
        warnings = self._warnings.current(streaming)
        return membership(self.node, warnings, self._peer_views)

    async def run(self, *, task_status: TaskStatus[None] = anyio.TASK_STATUS_IGNORED) -> None:
        """Take part in the mesh until cancelled.

        The start is complete when the first attempts have ended, or after a timeout.

        Raises:
            ConfigError: the user's input is invalid; see the module.
        """
        for warning in self._warnings.of_options():
            log.warning(warning.line)
        peers, neighbours = await self.configured.choose(), self._store.neighbours()
        async with anyio.create_task_group() as tasks:
            await tasks.start(self.node.run)
            await self.own_addresses.update()
            tasks.start_soon(self.own_addresses.run)
            if self._own_routes is not None:
                tasks.start_soon(self._own_routes.run)
            self.data_plane.start(tasks)
            self.node.restore_addresses(neighbours, self._store.peer_addresses(_FALLBACKS))
            self.node.add(peers)
            self._peers_known = True
            self._emit_topology()
            self.signals.started.emit()
            await self._check_name(peers)
            self._store.begin_run(self._settings.peers or (), self.configured.texts())
            tasks.start_soon(self._neighbours.run)
            tasks.start_soon(self.configured.run)
            task_status.started()

    def change_password(self, password: Password) -> None:
        """Continue an encrypted mesh with other passwords."""
        assert password.value is not None
        self._warnings.password_changed(password.warnings)
        self.node.change_passwords(password.value, password.old)
        self.data_plane.passwords_changed()

    def set_roster(self, roster: Roster) -> None:
        """Enforce a new or changed member list, in the mesh and in the router."""
        self.data_plane.set_revoked(roster.revoked)
        self.node.set_roster(roster)
        self.data_plane.publish()
        self.signals.roster_changed.emit()

    def stopped(self) -> None:
        """Store that the shutdown was clean."""
        self._store.end_run()

    async def _store_neighbours(self) -> None:
        """Store the neighbours' addresses for a start at which none of the given peers is there."""
        await run_in_thread(self._store.set_neighbours, self.node.cached_addresses())
        if self.node.options.trusted_subnets:
            fallbacks = self.node.cached_fallbacks()
            await run_in_thread(self._store.set_peer_addresses, _FALLBACKS, fallbacks)

    # --- the start -------------------------------------------------------------------------------

    async def wait_for_first_attempts(self) -> None:
        """Wait for the first connection attempt to each configured peer, with a timeout."""
        with anyio.move_on_after(FIRST_ATTEMPTS_S):
            while True:
                await anyio.sleep(_POLL_S)
                if not self.node.has_pending_attempts():
                    return

    async def _check_name(self, peers: list[ConfiguredPeer]) -> None:
        """Wait for the first attempts, and refuse to start if a peer has this node's name."""
        with anyio.move_on_after(FIRST_ATTEMPTS_S):
            while peers and self._warnings.name_refusal is None:
                await anyio.sleep(_POLL_S)  # the core has to make the targets first
                if not self.node.has_pending_attempts():
                    break
        if self._warnings.name_refusal is not None and peers:
            raise ConfigError(self._warnings.name_refusal)

    # --- events ----------------------------------------------------------------------------------

    def _handle(self, event: events.Event) -> None:
        self._warnings.handle_mesh_event(event)
        self.signals.mesh_event.emit(event)
        if self._own_routes is not None:
            self._own_routes.handle_mesh_event(event)
        if isinstance(event, events.ConnectionGone):
            self._gone(event)  # while the data plane still has the connection
        self.data_plane.handle_mesh_event(event)
        match event:
            case events.ConnectionAdded():
                self.own_addresses.connected(event.source)
            case events.ConnectionEstablished(conn=conn, peer=peer, addr=addr):
                self._neighbours.request()
                self.configured.established()
                log.info("connection established", extra=kv(conn=conn, peer=peer, addr=addr))
                self.signals.duplicate_name.emit(False)
            # a target that is this node leaves one peer less to expect
            case events.RoutesChanged() | events.OurselfDialled():
                self._emit_topology()
            case events.DirectoryChanged():
                self.signals.directory_changed.emit()
            case events.PeersGone(names):
                self._emit_topology(names)
            case events.NameCollision() if event.refused_by:
                self.signals.duplicate_name.emit(True)
            case _:
                pass

    def _gone(self, event: events.ConnectionGone) -> None:
        level = logging.DEBUG if event.closure.is_redundant else logging.INFO
        log.log(level, "connection gone", extra=kv(peer=event.peer, reason=event.closure.text))
        has_timed_out = event.closure.reason is CloseReason.READ_TIMEOUT
        if has_timed_out and not self.data_plane.responds(event.conn):
            self.signals.peer_timed_out.emit(event.peer)

    def _emit_topology(self, gone: tuple[PeerName, ...] = ()) -> None:
        # before the peers are added a count of them would be wrong
        if self._peers_known:
            self.signals.topology_changed.emit(gone)
