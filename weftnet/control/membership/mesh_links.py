"""Tracks the mesh connections that datagrams may use, and builds the router's desired state.

The mesh reports connections, their session keys, and neighbours' acknowledgements of our datagrams.
The router reports what it has received from neighbours, and whether its heartbeats were
acknowledged. This module turns both inputs into the router's desired state
(:meth:`MeshLinks.snapshot`) and into commands to the mesh.

When the router restarts, two kinds of connections are closed and made again. One is a connection
with a key, because the new router does not know which sequence numbers were used with that key. The
other is a connection whose first heartbeats were not yet acknowledged in both directions. A
neighbour acknowledges only one heartbeat, so the new router might wait forever. All other
connections continue.

The snapshot says which connections were aborted, and whether control has only just started. In both
cases the router keeps using the connections that it has (:mod:`weftnet.router.retention`).

Sans-IO. Ref: docs/protocol/sleeve.md#special-frames, docs/protocol/sleeve.md#life-of-a-connection,
docs/protocol/sleeve.md#choice-of-the-overlay.
"""

from __future__ import annotations

from collections.abc import Container, Iterable
from dataclasses import dataclass, field
from typing import NamedTuple

from weftnet.base.errors import RemoteProtocolError
from weftnet.base.names import PeerName
from weftnet.contract.features import Feature
from weftnet.contract.ipc import (
    BroadcastRoute,
    ConnectionSpec,
    OverlayEstablished,
    OverlayFailed,
    OverlayMessage,
    PathGrant,
    PeerSpec,
    PerPacketReasons,
    RemoteAddress,
    Snapshot,
    UnicastRoute,
)
from weftnet.contract.overlays import (
    ECHO,
    FAST,
    FAST_ACK,
    FAST_OFFER,
    FAST_SILENCE,
    HEARTBEAT_ACK,
    SLEEVE,
    SUSPECT,
    WEAVE_NET_MTU,
    LinkState,
)
from weftnet.control.paths.keeper import make_grant
from weftnet.crypto.ciphers import Cipher, choose, datagram_key
from weftnet.crypto.renewal import filler_key
from weftnet.mesh import events
from weftnet.mesh.endpoints import split_addr
from weftnet.mesh.interface import Mesh
from weftnet.mesh.topology.peer import Peer

OverlayUpdate = OverlayMessage | OverlayEstablished | OverlayFailed | RemoteAddress


@dataclass(slots=True)
class Link:
    """The datagram state of one mesh connection.

    Most fields are explained at :class:`~weftnet.contract.ipc.ConnectionSpec`. ``key`` is empty if
    the datagrams are unencrypted.
    """

    conn: int
    peer: PeerName
    nick: str
    outbound: bool
    uid: int
    addr: str = ""
    port: int = 0
    cipher: Cipher = Cipher.NONE
    key: bytes = field(default=b"", repr=False)
    established: bool = False
    acked: bool = False
    heard_us: bool = False
    source: str = ""
    fast: bool = False
    fast_heard_us: bool = False
    fast_offer: bytes = b""
    bridge_loses: bool = False
    bridge_mtu: int = 0
    overlaps: bool = False
    trusted: tuple[str, ...] = ()
    renews_keys: bool = False
    is_key_renewed: bool = False
    echoes: bool = False
    state: LinkState = LinkState.UNKNOWN
    streams: bool = False
    standby: bool = False
    remote: str = ""
    #: The connection could use the fast datapath, but this node did not offer it in the handshake.
    is_withheld: bool = False
    #: The reason why this node did not offer the fast datapath.
    not_offered: str = ""
    grant: PathGrant | None = None

    @property
    def survives_router(self) -> bool:
        """True if a restarted router may continue with the connection."""
        return not self.key and self.established and self.acked

    def connection(self) -> ConnectionSpec:
        """Return the connection as it is sent to the router."""
        return ConnectionSpec(
            peer=self.peer.octets,
            addr=self.addr,
            port=self.port,
            uid=self.uid,
            outbound=self.outbound,
            conn=self.conn,
            established=self.established,
            acked=self.acked,
            heard_us=self.heard_us,
            source=self.source,
            fast=self.fast,
            fast_heard_us=self.fast_heard_us,
            fast_offer=self.fast_offer,
            bridge_loses=self.bridge_loses,
            bridge_mtu=self.bridge_mtu,
            overlaps=self.overlaps,
            trusted=self.trusted,
            cipher=self.cipher.label,
            key=self.key,
            renews_keys=self.renews_keys,
            echoes=self.echoes,
            streams=self.streams,
            standby=self.standby,
            remote=self.remote,
            not_offered=self.not_offered,
            grant=self.grant,
        )


