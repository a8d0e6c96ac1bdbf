"""The table of all known peers, into which topology updates are merged. Sans-IO.

The table keeps these rules:

- Only this node changes its own record. If an update has a record with this node's name and another
  UID, the node raises its version above that record's. Otherwise the mesh would keep that record.
- Of two records of a peer, the one with the higher version is newer; if the versions are equal, the
  one with the higher UID.
- A peer that other records mention, but whose own record has not arrived, gets a *placeholder*.
- An update is merged as a whole. If any part of it is damaged, nothing is merged.
- A peer to which no chain of connections leads is *collected* (removed), unless one of this node's
  connections refers to it.

A *short ID* is a random 12-bit number that identifies a peer in VXLAN datagrams. Only the kernel's
fast path uses short IDs; sleeve does not. If several peers claim the same number, the one with the
lowest name owns it, and the others choose a new one. In a large mesh, a node chooses a new one only
if a neighbour is a *legacy peer*, which runs Weave Net. To other peers, the kernel can forward
without a short ID, on *direct paths*. These are UDP paths between two routers that need no
connection of the mesh.

Ref: docs/protocol/mesh.md#short-ids, vectors ``peer_names.json``,
docs/protocol/mesh.md#peer-registration, docs/protocol/mesh.md#topology; vectors
``topology_gossip.json``.
"""

from __future__ import annotations

import bisect
import random
from collections.abc import Iterable, Iterator
from typing import Final

import msgspec

from weftnet.base.errors import RemoteProtocolError
from weftnet.base.names import PeerName
from weftnet.mesh.connection.features import SHORT_ID_BITS
from weftnet.mesh.topology.peer import ConnectionRecord, Connections, Peer
from weftnet.mesh.topology.topology import (
    PEERS_MAX,
    PeerRecord,
    Summary,
    decode_update,
    encode_update,
)

SHORT_IDS: Final = 1 << SHORT_ID_BITS
_DRAWS: Final = 10

#: With more peers than this, a new short ID often collides with another peer's new one.
COMPETING_PEERS_MAX: Final = SHORT_IDS // 2
VERSION_END: Final = (1 << 64) - 1


class ShortIDs:
    """For each short ID, the peers that claim it, in ascending order of their names."""

    def __init__(self) -> None:
        self._claims: dict[int, list[PeerName]] = {}

    def owner(self, short_id: int) -> PeerName | None:
        """Return the owner: the claimant with the lowest name; None if there is no claimant."""
        claims = self._claims.get(short_id)
        return claims[0] if claims else None

    def add(self, short_id: int, name: PeerName) -> PeerName | None:
        """Add a claim of the peer ``name``; return the peer that lost the number to it, if any."""
        claims = self._claims.setdefault(short_id, [])
        if name in claims:
            return None
        bisect.insort(claims, name)
        return claims[1] if claims[0] == name and len(claims) > 1 else None

    def delete(self, short_id: int, name: PeerName) -> None:
        """Remove the claim of the peer ``name``, if there is one."""
        claims = self._claims.get(short_id, [])
        if name in claims:
            claims.remove(name)

    def choose(self, rng: random.Random) -> int | None:
        """Choose a random number without an owner; return None if every number has one."""
        for _ in range(_DRAWS):
            drawn = rng.randrange(SHORT_IDS)
            if not self._claims.get(drawn):
                return drawn
        free = [number for number in range(SHORT_IDS) if not self._claims.get(number)]
        return rng.choice(free) if free else None


class Merge(msgspec.Struct, frozen=True):
    """The result of merging an update.

    ``names`` are all peers in the update, and ``changed`` those whose records were newer.
    ``current`` are the peers whose record in the update equals the one in the table now.
    ``self_modified`` is True if this node's own record has changed, and must be sent.
    ``other_selves`` are records with this node's name and another UID.
    """

    names: frozenset[PeerName] = frozenset()
    changed: frozenset[PeerName] = frozenset()
    self_modified: bool = False
    other_selves: tuple[Summary, ...] = ()
    current: tuple[PeerName, ...] = ()


class Collected(msgspec.Struct, frozen=True):
    """The peers that a collection has removed, and whether it changed this node's own record."""

    removed: tuple[Peer, ...] = ()
    self_modified: bool = False


