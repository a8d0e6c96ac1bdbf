"""The owner of the channel ``WeftNetworks``: it gives every node the same table. Sans-IO.

Changes are broadcast. Broadcasts are lost while routes change, so after each change a node compares
digests with its two *partners*, the peers before and after it by name, until they agree:

    A ── digest, ask ──▶ B ── digest ──▶ A        whoever finds a difference pulls:
    A ── buckets ──▶ B ── records, digest ──▶ A

Partners form a ring, whatever the topology and however many peers without the channel lie between
them. So all nodes agree when all partners do, and nothing is sent from then on. A node pulls from
one peer at a time, so a newcomer receives each record once.

Source of truth: docs/protocol/networks.md#repair.
"""

from __future__ import annotations

import bisect
import itertools
import math
import random
from collections.abc import Callable, Iterable, Iterator
from typing import Final, NamedTuple

from weftnet.base.names import PeerName
from weftnet.contract.features import Feature
from weftnet.mesh.gossip.digests import BUCKETS
from weftnet.mesh.gossip.gossip import GOSSIP_INTERVAL_S, Blobs, GossipData, WithoutGossip
from weftnet.mesh.interface import Mesh
from weftnet.mesh.timers import RateLimits
from weftnet.mesh.topology.departures import Departures
from weftnet.mesh.topology.routes import NAME_ORDER
from weftnet.networks.table import Table
from weftnet.networks.wire import CHANNEL, MESSAGE_LEN_MAX, Message, Record

#: Pause before the peers are read, since changes of the topology come in bursts.
SURVEY_S: Final = 0.1
#: Pause between a change and the comparison, in which its broadcast arrives.
COMPARE_S: Final = 2.0
#: The first pause before a comparison is repeated; it doubles.
RETRY_S: Final = 0.25
PULL_TIMEOUT_S: Final = 2.0
#: Longest wait for peers before a node decides about a network.
CATCH_UP_S: Final = 3.0
#: Size from which records are sent in several messages.
PART_BYTES: Final = 256 * 1024
_EXPIRY_CHECK_S: Final = 2.0
#: Peers besides the partners that get the digest after a repair, or are asked to catch up.
_FAN_OUT: Final = 3
_WAITING_MAX: Final = 64


class _Pull(NamedTuple):
    peer: PeerName
    start: int
    until: float


