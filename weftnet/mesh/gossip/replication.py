"""The protocol that gives every node the same copy of a table, over one gossip channel. Sans-IO.

A subsystem that needs replicated state creates a :class:`weftnet.mesh.gossip.table.Table` and a
:class:`Replication` with a channel and a feature of its own. tests/sim/mesh/test_table.py begins
with a complete example; :mod:`weftnet.networks.core` is a user in the product.

A node broadcasts each change. Broadcasts can be lost while routes change, so after each change a
node also compares digests with its two *partners* until the digests agree. The partners are the
reachable peers with the feature that come before and after the node in the order of names. Records
are divided into *buckets*, each with a checksum (its *sum*). A node that finds a difference *pulls*
the records of the buckets whose sums differ. This is called a *repair*:

    compare:  A ── digest, ask ──▶ B ── digest ──▶ A
    pull:     A ── sums of its buckets ──▶ B ── records, digest ──▶ A

The partners form a ring, whatever the topology is, and however many peers without the feature relay
between them. Therefore all nodes agree when all partners agree, and then nothing more is sent. A
node pulls from one peer at a time, so a new node receives each record only once.

Ref: docs/protocol/networks.md#repair.
"""

from __future__ import annotations

import bisect
import itertools
import math
import random
from collections.abc import Callable, Iterable, Iterator
from typing import Annotated, Final, NamedTuple

import msgspec

from weftnet.base.names import PeerName
from weftnet.contract.features import Feature
from weftnet.mesh.gossip.digests import BUCKETS, SUMS_LEN
from weftnet.mesh.gossip.gossip import GOSSIP_INTERVAL_S, Blobs, GossipData, WithoutGossip
from weftnet.mesh.gossip.table import DECODE_ERRORS, Record, Table
from weftnet.mesh.interface import Mesh
from weftnet.mesh.timers import RateLimits
from weftnet.mesh.topology.departures import Departures
from weftnet.mesh.topology.routes import NAME_ORDER

MESSAGE_LEN_MAX: Final = 4 * 1024 * 1024
#: Delay between a change of the topology and :meth:`Replication.survey`. Changes come in bursts.
SURVEY_S: Final = 0.1
#: Delay between a change of the table and the comparison, so that the broadcast can arrive first.
COMPARE_S: Final = 2.0
#: Delay before a comparison is first repeated. It doubles with each repetition.
RETRY_S: Final = 0.25
PULL_TIMEOUT_S: Final = 2.0
#: Maximum duration of :meth:`Replication.catch_up`.
CATCH_UP_S: Final = 3.0
#: A message gets no further records once it has reached this size.
PART_BYTES: Final = 256 * 1024
#: Interval between surveys while a peer has left and its records have not expired yet.
_EXPIRY_CHECK_S: Final = 2.0
#: Number of peers, besides the partners, that a node sends its digest to after a repair. A node
#: that catches up also compares its table with this number of its nearest peers.
_FAN_OUT: Final = 3
#: Maximum number of requests that wait for a response, and of peers that wait for a pull.
_WAITING_MAX: Final = 64


class Message(msgspec.Struct, frozen=True, omit_defaults=True):
    """A broadcast of encoded ``records``, or a unicast that is one step of a repair.

    ``ask`` requests the receiver's digest. ``buckets`` has the sender's sums, and requests the
    records of the buckets that differ, from the bucket ``start`` on. The response covers the
    buckets before ``end``.
    """

    records: tuple[bytes, ...] = ()
    digest: Annotated[bytes, msgspec.Meta(max_length=8)] = b""
    ask: bool = False
    buckets: Annotated[bytes, msgspec.Meta(min_length=SUMS_LEN, max_length=SUMS_LEN)] = b""
    start: Annotated[int, msgspec.Meta(ge=0, lt=BUCKETS)] = 0
    end: Annotated[int, msgspec.Meta(ge=0, le=BUCKETS)] = 0

    def encode(self) -> bytes:
        """Encode the message."""
        return msgspec.msgpack.encode(self)

    @classmethod
    def decode(cls, data: bytes) -> Message | None:
        """Decode a message, but not its records; return None if it is damaged or too long."""
        if len(data) > MESSAGE_LEN_MAX:
            return None
        try:
            return msgspec.msgpack.decode(data, type=cls)
        except DECODE_ERRORS:
            return None


