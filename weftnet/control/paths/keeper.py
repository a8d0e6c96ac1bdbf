"""The decision which direct paths may stay, above all while their peer is not in the topology.

A peer is missing there both when the nodes in between are down and when it has been evicted. So a
path stays under the conditions under which a connection would, and only if control says so: a
router that gets no verdict closes the path after a minute. The router stores each path's grant, so
a new control judges the paths of its predecessor too.

Source of truth: docs/protocol/paths.md#without-a-route.
"""

from __future__ import annotations

import hashlib
import hmac
import math
import secrets
from collections.abc import Callable, Container
from dataclasses import dataclass
from typing import Final

from weftnet.base.names import PeerName
from weftnet.base.trigger import Trigger
from weftnet.contract.ipc import PathAddress, PathGrant, PathVerdicts
from weftnet.mesh.interface import Mesh

#: Time between checks while there are paths.
CHECK_S: Final = 2.0
#: Time for which a peer whose address is not admitted may be missing, as when control restarts.
GRACE_S: Final = 10.0

PASSWORD_CHANGED: Final = "the password or the name of this node has changed"
KEY_CHANGED: Final = "the host key of one end is no longer listed"
LOCKED: Final = "the network was locked, and the path has no host keys"
REMOVED: Final = "the peer was removed from the network"
NOT_ADMITTED: Final = "the peer's address may not join the network"


def make_grant(
    name: PeerName, password: bytes, salt: bytes = b"", peer_key: bytes = b""
) -> PathGrant:
    """Make the grant for a path that the node ``name`` has agreed on with this password.

    With ``peer_key``, the node's own public key takes the password's place.
    """
    salt = salt or secrets.token_bytes(8)
    proof = hmac.digest(password, b"grant" + name.octets + salt, hashlib.sha256)[:8]
    return PathGrant(salt, proof, peer_key=peer_key)


@dataclass(slots=True)
class _Path:
    """A path as the router has reported it. ``has_password`` is None if that cannot be known."""

    report: PathAddress
    has_password: bool | None
    was_owner: bool
    absent_since: float = math.inf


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
        self._has_kept = False
        self._changed = Trigger()

    def reaches(self, peer: PeerName) -> bool:
        """Return whether frames take a direct path to a peer."""
        return (path := self._paths.get(peer)) is not None and path.report.usable

    def router_linked(self) -> None:
        """Forget all paths, since a router reports them anew on each link."""
        self._paths.clear()

    def roster_changed(self) -> None:
        """Check the paths against a changed member list."""
        self._check_proofs()
        self._changed.set()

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
        self._changed.set()

    async def run(self) -> None:
        """Check the paths until cancelled."""
        while True:
            await self._changed.wait(CHECK_S if self._paths else None, debounce_s=0.1)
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
            elif is_absent and path.has_password:
                kept.append(peer.octets)
        if kept or ended or self._has_kept:
            self._to_router(PathVerdicts(frozenset(kept), ended))
        self._has_kept = bool(kept)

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
