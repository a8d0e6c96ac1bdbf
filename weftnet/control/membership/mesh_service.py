"""The membership of a node in the mesh: the shell that joins mesh, router link and stored state.

Start: the state file is opened and the name chosen; peers are resolved; the port is opened; the
first attempts are made. Only then is anything stored. An error in the user's input ends the start
with one line: a peer's name that does not exist, a port in use, a name that another router has.
Stored peers do not end the start, and neither do names that the resolver cannot resolve yet while
the host boots: they are looked up again.

Source of truth: docs/protocol/mesh.md#dialling, docs/protocol/node.md#start-and-stop.
"""

from __future__ import annotations

import ipaddress
import logging
import random
import time
import zlib
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Final

import anyio
import anyio.to_thread
from anyio.abc import TaskStatus

from weftnet.api.node_view import Membership
from weftnet.base.errors import ConfigError
from weftnet.base.log import kv
from weftnet.base.names import PeerName, format_peer
from weftnet.base.signals import Signal
from weftnet.base.trigger import Trigger
from weftnet.contract.features import Feature
from weftnet.contract.ipc import (
    OpenPath,
    OverlayMessage,
    PathAddress,
    PathRefused,
    PathWanted,
    Snapshot,
)
from weftnet.contract.members import CLONE_CAUSE, CLONE_REMEDY
from weftnet.contract.overlays import TCP
from weftnet.contract.warnings import NodeWarning, WarningCode
from weftnet.control.direct_paths import DirectPathService
from weftnet.control.membership.configured_peers import ConfiguredPeers
from weftnet.control.membership.fast_offer import FastOffer
from weftnet.control.membership.mesh_links import MeshLinks
from weftnet.control.membership.mesh_view import PeerViews, membership
from weftnet.control.membership.mesh_warnings import (
    SAME_PASSWORD,
    RecentWarnings,
    SilentNeighbours,
    no_relay,
    old_password,
    old_routers,
    other_prefixes,
    over_tcp,
    unreached,
)
from weftnet.control.membership.own_addresses import OwnAddresses
from weftnet.control.membership.own_routes import OwnRoutes
from weftnet.control.password import Password
from weftnet.control.router_link.link_core import OverlayEvent, RouterJoined
from weftnet.control.streams.service import StreamService
from weftnet.ipam.wire import NICK_LEN_MAX
from weftnet.linux import open_files
from weftnet.linux.underlay import is_recursive
from weftnet.mesh import events
from weftnet.mesh.connection.close_reason import CloseReason
from weftnet.mesh.connection.intro import VERSION_SEALED
from weftnet.mesh.connection.key_handshake import Roster
from weftnet.mesh.dialer import ConfiguredPeer
from weftnet.mesh.endpoints import host_of
from weftnet.mesh.gossip.dns_relay import DnsRelay
from weftnet.mesh.gossip.dns_wire import CHANNEL as NAMES
from weftnet.mesh.node import MeshNode
from weftnet.mesh.options import MeshOptions, Network
from weftnet.mesh.topology.peers import SHORT_IDS
from weftnet.options.declaration import declared
from weftnet.options.node import MembershipOptions, MeshSettings
from weftnet.state.store import StateStore

#: Longest time that the start waits for the first peers: enough to learn that the name is
#: taken, on a busy host too. A dial that times out takes longer, and the start continues.
FIRST_ATTEMPTS_S: Final = 4.0
_POLL_S: Final = 0.02
_STORE_AFTER_S: Final = 2.0
#: Time after the start in which a router may still have neighbours from the previous control.
PREVIOUS_CONTROL_S: Final = 10.0
#: Variable with the ciphers to offer, for tests and comparisons; unset: what this CPU does best.
CIPHERS_VARIABLE: Final = "WEFT_CIPHERS"

_UNSEALED: Final = NodeWarning(
    WarningCode.OLD_PROTOCOL,
    "--min-protocol-version 1: a router without the password can introduce itself under any name",
    "leave the option out unless a router older than Weave 1.2 has to be reached",
)

log = logging.getLogger(__name__)