class _Pull(NamedTuple):
    peer: PeerName
    start: int
    until: float


class Replication[Value](WithoutGossip):
    """The owner of the gossip channel ``channel``, on which it replicates ``table``.

    The node announces ``feature``, and repairs the table only with peers that announce it too.
    ``has_path`` returns whether frames still reach a peer that has left the topology. The
    non-durable records of such a peer do not expire.

    Call :meth:`poll` soon after each call of ``wake``, after each change of the table, and at the
    time that the last poll returned. Call :meth:`peers_changed` when the topology or a peer's
    information changes, and :meth:`peer_timed_out` when a connection times out.
    """

    def __init__(
        self,
        mesh: Mesh,
        table: Table[Value],
        *,
        channel: str,
        feature: Feature,
        has_path: Callable[[PeerName], bool],
        wake: Callable[[], None],
    ) -> None:
        # :meth:`survey` sorts the other reachable peers into the following three groups.
        #: The peers that have the feature, with their UIDs.
        self.capable: dict[PeerName, int] = {}
        #: The peers that lack the feature. They forward the channel's messages unread.
        self.unaware: set[PeerName] = set()
        #: The peers whose features are not known yet.
        self.unknown: set[PeerName] = set()
        self._feature = feature
        self._has_path = has_path
        self._mesh = mesh
        self._table = table
        self._wake = wake
        self._rng = random.Random(mesh.options.uid)
        self._departures = Departures[PeerName]()
        self._limits = RateLimits(burst=64, interval_s=0.05, sources_max=1024)
        self._partners: list[PeerName] = []
        #: The last digest that each peer has sent.
        self._digests: dict[PeerName, bytes] = {}
        #: The peers to pull from, with their digests. A pull is skipped if the digests agree.
        self._to_pull: dict[PeerName, bytes] = {}
        self._pull: _Pull | None = None
        self._requests: list[tuple[PeerName, Message]] = []
        self._outbox: list[tuple[PeerName, Message]] = []
        self._digest = table.buckets.digest()
        self._was_repaired = False
        self._survey_at = mesh.now()
        self._compare_at = self._catch_up_until = math.inf
        self._retry_s = RETRY_S
        #: The peers that were reachable when this node last caught up.
        self._caught_up: set[PeerName] = set()
        #: The peers whose tables this node has compared or pulled since it began to catch up.
        self._compared: set[PeerName] = set()
        self._channel = mesh.channel(channel, self)
        mesh.offer(feature)

    # --- peers -----------------------------------------------------------------------------------

    def peers_changed(self) -> None:
        """Handle a change of the topology, or of a peer's information."""
        if (due := self._mesh.now() + SURVEY_S) < self._survey_at:
            self._survey_at = due
            if self._is_active:
                self._wake()

    def peer_timed_out(self, peer: PeerName) -> None:
        """Handle a peer whose connection has timed out: its records get no grace period."""
        self._departures.timed_out(peer, self._mesh.now())
        self.peers_changed()

    def survey(self) -> None:
        """Classify the peers, choose the partners and expire records, if the peers have changed.

        :meth:`poll` skips the survey while the table is empty. So call this method before you read
        :attr:`capable`, :attr:`unaware` or :attr:`unknown`.
        """
        if self._survey_at == math.inf:
            return
        mesh, now, ourself = self._mesh, self._mesh.now(), self._mesh.options.name
        others = set(mesh.peers.reachable()) - {ourself}
        infos = {name: info for name, info in mesh.peer_infos().items() if name in others}
        before = self.capable
        self.capable = {
            name: info.uid for name, info in infos.items() if self._feature in info.features
        }
        # A peer that has sent no information is put in `unaware` only if frames reach it. Otherwise
        # a partition may be the reason for its silence.
        silent = filter(mesh.routes.frame_hop, mesh.legacy_peers())
        self.unaware = {*infos, *silent}.intersection(others).difference(self.capable)
        self.unknown = others.difference(self.capable, self.unaware)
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
        absent = self._table.origins(durable=False) - (others - self.unaware) - {ourself}
        self._table.set_absent(absent)
        for peer in self._departures.expired(absent, self._is_kept, now):
            self._table.expire(peer)
        self._survey_at = now + _EXPIRY_CHECK_S if self._departures.leaving else math.inf
        self._wake()

    def _is_kept(self, peer: PeerName) -> bool:
        return peer not in self.unaware and self._has_path(peer)

    def catch_up(self) -> None:
        """Begin to fetch the peers' records, if peers have appeared since the last call.

        Use this before a decision that needs a complete table, and wait for :attr:`is_catching_up`
        to become False.
        """
        # Force a survey: the mesh reports a new neighbour only after it has calculated the routes.
        self.peers_changed()
        self.survey()
        if not self.is_catching_up and {*self.capable, *self.unknown} - self._caught_up:
            self._catch_up_until = self._mesh.now() + CATCH_UP_S
            self._compared.clear()
            self._compare_soon(self._mesh.now())
            self._wake()

    @property
    def is_catching_up(self) -> bool:
        """True from :meth:`catch_up` until the records have arrived, for CATCH_UP_S at most."""
        return self._catch_up_until < math.inf

    @property
    def _is_active(self) -> bool:
        return bool(self._table) or self.is_catching_up

    def _has_caught_up(self) -> bool:
        if self._awaited() or self.unknown - self._caught_up:
            return False
        # Wait for routes to the new peers too, since the caller's decision may depend on them.
        return all(map(self._mesh.routes.frame_hop, self.capable.keys() - self._caught_up))

    def _awaited(self) -> list[PeerName]:
        """List the peers that this node has yet to compare with in order to catch up.

        The nearest peers are included, because the partners may be as new as this node.
        """
        if not self.is_catching_up:
            return []
        new = self.capable.keys() - self._caught_up
        nearest = filter(new.__contains__, self._mesh.routes.nearest_first())
        chosen = [*filter(new.__contains__, self._partners), *itertools.islice(nearest, _FAN_OUT)]
        return [peer for peer in chosen if peer not in self._compared]

    # --- receiving -------------------------------------------------------------------------------

    def on_unicast(self, source: PeerName, data: bytes, now: float) -> None:
        """Handle a step of a repair.

        A damaged message is ignored and closes no connection, since the neighbour may only have
        relayed it.
        """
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
        """Merge the records of a broadcast, and forward it even if none of them is new."""
        if (message := Message.decode(data)) is not None:
            self._merge(message)
            self._wake()
        return Blobs((data,)) if len(data) <= MESSAGE_LEN_MAX else None

    def _merge(self, message: Message) -> bool:
        is_new, codec = False, self._table.codec
        for record in filter(None, map(codec.decode_record, message.records)):
            if (is_durable := codec.is_durable(record)) or record.origin in self._mesh.peers:
                is_new |= self._table.merge(record)
                if not is_durable and record.origin not in self.capable:
                    self.peers_changed()  # The next survey decides whether the record expires.
        return is_new

    # --- sending ---------------------------------------------------------------------------------

    def poll(self) -> float:
        """Send the messages that are due; return the time of the next poll, or infinity."""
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
        """Request the digests of the partners that are not known to agree with this node.

        A node with an empty table assumes that a partner which has sent no digest is empty too.
        """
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

    def _differing(self, request: Message) -> tuple[list[Record[Value]], int]:
        """Return the records of the next buckets that differ, and the bucket to continue at."""
        records: list[Record[Value]] = []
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
        if self._pull is None and self._was_repaired:
            # Other peers may have missed the same broadcast. Our digest makes them pull.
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


def _parts[Value](records: Iterable[Record[Value]]) -> Iterator[tuple[bytes, ...]]:
    """Encode records and yield them in groups of about PART_BYTES; yield at least one group."""
    part: list[bytes] = []
    size = 0
    for record in records:
        if size >= PART_BYTES:
            yield tuple(part)
            part, size = [], 0
        part.append(record.encode())
        size += len(part[-1])
    yield tuple(part)
