"""NameChannel replicates the table of DNS names of one IP family between the routers, by gossip.

A *router* is a node, as in Weave Net, and the *origin* of an entry is the router that wrote it.
Local changes are batched and then broadcast. Updates from a neighbour are relayed to the other
neighbours. A new neighbour gets the whole table at once.

The channel differs from Weave Net's in these points:

- The table is sent in parts, one for each origin. Each round of periodic gossip has all parts of a
  small table, but only some parts of a large table, in rotation.
- A part that was merged before is recognised by its digest, and is not decoded again. This saves
  work, since all neighbours send the same parts.
- A message is merged even if its sender's clock is wrong, and the times of its deletions are
  converted to our clock. :meth:`NameChannel.skews` reports the routers whose clocks are so far off
  that Weave Net would reject their messages.
- Entries of an unknown router are kept for a minute, since they may arrive before the topology
  update that announces the router.
- The names of a router that has left stay for ten seconds. A router also leaves the mesh when its
  control process restarts, and its containers are still reachable during that restart. The names
  of a router that timed out are removed at once. In both cases the names stay for as long as a
  direct path to the router works. That is a UDP path that forwards frames without a connection of
  the mesh.

Ref: docs/protocol/dns.md#relaying-messages; docs/protocol/mesh.md#gossip.
"""

from __future__ import annotations

import logging
import random
from collections.abc import Callable, Iterable, Mapping
from typing import Final

import msgspec

from weftnet.base.errors import RemoteProtocolError
from weftnet.base.log import kv
from weftnet.base.names import PeerName
from weftnet.mesh.gossip.dns_wire import CLOCK_SKEW_MAX_S, Name, State, in_local_time
from weftnet.mesh.gossip.gossip import GossipData
from weftnet.mesh.topology.departures import Departures
from weftnet.mesh.topology.peers import Peers
from weftnet.mesh.topology.topology import PEERS_MAX
from weftnet.nameserver.table import MergeResult, NameTable
from weftnet.nameserver.wire import WIRE4, Wire

log = logging.getLogger(__name__)

#: Approximate number of entries that one round of periodic gossip sends.
PART_ENTRIES: Final = 1000
#: Seconds for which the entries of a router that is not in the topology yet are kept.
EARLY_S: Final = 60
#: Maximum number of such early entries.
EARLY_MAX: Final = 10_000
#: Maximum number of digests of merged parts that are remembered: one for each router.
_DIGESTS_MAX: Final = PEERS_MAX
#: Seconds for which a wrong clock is reported after the last message of its router.
SKEW_SHOWN_S: Final = 120


class _Update(msgspec.Struct, frozen=True):
    """Gossip about some entries, whose states are read at the moment of sending.

    If a broadcast is relayed, ``timestamp`` is its original time. None means the current time.
    """

    channel: NameChannel
    names: frozenset[Name]
    timestamp: int | None = None

    def encode(self) -> list[bytes]:
        return self.channel.encode(self.names, self.timestamp)

    def merge(self, other: GossipData) -> GossipData:
        if not isinstance(other, _Update):
            return other.merge(self)
        times = [each.timestamp for each in (self, other) if each.timestamp is not None]
        timestamp = max(times) if len(times) == 2 else None
        return _Update(self.channel, self.names | other.names, timestamp)


class _Table(msgspec.Struct, frozen=True):
    """Gossip of the whole table, or of the entries of some ``origins``."""

    channel: NameChannel
    origins: frozenset[int] | None = None

    def encode(self) -> list[bytes]:
        return list(self.channel.parts(self.origins).values())

    def merge(self, other: GossipData) -> GossipData:
        more = other.origins if isinstance(other, _Table) else None
        if isinstance(other, _Update):
            more = frozenset(name.origin for name in other.names)
        if self.origins is None or more is None:
            return _Table(self.channel)
        return _Table(self.channel, self.origins | more)


#: Returns whether a direct path still forwards frames to a peer.
HasPath = Callable[[PeerName], bool]


