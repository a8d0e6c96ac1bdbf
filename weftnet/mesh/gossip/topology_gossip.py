"""The topology as a gossip channel: which records are sent, and which neighbours need them.

Source of truth: docs/protocol/mesh.md#merging-updates, docs/protocol/mesh.md#sending-gossip.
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

#: Records in one round of periodic topology gossip.
PART_RECORDS: Final = 64
#: Time after which a record that was left to its origin goes to two neighbours all the same.
BACKUP_DELAY_S: Final = 1.0
#: So few neighbours in common with the origin get its record at once: waiting would save little.
_COMMON_FEW: Final = 4
_UPDATE_BYTES: Final = 1024 * 1024


class TopologyData(msgspec.Struct, frozen=True):
    """The gossip of topology: names whose records are read at the moment of sending."""

    peers: Peers
    names: frozenset[PeerName]

    def encode(self) -> list[bytes]:
        """Encode updates of about a megabyte at most: one message cannot hold a thousand peers.

        Between two updates the receiver may collect peers, so the nearest are sent first.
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
        """Join the names of both."""
        if not isinstance(other, TopologyData):
            raise AssertionError("topology merges with topology only")
        return TopologyData(self.peers, self.names | other.names)


class TopologyGossiper:
    """The owner of the topology channel; :meth:`take_merges` returns the results of its updates.

    Newer records are collected until :meth:`take_updates`. Several neighbours send the same ones
    meanwhile, and do not get them back.

    In a full mesh a join changes every record. So a record is not forwarded to the neighbours of
    its origin if, by ``updates_all``, the origin sends it to them itself. One of these connections
    may be dead, which :meth:`take_backups` makes up for.

    An update about a peer is held back while no connection leads to the peer. Weave Net forwards
    it, so that the last record of a dead peer circulates for ever between routers that have
    collected the peer and take the record for new.
    """

    def __init__(self, peers: Peers, updates_all: Callable[[PeerName], bool]) -> None:
        self._updates_all = updates_all
        self._peers = peers
        self._merges: list[Merge] = []
        self._cursor: PeerName | None = None
        #: The peers whose records are to be passed on, each with the neighbours that have it.
        self._updates: dict[PeerName, set[PeerName]] = {}
        self._held: list[PeerName] = []
        #: The peers whose records were left to their origin, each with the neighbours passed over.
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
        """Note records that no neighbour is known to have."""
        for name in names:
            self._updates[name] = set()

    def take_own_update(self) -> TopologyData | None:
        """Return gossip about this peer if its record has changed; it is for all neighbours."""
        name = self._peers.ourself.name
        return None if self._updates.pop(name, None) is None else self.data([name])

    def take_updates(self) -> dict[PeerName, TopologyData]:
        """Return, for each neighbour that may lack any of the newer records, gossip about these."""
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
            # a few connections that are not established may be dead; many mean a start or a stop
            if len(common - origin.neighbours_established) <= _COMMON_FEW:
                common &= origin.neighbours_established
            if len(common) > _COMMON_FEW and self._updates_all(name):
                self._backups[name] = common
                lacking -= common
            for neighbour in lacking:
                needed[neighbour].append(name)
        return {neighbour: self.data(names) for neighbour, names in needed.items()}

    def take_backups(self, rng: random.Random) -> dict[PeerName, TopologyData]:
        """Return the records that were left to their origins, each for two neighbours.

        One is the next by name, so that in a full mesh every peer gets a second copy. The other is
        random, in case many in a row have missed the record.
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
        """Return the periodic gossip: all records of a small mesh; of a large one a few and ours.

        Weave Net always sends all records, so the number of bytes grows with the cube of the number
        of peers, since the length of a record grows with its peer's connections. Changes are sent
        at once; periodic gossip only repairs what a peer has missed. Every neighbour starts at
        another place of the table, so that one round of all neighbours still covers nearly all
        records.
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
