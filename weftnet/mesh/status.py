"""Records of connections and targets for status and reports.

Connected and suspended targets are left out: the former show as connections, the latter must not be
dialled now. Source of truth: docs/protocol/mesh.md#dialling.
"""

from __future__ import annotations

import msgspec

from weftnet.base.names import PeerName
from weftnet.mesh.connection.close_reason import CloseReason
from weftnet.mesh.connection.connection import ConnectionState
from weftnet.mesh.core import MeshCore
from weftnet.mesh.target import TargetState


class ConnectionStatus(msgspec.Struct, frozen=True):
    """One of our connections.

    ``sealed``: datagrams are encrypted; None without a password. ``overlays`` are those that both
    ends have, ``offered`` all that the other end has. ``features`` are the keys of the other end's
    introduction that Weave Net does not have. ``key_age_s`` is that of the TCP stream's key.
    """

    conn: int
    addr: str
    outbound: bool
    state: str
    peer: PeerName
    nick: str
    overlays: tuple[str, ...]
    features: frozenset[str]
    offered: tuple[str, ...]
    sealed: bool | None
    age_s: float
    has_old_password: bool
    key_age_s: float | None = None
    renews_keys: bool = False


class TargetStatus(msgspec.Struct, frozen=True):
    """A target without a connection: ``connecting``, ``retrying``, ``failed`` or ``waiting``.

    ``retry_in_s`` is None while an attempt is in progress, and if there will be none.
    """

    addr: str
    state: str
    last_error: str | None
    retry_in_s: float | None


class UnreachablePeer(msgspec.Struct, frozen=True):
    """A configured peer without a connection; ``was_reached``: it had one in this run."""

    text: str
    was_reached: bool
    last_error: str


def connection_statuses(core: MeshCore, now: float) -> list[ConnectionStatus]:
    """List the connections that were added, ordered by address."""
    found = [
        ConnectionStatus(
            connection.ident,
            connection.addr,
            connection.outbound,
            "established" if connection.state is ConnectionState.ESTABLISHED else "pending",
            connection.peer.name,
            connection.peer.nick,
            connection.overlays,
            frozenset(connection.features.extra if connection.features else ()),
            (connection.features.overlays if connection.features else None) or (),
            None if core.options.password is None else not connection.trusted,
            now - connection.opened_at,
            connection.has_old_password,
            None if connection.renewal is None else now - connection.renewal.current.made_at,
            connection.renews_keys,
        )
        for connection in core.local
        if connection.peer is not None
    ]
    return sorted(found, key=lambda status: status.addr)


def target_statuses(core: MeshCore, now: float) -> list[TargetStatus]:
    """List the targets that are dialled or wait for it, ordered by address.

    Lost neighbours, which may have been removed, are listed only if the node has no connection.
    """
    found: list[TargetStatus] = []
    for addr, target in core.dialer.targets.items():
        if target.cached and len(core.local):
            continue
        if target.state is TargetState.ATTEMPTING:
            state = "connecting" if target.last_error is None else "retrying"
            found.append(TargetStatus(addr, state, target.last_error, None))
        elif target.state is TargetState.WAITING:
            state = "waiting" if target.last_error is None else "failed"
            due = None if target.try_after is None else max(0.0, target.try_after - now)
            found.append(TargetStatus(addr, state, target.last_error, due))
    return sorted(found, key=lambda status: status.addr)


def unreachable_peers(core: MeshCore, now: float) -> list[UnreachablePeer]:
    """List configured peers that were never reached, or not for a long time, except this node."""
    return [
        UnreachablePeer(text, was_reached, error)
        for was_reached, errors in ((False, core.dialer.unreached()), (True, core.dialer.lost(now)))
        for text, error in errors.items()
        if error is not CloseReason.OURSELF
    ]
