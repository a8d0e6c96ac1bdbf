"""Harness that runs the DNS gossip channel without a mesh.

The clocks are fixed, the test chooses the known peers, and the entries come from the test vectors.
"""

from __future__ import annotations

import random
from collections.abc import Iterable
from ipaddress import IPv4Address
from typing import Any

from weftnet.base.names import PeerName
from weftnet.mesh.gossip.dns_wire import Name, State, decode, encode
from weftnet.mesh.gossip.gossip import GossipData
from weftnet.mesh.topology.peer import Peer
from weftnet.mesh.topology.peers import Peers
from weftnet.nameserver.catch_up import CatchUpChannel
from weftnet.nameserver.channel import NameChannel

NOW = 1_600_000_000
US, ONE, TWO, THREE = (PeerName.parse(f"ce:0{number}::{number}") for number in (1, 2, 3, 4))

Entry = tuple[Name, State]


class Clock:
    """Seconds since 1970."""

    def __init__(self, now: float = NOW) -> None:
        self.now = float(now)

    def __call__(self) -> float:
        return self.now


class SimulatedDnsPeer:
    """One router's channel, of IPv6 if ``has_prefix`` is given, and what it asked of its shell."""

    def __init__(
        self,
        name: PeerName,
        *others: PeerName,
        clock: Clock | None = None,
        has_prefix: bool | None = None,
    ) -> None:
        self.clock = clock or Clock()
        self.peers = Peers(Peer(name), random.Random(1))
        self.held = {other: self.peers.acquire_or_add(Peer(other))[0] for other in others}
        self.woken = 0
        shell = (self.peers, self.clock, self._wake)
        self.channel = (
            NameChannel(*shell)
            if has_prefix is None
            else CatchUpChannel(*shell, self._next_hop, has_prefix=has_prefix)
        )
        self.table = self.channel.table

    def _next_hop(self, peer: PeerName) -> PeerName | None:
        return peer if peer in self.held else None

    def _wake(self) -> None:
        self.woken += 1

    def meet(self, name: PeerName) -> None:
        """Learn of a router."""
        self.held[name] = self.peers.acquire_or_add(Peer(name))[0]
        self.channel.topology_changed()

    def lose(self, name: PeerName) -> None:
        """Process the departure of a router."""
        self.peers.release(self.held.pop(name))
        self.peers.collect()
        self.channel.topology_changed()

    def state(self) -> dict[Name, State]:
        """Return the whole table."""
        return dict(self.table.entries())

    def receive(self, *entries: Entry, at: int | None = None) -> list[Entry]:
        """Take a neighbour's gossip; what goes on from here."""
        time = int(self.clock()) if at is None else at
        return said(self.channel.on_gossip(encode(time, sorted(entries)), 0.0))

    def updates(self) -> list[Entry]:
        """Return what this router broadcasts now."""
        changed, _ = self.channel.take_updates()
        return said(changed)


def said(data: GossipData | None) -> list[Entry]:
    """List the entries of all messages in a piece of gossip."""
    payloads = [] if data is None else data.encode()
    return [entry for payload in payloads for entry in decode(payload)[1]]


def entries(shapes: Iterable[dict[str, Any]] | None) -> list[Entry]:
    """Entries as the vectors write them."""
    return [
        (
            Name(
                each["Hostname"],
                int(PeerName.parse(each["Origin"])),
                each["ContainerID"],
                int(IPv4Address(each["Addr"])),
            ),
            State(each["Version"], each["Tombstone"]),
        )
        for each in shapes or ()
    ]
