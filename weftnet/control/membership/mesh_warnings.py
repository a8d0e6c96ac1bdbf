"""Warnings about peers: unreachable ones, blocked UDP, old routers, the old password."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

import msgspec

from weftnet.base.ip import split_host_port
from weftnet.base.names import PeerName, format_peer
from weftnet.contract.warnings import NodeWarning, WarningCode
from weftnet.mesh import events
from weftnet.mesh.interface import Mesh

#: Most warnings of one kind; each is about one peer.
_EACH_MAX: Final = 3
#: A connection that works is established in less time.
ESTABLISHED_WITHIN_S: Final = 5.0
#: Longest time between two connections; a peer that stays down longer has another problem.
_EXPIRY_S: Final = 30.0
#: Most peers that an old router bears, since it connects to all.
OLD_ROUTER_PEERS_MAX: Final = 200


class _Silent(msgspec.Struct):
    """A neighbour whose datagrams do not get through, as far as is known."""

    peer: str
    host: str
    port: int
    since: float
    gone_at: float | None = None


class SilentNeighbours:
    """The neighbours whose connections come up, one after the other, and are never established."""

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
            case events.ConnectionGone(peer=peer) if peer in self._silent:
                self._silent[peer].gone_at = now

    def warnings(self, now: float) -> Iterator[NodeWarning]:
        """Yield warnings that name the ports to open."""
        for peer, each in list(self._silent.items()):
            if each.gone_at is not None and now > each.gone_at + _EXPIRY_S:
                del self._silent[peer]
        silent = [each for each in self._silent.values() if now > each.since + ESTABLISHED_WITHIN_S]
        for each in silent[:_EACH_MAX]:
            yield NodeWarning(
                WarningCode.UDP_BLOCKED,
                f"datagrams do not get through to {each.peer} at {each.host}",
                f"open UDP port {each.port} between the hosts, as for TCP",
                each.host,
            )
        if len(silent) > _EACH_MAX:
            yield NodeWarning(
                WarningCode.UDP_BLOCKED,
                f"datagrams do not get through to {len(silent) - _EACH_MAX} more neighbours",
                "see 'weft status connections'",
            )


def unreached(mesh: Mesh) -> Iterator[NodeWarning]:
    """Yield warnings about given peers that were never reached, or not for a long time."""
    found = mesh.unreachable_peers()
    for each in found[:_EACH_MAX]:
        what = "is unreachable" if each.was_reached else "was never reached"
        yield NodeWarning(
            WarningCode.PEER_UNREACHABLE,
            f"peer {each.text} {what} ({each.last_error})",
            f"if it is gone, run 'weft forget {each.text}'",
            each.text,
        )
    if len(found) > _EACH_MAX:
        yield NodeWarning(
            WarningCode.PEER_UNREACHABLE,
            f"{len(found) - _EACH_MAX} more peers are unreachable",
            "see 'weft status connections'",
        )


def old_routers(mesh: Mesh) -> Iterator[NodeWarning]:
    """Yield a warning if the network is too large for the old routers in it."""
    if len(mesh.peers) <= OLD_ROUTER_PEERS_MAX:
        return
    if old := [str(peer) for peer in map(mesh.peers.get, mesh.old_routers()) if peer is not None]:
        yield NodeWarning(
            WarningCode.OLD_ROUTERS,
            f"the network has {len(mesh.peers)} peers, but Weave Net and Weftnet 0.2 bear only "
            f"{OLD_ROUTER_PEERS_MAX}; these run one of them: {_some(old)}",
            "update those nodes",
        )


def old_password(mesh: Mesh) -> Iterator[NodeWarning]:
    """Yield a warning that says how far a password rotation has got."""
    if mesh.options.old_password is None:
        return
    behind = [
        format_peer(each.peer, each.nick) for each in mesh.connections() if each.has_old_password
    ]
    if behind:
        text = f"these neighbours have only the old password: {_some(behind)}"
        yield NodeWarning(WarningCode.OLD_PASSWORD, text, "give them the new one")
    else:
        yield NodeWarning(
            WarningCode.OLD_PASSWORD,
            "the old password is still accepted",
            "when all nodes have the new one, remove the option --old-password-file and restart",
        )


def _some(peers: list[str]) -> str:
    more = f" and {len(peers) - _EACH_MAX} more" if len(peers) > _EACH_MAX else ""
    return ", ".join(sorted(peers)[:_EACH_MAX]) + more
