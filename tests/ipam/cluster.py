"""Harness that connects real allocators in memory.

Messages are delivered at once and in order, and commits succeed at once.
"""

from __future__ import annotations

import random
from collections import deque
from typing import Any

from tests.ipam.memory_store import MemoryStore
from weftnet.base.names import PeerName
from weftnet.ipam import wire
from weftnet.ipam.address import Cidr
from weftnet.ipam.allocate import Allocate
from weftnet.ipam.allocator.allocator import Allocator
from weftnet.ipam.allocator.lifecycle import LEAVING_S, Resume, Shutdown, TakeOver
from weftnet.ipam.allocator.lookups import NO_LOOKUPS
from weftnet.ipam.claim import Claim
from weftnet.ipam.events import (
    AnnounceOutside,
    Broadcast,
    Event,
    Notice,
    Request,
    SendUnicast,
)
from weftnet.ipam.options import AllocatorOptions, KnownPeer
from weftnet.ipam.requests import Delete, Free, Lookup, Prime
from weftnet.ipam.store import Allocation, IpamChange, RingEntry
from weftnet.ipam.wire import GossipState, RingState

CANCELLED = "RequestCancelledError"
KINDS: dict[str, type[Request[Any]]] = {
    "allocate": Allocate,
    "claim": Claim,
    "delete": Delete,
    "free": Free,
    "lookup": Lookup,
    "prime": Prime,
    "resume": Resume,
    "shutdown": Shutdown,
    "take_over": TakeOver,
}


def name_of(number: int) -> PeerName:
    return PeerName.from_int(0xCE_00_00_00_00_00 + number)


class InMemoryIpamHost:
    """One allocator and its shell."""

    def __init__(self, cluster: InMemoryCluster, number: int, **options: Any) -> None:
        self.cluster = cluster
        self.number = number
        self.name = name_of(number)
        self.options = options
        self.store = MemoryStore()
        #: The requests that have come back as events, in that order.
        self.done: list[Request[Any]] = []
        self.notices: list[str] = []
        self.sent: list[Event] = []
        self.changes: list[IpamChange] = []
        #: The name of the container that this host knows at any address of a peer.
        self.containers: dict[PeerName, str] = {}
        self.core = self._new()

    def _new(self) -> Allocator:
        self.cluster.uids += 1
        self.uid = self.cluster.uids
        options = AllocatorOptions(
            self.name, f"host{self.number}", self.uid, self.cluster.universe, **self.options
        )
        lookups = NO_LOOKUPS._replace(container_at=lambda peer, _: self.containers.get(peer, ""))
        return Allocator(options, self.cluster.now, random.Random(self.number), lookups)

    def restart(self, *in_use: Allocation, **options: Any) -> None:
        self.options.update(options)
        self.core = self._new()
        self.core.restore(self.store.load(), in_use, self.cluster.now)
        self.cluster.settle()

    def submit(self, kind: str, *arguments: Any, **options: Any) -> Request[Any]:
        """Start a request without committing it. A subnet of None means the default subnet."""
        subnet = self.core.options.default_subnet or self.cluster.universe
        given = (subnet if each is None else each for each in arguments)
        self._last = KINDS[kind](*given, **options)
        self.core.submit(self._last, self.cluster.now)
        return self._last

    def ask(self, kind: str, *arguments: Any, **options: Any) -> Request[Any] | None:
        """Make a request; return it if it completes at once."""
        request = self.submit(kind, *arguments, **options)
        self.cluster.settle()
        return request if request.is_done else None

    def leave(self) -> str:
        """Reset the host; return the result, after some time."""
        self.ask("shutdown")
        self.cluster.pass_time(LEAVING_S)
        return text_of(self.last())

    def last(self) -> Request[Any]:
        """The last request of this host."""
        return self._last

    @property
    def durable_ring(self) -> tuple[RingEntry, ...]:
        return self.core.context.state.shown.entries

    def owned(self) -> list[tuple[str, tuple[Cidr, ...]]]:
        return list(self.core.context.state.allocations.by_ident())

    def owns(self, addr: int) -> bool:
        return self.core.context.state.is_mine(addr)

    def allocate(self, ident: str, subnet: str | None = None, **options: Any) -> str:
        """Allocate; return the address or the error as text, or "" while pending."""
        cidr = None if subnet is None else Cidr.parse_subnet(subnet)
        return text_of(self.ask("allocate", ident, cidr, **options))

    def end_container(self, ident: str, name: str | None = None) -> None:
        """Free the addresses of a container. Its name is its ident, unless another is given."""
        self.core.context.state.remember(ident, ident if name is None else name, self.cluster.now)
        self.ask("delete", ident)

    def claim(self, ident: str, cidr: str, **options: Any) -> str:
        return text_of(self.ask("claim", ident, Cidr.parse(cidr), **options))

    def step(self) -> list[Event]:
        change = self.core.take_change()
        if change is not None:
            self.store.commit(change)
            self.changes.append(change)
            self.core.committed()
        return self.core.take_events()