class NameChannel:
    """The owner of the gossip channel. ``clock`` returns the time in seconds since 1970.

    ``wake`` is called when :meth:`take_updates` has something to send. The names of a peer that has
    left the mesh are kept for as long as ``has_path`` is true for that peer.
    """

    def __init__(
        self,
        peers: Peers,
        clock: Callable[[], float],
        wake: Callable[[], None],
        wire: Wire = WIRE4,
        *,
        has_path: HasPath | None = None,
    ) -> None:
        self.wire = wire
        self.table = NameTable(int(peers.ourself.name), wire.family)
        #: Number of messages that were not valid.
        self.damaged = 0
        self._has_path = has_path
        self._invalid_logged = False
        #: For each peer with a wrong clock: the seconds that it is ahead, and when we saw that.
        self._skews: dict[PeerName, tuple[int, int]] = {}
        self._peers = peers
        self._clock = clock
        self._wake = wake
        self._changed: set[Name] = set()
        self._to_relay: set[Name] = set()
        self._departures = Departures[int]()
        self._early: dict[int, tuple[int, dict[Name, State]]] = {}
        self._merged: dict[bytes, None] = {}
        #: A cache of each origin's encoded entries; an item is dropped when the entries change.
        self._encoded: dict[int, bytes] = {}
        self._next_origin = 0

    # --- this router's names ---------------------------------------------------------------------

    def now(self) -> int:
        """Return the time in seconds since 1970."""
        return int(self._clock())

    def add(self, hostname: str, container: str, address: int) -> None:
        """Add a name of this router, and announce it.

        Raises:
            ConfigError: the name is not valid, or there are too many names.
        """
        name = self.table.add(hostname, container, address)
        if name is not None:
            self._announce([name])

    def rank(self, aliases: Mapping[Name, bool]) -> None:
        """Mark each name of this router as an alias or as a primary name; announce the changes."""
        rank = self.table.rank
        self._announce([name for name, alias in aliases.items() if rank(name, is_alias=alias)])

    def remove(self, names: Iterable[Name]) -> None:
        """Delete names of this router, and announce the deletions."""
        self._announce([name for name in names if self.table.remove(name, self.now())])
        # Forget the digests of merged parts, so that these parts are decoded again. If a router
        # misses the deletion and sends its old part, we then notice that and correct the router.
        self._merged.clear()

    def take_updates(self) -> tuple[GossipData | None, GossipData | None]:
        """Return the updates to broadcast, and those to gossip to neighbours."""
        changed, to_relay = frozenset(self._changed), frozenset(self._to_relay)
        self._changed.clear()
        self._to_relay.clear()
        return (
            _Update(self, changed) if changed else None,
            _Update(self, to_relay) if to_relay else None,
        )

    def _announce(self, names: list[Name]) -> None:
        self._forget_encoded(names)
        if names:
            self._changed.update(names)
            self._wake()

    # --- the topology ----------------------------------------------------------------------------

    @property
    def is_settled(self) -> bool:
        """False while the names of a departed router, or of a router not yet known, are kept.

        The former wait to expire, and the latter to be merged. Call :meth:`topology_changed` until
        this property is True.
        """
        return not (self._departures.leaving or self._early)

    def fell_silent(self, peer: PeerName) -> None:
        """Record that a router has timed out, so that its names expire without delay."""
        self._departures.timed_out(int(peer), self._clock())

    def topology_changed(self) -> None:
        """Drop the names of routers that have left, and merge those of new ones."""
        now = self.now()
        self._early = {
            early_origin: kept for early_origin, kept in self._early.items() if kept[0] >= now
        }
        for origin in [each for each in self._early if self._is_peer(each) or self._forwards(each)]:
            _, entries = self._early.pop(origin)
            self._to_relay.update(self._merge(entries.items()).all)
            self._wake()
        departed = {origin for origin in self.table.origins() if not self._is_peer(origin)}
        gone = self._departures.expired(
            departed, lambda origin: self._is_reached(PeerName.from_int(origin)), self._clock()
        )
        if gone:
            self.table.forget(gone)
            self._merged.clear()
            self._encoded.clear()

    def _forwards(self, origin: int) -> bool:
        """Return whether frames reach a router that is missing from the topology."""
        if not 0 <= origin < 1 << 48:
            return False
        return (name := PeerName.from_int(origin)) not in self._peers and self._is_reached(name)

    def _is_reached(self, peer: PeerName) -> bool:
        return self._has_path is not None and self._has_path(peer)

    def _is_peer(self, origin: int) -> bool:
        return 0 <= origin < 1 << 48 and self._peers.get(PeerName.from_int(origin)) is not None

    # --- the channel -----------------------------------------------------------------------------

    def on_unicast(self, _source: PeerName, _data: bytes, _now: float) -> None:
        """Ignore unicasts, which weaveDNS does not use."""

    def on_broadcast(self, source: PeerName, data: bytes, _now: float) -> GossipData | None:
        """Merge a broadcast and relay it. Skip entries of any router but the sender and us."""
        if (message := self._read(data, source, skips_known=False)) is None:
            return None
        timestamp, _, entries = message
        writers = (int(source), self.table.ourself)
        allowed = [entry for entry in entries if entry[0].origin in writers]
        merge = self._merge(self._of_peers(allowed))
        if abs(timestamp - self.now()) > CLOCK_SKEW_MAX_S:
            # The sender's clock is wrong, so relay the updates as gossip with our own time. If we
            # relayed the original timestamp, a Weave Net neighbour would close its connection.
            self._to_relay.update(merge.updated)
            self._wake()
            return None
        names = frozenset(name for name, _ in allowed if name in self.table)
        return _Update(self, names, timestamp) if names else None

    def on_gossip(self, data: bytes, _now: float) -> GossipData | None:
        """Merge a neighbour's table; return the updates in it."""
        return self._merge_table(data, None)

    def on_gossip_from(self, sender: PeerName, data: bytes, _now: float) -> GossipData | None:
        """Merge a table as :meth:`on_gossip` does, and record if the sender's clock is wrong."""
        return self._merge_table(data, sender)

    def _merge_table(self, data: bytes, sender: PeerName | None) -> GossipData | None:
        if (message := self._read(data, sender, skips_known=True)) is None:
            return None
        _, digest, entries = message
        known = self._of_peers(entries)
        merge = self._merge(known)
        if merge.is_final and len(known) == len(entries):
            self._merged[digest] = None
            if len(self._merged) > _DIGESTS_MAX:
                del self._merged[next(iter(self._merged))]
        return _Update(self, frozenset(merge.all)) if merge.all else None

    def complete(self) -> GossipData | None:
        """Return the whole table; None if it is empty."""
        self._sweep()
        return _Table(self) if len(self.table) else None

    def next_part(self, rng: random.Random) -> GossipData | None:
        """Return the periodic gossip: all of a small table, or the next parts of a large table.

        This router's own part is always included. It does no harm if a full rotation takes long,
        because updates are sent at once, and periodic gossip only repairs what a router has missed.
        """
        if len(self.table) <= PART_ENTRIES:
            return self.complete()
        self._sweep()
        counts = self.table.origins()
        origins = sorted(counts)
        first = self._next_origin or rng.choice(origins)
        chosen, entries = {self.table.ourself}, 0
        for origin in (
            *(each for each in origins if each >= first),
            *(each for each in origins if each < first),
        ):
            self._next_origin = origin
            if entries >= PART_ENTRIES:
                break
            chosen.add(origin)
            entries += counts[origin]
        return _Table(self, frozenset(chosen))

    def skews(self) -> dict[PeerName, int]:
        """Return the routers with a wrong clock, and the seconds by which each is ahead of ours."""
        now, seen = self.now(), self._skews.items()
        self._skews = {peer: skew for peer, skew in seen if abs(now - skew[1]) < SKEW_SHOWN_S}
        return {peer: seconds for peer, (seconds, _) in self._skews.items()}

    def _read(
        self, data: bytes, sender: PeerName | None, *, skips_known: bool
    ) -> tuple[int, bytes, list[tuple[Name, State]]] | None:
        """Return a message's time, digest and entries; None if it is malformed or already merged.

        A malformed message is only counted, and does not close the connection, because the
        neighbour may merely have relayed it.
        """
        try:
            timestamp, digest = self.wire.peek(data)
            is_skipped = skips_known and digest in self._merged
            timestamp, entries = (timestamp, []) if is_skipped else self.wire.decode(data)
        except RemoteProtocolError:
            self.damaged += 1
            return None
        skew_s = timestamp - self.now()
        if sender is not None and sender in self._peers:
            self._skews.pop(sender, None)
            if abs(skew_s) > CLOCK_SKEW_MAX_S:
                self._skews[sender] = skew_s, self.now()
        if is_skipped:
            return None
        return timestamp, digest, in_local_time(entries, skew_s, self.table.state)

    def _merge(self, entries: Iterable[tuple[Name, State]]) -> MergeResult:
        merge = self.table.merge(entries, self.now())
        if merge.invalid is not None and not self._invalid_logged:
            self._invalid_logged = True
            log.warning(
                "a peer's DNS entry is neither stored nor relayed; a name may have letters, "
                'digits, "-", "_" and "."',
                extra=kv(hostname=merge.invalid.hostname[:255]),
            )
        self._forget_encoded(merge.updated)
        self._announce(merge.corrected)
        return merge

    def _of_peers(self, entries: Iterable[tuple[Name, State]]) -> list[tuple[Name, State]]:
        """Return the entries of known routers. Keep the other entries for up to ``EARLY_S``."""
        is_peer: dict[int, bool] = {}
        known: list[tuple[Name, State]] = []
        early: list[tuple[Name, State]] = []
        for entry in entries:
            origin = entry[0].origin
            if origin not in is_peer:
                is_peer[origin] = self._is_peer(origin)
            (known if is_peer[origin] else early).append(entry)
        if early:
            self._keep(early)
        return known

    def _keep(self, early: list[tuple[Name, State]]) -> None:
        now = self.now()
        self._early = {
            early_origin: kept for early_origin, kept in self._early.items() if kept[0] >= now
        }
        room = EARLY_MAX - sum(len(entries) for _, entries in self._early.values())
        for name, state in early[:room]:
            _, entries = self._early.setdefault(name.origin, (now + EARLY_S, {}))
            entries[name] = max(state, entries.get(name, state))

    def _sweep(self) -> None:
        self._forget_encoded(self.table.sweep(self.now()))

    # --- what is sent ----------------------------------------------------------------------------

    def encode(self, names: Iterable[Name], timestamp: int | None) -> list[bytes]:
        """Encode the current states of these entries."""
        time = self.now() if timestamp is None else timestamp
        found = [(name, state) for name in names if (state := self.table.state(name)) is not None]
        parts = map(self.wire.encode_entries, filter(None, _split_by_case(found)))
        return [self.wire.encode_message(time, each) for each in parts]

    def parts(self, origins: frozenset[int] | None) -> dict[int, bytes]:
        """Encode all entries, or those of some routers, in one message for each router."""
        counts = self.table.origins()
        wanted = sorted(counts if origins is None else origins & counts.keys())
        new: dict[int, list[tuple[Name, State]]] = {
            origin: [] for origin in wanted if origin not in self._encoded
        }
        if new:
            for entry in self.table.entries_of(new):
                new[entry[0].origin].append(entry)
        for origin, found in new.items():
            self._encoded[origin] = self.wire.encode_entries(_split_by_case(found)[0])
        now = self.now()
        return {origin: self.wire.encode_message(now, self._encoded[origin]) for origin in wanted}

    def _forget_encoded(self, names: Iterable[Name]) -> None:
        for origin in {name.origin for name in names}:
            self._encoded.pop(origin, None)


def _split_by_case(
    entries: Iterable[tuple[Name, State]],
) -> tuple[list[tuple[Name, State]], list[tuple[Name, State]]]:
    """Split entries into two sorted lists, to separate entries that differ only in letter case.

    Two such entries in one message make Weave Net use ever more memory, and may crash it. If one
    entry of such a pair is deleted, the live entry goes into the first list.
    """
    first: dict[tuple[str | int, ...], tuple[Name, State]] = {}
    second: list[tuple[Name, State]] = []
    for entry in entries:
        name = entry[0]
        key = (name.hostname.lower(), *name[1:])
        known = first.setdefault(key, entry)
        if known is not entry:
            better, worse = sorted((known, entry), key=_weight, reverse=True)
            first[key] = better
            second.append(worse)
    return sorted(first.values()), sorted(second)


def _weight(entry: tuple[Name, State]) -> tuple[bool, State]:
    return not entry[1].tombstone, entry[1]
