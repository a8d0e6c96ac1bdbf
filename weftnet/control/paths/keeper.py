"""Decides which of the router's direct paths and retained connections may stay open.

A direct path joins the routers of two peers that have no connection. A *retained* connection is one
that the router still uses for datagrams although its TCP connection is gone.

A peer is missing from the topology when its control process or the nodes in between are down, and
its path should then stay. But a peer is also missing when it has been evicted. A path to a missing
peer therefore stays only if the peer would still be allowed to connect. Control must confirm such a
path with a ``PathVerdicts`` message; otherwise the router closes the path after a minute.

The router stores a *grant* with each path, which is a hash of the credentials under which the path
was opened. A new control process can therefore also check the paths that the previous one opened.

A retained connection is checked like a path, but stays open unless control ends it. This node's
gossiped record lists the peers that it reaches over such connections. Distant nodes then keep their
routes to these peers, and the peers' DNS names.

Ref: docs/protocol/paths.md#without-a-route, docs/protocol/mesh.md#when-control-is-down.
"""

from __future__ import annotations

import hashlib
import hmac
import math
import secrets
from collections.abc import Callable, Container
from dataclasses import dataclass
from typing import Final

from weftnet.base.names import NAME_LEN, PeerName
from weftnet.base.reconciler import Reconciler
from weftnet.contract.ipc import PathAddress, PathGrant, PathVerdicts
from weftnet.mesh.interface import Mesh

#: Time between checks while there are paths.
CHECK_S: Final = 2.0
#: If a path's remote address is not allowed to join, the path ends once its peer has been missing
#: from the topology for this time. The delay keeps the path open during a restart of control at
#: either end, when the peer is missing only briefly.
GRACE_S: Final = 10.0
#: Time for which a peer must be missing before this node's record lists its retained connection.
#: Most restarts of control take less, and distant nodes keep their routes for ten seconds anyway.
ANNOUNCE_AFTER_S: Final = 3.0
#: Time that both routers get to switch from a retained connection to the routes that control gives.
REROUTED_S: Final = 5.0

PASSWORD_CHANGED: Final = "the password or the name of this node has changed"
KEY_CHANGED: Final = "the host key of one end is no longer listed"
LOCKED: Final = "the network was locked, and the path has no host keys"
REMOVED: Final = "the peer was removed from the network"
NOT_ADMITTED: Final = "the peer's address may not join the network"
REROUTED: Final = "the peer's control runs, and frames take another route"


def make_grant(
    name: PeerName, password: bytes, salt: bytes = b"", peer_key: bytes = b""
) -> PathGrant:
    """Make the grant for a path that the node ``name`` has agreed to under this password.

    With ``peer_key``, the caller passes the node's own public key as ``password``.
    """
    salt = salt or secrets.token_bytes(8)
    proof = hmac.digest(password, b"grant" + name.octets + salt, hashlib.sha256)[:8]
    return PathGrant(salt, proof, peer_key=peer_key)


def _names(listed: bytes) -> list[bytes]:
    """Split the field ``retained`` of a peer's record into peer names."""
    return [listed[at : at + NAME_LEN] for at in range(0, len(listed), NAME_LEN)]


@dataclass(slots=True)
class _Path:
    """A path as the router has reported it.

    ``has_password`` says whether the path's grant matches a current password or key of this node.
    """

    report: PathAddress
    has_password: bool
    was_owner: bool
    absent_since: float = math.inf
    rerouted_since: float = math.inf