def done[T](request: Request[T]) -> Request[T]:
    """Return a request after checking that it is done."""
    assert request.is_done
    return request


def text_of(answer: Request[Any] | None) -> str:
    if answer is None or not answer.is_done:
        return ""
    if answer.error is not None:
        return f"{type(answer.error).__name__}: {answer.error}"
    return "ok" if answer.value is None else str(answer.value)


class InMemoryCluster:
    """Hosts, all connected unless ``disconnected``."""

    def __init__(self, count: int, universe: str = "10.32.0.0/26", **options: Any) -> None:
        self.universe = Cidr.parse(universe)
        self.now = 100.0
        self.uids = 1000
        self.disconnected: set[int] = set()
        #: Deliver lists of addresses outside the range; tests of these do it themselves.
        self.announces_outside = False
        self.queue: deque[tuple[InMemoryIpamHost, InMemoryIpamHost, str, bytes]] = deque()
        self.messages: list[tuple[int, int, str]] = []
        options.setdefault("expected", count)
        options.setdefault("reuse_delay_s", 0.0)
        options.setdefault("stale_s", 0.0)
        self.hosts = [InMemoryIpamHost(self, number, **options) for number in range(1, count + 1)]
        self.topology()
        for host in self.hosts:
            host.core.restore(host.store.load(), (), self.now)
        self.settle()

    def up(self) -> list[InMemoryIpamHost]:
        return [host for host in self.hosts if host.number not in self.disconnected]

    def topology(self) -> None:
        for host in self.hosts:
            seen = self.up() if host.number not in self.disconnected else [host]
            known = [KnownPeer(one.name, f"host{one.number}", one.uid) for one in seen]
            host.core.set_topology(known, self.now)
            host.core.set_targets(len(self.hosts) - 1, self.now)

    def lose(self, *numbers: int) -> None:
        self.disconnected = set(numbers)
        self.topology()
        self.settle()

    def settle(self) -> None:
        """Run until nothing is left to do."""
        busy = True
        while busy:
            busy = False
            for host in self.hosts:
                for event in host.step():
                    busy = True
                    self._act(host, event)
            while self.queue:
                busy = True
                sender, to, kind, data = self.queue.popleft()
                self.messages.append((sender.number, to.number, kind))
                if kind == "unicast":
                    to.core.on_unicast(sender.name, data, self.now)
                elif kind == "outside":
                    to.core.outside.on_broadcast(sender.name, data, self.now)
                else:
                    to.core.on_broadcast(sender.name, data, self.now)
                for event in to.step():
                    self._act(to, event)

    def _act(self, host: InMemoryIpamHost, event: Event) -> None:
        if isinstance(event, Request):
            assert event not in host.done[-64:], "a request has two results"
            host.done.append(event)
        elif isinstance(event, Notice):
            host.notices.append(event.text)
        elif isinstance(event, SendUnicast):
            host.sent.append(event)
            for other in self.up():
                if other.name == event.peer and host in self.up():
                    self.queue.append((host, other, "unicast", event.data))
        elif isinstance(event, AnnounceOutside):
            host.sent.append(event)
            for other in self.up() if self.announces_outside else ():
                if other is not host and host in self.up():
                    self.queue.extend(
                        (host, other, "outside", one) for one in host.core.outside.messages()
                    )
        elif isinstance(event, Broadcast) and event.source is None:
            host.sent.append(event)
            for other in self.up():
                if other is not host and host in self.up():
                    self.queue.append((host, other, "broadcast", host.core.encode_state()))

    def gossip(self) -> None:
        """Send every host's state to every other host."""
        for host in self.up():
            for other in self.up():
                if other is not host:
                    other.core.on_gossip(host.core.encode_state(), self.now)
        self.settle()

    def pass_time(self, seconds: float) -> None:
        end = self.now + seconds
        while self.now < end:
            self.now = min(end, self.now + 1.0)
            for host in self.hosts:
                deadline = host.core.next_deadline()
                if deadline is not None and deadline <= self.now:
                    host.core.timeout(self.now)
            self.settle()


def alone(universe: str = "10.32.0.0/26", **options: object) -> InMemoryIpamHost:
    return InMemoryCluster(1, universe, **options).hosts[0]


def gossip(host: InMemoryIpamHost, entries: list[RingEntry], seeds: tuple[int, ...] = ()) -> None:
    ring = RingState(host.cluster.universe.range, int(name_of(2)), tuple(entries), seeds)
    host.core.on_gossip(wire.encode_state(GossipState(1, {}, None, ring)), 1.0)
    host.cluster.settle()
