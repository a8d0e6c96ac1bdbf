"""The decision which direct paths and retained connections may stay.

A peer is missing from the topology when its control or the nodes in between are down, but also when
it has been evicted. So a path stays under the conditions under which a connection would, and only
if control says so: a router that gets no verdict closes the path after a minute. The router stores
each path's grant, so a new control judges the paths of its predecessor too.

A retained connection counts as a path here, but stays unless control ends it. This node's record
lists the peers that such connections reach, so that distant nodes keep their routes and names.

Source of truth: docs/protocol/paths.md#without-a-route, docs/protocol/mesh.md#when-control-is-down.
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
#: Time for which a peer whose address is not admitted may be missing, as when control restarts.
GRACE_S: Final = 10.0
#: Time after which a retained connection is announced. Most restarts of control take less, and
#: distant nodes hold their routes for ten seconds.
ANNOUNCE_AFTER_S: Final = 3.0
#: Time in which both routers change from a retained connection to their controls' routes.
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
    """Make the grant for a path that the node ``name`` has agreed on with this password.

    With ``peer_key``, the node's own public key takes the password's place.
    """
    salt = salt or secrets.token_bytes(8)
    proof = hmac.digest(password, b"grant" + name.octets + salt, hashlib.sha256)[:8]
    return PathGrant(salt, proof, peer_key=peer_key)


def _names(listed: bytes) -> list[bytes]:
    """Split the field ``retained`` of a peer's record."""
    return [listed[at : at + NAME_LEN] for at in range(0, len(listed), NAME_LEN)]


@dataclass(slots=True)
class _Path:
    """A path as the router has reported it. ``has_password`` is None if that cannot be known."""

    report: PathAddress
    has_password: bool | None
    was_owner: bool
    absent_since: float = math.inf
    rerouted_since: float = math.inf


class PathKeeper:
    """The router's paths, and the verdicts about them.

    ``admits`` returns whether an address may connect, and ``owners`` the numbers of the peers that
    own a part of the ring.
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
        #: The peers that retained connections reach: this router's, and those of other routers.
        self._behind: frozenset[bytes] = frozenset()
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
        """Return the numbers of the peers that go on forwarding while their control is down."""
        own = self._mesh.own_info()
        return frozenset(map(int.from_bytes, (*self._held, *_names(own.retained if own else b""))))

    def router_linked(self) -> None:
        """Forget all paths, since a router reports them anew on each link."""
        self._paths.clear()
        self._sent = PathVerdicts()
        self._rounds.request()

    def directory_changed(self) -> None:
        """Follow a change of the peers' records."""
        self._has_new_records = True
        self._rounds.request()

    def roster_changed(self) -> None:
        """Check the paths against a changed member list."""
        self._check_proofs()
        self._rounds.request()

    def note(self, report: PathAddress) -> None:
        """Follow the router's report of a path."""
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
        """Judge each path, and send the verdicts unless there is nothing to say."""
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
            self._held = frozenset(name for each in records for name in _names(each.retained))
        verdicts = PathVerdicts(frozenset(kept), ended, self._held)
        if kept or ended or verdicts != self._sent:
            self._to_router(verdicts)
        self._sent = verdicts

    def _is_rerouted(self, peer: PeerName, path: _Path, now: float) -> bool:
        """Return whether both controls have given a connection up, and have had time for a detour.

        A control that hangs stays in the topology for a while, but its record lists this node.
        """
        mesh, record = self._mesh, self._mesh.peers.get(peer)
        has_given_up = record is not None and mesh.options.name not in record.neighbours
        has_detour = has_given_up and mesh.routes.frame_hop(peer) is not None
        path.rerouted_since = min(path.rerouted_since, now) if has_detour else math.inf
        return now >= path.rerouted_since + REROUTED_S

    def _announce(self, ended: Container[bytes], now: float) -> None:
        """List in this node's record the absent peers that its retained connections reach."""
        used = [one for one in self._paths.values() if one.report.usable and one.report.retained]
        used = [one for one in used if one.report.peer not in ended]
        self._behind = frozenset(name for one in used for name in one.report.behind)
        due = [one.report for one in used if now >= one.absent_since + ANNOUNCE_AFTER_S]
        # the neighbours come first, since the record may have no room for all
        names = sorted(one.peer for one in due) + sorted(n for one in due for n in one.behind)
        if (own := self._mesh.own_info()) is not None and (names or own.retained):
            self._mesh.describe(retained=b"".join(dict.fromkeys(names)))

    def _check_proofs(self) -> None:
        for path in self._paths.values():
            path.has_password = self._has_password(path.report.grant)

    def _not_granted(self, peer: PeerName, path: _Path) -> str:
        """Return why the path's credentials are no longer accepted; "" if they are."""
        grant, roster = path.report.grant, self._mesh.roster
        if grant is not None and grant.peer_key:
            is_listed = roster is not None and not roster.refusal(peer, grant.peer_key)
            return "" if is_listed and path.has_password else KEY_CHANGED
        if not self._mesh.accepts_keyless:
            return LOCKED
        return PASSWORD_CHANGED if path.has_password is False else ""

    def _has_password(self, grant: PathGrant | None) -> bool | None:
        options, roster = self._mesh.options, self._mesh.roster
        if grant is None:  # an earlier release has agreed on the path
            return None if options.password else True
        passwords = options.passwords or (b"",)
        if grant.peer_key:
            passwords = () if roster is None else (roster.key.public,)
        return any(
            make_grant(options.name, each, grant.salt).proof == grant.proof for each in passwords
        )
