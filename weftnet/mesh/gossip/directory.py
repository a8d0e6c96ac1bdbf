"""The directory of peer information, which owns the channel ``WeftPeers``. Sans-IO.

The directory has one record for each peer. A *legacy peer* runs Weave Net. It forwards the
channel's messages but stores none, so the channel uses only broadcasts and unicasts, and no gossip
between neighbours:

- A node broadcasts its record when the record changes.
- Broadcasts are lost while routes change. So afterwards, and periodically, nodes compare digests of
  their records and *repair* any difference (:mod:`weftnet.mesh.gossip.digests`).
- A node that lacks many records asks its nearest peers for all records, until one peer responds.
- A node that lacks few records asks their owners. A peer that never responds counts as legacy.

A record is valid while the topology has its peer with the same UID, so a restart invalidates it.

Ref: docs/protocol/mesh.md#peer-information.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Iterator
from typing import Any, Final

import msgspec

from weftnet.base.names import NAME_LEN, PeerName
from weftnet.mesh.gossip.digests import Digests
from weftnet.mesh.gossip.gossip import Blobs, GossipData, WithoutGossip
from weftnet.mesh.gossip.gossip_router import GossipRouter
from weftnet.mesh.gossip.peer_info import (
    CHANNEL,
    RECORD_LEN_MAX,
    RECORDS_MAX,
    Message,
    PeerInfo,
    Record,
)
from weftnet.mesh.timers import CoreTimers, Due, RateLimits
from weftnet.mesh.topology.local_peer import LocalPeer
from weftnet.mesh.topology.peers import Peers
from weftnet.mesh.topology.routes import DEFERRAL_S, RouteTable

#: Time after which all peers have routes for the broadcasts of a node that has joined.
JOINED_S: Final = 2.0
#: Delay between new routes and the comparison of digests.
COMPARE_S: Final = 1.0
#: Delay between a repair of this node's records and the next comparison, which spreads the repair.
SPREAD_S: Final = 0.1
#: Delays before each request to a peer without a record. After the last delay, the peer counts as a
#: legacy peer. The first delay leaves time for the peer's own broadcasts to arrive.
PATIENCE_S: Final = (3.0, 3.0, 6.0, 3.0)
#: Delay after which a legacy peer is asked one last time, in case it was only unreachable.
LAST_CALL_S: Final = 75.0
#: Interval between rounds of requests and responses. The next three limits apply to each round.
ROUND_S: Final = 0.5
_REQUESTS_MAX: Final = 64
_REQUESTS_FOR_ALL_MAX: Final = 16
_RESPONSES_WITH_ALL_MAX: Final = 8
#: If at least this number of peers is new, one request for all records replaces a request to each.
_MANY: Final = 16
#: Maximum number of records that are kept although the topology does not have their peers yet.
EARLY_MAX: Final = 1024
#: Bytes that are kept free in a record, since its ``number`` needs more bytes as it grows.
_NUMBER_LEN: Final = 4


class _Missing(msgspec.Struct):
    """A peer without a record: its UID, the time of the next step, and the number of steps done."""

    uid: int
    due: float | None
    steps: int = 0

    @property
    def is_legacy(self) -> bool:
        return self.steps >= len(PATIENCE_S)


class Directory(WithoutGossip):
    """The records of all peers.

    ``on_change`` is called with the current time when a record or the list of legacy peers changes.
    Until :meth:`describe` is called, this node has no record and only forwards the channel.
    """

    def __init__(
        self,
        peers: Peers,
        local: LocalPeer,
        routes: RouteTable,
        gossip: GossipRouter,
        timers: CoreTimers,
        on_change: Callable[[float], None],
    ) -> None:
        #: The valid records of the other peers. Read-only.
        self.records: dict[PeerName, Record] = {}
        self.own: Record | None = None
        self._peers = peers
        self._routes = routes
        self._gossip = gossip
        self._timers = timers
        self._on_change = on_change
        self._early: dict[PeerName, Record] = {}
        self._missing: dict[PeerName, _Missing] = {}
        #: The number of peers to ask for all records in the next round; 0 to ask for none.
        self._width = 1
        self._round_at = 0.0
        #: The peers that wait for a response. The value is True if the peer asked for all records.
        self._askers: dict[PeerName, bool] = {}
        self._limits = RateLimits(burst=3, interval_s=10.0, sources_max=EARLY_MAX)
        self._digests = Digests(peers, local, gossip, self.records)
        self._peer_count = 1
        self._identities = -1
        self._broadcast_at = self._joined_at = self._compare_at = math.inf
        self._was_repaired = False

    def describe(self, now: float, **fields: Any) -> None:
        """Set fields of this node's record. The first call must precede the first connection.

        Raises:
            ValueError: other nodes would not accept the record.
        """
        ourself = self._peers.ourself
        first = PeerInfo(ourself.name.octets, ourself.uid, 0, digests=True)
        info = first if self.own is None else self.own.info
        changed = msgspec.structs.replace(info, **fields)
        if changed.retained:
            spare = RECORD_LEN_MAX - _NUMBER_LEN - len(msgspec.msgpack.encode(changed))
            count = max(0, len(changed.retained) + spare) // NAME_LEN
            changed = msgspec.structs.replace(
                changed, retained=changed.retained[: count * NAME_LEN]
            )
        if changed.pods and len(msgspec.msgpack.encode(changed)) > RECORD_LEN_MAX - _NUMBER_LEN:
            changed = msgspec.structs.replace(changed, pods=b"")
        if self.own is not None and changed == info:
            return
        record = Record.of(msgspec.structs.replace(changed, number=info.number + 1))
        if Record.decode(record.encoded) is None:
            raise ValueError(f"the record of this peer is invalid, or over {RECORD_LEN_MAX} bytes")
        if self.own is None:
            self._gossip.register(CHANNEL, self)
        self.own = record
        self._digests.hashed.set(record.name, record)
        self._announce(now)
        self._on_change(now)

    def legacy_peers(self) -> list[PeerName]:
        """List the peers that have not responded to several requests for their record."""
        return sorted(name for name, each in self._missing.items() if each.is_legacy)

    def topology_changed(self, now: float) -> None:
        """Match the records with the peers of the topology, after routes were calculated."""
        if self.own is None:
            return
        before, self._identities = self._identities, self._peers.identities
        any_gone = before != self._identities and self._match_peers(now)
        self._follow_routes(now)
        self._schedule(now)
        if self._note_legacy_neighbours() or any_gone:
            self._on_change(now)

    def _match_peers(self, now: float) -> bool:
        """Handle a change of the peers; return True if a record or a legacy peer has gone."""
        stale = [name for name, each in self.records.items() if not self._is_current(each)]
        for name in stale:
            del self.records[name]
            self._digests.hashed.set(name, None)
        for record in [each for each in self._early.values() if self._is_current(each)]:
            self._store(self._early.pop(record.name), now)
        before, self._missing = self._missing, {}
        fresh = 0
        for peer in self._peers:
            if peer.uid and peer.name not in self.records and peer is not self._peers.ourself:
                known = before.get(peer.name)
                if known is None or known.uid != peer.uid:
                    known = _Missing(peer.uid, now + PATIENCE_S[0])
                    fresh += 1
                self._missing[peer.name] = known
        if fresh >= _MANY or (fresh and not self.records):
            self._width = 1
        return bool(stale) or any(
            each.is_legacy and self._missing.get(name) is not each for name, each in before.items()
        )

    def _follow_routes(self, now: float) -> None:
        """Schedule a comparison and, if this node was alone until now, broadcasts of its record."""
        before, self._peer_count = self._peer_count, len(self._peers)
        has_grown = self._peer_count > before
        if has_grown and before == 1:
            self._announce(now)
            self._joined_at = now + JOINED_S
        if self._compare_at == math.inf:
            # Let a new peer's broadcast arrive first, which costs less than a repair at every node.
            self._compare_at = now + COMPARE_S + (JOINED_S if has_grown else 0.0)

    def compare(self, now: float) -> None:
        """Compare digests with other nodes; the core calls this in each round of gossip."""
        if self.own is None:
            return
        self._digests.compare(now, with_all=self._was_repaired)
        self._was_repaired = False

    def _note_legacy_neighbours(self) -> bool:
        """Update whether a legacy peer is our neighbour; return True if that has changed."""
        peers, missing = self._peers, self._missing
        before = peers.next_to_legacy_peer
        peers.next_to_legacy_peer = any(
            missing[name].is_legacy for name in peers.ourself.neighbours if name in missing
        )
        return peers.next_to_legacy_peer != before

    def timeout(self, now: float) -> None:
        """Send the broadcast, the digest, the responses and the requests that are due."""
        if self.own is None:
            return
        if now >= self._joined_at:
            self._broadcast_at, self._joined_at = now, math.inf
        if now >= self._broadcast_at:
            self._broadcast_at = math.inf
            self._gossip.broadcast(CHANNEL, Blobs((self.own.encoded,)))
        if now >= self._compare_at:
            self._compare_at = math.inf
            self.compare(now)
        if now >= self._round_at:
            self._round_at = now + ROUND_S
            self._respond(self.own, now)
            self._request(self.own, now)
        self._schedule(now)

    # --- the channel -----------------------------------------------------------------------------

    def on_unicast(self, source: PeerName, data: bytes, now: float) -> None:
        """Store the records of a message, and queue or answer its request.

        Damaged data is ignored, since the neighbour may only have relayed it.
        """
        if (message := Message.decode(data)) is None:
            return
        for raw in message.records:
            record = Record.decode(bytes(raw))
            if record is not None and self._store(record, now) and message.repair:
                self._was_repaired = True
                self._compare_at = min(self._compare_at, now + SPREAD_S)
                self._timers.set_by(Due.DIRECTORY, self._compare_at)
        if message.digest or message.buckets:
            self._digests.respond(source, message, now)
        elif not message.ask:
            self._width = 0 if message.all else self._width
        elif source in self._peers and self._limits.allow(str(source), now):
            self._askers[source] = message.all or self._askers.get(source, False)
            # Delay the response, since the route back to a new peer may not be calculated yet.
            self._timers.set_by(Due.DIRECTORY, max(self._round_at, now + DEFERRAL_S))

    def on_broadcast(self, source: PeerName, data: bytes, now: float) -> GossipData | None:
        """Store the source's record, and forward the broadcast even if the record is not new."""
        if (record := Record.decode(data)) is not None and record.name == source:
            self._store(record, now)
        return Blobs((data,)) if len(data) <= RECORD_LEN_MAX else None

    # --- records ---------------------------------------------------------------------------------

    def _is_current(self, record: Record) -> bool:
        peer = self._peers.get(record.name)
        return peer is not None and peer.uid == record.info.uid

    def _store(self, record: Record, now: float) -> bool:
        """Store a record if it is new; return True if it is new and its peer is in the topology."""
        name, info = record.name, record.info
        if name == self._peers.ourself.name:
            return False
        table = self.records if self._is_current(record) else self._early
        known = table.get(name)
        if known is not None and known.info.uid == info.uid and known.info.number >= info.number:
            return False
        table[name] = record
        if table is self.records:
            self._digests.hashed.set(name, record)
            if self._missing.pop(name, None) is not None and self._peers.next_to_legacy_peer:
                self._note_legacy_neighbours()
            self._on_change(now)
        elif len(table) > EARLY_MAX:
            del table[next(iter(table))]
        return table is self.records

    # --- sending ---------------------------------------------------------------------------------

    def _announce(self, now: float) -> None:
        """Schedule the broadcast of a record that no peer has had yet."""
        if self._peer_count > 1:
            self._broadcast_at = now
            self._timers.set_by(Due.DIRECTORY, now)

    def _schedule(self, now: float) -> None:
        times = [
            now if self._width and not each.steps else each.due
            for each in self._missing.values()
            if each.due is not None
        ]
        times += [now] if self._askers else []
        rounds = [max(min(times), self._round_at)] if times else []
        due = min(*rounds, self._broadcast_at, self._joined_at, self._compare_at)
        if due < math.inf:
            self._timers.set_by(Due.DIRECTORY, due)

    def _respond(self, own: Record, now: float) -> None:
        with_all = 0
        for name, wants_all in list(self._askers.items()):
            with_all += wants_all
            if wants_all and with_all > _RESPONSES_WITH_ALL_MAX:
                continue
            del self._askers[name]
            records = [own, *(self.records.values() if wants_all else ())]
            for start in range(0, len(records), RECORDS_MAX):
                part = (msgspec.Raw(each.encoded) for each in records[start : start + RECORDS_MAX])
                response = Message(tuple(part), all=wants_all).encode()
                self._gossip.send_unicast(CHANNEL, name, response, now)

    def _request(self, own: Record, now: float) -> None:
        for_all = bool(self._width)
        request = Message((msgspec.Raw(own.encoded),), ask=True, all=for_all).encode()
        for name, each in list(itertools.islice(self._due(now), self._width or _REQUESTS_MAX)):
            each.steps += 1
            if each.steps == len(PATIENCE_S):
                each.due = now + LAST_CALL_S
                self._note_legacy_neighbours()
                self._on_change(now)
                continue
            each.due = None if each.is_legacy else now + PATIENCE_S[each.steps]
            self._gossip.send_unicast(CHANNEL, name, request, now)
        if self._width >= _REQUESTS_FOR_ALL_MAX:
            self._width = 0  # None of these peers responded. Ask each peer for its own record.
        self._width *= 2

    def _due(self, now: float) -> Iterator[tuple[PeerName, _Missing]]:
        """Yield the peers without a record whose next step is due, the nearest first."""
        if not self._missing:
            return
        for name in dict.fromkeys((*self._routes.nearest_first(), *self._missing)):
            each = self._missing.get(name)
            if each is None or each.due is None:
                continue
            if each.due <= now or (self._width and not each.steps):
                yield name, each