class Peers:
    """The table of peers, which always includes this node as ``ourself``."""

    def __init__(self, ourself: Peer, rng: random.Random) -> None:
        self.ourself = ourself
        self.short_ids = ShortIDs()
        #: True while one of our neighbours is a legacy peer.
        self.next_to_legacy_peer = False
        #: Grows with every change of a connection record; routes then have to be recalculated.
        self.generation = 0
        #: Grows when a peer is added or removed, or gets another UID, nickname or short ID.
        self.identities = 0
        #: Number of merged records that have withdrawn an established connection.
        self.losses = 0
        #: While :meth:`set_draining` is in effect, our connections in their real state; else None.
        self._drained: Connections | None = None
        #: The peers that may have gone silent: a merged record still lists a connection to such a
        #: peer, but no longer as established. If that connection leads to this node, the set gets
        #: the record's own peer instead. The reader of this set clears it.
        self.suspects: set[PeerName] = set()
        self._reached: tuple[int, frozenset[PeerName]] = (-1, frozenset())
        self._rng = rng
        self._by_name = {ourself.name: ourself}
        if ourself.short_id is not None:
            self.short_ids.add(ourself.short_id, ourself.name)

    def __len__(self) -> int:
        return len(self._by_name)

    def __contains__(self, name: object) -> bool:
        return name in self._by_name

    def __iter__(self) -> Iterator[Peer]:
        return iter(self._by_name.values())

    def get(self, name: PeerName) -> Peer | None:
        """Return the peer with this name; None if it is not known."""
        return self._by_name.get(name)

    def names(self) -> frozenset[PeerName]:
        """Return the names of all known peers."""
        return frozenset(self._by_name)

    # --- references of connections ---------------------------------------------------------------

    def acquire(self, name: PeerName) -> Peer | None:
        """Return the peer with this name and count one more reference; None if it is not known."""
        peer = self._by_name.get(name)
        if peer is not None:
            peer.references += 1
        return peer

    def acquire_or_add(self, newcomer: Peer) -> tuple[Peer, bool]:
        """Acquire a peer as :meth:`acquire` does; if it is unknown, add ``newcomer`` first.

        ``newcomer`` never overwrites the record of a known peer. The second result is True if this
        node's own record has changed, because the newcomer has taken this node's short ID.
        """
        if (peer := self.acquire(newcomer.name)) is not None:
            return peer, False
        newcomer.references = 1
        self._by_name[newcomer.name] = newcomer
        self.generation += 1
        self.identities += 1
        lost = self._claim(newcomer)
        return newcomer, lost and self._reassign_short_id()

    def release(self, peer: Peer) -> None:
        """Release one reference to a peer."""
        peer.references -= 1

    # --- our own record --------------------------------------------------------------------------

    def bump_version(self) -> None:
        """Raise the version of our own record after a change."""
        self.ourself.version = min(self.ourself.version + 1, VERSION_END)

    def set_own_connection(self, record: ConnectionRecord) -> None:
        """Add or replace one of our connections; this raises the version of our record."""
        self._set_own({**self._own_connections(), record.remote: record})

    def drop_own_connection(self, remote: PeerName) -> None:
        """Remove one of our connections; this raises the version of our record."""
        self._set_own(
            {name: rec for name, rec in self._own_connections().items() if name != remote}
        )

    def set_draining(self, *, draining: bool) -> bool:
        """Begin or stop reporting our connections as not established; return True on a change."""
        if draining == (self._drained is not None):
            return False
        connections = self._own_connections()
        self._drained = connections if draining else None
        self._set_own(connections)
        return True

    def _own_connections(self) -> Connections:
        return self.ourself.connections if self._drained is None else self._drained

    def _set_own(self, connections: Connections) -> None:
        if self._drained is not None:
            self._drained = connections
            connections = {
                name: msgspec.structs.replace(each, established=False)
                for name, each in connections.items()
            }
        self.ourself.set_connections(connections)
        self.generation += 1
        self.bump_version()

    # --- updates ---------------------------------------------------------------------------------

    def encode(self, names: Iterable[PeerName]) -> bytes:
        """Encode an update about those of ``names`` that are still known."""
        known = (self._by_name.get(name) for name in names)
        return encode_update(peer for peer in known if peer is not None)

    def apply_update(self, update: bytes) -> Merge:
        """Merge an update.

        Raises:
            RemoteProtocolError: the update is damaged, or with its peers there would be more than
                PEERS_MAX; nothing was changed.
        """
        records = decode_update(update)
        names = frozenset([record.summary.name for record in records])
        # Most records are known already, and need no further work.
        current: list[PeerName] = []
        others: list[PeerRecord] = []
        for record in records:
            if self._has(record.summary):
                current.append(record.summary.name)
            else:
                others.append(record)
        if not others:
            return Merge(names, current=tuple(current))
        changed, self_modified, other_selves = self._merge(others)
        current = [name for name in current if name not in changed]
        current += (record.name for record in others if self._has(record.summary))
        return Merge(names, frozenset(changed), self_modified, tuple(other_selves), tuple(current))

    def _merge(self, records: list[PeerRecord]) -> tuple[set[PeerName], bool, list[Summary]]:
        """Merge the newer records; return ``changed``, ``self_modified`` and ``other_selves``."""
        lists = [self._list_to_read(record) for record in records]
        mentioned = {record.name for record in records}
        for connections in lists:
            if connections is not None:
                mentioned.update(connections)
        unknown = mentioned.difference(self._by_name)
        if len(self._by_name) + len(unknown) > PEERS_MAX:
            raise RemoteProtocolError(f"topology: more than {PEERS_MAX} peers")
        before = len(self._by_name)
        for name in unknown:
            self._by_name[name] = Peer(name)
            self.identities += 1
        changed: set[PeerName] = set()
        other_selves: list[Summary] = []
        self_modified = lost_short_id = False
        for record, connections in zip(records, lists, strict=True):
            if record.name == self.ourself.name:
                if record.summary.uid != self.ourself.uid:
                    other_selves.append(record.summary)
                    self_modified |= self._exceed_version(record.summary)
                continue
            peer = self._by_name[record.name]
            if connections is None or not (
                record.name in unknown or _is_newer(record.summary, peer)
            ):
                continue
            # If the update has a second record of this peer, that one must be newer to count.
            unknown -= {record.name}
            lost_short_id |= self._replace(peer, record.summary, connections)
            peer.encoded = record.encoded
            changed.add(record.name)
        if changed or len(self._by_name) != before:
            self.generation += 1
        if lost_short_id:
            self_modified |= self._reassign_short_id()
        return changed, self_modified, other_selves

    def _has(self, record: Summary) -> bool:
        if (peer := self._by_name.get(record.name)) is None:
            return False
        ours = (peer.version, peer.uid, peer.short_id)
        return (record.version, record.uid, record.short_id) == ours

    def _list_to_read(self, record: PeerRecord) -> Connections | None:
        """Return the record's connections; None if its first fields show that it is not newer."""
        peer = self._by_name.get(record.name)
        if record.name == self.ourself.name or (
            peer is not None and not _is_newer(record.summary, peer)
        ):
            return None
        return record.connections(peer)

    def _exceed_version(self, record: Summary) -> bool:
        """Raise our version above that of another router's record with our name."""
        ours = self.ourself
        if record.version < ours.version:
            return False
        if ours.version == VERSION_END:
            return False  # There is no higher version.
        ours.version = min(record.version + 1, VERSION_END)
        return True

    def _replace(self, peer: Peer, record: Summary, connections: Connections) -> bool:
        """Copy a record into the table; return True if its peer has taken our short ID."""
        if (peer.uid, peer.nick, peer.short_id) != (record.uid, record.nick, record.short_id):
            self.identities += 1
        peer.version, peer.uid, peer.nick = record.version, record.uid, record.nick
        established = peer.neighbours_established
        peer.set_connections(connections)
        if withdrawn := established - peer.neighbours_established:
            self.losses += 1
            silent = withdrawn & peer.neighbours
            self.suspects |= {peer.name} if self.ourself.name in silent else silent
        if record.short_id == peer.short_id:
            return False
        if peer.short_id is not None:
            self.short_ids.delete(peer.short_id, peer.name)
        peer.short_id = record.short_id
        return self._claim(peer)

    # --- short IDs -------------------------------------------------------------------------------

    def _claim(self, peer: Peer) -> bool:
        """Register a peer's short ID; return True if it was ours and is now the peer's."""
        if peer.short_id is None:
            return False
        return self.short_ids.add(peer.short_id, peer.name) == self.ourself.name

    def replace_lost_short_id(self) -> bool:
        """Choose another short ID if a peer owns ours; return True if our record has changed."""
        ours = self.ourself
        owned = ours.short_id is None or self.short_ids.owner(ours.short_id) == ours.name
        return not owned and self._reassign_short_id()

    def _reassign_short_id(self) -> bool:
        """Choose a new short ID for this node; return False if all are taken or none is needed."""
        if len(self._by_name) > COMPETING_PEERS_MAX and not self.next_to_legacy_peer:
            return False
        chosen = self.short_ids.choose(self._rng)
        if chosen is None:
            return False
        if self.ourself.short_id is not None:
            self.short_ids.delete(self.ourself.short_id, self.ourself.name)
        self.ourself.short_id = chosen
        self.identities += 1
        self.short_ids.add(chosen, self.ourself.name)
        self.bump_version()
        return True

    # --- collection ------------------------------------------------------------------------------

    def reachable(self) -> frozenset[PeerName]:
        """Return the names of this node and of all peers to which a chain of connections leads.

        Connections of any state count, in the direction in which they were reported. The result may
        include peers without a record.
        """
        if self._reached[0] != self.generation:
            self._reached = (self.generation, frozenset(self.outwards()))
        return self._reached[1]

    def outwards(self) -> list[PeerName]:
        """List the :meth:`reachable` peers breadth-first, so that the nearest come first."""
        found = [self.ourself.name]
        reached = set(found)
        for name in found:
            if len(reached) >= len(self._by_name):
                break
            if (peer := self._by_name.get(name)) is not None:
                fresh = peer.neighbours - reached
                reached |= fresh
                found += fresh
        return found

    def collect(self) -> Collected:
        """Remove the peers that no chain of connections leads to."""
        reached = self.reachable()
        removed = tuple(
            peer
            for name, peer in self._by_name.items()
            if name not in reached and not peer.references
        )
        for peer in removed:
            del self._by_name[peer.name]
            if peer.short_id is not None:
                self.short_ids.delete(peer.short_id, peer.name)
        if not removed:
            return Collected()
        self.generation += 1
        self.identities += 1
        return Collected(removed, self.replace_lost_short_id())


def _is_newer(record: Summary, peer: Peer) -> bool:
    if record.version != peer.version:
        return record.version > peer.version
    if record.uid != peer.uid:
        return record.uid > peer.uid
    return record.short_id is not None and peer.short_id is None
