"""Tests of simulated clusters whose nodes join, leave, restart and lose their state.

The API server fails too. Whatever happens, a ring is seeded only while no live node has one, no
live peer is taken over, and in the end no removed peer is left in the peer list or the ring. The
simulation has no Lease, as if somebody kept deleting it. If hosts return with old rings and etcd is
restored, all hosts end with the same ring.
"""

from __future__ import annotations

import os
import random

import pytest

from tests.cluster.model import Model, Peer, peer_name
from weftnet.kube_api.planner import SeedRing, Step, TakeOver, Write

LIVES = int(os.environ.get("WEFT_CLUSTER_LIVES", "30"))
STEP_S = 5.0


class SimulatedClusterLife:
    """One cluster."""

    def __init__(self, seed: int, *, has_bad_days: bool = False) -> None:
        self.has_bad_days = has_bad_days
        #: The hosts that have left, and the backups of the ConfigMap.
        self.stopped: list[Peer] = []
        self.backups: list[dict[str, str]] = [{}]
        self.rng = random.Random(seed)
        self.model = Model(large=seed % 2 == 1)
        #: The writes that are on their way to the server.
        self.pending: dict[Peer, Step] = {}
        self.now = 0.0
        self.count = 0

    @property
    def peers(self) -> list[Peer]:
        return list(self.model.running.values())

    def register(self, name: str) -> None:
        self.count += 1
        self.model.set_node(name, uid=f"uid{self.count}")

    def join(self) -> None:
        """Add a host, perhaps under the name of one that was removed."""
        free = {f"n{at}" for at in range(6)} - self.model.nodes.keys()
        name = self.rng.choice(sorted(free)) if free else f"m{self.count}"
        self.register(name)
        Peer(self.model, name, peer_name(self.count), ring=False)

    def leave(self) -> None:
        """Remove a host for good."""
        name = self.rng.choice(self.peers).node
        self.stopped.append(self.model.running.pop(name))
        self.model.delete_node(name)

    def replace_all(self) -> None:
        """Stop all hosts with their disks, and add a new one."""
        self.backups.append(self.model.annotations)
        while self.peers:
            self.leave()
        self.join()

    def come_back(self) -> None:
        """Start a stopped host again."""
        if gone := [each for each in self.stopped if each.node not in self.model.nodes]:
            self.stopped.remove(old := self.rng.choice(gone))
            self.register(old.node)
            Peer(self.model, old.node, old.peer, ring=old.ring(), stored=old.members.seen.values())

    def restore(self) -> None:
        self.model.set_annotations(self.rng.choice(self.backups))

    def restart(self) -> None:
        """Restart a control process, perhaps with an empty disk or a new Node object."""
        old = self.rng.choice(self.peers)
        keeps = self.rng.random() < 0.7
        if self.rng.random() < 0.3:
            self.model.delete_node(old.node)
            self.register(old.node)
        stored = old.members.seen.values() if keeps else ()
        Peer(self.model, old.node, old.peer, ring=keeps and old.ring(), stored=stored)

    def empty_list(self) -> None:
        self.model.set_annotations({})

    def step(self, one: Peer) -> None:
        """Write what was decided, perhaps long ago, and decide again."""
        one.execute(self.pending.pop(one, None))
        match step := one.decide(self.now):
            case Write():
                self.pending[one] = step
                return
            case SeedRing():
                assert not any(each.has_ring() for each in self.peers), "a second ring"
            case TakeOver(member):
                assert all(each.peer != member.peer for each in self.peers)
        one.execute(step)

    def gossip(self) -> None:
        """Give any ring to the peers without one, and the cluster's to those with another."""
        if not (rings := sorted({one.ring() for one in self.peers} - {""})):
            return
        for one in self.peers:
            if not one.has_ring():
                one.ring_name = self.rng.choice(rings) if len(rings) > 1 else rings[0]
            elif (wanted := one.planner.rings.cluster_ring()) in rings:
                one.ring_name = wanted
            one.runs_pods |= not one.planner.rings.is_foreign()
            one.annotate()

    def run(self, seconds: float, *, events: bool) -> None:
        """Let time pass."""
        end = self.now + seconds
        while self.now < end:
            self.now += STEP_S
            if events and self.rng.random() < 0.15:
                what = [self.join, self.join, self.restart, self.restart, self.empty_list]
                bad = [self.replace_all, self.restore, *[self.come_back] * 3]
                what += bad if self.has_bad_days else ()
                self.rng.choice(what + [self.leave] * 2 * (len(self.peers) > 1))()
            is_down = events and self.rng.random() < 0.3
            for _ in range(0 if is_down else 2 * len(self.peers)):
                self.step(self.rng.choice(self.peers))
            if not events or self.rng.random() < 0.5:
                self.gossip()


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(LIVES))
def test_one_ring_and_no_stale_peer(seed: int) -> None:
    life = SimulatedClusterLife(seed)
    for _ in range(life.rng.randint(1, 4)):
        life.join()
    life.run(1800.0, events=True)
    life.run(300.0, events=False)
    live, listed = {one.peer for one in life.peers}, life.model.listed
    assert {one.ring() for one in life.peers} == {listed.ring.name} != {""}
    assert {listed.seed} <= set(listed.entries) <= live == life.model.rings[listed.ring.name]
    assert not listed.locks


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(LIVES))
def test_returning_hosts_and_restores_end_in_one_ring(seed: int) -> None:
    life = SimulatedClusterLife(seed, has_bad_days=True)
    life.join()
    life.run(1800.0, events=True)
    life.run(300.0, events=False)
    recorded = life.model.annotations
    life.run(60.0, events=False)
    assert {one.ring() for one in life.peers} == {life.model.listed.ring.name} != {""}
    assert life.model.annotations == recorded, "the contest has ended"
