"""Starts and stops a node's part in the mesh, and signals the mesh's changes to other services.

When the service starts, the state file is already open and the peer name is chosen. The service
resolves the configured peers, opens the mesh port, and makes the first connection attempts. Only
then does it record the new run in the state file.

These errors in the user's input end the start with a one-line message:

- The port is in use.
- Another router has this node's name.
- A peer's DNS name does not exist, and the node has never served containers.

Any other name that does not resolve, for example while the host boots, is looked up again later.

Ref: docs/protocol/mesh.md#dialling, docs/operate/service.md#start-and-stop.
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

from weftnet.base.errors import ConfigError
from weftnet.base.log import kv
from weftnet.base.names import PeerName
from weftnet.base.reconciler import Reconciler
from weftnet.base.signals import Signal
from weftnet.base.threads import run_in_thread
from weftnet.base.version import VERSION
from weftnet.contract.features import FIXED_IN_RECORD, Feature
from weftnet.contract.ipc import (
    OpenPath,
    PathRefused,
)
from weftnet.contract.report import Router
from weftnet.contract.warnings import NodeWarning
from weftnet.control.membership.configured_peers import ConfiguredPeers
from weftnet.control.membership.data_plane import DataPlane
from weftnet.control.membership.listed_peers import ListedPeers
from weftnet.control.membership.mesh_options import mesh_options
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
from weftnet.options.node import MembershipOptions, parse_host
from weftnet.state.store import StateStore

#: Longest time that the start waits for the first connection attempts. It is enough to learn that
#: our name is taken, even on a busy host. The start does not wait for a dial to time out.
FIRST_ATTEMPTS_S: Final = 4.0
#: Replaces FIRST_ATTEMPTS_S if only control restarts, and has no new peer. The node is already part
#: of the network then, and a peer that is down must not delay it.
_REPEATED_ATTEMPTS_S: Final = 0.3
_POLL_S: Final = 0.02
_STORE_PAUSE_S: Final = 2.0
#: The variable that sets the ciphers to offer, for tests and comparisons. If it is unset, the node
#: offers the ciphers that suit its CPU.
CIPHERS_VARIABLE: Final = "WEFT_CIPHERS"
#: The name of the setting that stores neighbours' addresses outside the trusted subnets.
_FALLBACKS: Final = "fallback_addresses"

log = logging.getLogger(__name__)


class MeshSignals:
    """The signals that :class:`MeshService` emits."""

    def __init__(self) -> None:
        #: The mesh has begun to dial its peers.
        self.started = Signal[[]]()
        #: Peers, routes or targets have changed. The argument lists the peers that were removed.
        self.topology_changed = Signal[[tuple[PeerName, ...]]]()
        #: The record that a peer publishes about itself, or the list of legacy peers, has changed.
        self.directory_changed = Signal[[]]()
        #: Emits True if a peer has refused this node because another node has the same name. Emits
        #: False when a peer has accepted this node.
        self.duplicate_name = Signal[[bool]]()
        #: The connection to a neighbour has timed out, and its router does not answer echoes.
        self.peer_timed_out = Signal[[PeerName]]()
        #: The member list has changed.
        self.roster_changed = Signal[[]]()
        #: Any event of the mesh.
        self.mesh_event = Signal[[events.Event]]()


class MeshService:
    """The membership of one node in the mesh, from start to stop.

    ``ciphers`` are offered to peers, and ``prefix``, the IPv6 prefix of containers, is announced.
    ``keys`` is true if the service will be given a member list before it starts. For ``to_router``
    and ``esp``, see :class:`DataPlane`.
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
        #: Whether the node has started with neither keys nor a password, and admits nobody.
        self.is_locked_by_default = False
        self._peers_known = False
        options = mesh_options(settings, name, password, ciphers)
        self.node = MeshNode(
            options,
            is_recursive=partial(is_recursive, settings.bridge),
            host=parse_host(settings.host),
            handler=self._handle,
        )
        kind = ConfiguredPeers if settings.static is None else ListedPeers
        self.configured = kind(self.node, settings, store, self._emit_topology)
        self.connect, self.forget = self.configured.connect, self.configured.forget
        self.own_addresses = OwnAddresses(self.node, settings.bridge)
        #: None with ``--host``, since connections then use that source address whatever the routes.
        self._own_routes = None if self.node.host else OwnRoutes(self.node)
        self._neighbours = Reconciler("store its neighbours", self._store_neighbours)
        self._peer_views = PeerViews()
        self._warnings = MeshWarnings(self.node, settings, password.warnings)
        self.node.channel(NAMES, DnsRelay(self.node.peers, time.time))
        sealed = bool(password.value) or keys
        self.data_plane = DataPlane(self.node, settings, to_router, ciphers, sealed=sealed, esp=esp)
        self.node.describe(prefix=str(prefix or ""), release=VERSION, features=FIXED_IN_RECORD)
        self.node.offer(Feature.PATHS, when=self.data_plane.paths is not None)
        self.node.offer(Feature.THIN, when=options.may_be_thin)
        self.node.offer(Feature.TRUSTED, when=bool(options.trusted_subnets))

    # --- for the daemon --------------------------------------------------------------------------

    def summary(self) -> str:
        """Return the numbers of peers and of connections."""
        return f"{len(self.node.peers)} peers, {self.node.connection_count} connections"

    def membership(self) -> Router:
        """Return the state of the mesh for the report."""
        return membership(self.node, self._peer_views)

    def warnings(self) -> list[NodeWarning]:
        """Return the warnings about peers and connections."""
        streams = self.data_plane.streams
        return self._warnings.current(() if streams is None else streams.planner.streaming)

    async def run(self, *, task_status: TaskStatus[None] = anyio.TASK_STATUS_IGNORED) -> None:
        """Take part in the mesh until cancelled.

        The start is complete when the first attempts have ended, or after a timeout.

        Raises:
            ConfigError: the user's input is invalid; the top of this module lists the cases.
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
        """Change the passwords of a running mesh, which must already be encrypted."""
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
        """Store the neighbours' addresses, for a start at which no configured peer is reachable."""
        await run_in_thread(self._store.set_neighbours, self.node.cached_addresses())
        # A peer announces its other addresses only after it has connected. The pause also lets the
        # connections that are established meanwhile share one write.
        await anyio.sleep(_STORE_PAUSE_S)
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
        has_new = not {each.text for each in peers} <= set(self._store.peers())
        begun_at = anyio.current_time()
        with anyio.move_on_after(FIRST_ATTEMPTS_S) as waiting:
            while peers and self._warnings.name_refusal is None:
                await anyio.sleep(_POLL_S)  # Sleep first, so that the mesh can create its targets.
                if not self.node.has_pending_attempts():
                    break
                if self.data_plane.has_seen_router and not has_new:
                    waiting.deadline = begun_at + _REPEATED_ATTEMPTS_S
        if self._warnings.name_refusal is not None and peers:
            raise ConfigError(self._warnings.name_refusal)

    # --- events ----------------------------------------------------------------------------------

    def _handle(self, event: events.Event) -> None:
        self._warnings.handle_mesh_event(event)
        self.signals.mesh_event.emit(event)
        if self._own_routes is not None:
            self._own_routes.handle_mesh_event(event)
        if isinstance(event, events.ConnectionGone):
            self._gone(event)  # This must run while the data plane still has the connection.
        self.data_plane.handle_mesh_event(event)
        match event:
            case events.ConnectionAdded():
                self.own_addresses.connected(event.source)
            case events.ConnectionEstablished(conn=conn, peer=peer, addr=addr):
                self._neighbours.request()
                self.configured.established()
                log.info("connection established", extra=kv(conn=conn, peer=peer, addr=addr))
                self.signals.duplicate_name.emit(False)
            # If a target turns out to be this node itself, there is one peer fewer to expect.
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
        # Emit nothing before the configured peers are added, or subscribers would count too few.
        if self._peers_known:
            self.signals.topology_changed.emit(gone)