class _Topology(NamedTuple):
    """The cached parts of a snapshot that grow with the mesh. ``made_of`` is the cache key."""

    made_of: tuple[int, frozenset[PeerName]]
    peers: tuple[PeerSpec, ...]
    unicast: tuple[UnicastRoute, ...]
    broadcast: tuple[BroadcastRoute, ...]


class MeshLinks:
    """Holds the datagram state of all connections, by connection number.

    ``offer`` lists the ciphers that this node offers. ``fast_path_off_reason`` and ``paths`` are
    copied into each :class:`~weftnet.contract.ipc.Snapshot`. ``esp`` is true if the user has set
    the ciphers. A connection that agrees on the cipher secretbox may then use the fast datapath
    with ESP to any neighbour. Otherwise it does so only if the neighbour runs Weave Net.
    """

    def __init__(
        self,
        mesh: Mesh,
        offer: str,
        fast_path_off_reason: str = "",
        *,
        paths: bool = False,
        esp: bool = False,
    ) -> None:
        self._esp = esp
        self._paths = paths
        self._mesh = mesh
        self._revoked: frozenset[bytes] = frozenset()
        self._fast_path_off_reason = fast_path_off_reason
        self._offer = offer
        #: Why the kernel lacks VXLAN, and why it lacks IPsec. None if the kernel was not checked.
        self._kernel_lacks: tuple[str, str] | None = None
        self._links: dict[int, Link] = {}
        #: Neighbours whose connection was aborted since the last snapshot.
        self._aborted: set[PeerName] = set()
        #: True while the router may still use the state from the previous control process.
        self.young = True
        self.underlay_mtu = 0
        self.per_packet: PerPacketReasons | None = None
        self._unicast: dict[PeerName, PeerName] = {}
        self._broadcast: dict[PeerName, frozenset[PeerName]] = {}
        self._last_resorts: set[PeerName] = set()
        self._parents: dict[PeerName, PeerName] = {}
        self._kept: _Topology | None = None
        self._taken: _Topology | None = None
        #: The peers sorted by name, with the value of the change counter ``Peers.identities`` for
        #: which the list was built.
        self._listed: tuple[int, dict[PeerName, PeerSpec]] = (-1, {})
        # Copy the routes now, so that a report shows our own broadcast route, which is still empty.
        self.routes_changed()

    # --- from the mesh ---------------------------------------------------------------------------

    def added(self, event: events.ConnectionAdded) -> bool:
        """Add a connection. If the sleeve cannot use it, close it and return False."""
        try:
            link = self._make(event)
        except RemoteProtocolError as err:
            self._mesh.overlay_failed(event.conn, str(err))
            return False
        self._links[event.conn] = link
        link.grant = self._grant(link)
        self._review_offer(link)  # The handshake may have begun before the last kernel check.
        return True

    def passwords_changed(self) -> None:
        """Make each connection's :class:`PathGrant` again after a change of the passwords.

        A connection may outlive the password with which it began. The new grant uses the newest
        password that the connection's peer has proved.
        """
        for link in self._links.values():
            link.grant = self._grant(link)

    def _grant(self, link: Link) -> PathGrant | None:
        if (credentials := self._mesh.credentials(link.conn)) is None:
            return None
        (password, peer_key), roster = credentials, self._mesh.roster
        secret = roster.key.public if peer_key and roster is not None else password
        return make_grant(self._mesh.options.name, secret, peer_key=peer_key)

    def responds(self, conn: int) -> bool:
        """Return whether the neighbour of a connection answers echo requests."""
        link = self._links.get(conn)
        return link is not None and link.state in (LinkState.ALIVE, LinkState.HELD)

    def offer_fast(self, no_vxlan: str, no_ipsec: str) -> None:
        """Offer the fast datapath, unless ``no_vxlan`` or ``no_ipsec`` gives a reason against it.

        Overlays are agreed in the handshake. A connection whose handshake lacked the offer is
        therefore closed and made again.
        """
        self._kernel_lacks = no_vxlan, no_ipsec
        if not no_vxlan:
            self._mesh.prefer_overlay(FAST, encrypted_too=not no_ipsec)
        for link in list(self._links.values()):
            self._review_offer(link)

    @property
    def lacks_esp(self) -> bool:
        """Whether any encrypted connection was made without our offer of the fast datapath."""
        return any(link.is_withheld and link.key for link in self._links.values())

    def _review_offer(self, link: Link) -> None:
        if not link.is_withheld or self._kernel_lacks is None:
            return
        no_vxlan, no_ipsec = self._kernel_lacks
        if no_vxlan:
            link.not_offered = no_vxlan
        elif link.key and no_ipsec:
            link.not_offered = f"it is encrypted, and {no_ipsec}"
        else:
            self._mesh.overlay_failed(link.conn, "the fast path has become available")

    def gone(self, event: events.ConnectionGone) -> None:
        """Remove a connection that has ended."""
        self._links.pop(event.conn, None)
        if event.closure.policy.aborted:
            self._aborted.add(event.peer)

    def roster_changed(self, revoked: Iterable[PeerName]) -> None:
        """Set the peers whose frames the router must drop."""
        self._revoked = frozenset(name.octets for name in revoked)

    def routes_changed(self) -> bool:
        """Copy the mesh's routes, which apply until the next call.

        Return whether the peers or routes may differ from those of the last :meth:`take_snapshot`.
        """
        before = (self._unicast, self._broadcast, self._parents, self._last_resorts)
        routes = self._mesh.routes
        self._unicast, self._broadcast = routes.frame_routes(), routes.frame_broadcasts()
        self._parents = routes.frame_parents()
        self._add_last_resorts()
        if before != (self._unicast, self._broadcast, self._parents, self._last_resorts):
            self._kept = None
        # Build the topology now, so that the time for it counts towards the pause that the mesh
        # makes after it has computed new routes.
        return self._topology() is not self._taken

    def _add_last_resorts(self) -> None:
        """Route peers that have no other route over neighbours that do not answer echoes.

        Such a *silent* neighbour may only have paused, or may still receive our frames.
        """
        self._last_resorts = set()
        peers, routed = self._mesh.peers, self._unicast
        ourself = peers.ourself
        unrouted = ourself.neighbours.difference(routed)
        links = self._links.values() if unrouted else ()
        silent = {each.peer for each in links if each.state.is_given_up} & unrouted
        if not silent:
            return
        # Flood to a silent neighbour only if it has no connection to a *distant* peer, one that we
        # reach through other relays. When the neighbour wakes up, it would forward our floods to
        # such a peer, which has already received them.
        distant = routed.keys() - ourself.neighbours - {ourself.name}
        ends = filter(None, map(peers.get, silent))
        self._broadcast[ourself.name] |= {end.name for end in ends if not end.neighbours & distant}
        for name in peers.names().difference(routed):
            if (hop := self._mesh.routes.gossip_hop(name)) is not None and hop in silent:
                routed[name] = hop
                self._last_resorts.add(name)

    def set_standby(self, conns: Container[int]) -> None:
        """Mark the connections that wait for UDP without a time-out, and unmark all others."""
        for link in self._links.values():
            link.standby = link.conn in conns

    def handle_neighbour_message(
        self, event: events.OverlayControl | events.NeighbourSuspected
    ) -> OverlayMessage | None:
        """Handle a neighbour's message; return it if it has to be forwarded to the router.

        A heartbeat acknowledgement becomes part of the state instead: the router may be down or
        busy, and the neighbour sends it only once.
        """
        if isinstance(event, events.NeighbourSuspected):
            return OverlayMessage(event.peer.octets, event.conn, SUSPECT, overlay=ECHO)
        link = self._links.get(event.conn)
        if link is not None and event.overlay == FAST and event.kind in (FAST_ACK, FAST_SILENCE):
            link.fast_heard_us = event.kind == FAST_ACK
        if link is not None and event.overlay == FAST and event.kind == FAST_OFFER:
            link.fast_offer = event.data
            # Use the fast datapath with ESP if the neighbour has sent an IPsec offer, as it does if
            # its user has set the ciphers. Otherwise it would wait in vain for our offer.
            link.fast |= link.cipher is Cipher.SECRETBOX
        if event.overlay != SLEEVE or link is None:
            return None
        if event.kind == HEARTBEAT_ACK:
            link.heard_us = True
            return None
        return OverlayMessage(event.peer.octets, event.conn, event.kind, event.data)

    def _make(self, event: events.ConnectionAdded) -> Link:
        host, port = split_addr(event.addr) or ("", 0)
        link = Link(event.conn, event.peer, event.nick, event.outbound, event.uid)
        theirs = dict(event.features).get(Feature.CIPHERS)
        link.echoes = link.overlaps = theirs is not None
        link.bridge_loses = theirs is None
        link.source, link.remote = event.source, host
        link.streams = all(
            Feature.STREAMS in dict(end.features) for end in (event, self._mesh.options)
        )
        if link.bridge_loses and FAST in event.offered:
            link.bridge_mtu = WEAVE_NET_MTU  # Assumed until a VXLAN heartbeat shows the real MTU.
        if event.key is None and event.encrypted:
            link.trusted = tuple(map(str, self._mesh.options.trusted_subnets))
        if event.outbound:
            # Datagrams go to the port that we dialled for TCP. If the peer has dialled us instead,
            # its address stays unknown until it sends the first datagram.
            link.addr, link.port = host, port
        if event.key is not None:
            offers = (self._offer, theirs) if event.outbound else (theirs, self._offer)
            link.cipher = choose(*offers)
            link.key = datagram_key(link.cipher, event.key, event.transcript)
            link.renews_keys = event.renews_keys
        # With secretbox, begin ESP only for Weave Net, or if the user has set the ciphers. A
        # Weftnet node that offers only secretbox has a CPU without AES instructions, on which ESP
        # (AES-GCM) would be slow.
        begins_esp = link.cipher is Cipher.SECRETBOX and (link.bridge_loses or self._esp)
        if link.cipher is Cipher.NONE or begins_esp:
            link.fast, link.is_withheld = FAST in event.overlays, FAST not in event.ours
        return link

    # --- from the router -------------------------------------------------------------------------

    def handle_router_message(self, update: OverlayUpdate) -> bool:
        """Handle a message of the router; return True if the state has to be published again."""
        link = self._links.get(update.conn)
        if link is None:
            return False  # The connection closed while the message was in flight.
        match update:
            case OverlayMessage(kind=kind) if update.overlay == ECHO:
                self._set_state(
                    link, next((each for each in LinkState if each == kind), link.state)
                )
                changed = False  # The mesh will report new routes.
            case OverlayMessage(kind=kind, data=data, overlay=overlay):
                self._mesh.send_overlay_control(link.conn, overlay, kind, data)
                changed = (overlay, kind) == (SLEEVE, HEARTBEAT_ACK) and not link.acked
                link.acked = link.acked or changed
            case OverlayEstablished():
                self._mesh.overlay_established(link.conn)
                changed = not link.established
                link.established = True
                if update.key_renewed and link.key and not link.is_key_renewed:
                    link.key, link.is_key_renewed, changed = filler_key(), True, True
            case OverlayFailed(reason=reason):
                self._mesh.overlay_failed(link.conn, reason)
                changed = False  # The mesh will report that the connection is gone.
            case RemoteAddress(addr=addr, port=port):
                changed = (link.addr, link.port) != (addr, port)
                link.addr, link.port = addr, port
        return changed

    def _set_state(self, link: Link, state: LinkState) -> None:
        before, link.state = link.state, state
        if state is not before and (state.is_given_up or before.is_given_up):
            held_down = state is LinkState.HELD
            self._mesh.overlay_silent(link.conn, silent=state.is_given_up, held_down=held_down)

    def router_restarted(self) -> None:
        """Close the connections that a restarted router cannot continue with."""
        for link in list(self._links.values()):
            if not link.survives_router:
                self._mesh.overlay_failed(link.conn, "the router was restarted")

    # --- the router's desired state --------------------------------------------------------------

    def take_snapshot(self) -> Snapshot:
        """Return the :meth:`snapshot` to send, and then clear the list of aborted connections."""
        taken = self.snapshot()
        self._taken = self._kept
        self._aborted.clear()
        return taken

    def snapshot(self) -> Snapshot:
        """Return the current peers and connections, and the routes whose connections exist."""
        mesh = self._mesh
        topology = self._topology()
        links = [link for link in self._links.values() if link.peer in mesh.peers]
        return Snapshot(
            seq=1,
            name=mesh.options.name.octets,
            nick=mesh.options.nick,
            is_encrypted=mesh.may_encrypt,
            peers=topology.peers,
            connections=tuple(
                link.connection() for link in sorted(links, key=lambda link: link.peer.octets)
            ),
            unicast=topology.unicast,
            broadcast=topology.broadcast,
            cut=_octets(self._aborted),
            young=self.young,
            drains=True,
            allows_unencrypted=not mesh.must_encrypt or bool(mesh.options.trusted_subnets),
            fast_path_off_reason=self._fast_path_off_reason,
            paths=self._paths,
            trusted=tuple(map(str, mesh.options.trusted_subnets)),
            revoked=self._revoked,
            mixed=mesh.may_encrypt and not mesh.must_encrypt,
            underlay_mtu=self.underlay_mtu,
            per_packet=self.per_packet,
        )

    def _topology(self) -> _Topology:
        """Return peers and routes, cached until the peers, routes or neighbours change."""
        peers, ourself = self._mesh.peers, self._mesh.options.name
        near = frozenset(link.peer for link in self._links.values() if link.peer in peers)
        made_of = (peers.identities, near)
        if self._kept is not None and self._kept.made_of == made_of:
            return self._kept
        known = self._listed_peers()
        hops = {via: _octets(via & near) for via in set(self._broadcast.values())}
        unicast: list[UnicastRoute] = []
        broadcast: list[BroadcastRoute] = []
        for name in known:
            if (hop := self._unicast.get(name)) is not None and hop in near and name != ourself:
                unicast.append(UnicastRoute(name.octets, hop.octets, name in self._last_resorts))
            if (via := self._broadcast.get(name)) is not None:
                parent = self._parents.get(name)
                broadcast.append(
                    BroadcastRoute(name.octets, hops[via], b"" if parent is None else parent.octets)
                )
        self._kept = _Topology(made_of, tuple(known.values()), tuple(unicast), tuple(broadcast))
        return self._kept

    def _listed_peers(self) -> dict[PeerName, PeerSpec]:
        peers = self._mesh.peers
        if self._listed[0] != peers.identities:
            listed = {
                peer.name: PeerSpec(peer.name.octets, peer.nick, self._short_id(peer))
                for peer in sorted(peers, key=lambda peer: peer.name.octets)
            }
            self._listed = peers.identities, listed
        return self._listed[1]

    def _short_id(self, peer: Peer) -> int:
        """Return the short ID that a peer owns; -1 if it has none, or another peer owns it."""
        owner = None if peer.short_id is None else self._mesh.peers.short_ids.owner(peer.short_id)
        return peer.short_id if peer.short_id is not None and owner == peer.name else -1


def _octets(names: Iterable[PeerName]) -> tuple[bytes, ...]:
    return tuple(sorted(name.octets for name in names))