class Replication(WithoutGossip):
    """The exchange of a table's records. Call :meth:`poll` after ``wake``, and at its deadline."""

    def __init__(self, mesh: Mesh, table: Table, wake: Callable[[], None]) -> None:
        #: Returns whether a direct path leads to a peer.
        self.has_path: Callable[[PeerName], bool] = lambda _: False
        #: The other reachable peers: those with the channel and their UIDs, those without it, and
        #: those of which that is not known yet. See :meth:`survey`.
        self.capable: dict[PeerName, int] = {}
        self.earlier: set[PeerName] = set()
        self.unknown: set[PeerName] = set()
        self._mesh = mesh
        self._table = table
        self._wake = wake
        self._rng = random.Random(mesh.options.uid)
        self._departures = Departures[PeerName]()
        self._limits = RateLimits(burst=64, interval_s=0.05, sources_max=1024)
        self._partners: list[PeerName] = []
        #: The last digest of each peer, and the peers to pull from if theirs still differs.
        self._digests: dict[PeerName, bytes] = {}
        self._to_pull: dict[PeerName, bytes] = {}
        self._pull: _Pull | None = None
        self._requests: list[tuple[PeerName, Message]] = []
        self._outbox: list[tuple[PeerName, Message]] = []
        self._digest = table.buckets.digest()
        self._was_repaired = False
        self._survey_at = mesh.now()
        self._compare_at = self._catch_up_until = math.inf
        self._retry_s = RETRY_S
        #: The peers that were reachable when the node last caught up, and those that it has
        #: compared with in the present attempt.
        self._caught_up: set[PeerName] = set()
        self._compared: set[PeerName] = set()
        self._channel = mesh.channel(CHANNEL, self)
        mesh.offer(Feature.NETWORKS)
        mesh.offer(Feature.CUSTOM_SUBNETS)

    # --- peers -----------------------------------------------------------------------------------

    def peers_changed(self) -> None:
        """Handle a change of the topology, or of what peers say about themselves."""
        if (due := self._mesh.now() + SURVEY_S) < self._survey_at:
            self._survey_at = due
            if self._is_active:
                self._wake()

    def peer_timed_out(self, peer: PeerName) -> None:
        """Handle a peer whose connection has timed out."""
        self._departures.timed_out(peer, self._mesh.now())
        self.peers_changed()

    def survey(self) -> None:
        """Read the peers if they have changed. A node without records does so only on demand."""
        if self._survey_at == math.inf:
            return
        mesh, now, ourself = self._mesh, self._mesh.now(), self._mesh.options.name
        others = set(mesh.peers.reachable()) - {ourself}
        infos = {name: info for name, info in mesh.peer_infos().items() if name in others}
        before = self.capable
        self.capable = {
            name: info.uid for name, info in infos.items() if Feature.NETWORKS in info.features
        }
        # a peer that frames do not reach either is silent because of a partition
        silent = filter(mesh.routes.frame_hop, mesh.legacy_peers())
        self.earlier = {*infos, *silent}.intersection(others).difference(self.capable)
        self.unknown = others.difference(self.capable, self.earlier)
        self._caught_up &= others
        self._digests = {
            name: digest
            for name, digest in self._digests.items()
            if before.get(name, 0) == self.capable.get(name)
        }
        if self.capable != before:
            ring = sorted(self.capable, key=NAME_ORDER)
            after = bisect.bisect(ring, ourself)
            self._partners = sorted({ring[after - 1], ring[after % len(ring)]}) if ring else []
            self._compare_soon(now)
        absent = self._table.origins(durable=False) - (others - self.earlier) - {ourself}
        self._table.set_absent(absent)
        for peer in self._departures.expired(absent, self._is_kept, now):
            self._table.expire(peer)
        self._survey_at = now + _EXPIRY_CHECK_S if self._departures.leaving else math.inf
        self._wake()

    def _is_kept(self, peer: PeerName) -> bool:
        return peer not in self.earlier and self.has_path(peer)

    def catch_up(self) -> None:
        """Fetch what the peers know if any are new; see :attr:`is_catching_up`."""
        self.peers_changed()  # a neighbour is announced only with the routes to it
        self.survey()
        if not self.is_catching_up and {*self.capable, *self.unknown} - self._caught_up:
            self._catch_up_until = self._mesh.now() + CATCH_UP_S
            self._compared.clear()
            self._compare_soon(self._mesh.now())
            self._wake()

    @property
    def is_catching_up(self) -> bool:
        """True while the node should not decide about a network."""
        return self._catch_up_until < math.inf

    @property
    def _is_active(self) -> bool:
        return bool(self._table) or self.is_catching_up

    def _has_caught_up(self) -> bool:
        if self._awaited() or self.unknown - self._caught_up:
            return False
        # the choice of a subnet depends on the routes
        return all(map(self._mesh.routes.frame_hop, self.capable.keys() - self._caught_up))

    def _awaited(self) -> list[PeerName]:
        """List the peers to catch up with. The partners alone may be as new as this node."""
        if not self.is_catching_up:
            return []
        new = self.capable.keys() - self._caught_up
        nearest = filter(new.__contains__, self._mesh.routes.nearest_first())
        chosen = [*filter(new.__contains__, self._partners), *itertools.islice(nearest, _FAN_OUT)]
        return [peer for peer in chosen if peer not in self._compared]

    # --- receiving -------------------------------------------------------------------------------

    def on_unicast(self, source: PeerName, data: bytes, now: float) -> None:
        """Handle a step of a repair. Damaged data is ignored: the neighbour may only forward it."""
        if (message := Message.decode(data)) is None or source not in self._mesh.peers:
            return
        self._was_repaired |= self._merge(message)
        if message.digest:
            self._digests[source] = message.digest
        if (pull := self._pull) is not None and pull.peer == source and message.end > pull.start:
            self._pull = None
            if message.end < BUCKETS:
                self._begin_pull(source, message.end, now)
            else:
                self._compared.add(source)
                self._to_pull.pop(source, None)
        elif message.digest and not message.end and len(self._to_pull) < _WAITING_MAX:
            self._to_pull[source] = message.digest
        is_request = message.ask or message.buckets
        if is_request and len(self._requests) < _WAITING_MAX:
            self._requests.append((source, message))
        self._wake()

    def on_broadcast(self, _source: PeerName, data: bytes, _now: float) -> GossipData | None:
        """Merge changed records, and forward them even if they are known."""
        if (message := Message.decode(data)) is not None:
            self._merge(message)
            self._wake()
        return Blobs((data,)) if len(data) <= MESSAGE_LEN_MAX else None

    def _merge(self, message: Message) -> bool:
        is_new = False
        for record in filter(None, map(Record.decode, message.records)):
            if record.is_durable or record.origin in self._mesh.peers:
                is_new |= self._table.merge(record)
                if not record.is_durable and record.origin not in self.capable:
                    self.peers_changed()  # the record may have to expire
        return is_new

    # --- sending ---------------------------------------------------------------------------------

    def poll(self) -> float:
        """Send what is due; return the time of the next call, which may be infinite."""
        now = self._mesh.now()
        if self._is_active and now >= self._survey_at:
            self.survey()
        unsent, self._table.unsent = self._table.unsent, {}
        if unsent:
            parts = (Message(part).encode() for part in _parts(unsent.values()))
            self._channel.broadcast(Blobs(tuple(parts)))
        if (digest := self._table.buckets.digest()) != self._digest:
            self._digest = digest
            self._compare_at = min(self._compare_at, now + COMPARE_S)
        self._respond(now)
        self._pull_next(now)
        if self.is_catching_up and (now >= self._catch_up_until or self._has_caught_up()):
            self._catch_up_until, self._caught_up = math.inf, {*self.capable, *self.unknown}
        if now >= self._compare_at:
            self._compare(now)
        outbox, self._outbox = self._outbox, []
        for peer, message in outbox:
            if not self._channel.send(peer, message.encode()) and message.buckets:
                self._pull = _Pull(peer, message.start, now)
        return min(
            self._survey_at if self._is_active else math.inf,
            math.inf if self._pull is None else self._pull.until,
            self._compare_at,
            self._catch_up_until,
        )

    def _compare_soon(self, now: float) -> None:
        self._compare_at, self._retry_s = now, RETRY_S

    def _compare(self, now: float) -> None:
        """Ask the partners that are not known to agree; a silent one is taken to be empty."""
        assumed = b"" if self._table else self._digest
        self.survey()
        peers = [one for one in self._partners if self._digests.get(one, assumed) != self._digest]
        peers += self._awaited()
        request = Message(digest=self._digest, ask=True)
        self._outbox += [(peer, request) for peer in dict.fromkeys(peers)]
        self._compare_at = now + self._retry_s if peers else math.inf
        self._retry_s = min(2 * self._retry_s, GOSSIP_INTERVAL_S) if peers else COMPARE_S

    def _respond(self, now: float) -> None:
        requests, self._requests = self._requests, []
        for peer, request in requests:
            if not self._limits.allow(str(peer), now):
                continue
            if not request.buckets:
                self._outbox.append((peer, Message(digest=self._digest)))
                continue
            records, end = self._differing(request)
            *first, last = _parts(records)
            self._outbox += [(peer, Message(part)) for part in first]
            self._outbox.append((peer, Message(last, self._digest, end=end)))

    def _differing(self, request: Message) -> tuple[list[Record], int]:
        """Return the records of the next buckets that differ, and the bucket to continue at."""
        records: list[Record] = []
        size = 0
        for index, bucket in self._table.buckets.differing(request.buckets, request.start):
            if size >= PART_BYTES:
                return records, index
            records += bucket
            size += sum(len(each.key) + len(each.body) for each in bucket)
        return records, BUCKETS

    def _pull_next(self, now: float) -> None:
        if self._pull is not None and now >= self._pull.until:
            self._pull = None
        if self._pull is None and self._was_repaired:  # the loss may have hit others too
            self._was_repaired = False
            some = self._rng.sample(list(self.capable), min(_FAN_OUT, len(self.capable)))
            for peer in dict.fromkeys((*self._partners, *some)):
                self._outbox.append((peer, Message(digest=self._digest)))
        while self._pull is None and self._to_pull:
            peer = next(iter(self._to_pull))
            if self._to_pull.pop(peer) == self._digest:
                self._compared.add(peer)
            else:
                self._begin_pull(peer, 0, now)
                self._compare_at = min(self._compare_at, now + self._retry_s)

    def _begin_pull(self, peer: PeerName, start: int, now: float) -> None:
        self._pull = _Pull(peer, start, now + PULL_TIMEOUT_S)
        self._outbox.append((peer, Message(buckets=self._table.buckets.sums(), start=start)))


def _parts(records: Iterable[Record]) -> Iterator[tuple[bytes, ...]]:
    """Encode records for one message or more."""
    part: list[bytes] = []
    size = 0
    for record in records:
        if size >= PART_BYTES:
            yield tuple(part)
            part, size = [], 0
        part.append(record.encode())
        size += len(part[-1])
    yield tuple(part)
