"""This module implements single-value Paxos over gossip, by which peers agree on the ring's seeds.

The *seeds* are the peers among which the allocation range is first divided. Every voting node is
proposer, acceptor and learner. Its *claims* are its Paxos state: what it has promised and accepted.
Each node keeps a map with the claims of all nodes, and nodes communicate only by merging such maps.

Nothing in this module is stored on disk, so a restarted process has forgotten its promises. It must
therefore count as a new acceptor, and a node is identified by its peer name together with the
random ID of its process run.

Ref: docs/protocol/addresses.md#paxos; vectors ``ipam_paxos.json``.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Final, NamedTuple


class NodeId(NamedTuple):
    """A participant: its 48-bit peer name and the random ID of its process run."""

    name: int
    uid: int


class ProposalId(NamedTuple):
    """The number of a proposal, ordered by round, then by proposer; round 0 means no proposal."""

    round: int
    proposer: NodeId


NO_NODE: Final = NodeId(0, 0)
NO_PROPOSAL: Final = ProposalId(0, NO_NODE)


class Claims(NamedTuple):
    """The Paxos state of one node: the proposal it has promised to, and the last one it accepted.

    ``value`` is the accepted list of peer names, in any order. ``origin`` is the proposal that
    first proposed this value.
    """

    promise: ProposalId = NO_PROPOSAL
    accepted: ProposalId = NO_PROPOSAL
    value: tuple[int, ...] = ()
    origin: ProposalId = NO_PROPOSAL


NO_CLAIMS: Final = Claims()


def seeds_of(value: Iterable[int]) -> tuple[int, ...]:
    """Return the agreed value as sorted seeds, without duplicates from restarted peers."""
    return tuple(sorted(set(value)))


class Paxos:
    """One participant of the election. Nothing is decided while ``quorum`` is 0 (unknown).

    ``is_live`` returns whether a node's claims may be counted. The claims of a node that is not
    reachable could be forged.
    """

    def __init__(
        self, node: NodeId, quorum: int = 0, is_live: Callable[[NodeId], bool] | None = None
    ) -> None:
        self.node = node
        self.quorum = quorum
        self.known: dict[NodeId, Claims] = {}
        self._is_live = is_live or (lambda _: True)

    def counted(self) -> dict[NodeId, Claims]:
        """Return the claims of all nodes that may be counted."""
        return {
            node: claims
            for node, claims in self.known.items()
            if node == self.node or self._is_live(node)
        }

    @property
    def anything_accepted(self) -> bool:
        """True if any node is known to have accepted a value."""
        return any(claims.accepted.round for claims in self.known.values())

    def propose(self) -> None:
        """Start a round that is higher than all known ones."""
        rounds = [
            max(claims.promise.round, claims.accepted.round) for claims in self.known.values()
        ]
        mine = self.known.get(self.node, NO_CLAIMS)
        promise = ProposalId(1 + max(rounds, default=0), self.node)
        self.known[self.node] = mine._replace(promise=promise)
        if self.quorum == 1:
            self.think()

    def update(self, received: Mapping[NodeId, Claims]) -> bool:
        """Merge received claims; return whether anything changed."""
        changed = False
        for node, theirs in received.items():
            mine = self.known.get(node)
            if mine is None:
                self.known[node] = theirs
                changed = True
                continue
            better = mine
            if theirs.promise > better.promise:
                better = better._replace(promise=theirs.promise)
            if theirs.accepted > better.accepted:
                better = better._replace(
                    accepted=theirs.accepted, value=theirs.value, origin=theirs.origin
                )
            if better is not mine:
                self.known[node] = better
                changed = True
        return changed

    def think(self) -> bool:
        """Promise and accept as the known claims allow; return whether our own claims changed."""
        before = self.known.get(self.node, NO_CLAIMS)
        counted = self.counted()
        promise = max(claims.promise for claims in [before, *counted.values()])
        mine = before._replace(promise=promise)
        followers = [claims for claims in counted.values() if claims.promise == promise]
        if promise.proposer == self.node and len(followers) >= self.quorum:
            best = max(followers, key=lambda claims: claims.accepted)
            if best.accepted.round:
                value, origin = best.value, best.origin
            else:
                value, origin = tuple(node.name for node in counted), promise
            mine = Claims(promise, promise, value, origin)
        for claims in counted.values():
            if claims.accepted == promise:
                mine = Claims(promise, promise, claims.value, claims.origin)
                break
        if (mine.promise, mine.accepted, mine.origin) == (
            before.promise,
            before.accepted,
            before.origin,
        ):
            # Do not store empty claims for this node, because they would count as another vote.
            return False
        self.known[self.node] = mine
        return True

    def consensus(self) -> tuple[ProposalId, tuple[int, ...]] | None:
        """Return the origin and the value that a quorum has accepted; None if none is known."""
        if not self.quorum:
            return None
        votes: dict[ProposalId, int] = {}
        for claims in self.counted().values():
            if claims.accepted.round:
                votes[claims.origin] = count = votes.get(claims.origin, 0) + 1
                if count >= self.quorum:
                    return claims.origin, claims.value
        return None
