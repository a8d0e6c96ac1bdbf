"""The gossip channel of the topology: which peers' records go to which neighbours. Sans-IO.

The *origin* of a record is the peer that the record describes, and that wrote it.

Ref: docs/protocol/mesh.md#merging-updates, docs/protocol/mesh.md#sending-gossip.
"""

from __future__ import annotations

import bisect
import random
from collections import defaultdict
from collections.abc import Callable, Iterable
from typing import Final

import msgspec

from weftnet.base.errors import RemoteProtocolError
from weftnet.base.names import PeerName
from weftnet.mesh.gossip.gossip import GossipData
from weftnet.mesh.topology.peers import Merge, Peers
from weftnet.mesh.topology.routes import NAME_ORDER

#: Maximum number of other peers' records in one round of periodic gossip.
PART_RECORDS: Final = 64
#: If a record was not forwarded because its origin sends it itself, two neighbours get a backup
#: copy after this delay.
BACKUP_DELAY_S: Final = 1.0
#: If this node shares at most this number of neighbours with a record's origin, it forwards the
#: record to them at once, since relying on the origin would save little.
_COMMON_FEW: Final = 4
_UPDATE_BYTES: Final = 1024 * 1024


class TopologyData(msgspec.Struct, frozen=True):
    """Queued topology gossip: the names of peers whose records are read when they are sent."""

    peers: Peers
    names: frozenset[PeerName]

    def encode(self) -> list[bytes]:
        """Encode the records as updates of about 1 MiB, since 1,000 peers exceed one message.

        The nearest peers are sent first, because the receiver may drop unreachable peers between
        two updates.
        """
        if len(self.names) == 1:
            return [update] if (update := self.peers.encode(self.names)) else []
        batches = self._split(sorted(self.names, key=NAME_ORDER))
        if len(batches) > 1:
            reachable = [name for name in self.peers.outwards() if name in self.names]
            batches = self._split([*reachable, *self.names.difference(reachable)])
        return list(map(self.peers.encode, batches))

    def _split(self, names: list[PeerName]) -> list[list[PeerName]]:
        batches: list[list[PeerName]] = []
        size = 0
        for peer in filter(None, map(self.peers.get, names)):
            if not batches or size > _UPDATE_BYTES:
                batches.append([])
                size = 0
            batches[-1].append(peer.name)
            size += 64 + 32 * len(peer.connections)
        return batches

    def merge(self, other: GossipData) -> GossipData:
        """Return gossip about the peers of both this data and ``other``."""
        if not isinstance(other, TopologyData):
            raise AssertionError("topology merges with topology only")
        return TopologyData(self.peers, self.names | other.names)


