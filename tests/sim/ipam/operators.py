"""Driver that performs random operator actions on a simulated cluster.

Operators replace machines, restore old disks and remove peers. Several hosts often do the same
thing at once, because automation runs on all of them. A message takes up to a tenth of a second,
and the existing hosts discover a new host after some seconds. The invariants concern running
containers: no two may have the same address, and none may lose its address.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from tests.ipam.memory_store import MemoryStore
from tests.sim.ipam.net import SimulatedIpamNet
from tests.sim.ipam.node import Faults, SimulatedIpamNode, name_of
from weftnet.ipam.options import Mode

#: What operators do: methods of those who work on a cluster.
ACTIONS = ("remove", "seize", "leave", "restore", "wipe", "reinstall", "found")
#: How long a host that starts is alone at most: the others dial again within this time.
DIAL_S = 6.0
#: How long ``weft reset`` lets the process run after it has left.
AFTER_LEAVING_S = 0.5
#: With more containers that wait for an address, those who started them give up.
WAITING_MAX = 8
#: Within this time all hosts of a healed cluster agree. Each gossips its ring to two random others
#: every 30 s, so occasionally a host needs some minutes to receive a change.
WHOLE_S = 300.0


class OperatedNet(SimulatedIpamNet):
    """A cluster where addresses count only while their containers run."""

    def check(self) -> None:
        """Check that each running container has its own address, and that its node knows it."""
        idents: dict[int, str] = {}
        for node in self.nodes.values():
            held = node.held() if node.is_up and not node.leaving else None
            for ident, addr in node.promised.items():
                other = idents.setdefault(addr, ident)
                assert other == ident, f"{addr:x} is that of {other} and of {ident}"
                assert held is None or held.get(addr) == ident, f"{ident} has lost its address"

    def isolate(self, node: SimulatedIpamNode) -> None:
        """Disconnect a host from all others."""
        self._parts[node.number] = node.number
        self.topology_changed()

    def admit(self, node: SimulatedIpamNode) -> None:
        """Connect a host with all others."""
        if self._parts.pop(node.number, None) is not None and node.is_up:
            self.topology_changed()
            self.exchange(node)


@dataclass
class History:
    """The events of a run: one ``kind`` of work, or all kinds, on ``nodes`` hosts at first."""

    seed: int
    kind: str = "all"
    steps: int = 25


def operate(history: History) -> OperatedNet:
    """Run a cluster with this work, then check that all nodes agree and nothing is lost."""
    rng = random.Random(f"{history.kind} {history.seed}")
    faults = Faults(delay_s=rng.choice([0.002, 0.02, 0.1]))
    size = rng.choice(["10.32.0.0/27", "10.32.0.0/26", "10.32.0.0/24"])
    net = OperatedNet(history.seed, size, faults)
    numbers = range(1, rng.randint(3, 6) + 1)
    if rng.random() < 0.5:
        net.add(*numbers, mode=Mode.SEED, seeds=tuple(map(name_of, numbers)))
    else:
        net.add(*numbers, expected=len(numbers))
    net.start()
    for node in list(net.nodes.values()):
        node.ask("prime")
    net.run(3.0)
    operators = _Operators(net, rng, history.kind)
    for _ in range(history.steps):
        operators.use()
        if rng.random() < 0.25:
            name = rng.choice(ACTIONS) if history.kind == "all" else history.kind
            net.story.append(f"{net.now:.1f} {name}")
            getattr(operators, name)()
        net.run(rng.choice([0.0, 0.1, 1.0, 6.0]))
        net.check()
    operators.end()
    return net


class _Operators:
    """The people and programs that work on the hosts."""

    def __init__(self, net: OperatedNet, rng: random.Random, kind: str) -> None:
        self.net, self.rng = net, rng
        self._kind = kind
        self._count = 0
        self._snapshots: dict[int, tuple[MemoryStore, dict[str, int]]] = {}

    # --- containers ------------------------------------------------------------------------------

    def use(self) -> None:
        """Start and end containers."""
        for node in self._working():
            if len(node.asked) > WAITING_MAX:
                node.withdraw()
            for _ in range(self.rng.randrange(4)):
                self._count += 1
                node.allocate(f"c{node.number}.{self._count}")
            while node.promised and self.rng.random() < 0.4:
                node.delete(self.rng.choice(sorted(node.promised)))

    def _working(self) -> list[SimulatedIpamNode]:
        return [node for node in self.net.alive() if not node.leaving]

    # --- machines --------------------------------------------------------------------------------

    def remove(self) -> None:
        """Lose a machine, and have all other hosts remove it at the same moment."""
        working = self._working()
        if len(working) < 3:
            return
        node = self.rng.choice(working)
        self._lose(node)
        self.net.run(self.rng.choice([0.5, 3.0]))
        self._everywhere("take_over", str(node.name))

    def seize(self) -> None:
        """Have all hosts remove one that still runs, by force."""
        working = self._working()
        if len(working) >= 3:
            self._everywhere("take_over", str(self.rng.choice(working).name), force=True)

    def leave(self) -> None:
        """Reset some hosts at the same moment; at least one stays."""
        working = self._working()
        leaving = self.rng.sample(working, self.rng.randrange(len(working)))
        for node in leaving:
            node.promised.clear()
            node.leaving = True
            self._soon(self._leave, node)

    def _leave(self, node: SimulatedIpamNode) -> None:
        if node.is_up:
            node.on_left = lambda: self.net.later(AFTER_LEAVING_S, self._end, node)
            node.ask("shutdown")

    def _end(self, node: SimulatedIpamNode) -> None:
        self._lose(node)
        node.left = True

    def restore(self) -> None:
        """Restore an older copy of a machine, or only of its state file."""
        node = self.rng.choice(self._working())
        old = self._snapshots.pop(node.number, None)
        self._snapshots[node.number] = node.copy_disk(), dict(node.promised)
        if old is None:
            return
        node.crash()
        node.store = old[0]
        node.forget()
        if self.rng.random() < 0.5:
            node.promised.clear()  # its containers do not run when it boots
        self._boot(node)

    def wipe(self) -> None:
        """Delete a node's state while its containers run on."""
        node = self.rng.choice(self._working())
        node.crash()
        node.store = MemoryStore()
        node.forget()
        self._boot(node)

    def reinstall(self) -> None:
        """Reinstall a machine, running or lost, under its old name."""
        lost = [node for node in self.net.nodes.values() if node.gone]
        node = self.rng.choice(lost or self._working())
        self._lose(node)
        self._boot(node)

    def found(self) -> None:
        """Install a host that has no targets."""
        lost = [node for node in self.net.nodes.values() if node.gone]
        node = self.rng.choice(lost or self._working())
        self._lose(node)
        node.options = {"boot_delay_s": DIAL_S + 2.0}
        node.is_first = True
        self._boot(node)

    # --- how -------------------------------------------------------------------------------------

    def _lose(self, node: SimulatedIpamNode) -> None:
        node.promised.clear()
        node.gone = True
        if node.is_up:
            node.crash()
        node.leaving = False
        node.store = MemoryStore()
        node.forget()
        self._snapshots.pop(node.number, None)

    def _boot(self, node: SimulatedIpamNode) -> None:
        net = self.net
        node.gone = node.left = False
        if node.options.get("expected"):
            node.options = {}  # as many as at the beginning may never meet again
        net.isolate(node)
        node.start()
        node.reconcile()
        net.later(self.rng.choice([0.05, 1.0, DIAL_S]), net.admit, node)

    def _everywhere(self, kind: str, *arguments: str, **options: bool) -> None:
        for node in self._working():
            if str(node.name) not in arguments:
                self._soon(node.ask, kind, *arguments, **options)

    def _soon(self, action: Callable[..., object], *arguments: object, **options: bool) -> None:
        """Do something a little later, because hosts that act at once differ by up to 0.1 s."""
        delay_s = self.rng.uniform(0.0, 0.1)
        self.net.later(delay_s, partial(action, *arguments, **options))

    def end(self) -> None:
        """Remove the hosts that are lost, and check that the cluster repairs itself."""
        net = self.net
        net.run(DIAL_S + 5.0)
        net.check()
        if not self._working():
            return
        for node in net.nodes.values():
            if node.gone and not (
                node.left and self._kind == "leave"
            ):  # removed for good, by any host that still knows it
                self._working()[0].ask("take_over", str(node.name))
                net.run(1.0)
        for node in net.alive():  # as by weft forget, of those that are gone
            node.core.set_targets(len(net.alive()) - 1, node.now)
            node.step()
        assert net.run_until(net.converged, WHOLE_S), net.describe()
        for node in net.alive():
            node.withdraw()
            node.reconcile()
        assert net.run_until(lambda: net.converged() and net.clear(), WHOLE_S), net.describe()
        net.check()
        total = sum(run.size for node in net.alive() for run in node.owned_ranges())
        assert total == net.universe.size, net.describe()