class MeshSignals:
    """The signals that :class:`MeshService` emits."""

    def __init__(self) -> None:
        #: The mesh has begun to dial its peers.
        self.started = Signal[[]]()
        #: Peers, routes or targets have changed; with the peers that were removed.
        self.topology_changed = Signal[[tuple[PeerName, ...]]]()
        #: What a peer says about itself has changed, or the list of old routers.
        self.directory_changed = Signal[[]]()
        #: A peer accepted this node (False), or refused it since another has its name (True).
        self.duplicate_name = Signal[[bool]]()
        #: The connection to a neighbour has timed out.
        self.peer_timed_out = Signal[[PeerName]]()
        #: The router's desired state has changed.
        self.snapshot_changed = Signal[[Snapshot]]()
        #: The member list has changed.
        self.roster_changed = Signal[[]]()
        #: Any event of the mesh.
        self.mesh_event = Signal[[events.Event]]()
        #: A neighbour has sent an overlay control message for the router.
        self.overlay_message = Signal[[OverlayMessage]]()


class MeshService:
    """The membership of one node in the mesh, from start to stop.

    ``to_router`` is for direct paths; see :class:`~weftnet.control.direct_paths.PathOffers`.
    ``ciphers`` are offered to peers, and ``prefix``, the IPv6 prefix of containers, is announced.
    ``keys``: a member list follows before the start. ``esp``: see :class:`MeshLinks`.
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
        if settings.resume and settings.peers:
            raise ConfigError(
                "--resume: uses the peers of the previous run; give none, or leave --resume out"
            )
        if len(settings.nickname) > NICK_LEN_MAX:
            raise ConfigError(
                f"--nickname: it has {len(settings.nickname)} characters; give one of at most "
                f"{NICK_LEN_MAX}"
            )
        self._settings = settings
        self._store = store
        #: Warnings about what the user has chosen; shown for the whole run.
        self._fixed_warnings: tuple[NodeWarning, ...] = ()
        self._password_warnings = password.warnings
        if password.value and (settings.min_protocol_version or VERSION_SEALED) < VERSION_SEALED:
            self._fixed_warnings += (_UNSEALED,)
        budget = open_files.budget()
        conn_limit = min(settings.conn_limit or budget.peers, budget.peers)
        if conn_limit < settings.conn_limit:
            self._fixed_warnings += (_too_few_files(conn_limit),)
        self._recent = RecentWarnings()
        self._refused_name: str | None = None
        self._router_seen = False
        self._dirty = Trigger()
        self.signals = MeshSignals()
        self._peers_known = False
        offered = {Feature.CIPHERS: ciphers, Feature.KEY_RENEWAL: "true" if password.value else ""}
        offered[Feature.OVERLAP] = offered[Feature.UPDATES] = offered[Feature.ECHO] = "true"
        offered[Feature.STREAMS] = "" if settings.no_tcp_fallback else "true"
        chosen = {field: getattr(settings, field) for field in declared(MeshSettings)}
        chosen["conn_limit"] = conn_limit
        if settings.no_direct_paths:  # a thin mesh would relay most frames
            chosen["full_mesh_limit"] = 0
        options = MeshOptions(
            **chosen,
            name=name,
            nick=settings.nickname,
            uid=random.SystemRandom().randrange(1, 1 << 64),
            port=settings.port,
            password=password.value,
            old_password=password.old,
            version_min=settings.min_protocol_version,
            handshakes_max=budget.handshakes,
            dials_max=budget.dials,
            discovery=not settings.no_discovery,
            trusted_subnets=parse_subnets(settings.trusted_subnets),
            features=tuple((key, value) for key, value in offered.items() if value),
            # neighbours continue to use the short ID of the previous run
            short_id=zlib.crc32(name.octets) % SHORT_IDS,
            # a router that outlives this run must not take the next run's connections for ours
            first_conn=random.SystemRandom().randrange(1, 1 << 31) << 16,
        )
        self.node = MeshNode(options, host=_parse_host(settings.host), handler=self._handle)
        self.node.refuse_recursion(partial(is_recursive, settings.bridge))
        self.configured = ConfiguredPeers(self.node, settings, store, self._emit_topology)
        self.connect, self.forget = self.configured.connect, self.configured.forget
        self.own_addresses = OwnAddresses(self.node, settings.bridge)
        #: None with ``--host``, which is the source whatever the routes say.
        self._own_routes = None if self.node.host else OwnRoutes(self.node)
        self._established = Trigger()
        self._peer_views = PeerViews()
        self._silent = SilentNeighbours(settings.port)
        self.node.channel(NAMES, DnsRelay(self.node.peers, time.time))
        #: None if the node opens no direct paths.
        self.paths: DirectPathService | None = None
        if to_router is not None and options.discovery and not settings.no_direct_paths:
            self.paths = DirectPathService(self.node, ciphers, to_router)
        not_fast = "--no-fastdp" if settings.no_fastdp else ""
        self._links = MeshLinks(self.node, ciphers, not_fast, paths=bool(self.paths), esp=esp)
        self._fast_offer: FastOffer | None = None
        if not not_fast:
            sealed = bool(password.value) or keys
            self._fast_offer = FastOffer(self._links, settings.port, sealed=sealed)
            self._fast_offer.changed.connect(self._dirty.set)
        #: None if the node sends no frames over TCP.
        self.streams = None if settings.no_tcp_fallback else StreamService(self.node)
        if self.streams is not None:
            self.streams.planner.to_router.connect(self.signals.overlay_message.emit)
            self.streams.standby_changed.connect(self._set_standby)
        self.node.describe(prefix=str(prefix or ""))
        self.node.offer(Feature.IPV6)
        self.node.offer(Feature.PATHS, when=self.paths is not None)
        self.node.offer(Feature.DETOURS)
        self.node.offer(Feature.THIN, when=options.may_be_thin)

    # --- for the daemon --------------------------------------------------------------------------

    def snapshot(self) -> Snapshot:
        """Return the router's desired state."""
        return self._links.snapshot()

    def summary(self) -> str:
        """Return the numbers of peers and of connections."""
        return f"{len(self.node.peers)} peers, {self.node.connection_count} connections"

    def membership(self) -> Membership:
        """Return the state of the mesh for status and reports."""
        return membership(self.node, self._warnings(), self._peer_views)

    def _warnings(self) -> list[NodeWarning]:
        now = self.node.now()
        found = [*self._chosen_warnings(), *self._recent.current(now)]
        if (trouble := self._store.stall_reason()) is not None:
            found.append(NodeWarning(WarningCode.STATE_NOT_WRITABLE, trouble, "check the disk"))
        return [
            *found,
            *(() if self.streams is None else over_tcp(self.node, self.streams.planner.streaming)),
            *self._silent.warnings(now),
            *unreached(self.node),
            *old_routers(self.node),
            *old_password(self.node),
            *other_prefixes(self.node),
            *no_relay(self.node),
        ]

    def _chosen_warnings(self) -> list[NodeWarning]:
        """List the warnings about the options; in a locked network the password admits nobody."""
        node = self.node
        if not node.accepts_keyless:
            return list(self._fixed_warnings)
        return [*self._password_warnings, *self._fixed_warnings]

    async def run(self, *, task_status: TaskStatus[None] = anyio.TASK_STATUS_IGNORED) -> None:
        """Take part in the mesh until cancelled.

        The start is complete when the first attempts have ended, or after a timeout.

        Raises:
            ConfigError: the user's input is invalid; see the module.
        """
        for warning in self._chosen_warnings():
            log.warning(warning.line)
        peers, neighbours = await self.configured.choose(), self._store.neighbours()
        async with anyio.create_task_group() as tasks:
            await tasks.start(self.node.run)
            await self.own_addresses.update()
            tasks.start_soon(self.own_addresses.run)
            if self._own_routes is not None:
                tasks.start_soon(self._own_routes.run)
            tasks.start_soon(self._publish_changes)
            if self._fast_offer is not None:
                tasks.start_soon(self._fast_offer.run)
            if self.streams is not None:
                tasks.start_soon(self.streams.run)
            tasks.start_soon(self._forget_previous_control)
            self.node.restore_addresses(neighbours)
            self.node.add(peers)
            self._peers_known = True
            self._emit_topology()
            self.signals.started.emit()
            await self._check_name(peers)
            self._store.begin_run(self._settings.peers or ())
            self.configured.store()
            tasks.start_soon(self._store_neighbours)
            tasks.start_soon(self.configured.run)
            task_status.started()

    def change_password(self, password: Password) -> None:
        """Continue an encrypted mesh with other passwords."""
        assert password.value is not None
        self._password_warnings = password.warnings
        self.node.change_passwords(password.value, password.old)

    def set_roster(self, roster: Roster) -> None:
        """Enforce a new or changed member list, in the mesh and in the router."""
        self._links.roster_changed(roster.revoked)
        self.node.set_roster(roster)
        self._publish()
        self.signals.roster_changed.emit()

    def stopped(self) -> None:
        """Store that the shutdown was clean."""
        self._store.end_run()

    async def _store_neighbours(self) -> None:
        """Store the neighbours' addresses for a start at which none of the given peers is there."""
        stored = self._store.neighbours()
        while True:
            # many connections are established together
            await self._established.wait(debounce_s=_STORE_AFTER_S)
            addrs = self.node.cached_addresses()
            if addrs != stored:
                with suppress(ConfigError):  # a full disk is reported elsewhere
                    await anyio.to_thread.run_sync(self._store.set_neighbours, addrs)
                    stored = addrs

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
            while peers and self._refused_name is None:
                await anyio.sleep(_POLL_S)  # the core has to make the targets first
                if not self.node.has_pending_attempts():
                    break
        if self._refused_name is not None and peers:
            raise ConfigError(self._refused_name)

    # --- between mesh and router -----------------------------------------------------------------

    def _handle(self, event: events.Event) -> None:
        self._notify_services(event)
        match event:
            case events.ConnectionAdded():
                self.own_addresses.connected(event.source)
                if self._links.added(event):
                    log.debug("connection added", extra=_of(event.conn, event.peer, event.addr))
                self._dirty.set()
            case events.ConnectionGone():
                self._gone(event)
            case events.ConnectionEstablished():
                self._established.set()
                self.configured.established()
                self._recent.admitted(event.peer, self.node.neighbour_address(event.peer))
                log.info("connection established", extra=_of(event.conn, event.peer, event.addr))
                self.signals.duplicate_name.emit(False)
            case events.OverlayControl() | events.NeighbourSuspected():
                if (message := self._links.handle_neighbour_message(event)) is None:
                    self._dirty.set()
                else:
                    if self._dirty.is_set():
                        self._publish()  # the router must know the connection first
                    self.signals.overlay_message.emit(message)
            case events.OurselfDialled():
                self._emit_topology()  # there is one peer less to expect
            case events.RoutesChanged():
                self._routes_changed()
            case events.DirectoryChanged():
                self.signals.directory_changed.emit()
            case events.PeersGone(names):
                self._dirty.set()
                self._emit_topology(names)
            case events.NameCollision():
                self._collided(event)
            case events.DuplicateNameSeen():
                self._duplicate_name_seen(event)
            case _:
                self._handle_refusal(event)

    def _routes_changed(self) -> None:
        if self._links.routes_changed():
            self._dirty.set()
        self._emit_topology()

    def _notify_services(self, event: events.Event) -> None:
        self._silent.handle(event, self.node.now())
        self.signals.mesh_event.emit(event)
        for service in (self.paths, self.streams, self._own_routes, self._fast_offer):
            if service is not None:
                service.handle_mesh_event(event)

    def _handle_refusal(self, event: events.Event) -> None:
        match event:
            case events.SourceLimited(addr=addr):
                self._recent.limited(host_of(addr), self.node.now())
            case events.LimitReached(addr=addr, limit=limit):
                self._limit_reached(host_of(addr), limit)
            case events.PasswordMismatch(addr=addr):
                self._password_refused(host_of(addr))
            case events.KeyRefused(addr=addr, reason=reason):
                self._recent.key_refused(host_of(addr), reason, self.node.now())
            case _:
                pass

    def _gone(self, event: events.ConnectionGone) -> None:
        level = logging.DEBUG if event.closure.is_redundant else logging.INFO
        log.log(level, "connection gone", extra=kv(peer=event.peer, reason=event.closure.text))
        self._links.gone(event)
        if event.closure.reason is CloseReason.READ_TIMEOUT:
            self.signals.peer_timed_out.emit(event.peer)
        self._dirty.set()

    def _emit_topology(self, gone: tuple[PeerName, ...] = ()) -> None:
        # before the peers are added a count of them would be wrong
        if self._peers_known:
            self.signals.topology_changed.emit(gone)

    def _collided(self, event: events.NameCollision) -> None:
        who = format_peer(event.peer, event.nick)
        where = f"at {event.addr}" if event.addr else "in this network"
        text = f"another router {where} has the name of this one, {who}"
        remedy, own_remedy = "give one of them another --name", "give this host another name"
        if self.node.is_member:
            text = f"{text}, and its key, {CLONE_CAUSE}"
            remedy = own_remedy = CLONE_REMEDY
        if self.node.is_target(event.refused_by or event.addr):
            self._refused_name = f"--name: {text}; {own_remedy}"
        if event.refused_by:
            self.signals.duplicate_name.emit(True)
        warning = NodeWarning(WarningCode.NAME_COLLISION, text, remedy)
        refuser = event.refused_by and host_of(event.refused_by)
        self._recent.add_refusal(warning, None, refuser, self.node.now())
        log.error("name collision", extra=kv(peer=who, addr=event.addr or None))

    def _duplicate_name_seen(self, event: events.DuplicateNameSeen) -> None:
        hosts = sorted({host_of(addr) for addr in event.addrs})
        where = " and ".join(hosts)
        text = f"routers at {where} share the name {event.peer}"
        remedy = "give one another --name"
        if (roster := self.node.roster) is not None and roster.has_key(event.peer):
            text, remedy = f"{text}, and its key, {CLONE_CAUSE}", CLONE_REMEDY
        warning = NodeWarning(WarningCode.NAME_COLLISION, text, remedy)
        self._recent.add_refusal(warning, event.peer, host_of(event.addrs[1]), self.node.now())
        log.error("two other routers share a name", extra=kv(peer=event.peer, addrs=where))

    def _limit_reached(self, host: str, limit: int) -> None:
        if limit == self._settings.conn_limit:
            self._warn(
                WarningCode.CONNECTION_LIMIT,
                f"the limit of {limit} connections is reached: "
                f"{host} was redirected to other nodes",
                "raise --conn-limit",
            )
        elif not self._settings.conn_limit:  # any other has had its warning since the start
            self._recent.add(_too_few_files(limit), self.node.now())

    def _password_refused(self, host: str) -> None:
        if self._recent.refused(host, self.node.now()):
            extra = kv(addr=host, remedy=SAME_PASSWORD)
            log.warning("router refused: it has another password, or none", extra=extra)

    def _warn(self, code: WarningCode, text: str, remedy: str) -> None:
        self._recent.add(NodeWarning(code, text, remedy), self.node.now())

    def handle_router_message(self, message: RouterJoined | OverlayEvent) -> None:
        """Handle a message that came over the link to the router."""
        if isinstance(message, RouterJoined):
            if message.fresh and self._router_seen:
                self._links.router_restarted()
                if self.paths is not None:
                    self.paths.router_restarted()
            if not message.echoes:
                self._links.restore_silent()
            self._router_seen = True
            return
        event = message.event
        if isinstance(event, OverlayMessage) and self.streams is not None:
            self.streams.handle_router_message(event)
        if isinstance(event, OverlayMessage) and event.overlay == TCP:
            return
        if self.paths is not None:
            self.paths.handle_router_event(event)
        if isinstance(event, PathWanted | PathAddress):
            return
        if self._links.handle_router_message(event):
            self._dirty.set()

    def _set_standby(self, conns: frozenset[int]) -> None:
        self._links.set_standby(conns)
        self._dirty.set()

    async def _forget_previous_control(self) -> None:
        await anyio.sleep(PREVIOUS_CONTROL_S)
        self._links.young = False
        self._dirty.set()

    async def _publish_changes(self) -> None:
        while True:
            await self._dirty.wait()
            self._publish()

    def _publish(self) -> None:
        self._dirty.clear()
        self.signals.snapshot_changed.emit(self._links.take_snapshot())


