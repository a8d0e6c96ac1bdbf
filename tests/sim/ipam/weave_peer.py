"""A model of Weave Net's IPAM, for simulated clusters that mix its nodes with ours.

The model follows docs/protocol/addresses.md#how-weave-net-merges and
docs/protocol/addresses.md#donation.

Unlike our nodes, it merges by Weave Net's rules, and saves each change at once, before it sends. It
keeps lost ranges among its free addresses, so that its process ends at the next check (hazard H6).
It allocates the lowest address, and asks a donor once for each waiting request. It has no claims,
no names and no elections; the test gives it the ring's seeds.
"""

from __future__ import annotations

import random
from typing import Any, cast

from tests.ipam.memory_store import MemoryStore
from tests.ipam.shapes import owned_ranges
from tests.sim.ipam.node import SimulatedIpamNode
from tests.sim.ipam.weave_merge import weave_merge
from weftnet.base.errors import RequestCancelledError
from weftnet.base.names import PeerName
from weftnet.ipam import wire
from weftnet.ipam.address import Cidr, Range, subtract
from weftnet.ipam.allocate import Allocate
from weftnet.ipam.allocator.allocator import Allocator
from weftnet.ipam.allocator.journal import Journal
from weftnet.ipam.allocator.lifecycle import TakeOver
from weftnet.ipam.allocator.space import Space
from weftnet.ipam.events import Broadcast, Event, Request, SendUnicast
from weftnet.ipam.options import KnownPeer
from weftnet.ipam.requests import Delete
from weftnet.ipam.ring.ring import Ring
from weftnet.ipam.store import Allocation, Identity, IpamChange, RingEntry, StoredIpam
from weftnet.ipam.wire import GossipState, RingState

TICK_S = 5.0


class PanicError(Exception):
    """The process has ended itself, as Weave Net does after a failed check."""


class WeavePeer:
    """The process of a Weave Net node, which stores its state before it does anything else."""

    def __init__(
        self, name: PeerName, universe: Cidr, seeds: tuple[int, ...], store: MemoryStore, seed: int
    ) -> None:
        self.name, self.peer = name, int(name)
        self.universe = universe
        self.rng = random.Random(seed)
        self.store = store
        self.reachable: set[int] = set()
        self.waiting: list[Allocate] = []
        self.events: list[Event] = []
        self.next_tick: float | None = None
        stored: StoredIpam = store.load()
        self.ring = Ring(universe.range, self.peer, stored.entries, tuple(map(int, stored.seeds)))
        if not self.ring:
            self.ring.claim_for_peers(seeds)
            self._send_ring()
        self.held = {one.addr: one for one in stored.allocations}
        self._journal = Journal()
        self.space = Space(self._journal)
        self._own()
        for addr in self.held:
            if self.space.is_free(addr):
                self.space.claim(addr)
        self.save()

    # --- inside ----------------------------------------------------------------------------------

    def save(self) -> None:
        """Store the whole state at once."""
        identity = Identity(self.name, self.universe.range)
        seeds = tuple(map(PeerName.from_int, self.ring.seeds))
        entries, held = tuple(self.ring.entries), tuple(self.held.values())
        self.store.commit(IpamChange(True, identity, seeds, (), entries, (), held))

    def _own(self) -> None:
        """Add newly owned ranges to the free addresses, without removing lost ones."""
        owned = self.ring.owned_joined(self.peer)
        for gained in subtract(owned, owned_ranges(self.space)):
            self.space.add(gained)

    def after(self) -> None:
        """Run the checks and the save that follow every input.

        Raises:
            PanicError: ring and free addresses differ.
        """
        if self.ring.owned_joined(self.peer) != owned_ranges(self.space):
            raise PanicError("ring and space differ")
        for index, entry in enumerate(self.ring.entries):
            if entry.peer == self.peer:
                free = sum(map(self.space.free_in, self.ring.pieces(index)))
                self.ring.set_free(entry.token, free)
        self._journal.seal()
        self._journal.commit()
        self.save()

    def _send_ring(self, peer: int | None = None) -> None:
        """Send the ring to one peer, or to all."""
        if peer is None:
            self.events.append(Broadcast())
        else:
            data = wire.encode_ring_update(self.encode_state())
            self.events.append(SendUnicast(PeerName.from_int(peer), data))

    def encode_state(self) -> bytes:
        """Return the ring as gossip."""
        ring = RingState(self.ring.universe, self.peer, tuple(self.ring.entries), self.ring.seeds)
        return wire.encode_state(GossipState(0, {self.peer: ""}, None, ring))

    # --- requests --------------------------------------------------------------------------------

    def _respond(self, request: Request[Any], value: object = None) -> None:
        request.value, request.is_done = value, True
        self.events.append(request)

    def _try(self, request: Allocate) -> bool:
        subnet = request.cidr
        addr = self.space.allocate(subnet.host_range, 0.0)
        if addr is not None:
            self.held[addr] = Allocation(addr, subnet.prefix_len, request.ident, True)
            self._respond(request, Cidr(addr, subnet.prefix_len))
            return True
        for donor in self.ring.donors(subnet.range, self.rng.random):
            if donor in self.reachable:
                data = wire.encode_space_request(subnet.range)
                self.events.append(SendUnicast(PeerName.from_int(donor), data))
                break
        return False

    def _retry(self) -> None:
        self.waiting = [request for request in self.waiting if not self._try(request)]

    def submit(self, request: Request[Any], now: float) -> None:
        match request:
            case Allocate():
                if not self._try(request):
                    self.waiting.append(request)
                    self.next_tick = self.next_tick or now + TICK_S
            case Delete(ident=ident):
                for addr in [addr for addr, one in self.held.items() if one.ident == ident]:
                    del self.held[addr]
                    if self.space.is_ours(addr):
                        self.space.free(addr, now, now)
                self._respond(request)
                self._retry()
            case TakeOver(peer=peer):
                self.ring.transfer(int(PeerName.parse(peer)), self.peer)
                self._own()
                self._send_ring()
                self._respond(request, 0)
                self._retry()
            case _:
                raise NotImplementedError(request)

    def cancel(self, request: Allocate, _now: float) -> None:
        if request in self.waiting:
            self.waiting.remove(request)
            request.error = RequestCancelledError("cancelled")
            self._respond(request)

    # --- the mesh --------------------------------------------------------------------------------

    def set_topology(self, peers: list[KnownPeer], _now: float) -> None:
        self.reachable = {int(one.name) for one in peers} - {self.peer}

    def send_failed(self, _peer: PeerName, _now: float) -> None:
        """Do nothing: the request is repeated later."""

    def on_unicast(self, source: PeerName, data: bytes, _now: float) -> None:
        if data[0] == wire.RING_UPDATE:
            self._on_state(data[1:], source)
        elif data[0] == wire.SPACE_REQUEST:
            asked = wire.decode_range(data[1:])
            chunk = self.space.biggest_to_donate(asked)
            if chunk is not None:
                self.space.drop(chunk)
                self.ring.grant(chunk, int(source))
                self.save()
                self._send_ring()
            else:
                self.events.append(SendUnicast(source, wire.encode_denial(asked)))
            self._send_ring(int(source))

    def on_broadcast(self, source: PeerName, data: bytes, _now: float) -> None:
        self._on_state(data, source)

    def on_gossip(self, data: bytes, _now: float) -> None:
        self._on_state(data, None)

    def _on_state(self, data: bytes, source: PeerName | None) -> None:
        theirs = wire.decode_state(data).ring
        if theirs is None:
            if source is not None:
                self._send_ring(int(source))
            return

        def allocated(ranges: list[Range]) -> bool:
            return any(self.space.free_in(one) != one.size for one in ranges)

        if weave_merge(self.ring, theirs.universe, theirs.entries, theirs.seeds, allocated):
            self.save()
            self._own()
            self._retry()

    # --- time, and what comes out ----------------------------------------------------------------

    def next_deadline(self) -> float | None:
        return self.next_tick

    def timeout(self, now: float) -> None:
        if self.next_tick is not None and now >= self.next_tick:
            self.next_tick = now + TICK_S if self.waiting else None
            self._retry()

    def take_change(self) -> IpamChange | None:
        self.after()
        return None

    def take_events(self) -> list[Event]:
        taken, self.events = self.events, []
        return taken


