"""Driver that applies random events to a simulated cluster of allocators.

A plan lists the permitted kinds of events, and a seed chooses among them.
"""

from __future__ import annotations

import random
from dataclasses import dataclass, field

from tests.ipam.memory_store import MemoryStore
from tests.sim.ipam.net import SimulatedIpamNet
from tests.sim.ipam.node import Faults, SimulatedIpamNode, name_of
from tests.sim.ipam.weave_peer import WeaveNode
from weftnet.base.names import PeerName
from weftnet.ipam import wire
from weftnet.ipam.address import Cidr
from weftnet.ipam.options import Mode
from weftnet.ipam.ring.ring import TAKEOVER_STEP
from weftnet.ipam.store import RingEntry
from weftnet.ipam.wire import GossipState, RingState

#: A peer that nobody has ever seen; its name is lower than all, so it wins ties.
PHANTOM = PeerName.from_int(1)


@dataclass
class EventPlan:
    """The kinds of events that a random run of a cluster may have.

    ``weave``: the number of nodes that are Weave Net's. ``lies``: rings that contradict what a node
    owns. ``takeover``: a node is lost for good and its space is taken over; ``twice``: by two nodes
    that do not see each other. ``steals``: the space of an unreachable node is taken over although
    the node runs. ``restores``: a node comes back with an older copy of its disk.
    """

    seed: int
    nodes: int = 4
    steps: int = 60
    faults: Faults = field(default_factory=Faults)
    partitions: bool = False
    takeover: bool = False
    twice: bool = False
    steals: bool = False
    wipes: bool = False
    restores: bool = False
    lies: bool = False
    jumps: bool = False
    weave: int = 0
    mode: Mode = Mode.CONSENSUS


def live(plan: EventPlan) -> SimulatedIpamNet:
    """Run a cluster by the plan, then repair all faults and wait until the nodes agree."""
    rng = random.Random(plan.seed)
    net = SimulatedIpamNet(
        plan.seed, rng.choice(["10.32.0.0/26", "10.32.0.0/24", "10.32.0.0/20"]), plan.faults
    )
    numbers = list(range(1, plan.nodes + 1))
    by_seed = plan.mode is Mode.SEED or plan.weave > 0
    seeds = tuple(map(name_of, numbers)) if by_seed else ()
    mode = Mode.SEED if by_seed else plan.mode
    # whoever has the lowest name wins ties, so it is one of either kind
    weave = set(rng.sample(numbers, plan.weave))
    for number in numbers:
        kind = WeaveNode if number in weave else SimulatedIpamNode
        net.add(number, kind=kind, mode=mode, seeds=seeds, expected=plan.nodes)
    for number in numbers:
        net.start(number)
        net.run(rng.choice([0.0, 1.0]))
    life = _Life(net, plan, rng)
    for step in range(plan.steps):
        up = [node for node in net.nodes.values() if not node.gone]
        life.step(rng.choice(up), step)
        net.run(rng.choice([0.0, 0.01, 0.3, 3.0]))
        net.check()
    life.end()
    net.settle()
    return net


