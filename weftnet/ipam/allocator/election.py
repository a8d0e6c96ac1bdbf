"""The election decides when IPAM's ring is initialised, and among which peers it is divided.

The election uses Paxos, and begins when the first address is needed. Nodes that vote (*electors*)
then propose with a growing random back-off, so that two proposers do not outbid each other forever.
A node that does not vote (an *observer*) asks the electors to begin.

The quorum is a majority of the expected peers. Either the user gives their number, including this
node, or the number is guessed from the configured peers (``targets``). These rules prevent a node
from seeding a separate ring by itself:

- If the user's number gives a quorum of one although there are configured peers, the node waits
  until such a peer votes or some time has passed. Start scripts for Kubernetes cause this case,
  because they do not count the node itself (docs/protocol/addresses.md#quorum).
- If the number is guessed, all reachable peers that allocate addresses (*participants*) are counted
  too, for the first ``REACHABLE_S`` seconds. The first node of a cluster has no configured peers,
  and would otherwise decide alone while the other nodes agree without it.
- If the number is guessed and the node found addresses in use at its start, it waits for peers even
  if none is configured. The node was part of a network before, so its peers will connect, and the
  first of them probably has a ring.
- If the number is guessed and the machine has just booted, the node waits too, for a shorter time.
  The machine may have been reinstalled.

Ref: docs/protocol/addresses.md#initialising-the-ring.
"""

from __future__ import annotations

import random
from collections.abc import Mapping
from typing import Final

from weftnet.ipam.allocator.peers import PeerRegistry
from weftnet.ipam.options import AllocatorOptions, Mode
from weftnet.ipam.ring.paxos import Claims, NodeId, Paxos, seeds_of

RETRY_S: Final = 5.0
_RETRY_FACTOR_MAX: Final = 6.0
#: Seconds for which a guessed quorum is a majority of all reachable participants. The time is
#: limited because observers among them never vote.
REACHABLE_S: Final = 10.0
SOON_S: Final = 1.0


class Election:
    """One node's part in the election; the caller creates the ring and sends the broadcasts."""

    def __init__(
        self, options: AllocatorOptions, peers: PeerRegistry, now: float, rng: random.Random
    ) -> None:
        self._options = options
        self._peers = peers
        self._rng = rng
        self._alone_from = now + options.alone_delay_s
        self._booted_until = now + options.boot_delay_s
        #: True if addresses were in use at the start: then a ring existed before.
        self.had_addresses = False
        #: The end of the time in which all reachable participants count; None before the election.
        self._count_reachable_until: float | None = None
        self._round = 0
        self.elector = options.mode is not Mode.OBSERVER
        self.paxos = Paxos(NodeId(peers.peer, options.uid), 0, peers.is_live)
        #: True while a request waits for a ring.
        self.awaiting = False
        #: The time of the next proposal, or of an observer's next request for an election.
        self.next_at: float | None = None

    def _too_early(self, now: float) -> bool:
        """Return whether the quorum is still unknown or probably wrong."""
        peers = self._peers
        if self._options.expected > 1:
            return False
        if peers.targets is None:
            return True
        return self._expects_others(now) and not peers.targets and not peers.known

    def _expects_others(self, now: float) -> bool:
        return not self._options.expected and now < self._others_until

    @property
    def _others_until(self) -> float:
        """Time until which a node that may have had a ring before waits for peers that know it."""
        return self._alone_from if self.had_addresses else self._booted_until

    def _others_that_vote(self, others: int) -> int:
        """Estimate how many of ``others`` may still vote, some time after this node asked them.

        Reachable peers that have not voted by then are observers. If no peer is reachable, the
        result is 0.
        """
        reachable = self._peers.known.keys()
        if not reachable:
            return 0
        voters = {node.name for node in self.paxos.counted()} & reachable
        return max(len(voters), others - len(reachable - voters))

    @property
    def others_expected(self) -> int:
        """Number of other peers expected from the configuration."""
        expected = self._options.expected
        return expected - 1 if expected > 1 else self._peers.targets or 0

    def _quorum(self, now: float) -> int:
        """Return the quorum."""
        expected = self._options.expected
        if expected > 1:
            return expected // 2 + 1
        others = self._peers.targets or 0
        if self._expects_others(now):
            others = max(others, len(self._peers.known))
        if expected == 1 and now >= self._alone_from:
            others = self._others_that_vote(others)
        if (
            expected == 0
            and self._count_reachable_until is not None
            and now < self._count_reachable_until
        ):
            others = max(others, self._peers.participants())
        return (others + 1) // 2 + 1

    def establish(self, now: float) -> bool:
        """Begin the election when a ring is needed; return whether to broadcast our state."""
        if self.awaiting:
            return False
        self.awaiting = True
        return self._act(now)

    def peer_joined(self, now: float) -> None:
        """Ask a new peer for its vote, if this node would otherwise decide alone."""
        if self._options.expected == 1:
            self._alone_from = max(self._alone_from, now + REACHABLE_S)
            if self.next_at is not None:
                self.next_at = min(self.next_at, now + SOON_S)

    def targets_changed(self, now: float) -> None:
        """Recompute the quorum, unless a node has already accepted a value under the old quorum.

        If the election could not begin before, it begins now.
        """
        if self.awaiting and self.elector and not self.paxos.anything_accepted:
            if self._count_reachable_until is None:
                self.next_at = now
            elif not self._too_early(now):
                self.paxos.quorum = self._quorum(now)

    def due(self, now: float) -> bool:
        """Take the next step if ``next_at`` has come; return whether to broadcast our state."""
        if not self.awaiting or self.next_at is None or now < self.next_at:
            return False
        return self._act(now)

    def _act(self, now: float) -> bool:
        self._round += 1
        wait = RETRY_S * self._rng.uniform(1.0, min(1.0 + self._round / 2, _RETRY_FACTOR_MAX))
        self.next_at = now + wait
        if not self.elector:
            self.next_at = now + RETRY_S
            return True
        if self._too_early(now):
            self.next_at = None if self._peers.targets is None else self._others_until
            return False
        if self._count_reachable_until is None:
            self._count_reachable_until = now + REACHABLE_S
        if self.paxos.quorum == 0 or not self.paxos.anything_accepted:
            self.paxos.quorum = self._quorum(now)
        for moment in (self._alone_from, self._booted_until):
            if now < moment:
                self.next_at = min(self.next_at, moment)
        if now < self._count_reachable_until:
            self.next_at = min(self.next_at, self._count_reachable_until)
        self.paxos.propose()
        return True

    def learn(self, claims: Mapping[NodeId, Claims]) -> bool:
        """Merge other nodes' Paxos state ("claims"); return whether our gossip has changed."""
        return self.elector and self.paxos.update(claims)

    def think(self) -> bool:
        """Update our own claims after a merge; return whether they changed and need a broadcast."""
        return self.paxos.think()

    def topology_changed(self) -> bool:
        """Update our own claims after a change of the topology; return whether to broadcast them.

        A node's claims may arrive before the node is in the topology. They count only from then on.
        """
        return self.elector and bool(self.paxos.known) and self.paxos.think()

    def seeds(self) -> tuple[int, ...] | None:
        """Return the peers among which the range is to be divided; None before a consensus."""
        found = self.paxos.consensus()
        return None if found is None or not found[1] else seeds_of(found[1])

    def over(self) -> None:
        """End the election, because there is a ring."""
        self.awaiting = False
        self.next_at = None

    def undone(self, now: float) -> None:
        """Restart the election after a delay, because the new ring could not be stored."""
        self.awaiting = True
        self.next_at = now + RETRY_S