def _too_few_files(connections: int) -> NodeWarning:
    text = f"{open_files.limit()} open files allow only {connections} connections to peers"
    return NodeWarning(WarningCode.OPEN_FILES_LOW, text, open_files.REMEDY)


def _of(conn: int, peer: PeerName, addr: str | None = None) -> dict[str, object]:
    return kv(conn=conn, peer=peer, addr=addr)


def _parse_host(text: str) -> str:
    """Parse ``--host``; return the address in its usual spelling, or "" for all.

    Raises:
        ConfigError: the text is no address.
    """
    try:
        return text and str(ipaddress.ip_address(text))
    except ValueError:
        raise ConfigError(f'--host: "{text}" is not an IPv4 or IPv6 address') from None


def parse_subnets(text: str) -> tuple[Network, ...]:
    """Parse the CIDRs of ``--trusted-subnets``, separated by commas.

    Raises:
        ConfigError: one of them is not a CIDR.
    """
    found: list[Network] = []
    for part in filter(None, (piece.strip() for piece in text.split(","))):
        try:
            if "/" not in part:
                raise ValueError
            found.append(ipaddress.ip_network(part, strict=False))
        except ValueError:
            raise ConfigError(
                f'--trusted-subnets: "{part}" is not a subnet; write CIDRs as "10.0.0.0/8"'
            ) from None
    return tuple(found)