class _Life:
    """The events of one run."""

    def __init__(self, net: SimulatedIpamNet, plan: EventPlan, rng: random.Random) -> None:
        self.net, self.plan, self.rng = net, plan, rng
        self._old_disks: dict[int, MemoryStore] = {}

    def step(self, node: SimulatedIpamNode, number: int) -> None:
        """Make one random event happen to a node."""
        chance = self.rng.random()
        if not node.is_up:
            node.start()
        elif chance < 0.1 and self._inject_fault(node, chance):
            return
        elif chance < 0.85:
            self._use(node, chance, number)
        elif chance < 0.98:
            self._rare(node, chance)

    def _inject_fault(self, node: SimulatedIpamNode, chance: float) -> bool:
        """Give a node a wrong state, or a wrong ring; return False if the plan allows neither."""
        plan = self.plan
        if chance < 0.02 and plan.wipes and self._all_have_rings():
            # somebody deletes the database; the containers run on
            node.crash()
            node.store = MemoryStore()
            node.forget()
        elif chance < 0.05 and plan.restores and self._all_have_rings():
            self._restore(node)
        elif plan.lies and node.has_ring:
            self._lie(node)
        else:
            return False
        return True

    def _use(self, node: SimulatedIpamNode, chance: float, number: int) -> None:
        """Allocate, claim or release an address, as users do."""
        rng = self.rng
        if chance < 0.55:
            node.allocate(f"c{node.number}.{rng.randrange(1 << 30):x}", self._subnet())
        elif chance < 0.75 and node.promised:
            node.delete(rng.choice(sorted(node.promised)))
        elif node.claims:
            addr = self.net.universe.addr + rng.randrange(self.net.universe.size)
            node.ask("claim", f"k{number}", Cidr(addr, 24), is_container=True)

    def _rare(self, node: SimulatedIpamNode, chance: float) -> None:
        """Cause a rare event: a partition, a take-over, a clock that jumps, a restart."""
        plan, rng, net = self.plan, self.rng, self.net
        if chance < 0.89 and plan.partitions:
            groups: tuple[set[int], set[int]] = (set(), set())
            for one in net.nodes:
                groups[rng.randrange(2)].add(one)
            net.part(*groups)
        elif chance < 0.92 and plan.partitions:
            net.heal()
        elif chance < 0.94 and plan.jumps:
            node.offset += rng.choice([1.0, 40.0, 4000.0])
        elif chance < 0.96 and plan.takeover:
            self._replace(node)
        elif chance < 0.96 and plan.twice:
            self._replace_twice(node)
        elif chance < 0.96 and plan.steals:
            self._steal(node)
        else:
            node.reconcile()

    def end(self) -> None:
        """Take over the space that forged rings gave to a peer that does not exist."""
        if self.plan.lies:
            self.net.faults = Faults()
            self.net.heal()
            self.net.run(2.0)
            self.net.nodes[1].ask("take_over", str(PHANTOM))
            self.net.run(2.0)

    def _subnet(self) -> Cidr | None:
        if self.rng.random() >= 0.3:
            return None
        universe = self.net.universe
        return Cidr(universe.addr + 8 * self.rng.randrange(universe.size // 8), 29)

    def _all_have_rings(self) -> bool:
        return all(one.has_ring for one in self.net.nodes.values())

    def _quiet(self) -> None:
        """Start all nodes, connect them, and wait until they agree and no request is open."""
        net = self.net
        for node in net.nodes.values():
            if not node.is_up and not node.gone:
                node.start()
        net.heal()
        net.run_until(net.converged, 120.0)
        for node in net.alive():
            node.withdraw()
        net.run(1.0)

    # --- the dead, and those taken for dead ------------------------------------------------------

    def _may_die(self, node: SimulatedIpamNode) -> bool:
        return not any(one.gone for one in self.net.nodes.values()) and not self.net.parted

    def _die(self, node: SimulatedIpamNode) -> None:
        """End a node for good, together with its containers."""
        node.gone = True
        node.promised.clear()
        node.crash()
        self.net.run(1.0)

    def _replace(self, node: SimulatedIpamNode) -> None:
        """End a node for good, and let another one take over its space."""
        up = [one for one in self.net.alive() if one is not node]
        if len(up) >= 2 and self._may_die(node):
            self._die(node)
            self.rng.choice(up).ask("take_over", str(node.name))

    def _replace_twice(self, node: SimulatedIpamNode) -> None:
        """End a node for good, and let two nodes that do not see each other take over its space.

        At most one of the two is Weave Net's, since two of these would never agree (hazard H4).
        """
        net, rng = self.net, self.rng
        if not self._may_die(node):
            return
        self._quiet()
        self._die(node)
        one, two = rng.sample(net.alive(), 2)
        net.part({one.number}, {two.number, *net.nodes} - {one.number})
        for heir in (one, two):
            heir.ask("take_over", str(node.name))
        net.run(5.0)
        net.heal()
        net.run(60.0)

    def _steal(self, node: SimulatedIpamNode) -> None:
        """Take over the space of a node that is unreachable but still runs, then reconnect it."""
        net = self.net
        others = [one for one in net.alive() if one is not node]
        if isinstance(node, WeaveNode) or not others or not self._all_have_rings():
            return  # Weave would never be seen again
        self._quiet()
        net.part({node.number}, set(net.nodes) - {node.number})
        net.run(1.0)
        self.rng.choice(others).ask("take_over", str(node.name))
        net.run(1.0)
        net.heal()
        net.run(60.0)

    def _restore(self, node: SimulatedIpamNode) -> None:
        """Start a node again with an older copy of its disk, while its containers run on."""
        old = self._old_disks.get(node.number)
        self._old_disks[node.number] = node.copy_disk()
        if old is None:
            return
        self._quiet()
        node.crash()
        node.store = old
        node.forget()
        node.start()
        self.net.run(2.0)

    # --- lies ------------------------------------------------------------------------------------

    def _lie(self, node: SimulatedIpamNode) -> None:
        """Send a ring that gives a part of this node's space to another peer (hazards H1 to H4)."""
        rng, us = self.rng, int(node.name)
        entries = list(node.entries())
        mine = [index for index, entry in enumerate(entries) if entry.peer == us]
        if not mine:
            return
        index = rng.choice(mine)
        entry = entries[index]
        end = entries[index + 1].token if index + 1 < len(entries) else self.net.universe.range.end
        middle = rng.randrange(entry.token, end)
        ghost = int(PHANTOM)
        inside = RingEntry(middle, ghost, 0, 0)
        shape = rng.randrange(6)
        if shape == 0:  # H1: a newer version of ours, and somebody in the piece
            entries[index] = entry._replace(version=entry.version + 1, free=0)
            entries.insert(index + 1, inside)
        elif shape == 1:  # H2: a token that names us, and somebody behind it
            entries[index + 1 : index + 1] = [
                RingEntry(middle, us, 0, 0),
                inside._replace(token=middle + 1),
            ]
        elif shape == 2:  # H3: only that token, so nothing stands behind it
            entries = [inside]
        elif shape == 3:  # H4: as new as ours, as much free
            entries[index] = entry._replace(peer=ghost)
        elif shape == 4:  # H6: taken, whether in use or not
            step = rng.choice([1, TAKEOVER_STEP])
            entries[index] = entry._replace(peer=ghost, version=entry.version + step)
        else:  # taken and divided
            entries[index] = entry._replace(peer=ghost, version=entry.version + 1, free=0)
            entries.insert(index + 1, inside._replace(peer=us, version=1))
        tokens = sorted({one.token: one for one in entries}.values())
        ring = RingState(self.net.universe.range, ghost, tuple(tokens), ())
        data = wire.encode_state(GossipState(0, {}, None, ring))
        node.receive(PHANTOM, "gossip", data)


KINDS = {
    "calm": {},
    "bad_network": {"faults": Faults(loss=0.2, duplicate=0.2, delay_s=2.0)},
    "partitions": {"partitions": True},
    "crashes": {"faults": Faults(crash=0.1)},
    "slow_disks": {"faults": Faults(crash=0.15, disk_full=0.15, disk_s=2.0)},
    "full_disks": {"faults": Faults(disk_full=0.2)},
    "jumps": {"jumps": True, "faults": Faults(loss=0.05)},
    "takeover": {"takeover": True},
    "wipes": {"wipes": True},
    "seeds": {"mode": Mode.SEED, "partitions": True},
    "restores": {"restores": True},
    "twice": {"twice": True},
    "steals": {"steals": True},
    "lies": {"lies": True},
    "weave": {"weave": 2, "partitions": True},
    "weave_faults": {
        "weave": 2,
        "faults": Faults(loss=0.1, duplicate=0.1, delay_s=1.0, crash=0.05),
    },
    "weave_takeover": {"weave": 1, "takeover": True},
    "weave_twice": {"weave": 1, "twice": True},
    "weave_steals": {"weave": 1, "steals": True},
    "all": {
        "faults": Faults(loss=0.1, duplicate=0.1, delay_s=1.0, crash=0.05, disk_full=0.05),
        "partitions": True,
        "jumps": True,
        "takeover": True,
    },
}
