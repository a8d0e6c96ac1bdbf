"""Produces the warnings about the mesh: options, refused or unreachable peers, blocked UDP, IPv6.

A warning about an event is shown for :data:`WARNING_S` after the last such event. Other hosts cause
these events, so the number of warnings is limited. All peers that are rejected for their password
share one warning, so that many such peers cannot displace the other warnings.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Sequence
from typing import Final

import msgspec

from weftnet.base.ip import OR, Family, split_host_port
from weftnet.base.log import kv
from weftnet.base.names import PeerName, format_peer
from weftnet.base.text import list_some
from weftnet.contract.advice import check_host
from weftnet.contract.members import CLONE_CAUSE, CLONE_REMEDY
from weftnet.contract.warnings import NodeWarning, WarningCode
from weftnet.control.streams.planner import Link
from weftnet.linux import open_files
from weftnet.mesh import events
from weftnet.mesh.connection.close_reason import CloseReason, DialError
from weftnet.mesh.endpoints import host_of
from weftnet.mesh.interface import Mesh
from weftnet.options.node import MembershipOptions

#: Time for which a warning is shown after its last event.
WARNING_S: Final = 600.0
WARNINGS_MAX: Final = 16
REFUSED_MAX: Final = 8
SAME_PASSWORD: Final = "give all nodes the same password"


#: Maximum number of warnings of one kind. Each warning is about one peer or prefix.
_EACH_MAX: Final = 3
#: A connection that is not established within this time is assumed to have blocked UDP.
ESTABLISHED_WITHIN_S: Final = 5.0
#: Time for which the warning of blocked UDP stays after the connection has ended, so that it lasts
#: until the peer reconnects. A peer that stays down for longer has another problem than UDP.
_EXPIRY_S: Final = 30.0
#: Maximum number of peers that a legacy peer can handle, since it connects to all of them.
LEGACY_PEERS_MAX: Final = 200

_REFUSALS: Final = (
    CloseReason.PROTOCOL_ERROR,
    CloseReason.NOT_A_MEMBER,
    CloseReason.CLOSED_BY_PEER,
)

_PREFIX_OPTION: Final = "--ipalloc-range6"

log = logging.getLogger(__name__)


class MeshWarnings:
    """Collects the mesh's warnings. ``of_password`` are the warnings about the node's password."""

    def __init__(
        self, mesh: Mesh, settings: MembershipOptions, of_password: tuple[NodeWarning, ...]
    ) -> None:
        self._mesh = mesh
        self._conn_limit = settings.conn_limit
        self._has_peers_file = settings.static is not None
        self._of_password = of_password
        #: Warnings about what the user has chosen; shown for the whole run.
        self._fixed: tuple[NodeWarning, ...] = ()
        if (limit := mesh.options.conn_limit) < settings.conn_limit:
            self._fixed = (_too_few_files(limit),)
        self._recent = RecentWarnings()
        self._silent = SilentNeighbours(settings.port)
        #: The error that ends the start, once a dialled peer has shown that our name is taken.
        self.name_refusal: str | None = None

    def password_changed(self, warnings: tuple[NodeWarning, ...]) -> None:
        """Replace the warnings about the password."""
        self._of_password = warnings

    def of_options(self) -> list[NodeWarning]:
        """List the warnings about the options.

        A locked network admits hosts only by their keys, so it gets no warnings about the password.
        """
        return [*(self._of_password if self._mesh.accepts_keyless else ()), *self._fixed]

    def current(self, streaming: Sequence[Link]) -> list[NodeWarning]:
        """List all warnings. ``streaming`` are the links whose frames go over TCP."""
        mesh, now = self._mesh, self._mesh.now()
        return [
            *self.of_options(),
            *self._recent.current(now),
            *over_tcp(mesh, streaming),
            *self._silent.warnings(now),
            *unreached(mesh, has_peers_file=self._has_peers_file),
            *legacy_peers(mesh),
            *too_old(mesh),
            *old_password(mesh),
            *other_prefixes(mesh),
            *no_relay(mesh),
        ]

    def handle_mesh_event(self, event: events.Event) -> None:
        """Record connections, and the reasons for which connections are refused."""
        now = self._mesh.now()
        self._silent.handle(event, now)
        match event:
            case events.ConnectionEstablished(peer=peer):
                self._recent.admitted(peer, self._mesh.neighbour_address(peer))
            case events.NameCollision():
                self._collided(event)
            case events.DuplicateNameSeen():
                self._duplicate_name_seen(event)
            case events.SourceLimited(addr=addr):
                self._recent.limited(host_of(addr), now)
            case events.LimitReached(addr=addr, limit=limit):
                self._limit_reached(host_of(addr), limit)
            case events.PasswordMismatch(addr=addr):
                self._password_refused(host_of(addr))
            case events.KeyRefused():
                self._recent.key_refused(event, now)
            case _:
                pass

    def _collided(self, event: events.NameCollision) -> None:
        who = format_peer(event.peer, event.nick)
        where = f"at {event.addr}" if event.addr else "in this network"
        text = f"another router {where} has the name of this one, {who}"
        remedy, own_remedy = "give one of them another --name", "give this host another name"
        if self._mesh.is_member:
            text = f"{text}, and its key, {CLONE_CAUSE}"
            remedy = own_remedy = CLONE_REMEDY
        if self._mesh.is_target(event.refused_by or event.addr):
            self.name_refusal = f"--name: {text}; {own_remedy}"
        warning = NodeWarning(WarningCode.NAME_COLLISION, text, remedy)
        refuser = event.refused_by and host_of(event.refused_by)
        self._recent.add_refusal(warning, None, refuser, self._mesh.now())
        log.error("name collision", extra=kv(peer=who, addr=event.addr or None))

    def _duplicate_name_seen(self, event: events.DuplicateNameSeen) -> None:
        hosts = sorted({host_of(addr) for addr in event.addrs})
        where = " and ".join(hosts)
        text = f"routers at {where} share the name {event.peer}"
        remedy = "give one another --name"
        if (roster := self._mesh.roster) is not None and roster.has_key(event.peer):
            text, remedy = f"{text}, and its key, {CLONE_CAUSE}", CLONE_REMEDY
        warning = NodeWarning(WarningCode.NAME_COLLISION, text, remedy)
        self._recent.add_refusal(warning, event.peer, host_of(event.addrs[1]), self._mesh.now())
        log.error("two other routers share a name", extra=kv(peer=event.peer, addrs=where))

    def _limit_reached(self, host: str, limit: int) -> None:
        if limit == self._conn_limit:
            warning = NodeWarning(
                WarningCode.CONNECTION_LIMIT,
                f"the limit of {limit} connections is reached: "
                f"{host} was redirected to other nodes",
                "raise --conn-limit",
            )
            self._recent.add(warning, self._mesh.now())
        # If --conn-limit is set above this limit, the warning has been shown since the start.
        elif not self._conn_limit:
            self._recent.add(_too_few_files(limit), self._mesh.now())

    def _password_refused(self, host: str) -> None:
        if self._recent.refused(host, self._mesh.now()):
            extra = kv(addr=host, remedy=SAME_PASSWORD)
            log.warning("router refused: it has another password, or none", extra=extra)


def _too_few_files(connections: int) -> NodeWarning:
    text = f"{open_files.limit()} open files allow only {connections} connections to peers"
    return NodeWarning(WarningCode.OPEN_FILES_LOW, text, open_files.REMEDY)


class RecentWarnings:
    """The warnings about the events of the last :data:`WARNING_S` seconds."""

    def __init__(self) -> None:
        self._added: dict[NodeWarning, float] = {}
        self._refused: dict[str, float] = {}
        self._others_at: float | None = None
        self._limited: dict[str, float] = {}
        self._key_refusals: dict[str, tuple[NodeWarning, float]] = {}
        #: For each warning about a refused connection: the peer, if known, and the host's address.
        self._causes: dict[NodeWarning, tuple[PeerName | None, str]] = {}

    def add(self, warning: NodeWarning, now: float) -> None:
        """Start showing a warning, or restart its expiry time."""
        self._added = _fresh(self._added, now)
        if warning in self._added or len(self._added) < WARNINGS_MAX:
            self._added[warning] = now

    def add_refusal(
        self, warning: NodeWarning, peer: PeerName | None, host: str, now: float
    ) -> None:
        """Show a warning about a refused connection, until it expires or :meth:`admitted` runs."""
        self.add(warning, now)
        causes = self._causes | {warning: (peer, host)}
        self._causes = {each: cause for each, cause in causes.items() if each in self._added}

    def admitted(self, peer: PeerName, host: str) -> None:
        """Remove the warnings about earlier refusals of a peer that is now connected."""
        self._key_refusals.pop(host, None)
        self._refused.pop(host, None)
        for warning, cause in list(self._causes.items()):
            if host and cause in ((peer, host), (None, host)):
                del self._causes[warning]
                self._added.pop(warning, None)

    def refused(self, address: str, now: float) -> bool:
        """Record a peer that lacks our password. Return True if ``address`` is newly listed."""
        self._refused = _fresh(self._refused, now)
        is_new = address not in self._refused
        if is_new and len(self._refused) >= REFUSED_MAX:
            self._others_at = now
            return False
        self._refused[address] = now
        return is_new

    def key_refused(self, event: events.KeyRefused, now: float) -> None:
        """Record a connection that failed because of a host key. Only the last few are kept."""
        address = host_of(event.addr)
        first = "stop the node on that host, or run 'weft status' there to see how it can join"
        if event.by_peer:
            first = "check with 'weft members' on both hosts that they list each other"
        remedy = f"{first}; this warning ends {WARNING_S / 60:.0f} minutes after the last attempt"
        text, about = f"no connection with {address}: {event.reason}", (event.revoked or address,)
        warning = NodeWarning(WarningCode.KEY_REFUSED, text, remedy, address, about=about)
        others = [each for each in self._key_refusals.items() if each[0] != address]
        self._key_refusals = dict([*others, (address, (warning, now))][-_EACH_MAX:])

    def limited(self, address: str, now: float) -> None:
        """Record an address that has opened too many connections. Only the last one is kept."""
        self._limited = {address: now}

    def current(self, now: float) -> list[NodeWarning]:
        """Return the warnings that have not expired."""
        found = list(_fresh(self._added, now))
        if refused := sorted(_fresh(self._refused, now)):
            others = self._others_at is not None and now - self._others_at < WARNING_S
            where = ", ".join(refused) + (" and others" if others else "")
            text = f"refused for another password, or for none: {where}"
            found.append(
                NodeWarning(
                    WarningCode.PASSWORD_MISMATCH, text, SAME_PASSWORD, about=tuple(refused)
                )
            )
        found += (each for each, at in self._key_refusals.values() if now - at < WARNING_S)
        found += (
            NodeWarning(
                WarningCode.MESH_CLIENT_LIMITED,
                f"{address} opened too many connections to the mesh port, so some were closed",
                "if it is no node of yours, close the port to it",
                address,
                about=(address,),
            )
            for address in _fresh(self._limited, now)
        )
        return found


def _fresh[Key](times: dict[Key, float], now: float) -> dict[Key, float]:
    return {key: at for key, at in times.items() if now - at < WARNING_S}


class _Silent(msgspec.Struct):
    """A neighbour whose datagrams do not get through, as far as is known."""

    peer: str
    host: str
    port: int
    since: float
    gone_at: float | None = None


class SilentNeighbours:
    """Tracks the neighbours that connect over TCP again and again, but never get UDP through."""

    def __init__(self, port: int) -> None:
        self._port = port
        self._silent: dict[PeerName, _Silent] = {}

    def handle(self, event: events.Event, now: float) -> None:
        """Record the beginning, the success or the end of a connection."""
        match event:
            case events.ConnectionAdded(peer=peer, nick=nick, addr=addr, outbound=outbound):
                host, port = split_host_port(addr)
                since = self._silent[peer].since if peer in self._silent else now
                self._silent[peer] = _Silent(
                    format_peer(peer, nick), host, int(port) if outbound else self._port, since
                )
            case events.ConnectionEstablished(peer=peer):
                self._silent.pop(peer, None)
            case events.ConnectionGone(peer=peer, closure=closure) if peer in self._silent:
                silent = self._silent[peer]
                silent.gone_at = now
                # If the connection was soon refused, for its IPAM ring or its key, it had no time
                # to exchange datagrams. Such an end says nothing about UDP.
                if now < silent.since + ESTABLISHED_WITHIN_S and closure.reason in _REFUSALS:
                    del self._silent[peer]

    def warnings(self, now: float) -> Iterator[NodeWarning]:
        """Yield warnings that name the ports to open."""
        for peer, each in list(self._silent.items()):
            if each.gone_at is not None and now > each.gone_at + _EXPIRY_S:
                del self._silent[peer]
        silent = [one for one in self._silent.items() if now > one[1].since + ESTABLISHED_WITHIN_S]
        for peer, each in silent[:_EACH_MAX]:
            yield NodeWarning(
                WarningCode.UDP_BLOCKED,
                f"datagrams do not get through to {each.peer} at {each.host}",
                f"open UDP port {each.port} between the hosts, as for TCP",
                each.host,
                about=(str(peer),),
            )
        if len(silent) > _EACH_MAX:
            yield NodeWarning(
                WarningCode.UDP_BLOCKED,
                f"datagrams do not get through to {len(silent) - _EACH_MAX} more neighbours",
                "see 'weft status connections'",
                about=tuple(str(peer) for peer, _ in silent[_EACH_MAX:]),
            )


def over_tcp(mesh: Mesh, links: Sequence[Link]) -> Iterator[NodeWarning]:
    """Yield warnings about the neighbours whose frames go over TCP, with the ports to open."""
    links = [link for link in links if link.peer in mesh.peers.ourself.neighbours_established]
    for link in links[:_EACH_MAX]:
        host, port = split_host_port(link.addr)
        yield NodeWarning(
            WarningCode.UDP_BLOCKED,
            f"datagrams do not get through to {mesh.peers.get(link.peer)} at {host}, "
            "so frames go over TCP, which is slower",
            f"open UDP port {port if link.outbound else mesh.options.port} between the hosts",
            host,
            about=(str(link.peer),),
        )
    if len(links) > _EACH_MAX:
        yield NodeWarning(
            WarningCode.UDP_BLOCKED,
            f"frames go over TCP to {len(links) - _EACH_MAX} more neighbours",
            "see 'weft status connections'",
            about=tuple(str(link.peer) for link in links[_EACH_MAX:]),
        )


def unreached(mesh: Mesh, *, has_peers_file: bool) -> Iterator[NodeWarning]:
    """Yield warnings about configured peers that never responded, or have long been unreachable."""
    found = mesh.unreachable_peers()
    for peer in found[:_EACH_MAX]:
        what = "is unreachable" if peer.was_reached else "has not responded since this node started"
        port = split_host_port(peer.text)[1] or mesh.options.port
        first = check_host(port, has_refused=peer.last_error is DialError.REFUSED)
        if peer.last_error is DialError.NO_ADDRESS:
            first = "check that its name resolves on this host"
        remedy = (
            f"{first}; only if no node will run there again, run 'weft forget {peer.text}', which "
            "ends the dialling"
        )
        if has_peers_file:
            remedy = f"{first}; if that node runs, compare the peers files of both hosts"
        yield NodeWarning(
            WarningCode.PEER_UNREACHABLE,
            f"peer {peer.text} {what} ({peer.last_error})",
            remedy,
            peer.text,
            about=(peer.text.partition(OR)[0],),
        )
    if len(found) > _EACH_MAX:
        yield NodeWarning(
            WarningCode.PEER_UNREACHABLE,
            f"{len(found) - _EACH_MAX} more peers are unreachable",
            "see 'weft status connections'",
            about=tuple(each.text.partition(OR)[0] for each in found[_EACH_MAX:]),
        )


def legacy_peers(mesh: Mesh) -> Iterator[NodeWarning]:
    """Yield a warning if the network is too large for the legacy peers in it."""
    if len(mesh.peers) <= LEGACY_PEERS_MAX:
        return
    if names := [str(peer) for peer in map(mesh.peers.get, mesh.legacy_peers()) if peer]:
        yield NodeWarning(
            WarningCode.OLD_ROUTERS,
            f"the network has {len(mesh.peers)} peers, but Weave Net can handle only "
            f"{LEGACY_PEERS_MAX}; these peers run it: {list_some(sorted(names))}",
            "migrate those hosts to Weftnet",
        )


def too_old(mesh: Mesh) -> Iterator[NodeWarning]:
    """Yield a warning about the peers whose record names no release.

    Their connections stay, because the handshake does not show the release.
    """
    if names := sorted(name for name, info in mesh.peer_infos().items() if not info.release):
        who = list_some([str(mesh.peers.get(name) or name) for name in names])
        yield NodeWarning(
            WarningCode.RELEASE_TOO_OLD,
            "these nodes run a release before 0.6.0, so network policy, isolation and revocations "
            f"may not hold there: {who}",
            "upgrade those hosts to 0.6.0 first",
            about=tuple(map(str, names)),
        )


def old_password(mesh: Mesh) -> Iterator[NodeWarning]:
    """Yield a warning that reports the progress of a password rotation."""
    if mesh.options.old_password is None:
        return
    behind = [
        format_peer(each.peer, each.nick) for each in mesh.connections() if each.has_old_password
    ]
    if behind:
        text = f"these neighbours have only the old password: {list_some(sorted(behind))}"
        yield NodeWarning(WarningCode.OLD_PASSWORD, text, "give them the new one")
    else:
        yield NodeWarning(
            WarningCode.OLD_PASSWORD,
            "the old password is still accepted",
            "when all nodes have the new one, run 'weft set --unset old-password-file'",
        )


def other_prefixes(mesh: Mesh) -> Iterator[NodeWarning]:
    """Yield a warning for each IPv6 prefix of peers that differs from ours, most common first."""
    if (own := mesh.own_info()) is None:
        return
    by_prefix: dict[str, list[PeerName]] = {}
    infos = mesh.peer_infos()
    for name in sorted(name for name, info in infos.items() if info.prefix != own.prefix):
        by_prefix.setdefault(infos[name].prefix, []).append(name)
    for prefix, names in sorted(by_prefix.items(), key=lambda each: -len(each[1]))[:_EACH_MAX]:
        nicks = (getattr(mesh.peers.get(name), "nick", "") for name in names)
        who = list_some(list(map(format_peer, names, nicks, strict=False)))
        who += " has" if len(names) == 1 else " have"
        if not prefix:
            code = WarningCode.IPV6_PREFIX_MISSING
            text = f"{who} no IPv6 prefix yet, so containers there get no IPv6 address"
            remedy = f"add {_PREFIX_OPTION} {own.prefix} on every node"
        elif not own.prefix:
            code = WarningCode.IPV6_PREFIX_MISSING
            text = f"{who} the IPv6 prefix {prefix}, and this host has none yet"
            remedy = f"add {_PREFIX_OPTION} {prefix} on every node"
        else:
            code = WarningCode.IPV6_PREFIX_MISMATCH
            text = f"{who} the IPv6 prefix {prefix}, but this host has {own.prefix}"
            remedy = f"give every node the same {_PREFIX_OPTION}"
        yield NodeWarning(code, text, remedy, prefix, about=tuple(map(str, names)))


def no_relay(mesh: Mesh) -> Iterator[NodeWarning]:
    """Yield a warning if this host lacks IPv4, peers need it, and no peer has both families."""
    own = mesh.own_info()
    if own is None or own.families != {Family.IPV6}:
        return
    hosts = list(dict.fromkeys(map(host_of, mesh.needing_other_family())))
    if hosts and not any(info.families == set(Family) for info in mesh.peer_infos().values()):
        yield NodeWarning(
            WarningCode.NO_IPV4_RELAY,
            f"this host has only IPv6, and no host with both families relays to {list_some(hosts)}",
            "run 'weft connect' with the IPv6 address of a Weftnet host that has IPv4, too",
        )