class PathKeeper:
    """Tracks the router's paths, and sends the router a decision about each.

    ``admits`` returns whether an address may connect. ``owners`` returns the peers that own a part
    of the IPAM ring, with their names as integers.
    """

    def __init__(
        self,
        mesh: Mesh,
        admits: Callable[[str], bool],
        owners: Callable[[], Container[int]],
        to_router: Callable[[PathVerdicts], None],
    ) -> None:
        self._mesh = mesh
        self._admits = admits
        self._owners = owners
        self._to_router = to_router
        self._paths: dict[PeerName, _Path] = {}
        self._passwords = mesh.options.passwords
        self._sent = PathVerdicts()
        #: The peers that this router reaches through its retained connections.
        self._behind: frozenset[bytes] = frozenset()
        #: The peers that other routers reach through their retained connections.
        self._held: frozenset[bytes] = frozenset()
        self._has_new_records = False
        self._rounds = Reconciler(
            "check its direct paths and retained connections",
            self._round,
            interval_s=lambda: CHECK_S if self._paths else None,
            debounce_s=0.1,
        )
        self.run = self._rounds.run

    def reaches(self, peer: PeerName) -> bool:
        """Return whether frames reach a peer by a direct path or a retained connection."""
        if peer.octets in self._behind or peer.octets in self._held:
            return True
        return (path := self._paths.get(peer)) is not None and path.report.usable

    def forwarding(self) -> frozenset[int]:
        """Return, as integers, the peers whose control is down but whose routers still forward."""
        own = self._mesh.own_info()
        return frozenset(map(int.from_bytes, (*self._held, *_names(own.retained if own else b""))))

    def router_linked(self) -> None:
        """Forget all paths, since a router reports them again each time it connects to control."""
        self._paths.clear()
        self._sent = PathVerdicts()
        self._rounds.request()

    def directory_changed(self) -> None:
        """Schedule a check, because a peer's record has changed."""
        self._has_new_records = True
        self._rounds.request()

    def roster_changed(self) -> None:
        """Check the paths against a changed member list."""
        self._check_proofs()
        self._rounds.request()

    def note(self, report: PathAddress) -> None:
        """Record the router's report that a path has opened, changed or ended."""
        peer, grant = PeerName(report.peer), report.grant
        if not report.addr:
            self._paths.pop(peer, None)
        elif (path := self._paths.get(peer)) is not None and path.report.grant == grant:
            path.report = report
        else:
            was_owner = grant is not None and grant.to_owner
            self._paths[peer] = _Path(report, self._has_password(grant), was_owner)
        self._rounds.request()

    async def _round(self) -> None:
        self.check()

    def check(self) -> None:
        """Decide about each path, and send the decisions unless they contain nothing to act on."""
        if self._passwords != self._mesh.options.passwords:
            self._passwords = self._mesh.options.passwords
            self._check_proofs()
        kept, ended = [], {}
        owners, now = self._owners(), self._mesh.now()
        for peer, path in self._paths.items():
            is_owner, is_absent = int(peer) in owners, peer not in self._mesh.peers
            path.was_owner = is_owner or (is_absent and path.was_owner)
            path.absent_since = min(path.absent_since, now) if is_absent else math.inf
            if reason := self._not_granted(peer, path):
                ended[peer.octets] = reason
            elif path.was_owner and not is_owner:
                ended[peer.octets] = REMOVED
            elif is_absent and not self._admits(path.report.addr):
                if now >= path.absent_since + GRACE_S:
                    ended[peer.octets] = NOT_ADMITTED
            elif path.report.retained:
                if self._is_rerouted(peer, path, now):
                    ended[peer.octets] = REROUTED
            elif is_absent and path.has_password:
                kept.append(peer.octets)
        self._announce(ended, now)
        if self._has_new_records:
            self._has_new_records = False
            records = self._mesh.peer_infos().values()
            self._held = frozenset(name for record in records for name in _names(record.retained))
        verdicts = PathVerdicts(frozenset(kept), ended, self._held)
        if kept or ended or verdicts != self._sent:
            self._to_router(verdicts)
        self._sent = verdicts

    def _is_rerouted(self, peer: PeerName, path: _Path, now: float) -> bool:
        """Return whether both ends have dropped a connection, and had time to use another route.

        A peer whose control process hangs stays in the topology for a while. The topology then
        still shows its connection to this node, so the connection does not count as dropped.
        """
        mesh, record = self._mesh, self._mesh.peers.get(peer)
        has_given_up = record is not None and mesh.options.name not in record.neighbours
        has_detour = has_given_up and mesh.routes.frame_hop(peer) is not None
        path.rerouted_since = min(path.rerouted_since, now) if has_detour else math.inf
        return now >= path.rerouted_since + REROUTED_S

    def _announce(self, ended: Container[bytes], now: float) -> None:
        """List in this node's record the absent peers that its retained connections reach."""
        used = [
            path for path in self._paths.values() if path.report.usable and path.report.retained
        ]
        used = [path for path in used if path.report.peer not in ended]
        self._behind = frozenset(name for path in used for name in path.report.behind)
        due = [path.report for path in used if now >= path.absent_since + ANNOUNCE_AFTER_S]
        # The neighbours come first, since the record may not have room for all names.
        names = sorted(report.peer for report in due)
        names += sorted(name for report in due for name in report.behind)
        if (own := self._mesh.own_info()) is not None and (names or own.retained):
            self._mesh.describe(retained=b"".join(dict.fromkeys(names)))

    def _check_proofs(self) -> None:
        for path in self._paths.values():
            path.has_password = self._has_password(path.report.grant)

    def _not_granted(self, peer: PeerName, path: _Path) -> str:
        """Return why the path's credentials are no longer accepted; "" if they are."""
        grant, roster = path.report.grant, self._mesh.roster
        if grant is not None and grant.peer_key:
            # If one end has given its key up in an open network, the peer may connect without a
            # key. So the retained connection may forward until the new one replaces it.
            is_keyless = roster is None or not (roster.has_key(peer) or peer in roster.revoked)
            if is_keyless and path.report.retained and not self._mesh.must_encrypt:
                return ""
            is_listed = roster is not None and not roster.refusal(peer, grant.peer_key)
            return "" if is_listed and path.has_password else KEY_CHANGED
        if not self._mesh.accepts_keyless:
            return LOCKED
        return "" if path.has_password else PASSWORD_CHANGED

    def _has_password(self, grant: PathGrant | None) -> bool:
        options, roster = self._mesh.options, self._mesh.roster
        if grant is None:
            return False
        passwords = options.passwords or (b"",)
        if grant.peer_key:
            passwords = () if roster is None else (roster.key.public,)
        return any(
            make_grant(options.name, each, grant.salt).proof == grant.proof for each in passwords
        )