class TopologyGossiper:
    """The owner of the topology channel. :meth:`take_merges` returns the results of its updates.

    Newer records are collected until :meth:`take_updates` is called. In the meantime, several
    neighbours usually send the same record, and it is not sent back to them.

    In a full mesh, a peer that joins changes every record. So a record is not forwarded to the
    neighbours of its origin if ``updates_all`` says that the origin sends it to them itself. One of
    the origin's connections may be dead, so :meth:`take_backups` later supplies a few copies.

    An update about a peer is held back while no connection leads to that peer. Weave Net forwards
    such updates. So in Weave Net, the last record of a dead peer circulates for ever: each router
    drops the peer, and then treats the same record as new when it arrives again.
    """

    def __init__(self, peers: Peers, updates_all: Callable[[PeerName], bool]) -> None:
        self._updates_all = updates_all
        self._peers = peers
        self._merges: list[Merge] = []
        self._cursor: PeerName | None = None
        #: The peers whose records must be forwarded, each with the neighbours that already have it.
        self._updates: dict[PeerName, set[PeerName]] = {}
        self._held: list[PeerName] = []
        #: The peers whose records were left to their origin, each with the skipped neighbours.
        self._backups: dict[PeerName, frozenset[PeerName]] = {}

    @property
    def has_backups(self) -> bool:
        """True if records wait for :meth:`take_backups`."""
        return bool(self._backups)

    @property
    def has_updates(self) -> bool:
        """True if records wait for :meth:`take_updates`."""
        return bool(self._updates)

    def add_updates(self, names: Iterable[PeerName]) -> None:
        """Queue the records of these peers for forwarding; no neighbour is known to have them."""
        for name in names:
            self._updates[name] = set()

    def take_own_update(self) -> TopologyData | None:
        """Return this node's own record for all its neighbours; None if it has not changed."""
        name = self._peers.ourself.name
        return None if self._updates.pop(name, None) is None else self.data([name])

    def take_updates(self) -> dict[PeerName, TopologyData]:
        """Return, for each neighbour, gossip with the newer records that the neighbour may lack."""
        if not self._updates and not self._held:
            return {}
        updates = {name: set[PeerName]() for name in self._held} | self._updates
        reachable = self._peers.reachable()
        self._updates = {}
        self._held = [name for name in updates if name not in reachable and name in self._peers]
        needed: defaultdict[PeerName, list[PeerName]] = defaultdict(list)
        for name, senders in updates.items():
            if name not in reachable or (origin := self._peers.get(name)) is None:
                continue
            lacking = self._peers.ourself.neighbours - senders
            common = lacking & origin.neighbours
            # If a few of the origin's connections are not established, they may be dead, so do not
            # rely on them. If many are not, the origin is only starting or stopping, and its
            # connections still deliver gossip.
            if len(common - origin.neighbours_established) <= _COMMON_FEW:
                common &= origin.neighbours_established
            if len(common) > _COMMON_FEW and self._updates_all(name):
                self._backups[name] = common
                lacking -= common
            for neighbour in lacking:
                needed[neighbour].append(name)
        return {neighbour: self.data(names) for neighbour, names in needed.items()}

    def take_backups(self, rng: random.Random) -> dict[PeerName, TopologyData]:
        """Return backup copies of the records that were left to their origins, by neighbour.

        Each record goes to two neighbours. One is the next by name, so that every peer of a full
        mesh gets a second copy. The other is random, in case many consecutive peers missed it.
        """
        ourself, reachable = self._peers.ourself, self._peers.reachable()
        ring = sorted(ourself.neighbours_established, key=NAME_ORDER)
        start = bisect.bisect(ring, ourself.name)
        needed: defaultdict[PeerName, list[PeerName]] = defaultdict(list)
        for order in (ring[start:] + ring[:start], rng.sample(ring, len(ring))):
            for name, passed_over in self._backups.items():
                neighbour = next(filter(passed_over.__contains__, order), None)
                if neighbour is not None and name in reachable:
                    needed[neighbour].append(name)
        self._backups = {}
        return {neighbour: self.data(names) for neighbour, names in needed.items()}

    def note_sender(self, neighbour: PeerName) -> None:
        """Record that the update which :meth:`on_gossip` has just merged came from a neighbour."""
        if neighbour in self._peers.ourself.neighbours:
            for name in self._merges[-1].current:
                if name in self._updates:
                    self._updates[name].add(neighbour)

    def next_part(self, rng: random.Random) -> GossipData:
        """Return this round's gossip: all records, or in a large mesh PART_RECORDS and our own.

        Weave Net always sends all records. Its traffic grows with the cube of the number of peers,
        since a record also grows with its peer's connections. Changes are sent at once anyway, so
        periodic gossip only has to repair what a peer has missed. Each node starts at a random
        place in the table, so one round of all neighbours still covers nearly all records.
        """
        names = sorted(self._peers.reachable(), key=NAME_ORDER)
        if len(names) <= PART_RECORDS:
            return self.data(names)
        if self._cursor is None:
            self._cursor = rng.choice(names)
        start = bisect.bisect_right(names, self._cursor)
        part = [names[(start + step) % len(names)] for step in range(PART_RECORDS)]
        self._cursor = part[-1]
        return self.data([*part, self._peers.ourself.name])

    def take_merges(self) -> list[Merge]:
        """Return the results of the merges since the last call."""
        taken, self._merges = self._merges, []
        return taken

    def data(self, names: Iterable[PeerName]) -> TopologyData:
        """Return gossip about ``names``."""
        return TopologyData(self._peers, frozenset(names))

    def on_unicast(self, source: PeerName, _data: bytes, _now: float) -> None:
        """Refuse a unicast, which this channel does not have. Raises RemoteProtocolError."""
        raise RemoteProtocolError(f"unexpected topology gossip unicast from {source}")

    def on_broadcast(self, _source: PeerName, data: bytes, _now: float) -> GossipData | None:
        """Merge a broadcast update; return gossip about all peers in it."""
        names = self._merge(data).names
        return self.data(names) if names else None

    def on_gossip(self, data: bytes, _now: float) -> GossipData | None:
        """Merge a neighbour's update; newer records are passed on later."""
        self.add_updates(self._merge(data).changed)
        return None

    def complete(self) -> GossipData:
        """Return gossip about all peers that connections lead to."""
        return self.data(self._peers.reachable())

    def _merge(self, update: bytes) -> Merge:
        merge = self._peers.apply_update(update)
        self._merges.append(merge)
        return merge
