"""Simulated clusters: nodes join, leave, restart and lose their state, and the API server fails.

Whatever happens, a ring is seeded only while no live node has one, no live peer is taken over, and
in the end no removed peer is left in the list.
"""

from __future__ import annotations

import os
import random
from dataclasses import dataclass, field

import pytest

from tests.cluster.config_map import Map, nodes
from weftnet.cluster.planner import Planner, SeedRing, Step, TakeOver, Write

LIVES = int(os.environ.get("WEFT_CLUSTER_LIVES", "30"))
STEP_S = 5.0
QUIET_S = 600.0


@dataclass(eq=False)
class Peer:
    """A node's control: what it knows, and the step that it decided on at some version."""

    name: str
    peer: str
    knows: bool = False
    planner: Planner = field(init=False)
    step: Step | None = None
    seen: int = -1

    def __post_init__(self) -> None:
        self.planner = Planner(self.peer, self.name)


class Life:
    """One cluster; ``uids`` are those of its Node objects."""

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.shared = Map()
        self.peers: list[Peer] = []
        self.uids: dict[str, str] = {}
        self.now = 0.0
        self.count = 0

    def join(self) -> None:
        """Add a host, perhaps under the name of one that was removed."""
        self.count += 1
        free = {f"n{at}" for at in range(6)} - self.uids.keys()
        name = self.rng.choice(sorted(free)) if free else f"m{self.count}"
        self.uids[name] = f"uid{self.count}"
        self.peers.append(Peer(name, f"ce:00:00:00:{self.count // 256:02x}:{self.count % 256:02x}"))

    def leave(self) -> None:
        """Remove a host for good."""
        gone = self.peers.pop(self.rng.randrange(len(self.peers)))
        del self.uids[gone.name]

    def restart(self) -> None:
        """Restart a control process, perhaps with an empty disk or a new Node object."""
        at = self.rng.randrange(len(self.peers))
        old = self.peers[at]
        loses = self.rng.random() < 0.3 and sum(one.knows for one in self.peers) > 1
        self.peers[at] = Peer(old.name, old.peer, knows=old.knows and not loses)
        if self.rng.random() < 0.3:
            self.count += 1
            self.uids[old.name] = f"uid{self.count}"

    def step(self, one: Peer) -> None:
        """Execute what was decided, perhaps long ago, and decide again."""
        match one.step:
            case Write() if one.seen == self.shared.version:
                self.shared.write(one.step)
            case TakeOver(entry) if one.seen == self.shared.version:
                peer_list = self.shared.peer_list
                if any(each.peer == entry.peer for each in self.peers):
                    done = one.planner.refused(entry.peer, peer_list, self.now)
                else:
                    done = one.planner.taken(entry.peer, peer_list)
                self.shared.write(done)
            case _:
                pass
        one.seen = self.shared.version
        one.step = one.planner.next_step(
            self.shared.peer_list, nodes(**self.uids), self.now, has_ring=one.knows
        )
        if isinstance(one.step, SeedRing):  # which takes no time
            assert not any(each.knows for each in self.peers), "a second ring"
            one.knows = True

    def gossip(self) -> None:
        """Give all peers the ring if one of them has it."""
        if any(one.knows for one in self.peers):
            for one in self.peers:
                one.knows = True

    def run(self, seconds: float, *, events: bool) -> None:
        """Let time pass."""
        end = self.now + seconds
        while self.now < end:
            self.now += STEP_S
            if events and self.rng.random() < 0.15:
                what = [self.join, *([self.leave, self.restart] if len(self.peers) > 1 else [])]
                self.rng.choice(what)()
            is_down = events and self.rng.random() < 0.3
            for _ in range(0 if is_down else 4 * len(self.peers)):
                self.step(self.rng.choice(self.peers))
            self.gossip()


@pytest.mark.parametrize("seed", range(LIVES))
def test_one_ring_and_no_stale_peer(seed: int) -> None:
    life = Life(seed)
    for _ in range(life.rng.randint(1, 4)):
        life.join()
    life.run(1800.0, events=True)
    life.run(QUIET_S + 700.0, events=False)
    assert all(one.knows for one in life.peers)
    assert set(life.shared.peer_list.entries) == {one.peer for one in life.peers}
    assert not life.shared.peer_list.locks