class WeaveNode(SimulatedIpamNode):
    """A host with Weave Net, whose process is started again soon after it has ended itself."""

    claims = False

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self.panics = 0

    @property
    def weave(self) -> WeavePeer:
        """The process that runs now."""
        return cast("WeavePeer", self.allocator)

    @property
    def has_ring(self) -> bool:
        return self.is_up

    def entries(self) -> list[RingEntry]:
        return self.weave.ring.entries

    def owned_ranges(self) -> list[Range]:
        return owned_ranges(self.weave.space)

    def held(self) -> dict[int, str]:
        return {addr: one.ident for addr, one in self.weave.held.items()}

    def containers(self) -> list[str]:
        return sorted({*self.held().values()})

    def unconfirmed(self) -> list[int]:
        return []

    def state(self) -> bytes:
        return self.weave.encode_state()

    def check(self) -> None:
        """Do nothing: the checks are for our own nodes."""

    def receive(self, sender: PeerName, kind: str, data: bytes) -> None:
        if kind != "outside":  # of which it only passes the broadcasts on
            super().receive(sender, kind, data)

    def _in_use(self) -> dict[int, RingEntry]:
        return {}

    def _check_losses(self, before: dict[int, RingEntry]) -> None:
        """Do nothing: the checks are for our own nodes."""

    def start(self) -> None:
        rng = self.net.rng
        self.uid = rng.getrandbits(63) + 1
        seeds = tuple(map(int, self.options["seeds"]))
        peer = WeavePeer(self.name, self.net.universe, seeds, self.store, rng.getrandbits(63))
        self.allocator = cast("Allocator", peer)
        self.net.topology_changed()
        self.step()
        self._join()

    def step(self) -> None:
        if self.is_up and self.net.rng.random() < self.net.faults.crash / 4:
            self.crash()
        try:
            super().step()
        except PanicError:
            self.panics += 1
            self.crash()
            self.net.later(1.0, self._again)

    def _again(self) -> None:
        if not self.is_up and not self.gone:
            self.start()
