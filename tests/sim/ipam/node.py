"""A simulated host with a disk, containers, and a real allocator that exists while the node runs.

The store survives crashes. Like a real node, the host first handles its inputs, then commits the
change, and then releases messages and results. A crash happens before or after a commit, so every
message and result is based on stored state; a result may still be lost. Containers outlive the
process of their node: an address that was returned to a client is in use until it is freed.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from tests.ipam.cluster import KINDS
from tests.ipam.memory_store import MemoryStore
from tests.ipam.shapes import owned_ranges
from weftnet.base.errors import NotStoredError, RemoteProtocolError
from weftnet.base.names import PeerName
from weftnet.ipam.address import Cidr, Range
from weftnet.ipam.allocate import Allocate
from weftnet.ipam.allocator.allocator import Allocator
from weftnet.ipam.allocator.lookups import NO_LOOKUPS
from weftnet.ipam.claim import Claim
from weftnet.ipam.events import AnnounceOutside, Broadcast, Request, SendUnicast
from weftnet.ipam.options import AllocatorOptions
from weftnet.ipam.requests import Delete
from weftnet.ipam.ring.delta import FORM
from weftnet.ipam.ring.ring import Ring
from weftnet.ipam.store import Allocation, IpamChange, RingEntry, StoredIpam

if TYPE_CHECKING:
    from tests.sim.ipam.net import SimulatedIpamNet

GOSSIP_S = 30.0


def name_of(number: int) -> PeerName:
    """Return the name of the node with this number."""
    return PeerName.from_int(0xCE_00_00_00_00_00 + number)


@dataclass
class Faults:
    """The probabilities of faults of the network and the disks."""

    loss: float = 0.0
    duplicate: float = 0.0
    delay_s: float = 0.05
    disk_s: float = 0.02  #: how long a commit takes at most
    crash: float = 0.0  #: per commit
    disk_full: float = 0.0  #: per commit


class SimulatedIpamNode:
    """A host with its allocator; the module's docstring explains how it works."""

    #: Whether it can be asked for a certain address.
    claims = True

    def __init__(self, net: SimulatedIpamNet, number: int, **options: Any) -> None:
        self.net = net
        self.number = number
        self.name = name_of(number)
        self.options = options
        self.store = MemoryStore()
        self.allocator: Allocator | None = None
        self.uid = 0
        self.offset = 0.0
        self.gone = False
        #: It was launched without peers.
        self.is_first = False
        #: It is being reset: its containers have ended.
        self.leaving = self.left = False
        #: What happens once it has left.
        self.on_left: Callable[[], None] | None = None
        self.wiped = False  #: and not yet stored again what is in use
        #: What clients were promised: address by ident.
        self.promised: dict[str, int] = {}
        #: The requests whose clients wait, each with its kind and ident.
        self.asked: dict[Request[Any], tuple[str, str]] = {}
        self.refused = 0
        self.log: list[str] = []
        #: The highest version of each token that others have received from us.
        self.announced: dict[int, int] = {}
        self._division: tuple[int, ...] = ()
        self._wake_at: float | None = None
        self._committing = False

    @property
    def now(self) -> float:
        return self.net.now + self.offset

    @property
    def core(self) -> Allocator:
        assert self.allocator is not None
        return self.allocator

    @property
    def is_up(self) -> bool:
        """Whether the process runs."""
        return self.allocator is not None

    @property
    def has_ring(self) -> bool:
        """Whether the process runs and knows the ring."""
        return self.allocator is not None and bool(self.allocator.context.state.shown.entries)

    # --- looking at it ---------------------------------------------------------------------------

    def entries(self) -> list[RingEntry]:
        """Return the entries of the ring that this node has."""
        return self.core.context.state.ring.entries

    def owned_ranges(self) -> list[Range]:
        """Return the ranges that this node owns."""
        return owned_ranges(self.core.context.state.space)

    def held(self) -> dict[int, str]:
        """Return the ident of each address in use."""
        return {one.addr: one.ident for one in self.core.context.state.allocations}

    def unconfirmed(self) -> list[int]:
        """Return the addresses in use on this host that other nodes own."""
        return list(self.core.context.state.unconfirmed)

    def stored(self) -> dict[int, str]:
        """Return the ident of each address in use, as stored on the disk."""
        return {one.addr: one.ident for one in self.store.load().allocations}

    def state(self) -> bytes:
        """Return the state that the node sends, and note its versions, which must never fall."""
        seeds = self.core.context.state.shown.seeds
        if seeds != self._division:  # another ring, whose versions say nothing about those before
            self._division = seeds
            self.announced.clear()
        for entry in self.core.context.state.shown.entries:
            self.announced[entry.token] = max(entry.version, self.announced.get(entry.token, 0))
        return self.core.encode_state()

    def check(self) -> None:
        """Check that ring, free addresses and allocations do not contradict each other."""
        state = self.core.context.state
        state.ring.check()
        assert state.ring.owned_joined(state.peer) == owned_ranges(state.space)
        whole: Range = state.universe
        shown = Ring(whole, state.peer, state.shown.entries)
        assert state.shown.owned == shown.owned_joined(state.peer)
        for index, entry in enumerate(state.ring.entries):
            if entry.peer == state.peer:
                same = state.ring.seeds == self._division
                assert not same or entry.version >= self.announced.get(entry.token, 0), (
                    "a version fell"
                )
                if not state._touched and not state._touched_all:
                    pieces = state.ring.pieces(index)
                    assert entry.free == sum(map(state.space.free_in, pieces))
        held = {one.addr for one in state.allocations if whole.contains(one.addr)}
        assert held - set(state.unconfirmed) == set(state.space.used_in(whole))

    def _in_use(self) -> dict[int, RingEntry]:
        """Return the addresses that are in use and owned here, with their entries in the ring."""
        state = self.core.context.state
        used = state.space.used_in(state.universe)
        return {addr: state.ring.entries[state.ring.index_of(addr)] for addr in used}

    def _check_losses(self, before: dict[int, RingEntry]) -> None:
        """Check rule R1: an address in use is lost only if another peer owns it."""
        state = self.core.context.state
        for addr in state.unconfirmed:
            if (had := before.get(addr)) is not None:
                now = state.ring.entries[state.ring.index_of(addr)]
                assert now.peer != state.peer, f"{addr:x} at {self.number} was lost: {had} is {now}"

    # --- up and down -----------------------------------------------------------------------------

    def start(self) -> None:
        """Start the process with the stored state and the addresses in use on the host."""
        rng = self.net.rng
        self.uid = rng.getrandbits(63) + 1
        options = AllocatorOptions(
            self.name, f"host{self.number}", self.uid, self.net.universe, **self.options
        )
        lookups = NO_LOOKUPS._replace(
            reads_deltas=lambda peer: self._speaks_deltas(self.net.by_name[peer])
        )
        self.allocator = Allocator(options, self.now, random.Random(rng.getrandbits(63)), lookups)
        stored: StoredIpam = self.store.load()
        size = self.net.universe.prefix_len
        in_use = [Allocation(addr, size, ident, True) for ident, addr in self.promised.items()]
        self.core.restore(stored, in_use, self.now)
        self.core.set_targets(0 if self.is_first else len(self.net.nodes) - 1, self.now)
        self.net.topology_changed()
        self.step()
        self._join()

    def _join(self) -> None:
        if self.allocator is not None:
            self.net.exchange(self)
            self._gossip(self.allocator)

    def crash(self) -> None:
        """End the process at once."""
        self.allocator = None
        self.asked.clear()
        self._wake_at = None
        self._committing = False
        self.net.topology_changed()

    def _gossip(self, allocator: Allocator) -> None:
        if self.allocator is allocator:
            others = self.net.reachable(self)
            for other in self.net.rng.sample(others, min(2, len(others))):
                self.net.send(self, other, "gossip", self.state())
            self.net.later(GOSSIP_S * self.net.rng.uniform(0.9, 1.1), self._gossip, allocator)

    def forget(self) -> None:
        """Forget what earlier checks know of this node, because its disk was replaced."""
        self.wiped = True
        self.announced.clear()

    def copy_disk(self) -> MemoryStore:
        """Return a copy of the disk."""
        stored, copy = self.store.load(), MemoryStore()
        held = tuple(stored.allocations)
        change = IpamChange(True, stored.identity, stored.seeds, (), stored.entries, (), held)
        copy.commit(change)
        return copy

    # --- the shell -------------------------------------------------------------------------------

    def step(self) -> None:
        """Commit the next change unless a commit is in progress, and release what may leave."""
        while self.allocator is not None:
            if not self._committing:
                change = self.allocator.take_change()
                if change is not None:
                    self._committing = True
                    delay = self.net.rng.uniform(0.0, self.net.faults.disk_s)
                    self.net.later(delay, self._commit, self.allocator, change)
            self.check()
            taken = self.allocator.take_events()
            for event in taken:
                self._act(event)
            if not taken:
                break
        self._arm()

    def _commit(self, allocator: Allocator, change: IpamChange) -> None:
        """Finish a commit: store the change, fail for a full disk, or crash before or after."""
        if self.allocator is not allocator:
            return
        rng, faults = self.net.rng, self.net.faults
        self._committing = False
        if rng.random() < faults.disk_full:
            allocator.rollback("disk full")
        elif rng.random() < faults.crash:
            if rng.random() < 0.5:
                self.store.commit(change)
            self.crash()
            return
        else:
            self.store.commit(change)
            self.wiped = False
            allocator.committed()
        self.step()

    def _act(self, event: object) -> None:
        if isinstance(event, SendUnicast):
            other = self.net.by_name.get(event.peer)
            if other is not None and other in self.net.reachable(self):
                self.net.send(self, other, "unicast", event.data)
            else:
                self.core.send_failed(event.peer, self.now)
        elif isinstance(event, Broadcast):
            if event.source is None:  # in a full mesh nobody passes others' broadcasts on
                for other in self.net.reachable(self):
                    state = self.state()
                    if event.delta and self._speaks_deltas(other):
                        self.net.send(self, other, "delta", event.delta)
                    else:
                        self.net.send(self, other, "broadcast", state)
        elif isinstance(event, AnnounceOutside):
            for other in self.net.reachable(self):
                for message in self.core.outside.messages():
                    self.net.send(self, other, "outside", message)
        elif isinstance(event, Request):
            kind, ident = self.asked.pop(event, ("", ""))
            if isinstance(event, Allocate) and event.error is None:
                self.promised[ident] = event.result().addr
            elif isinstance(event, Claim) and event.error is None:
                self.promised[ident] = event.cidr.addr
            elif kind == "shutdown" and self.on_left is not None:
                self.on_left()
                self.on_left = None
            elif kind == "delete" and isinstance(event.error, NotStoredError):
                self.net.later(1.0, self.delete, ident)

    def _speaks_deltas(self, other: SimulatedIpamNode) -> bool:
        """Return whether both nodes have deltas; every fourth is of a release without them."""
        return all(type(one) is SimulatedIpamNode and one.number % 4 for one in (self, other))

    def _arm(self) -> None:
        if self.allocator is None:
            return
        deadline = self.allocator.next_deadline()
        if deadline is not None and deadline != self._wake_at:
            self._wake_at = deadline
            self.net.later(max(0.001, deadline - self.now), self._wake, self.allocator, deadline)

    def _wake(self, allocator: Allocator, deadline: float) -> None:
        if self.allocator is allocator and self._wake_at == deadline:
            self._wake_at = None
            allocator.timeout(self.now)
            self.step()

    def receive(self, sender: PeerName, kind: str, data: bytes) -> None:
        """Handle a message from another node."""
        if self.allocator is None:
            return
        before = self._in_use()
        try:
            if kind == "delta" or (kind == "unicast" and data.startswith(FORM)):
                self.allocator.on_delta(sender, data, self.now, is_unicast=kind == "unicast")
            elif kind == "unicast":
                self.allocator.on_unicast(sender, data, self.now)
            elif kind == "broadcast":
                self.allocator.on_broadcast(sender, data, self.now)
            elif kind == "outside":
                self.allocator.outside.on_broadcast(sender, data, self.now)
            else:
                self.allocator.on_gossip(data, self.now)
        except RemoteProtocolError as err:
            self.refused += 1
            self.log.append(str(err))
        self._check_losses(before)
        self.step()

    # --- clients ---------------------------------------------------------------------------------

    def ask(self, kind: str, *arguments: Any, **options: Any) -> Request[Any]:
        """Send a request of any kind to the allocator, and return it."""
        request = KINDS[kind](*arguments, **options)
        if self.allocator is not None:
            self.asked[request] = (kind, arguments[0] if arguments else "")
            self.allocator.submit(request, self.now)
            self.step()
        return request

    def withdraw(self) -> None:
        """Cancel all open requests."""
        if self.allocator is not None:
            for request in list(self.asked):
                self.core.cancel(request, self.now)
            self.step()

    def allocate(self, ident: str, subnet: Cidr | None = None) -> Request[Any]:
        """Request an address for a new container."""
        return self.ask("allocate", ident, subnet or self.net.universe, is_container=True)

    def delete(self, ident: str) -> None:
        """End a container and release its address."""
        self.promised.pop(ident, None)
        if self.allocator is None:
            return  # a reconciliation at the next start sees that it is not in use
        self.ask("delete", ident)

    def reconcile(self) -> None:
        """Free the addresses of the containers that do not exist."""
        if self.allocator is not None:
            alive = {*self.promised, *(ident for _, ident in self.asked.values())}
            for ident in self.containers():
                if ident not in alive:
                    self.allocator.submit(Delete(ident), self.now)
            self.step()

    def containers(self) -> list[str]:
        """List the containers that have addresses, the oldest first."""
        allocations = self.core.context.state.allocations
        return list(dict.fromkeys(one.ident for one in allocations if one.is_container))
