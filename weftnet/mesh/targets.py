"""The addresses that the dialer may dial: their state, their discovery, and their order. Sans-IO.

*Discovery* finds the addresses at which other peers reach the peers that this node is not connected
to. These addresses are in the topology records, which list tens of thousands of connections in a
large mesh. So each address of a record is parsed only once, and records are read only after a
change. In a *thin* mesh, where each node connects to only a few peers, only the addresses of those
few are looked up, and nothing is cached.

A peer is *full* if it has refused a connection because of its connection limit. It counts as full
until its record shows fewer connections. Each refused connection changes this node's record, after
which all nodes recalculate their routes. So a full peer is not dialled again while it is reachable
through other peers.

A peer may have both IPv4 and IPv6. Its addresses of the two families are *rivals*, and one family
*leads*. The leader is normally IPv4, since Weave Net sees only IPv4 connections. IPv6 leads if
datagrams did not reach the peer over IPv4. The other family *follows*: it is dialled after an
attempt of the leader has failed, or has had no response for 0.3 s (as in RFC 8305). The follower is
never dialled by its own timer alone. Otherwise chance would decide by which family a returning peer
is reached. Within a family, an address likewise follows the *preferred* addresses of the same host,
as a Node's ExternalIP follows its InternalIP.

Ref: docs/protocol/mesh.md#dialling, docs/protocol/mesh.md#choice-of-targets,
docs/protocol/mesh.md#connection-limit, docs/protocol/mesh.md#choice-of-the-family.
"""

from __future__ import annotations

import enum
import itertools
import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from collections.abc import Set as AbstractSet
from typing import Final, NamedTuple

import msgspec

from weftnet.base.ip import Family
from weftnet.base.names import PeerName
from weftnet.base.timer_scale import scaled
from weftnet.mesh.endpoints import family_of, host_of
from weftnet.mesh.topology.peer import ConnectionRecord, Connections, Peer
from weftnet.mesh.topology.peers import Peers

INTERVAL_INITIAL_S: Final = 2.0
#: Maximum interval while an address is unreachable, the passwords differ, or connections abort.
#: Each of these faults may be repaired at any moment, and the node should notice that soon.
INTERVAL_UNREACHED_S: Final = 6.0

#: Maximum number of discovered addresses. A limit is needed, since other peers supply them.
DISCOVERED_MAX: Final = 4096
#: Maximum number of a peer's neighbours whose records are searched for the peer's addresses.
_WITNESSES_MAX: Final = 12

HEAD_START_S: Final = 0.3
#: Time after which a connection that is not established is replaced by one of the other family.
SILENT_S: Final = scaled(10.0)
#: A leader whose next attempt is further away than this does not delay the other family. Only a
#: leader that is refused again and again waits that long.
_LEADER_WAIT_MAX_S: Final = 1.5 * INTERVAL_UNREACHED_S
_SILENCES_MAX: Final = 1024


class TargetState(enum.Enum):
    """The states of a target, as in the diagram of :mod:`weftnet.mesh.dialer`."""

    WAITING = "waiting"
    ATTEMPTING = "attempting"
    CONNECTED = "connected"
    SUSPENDED = "suspended"


class Progress(enum.IntEnum):
    """How far an attempt has got."""

    DIALLED = enum.auto()
    ANSWERED = enum.auto()
    ADDED = enum.auto()


class Target(msgspec.Struct):
    """An address to dial. If ``try_after`` is None, it waits until the user adds it again."""

    try_after: float | None
    state: TargetState = TargetState.WAITING
    last_error: str | None = None
    interval_s: float = INTERVAL_INITIAL_S
    #: True if the address is known only from an earlier connection
    #: (:mod:`weftnet.mesh.address_cache`), or seems to be a further address of a neighbour.
    cached: bool = False
    #: The start of the last attempt, and its progress.
    tried_at: float = -math.inf
    progress: Progress = Progress.DIALLED
    #: The peer that last introduced itself at this address.
    peer: PeerName | None = None
    #: The ID that this node gave the last connection that was added.
    conn_id: int | None = None
    #: The same peer's addresses of the other family.
    rivals: tuple[str, ...] = ()
    #: The same host's addresses of this family that are to be dialled before this one.
    preferred: tuple[str, ...] = ()

    @property
    def is_answering(self) -> bool:
        """True while a TCP connection to the address is open."""
        active = self.state in (TargetState.ATTEMPTING, TargetState.CONNECTED)
        return active and self.progress is not Progress.DIALLED


class _Record(NamedTuple):
    """The connections of a peer, and the addresses of those that were parsed so far."""

    connections: Connections
    neighbours: frozenset[PeerName]
    addrs: dict[PeerName, str | None]


class Discovery:
    """The discovered addresses.

    ``dialable`` returns the ``IP:port`` at which a connection's remote end listens, or None.
    """

    def __init__(
        self, ourself: PeerName, dialable: Callable[[ConnectionRecord], str | None]
    ) -> None:
        #: The peers that are not neighbours, by their addresses, as of the last update.
        self.found: dict[str, PeerName] = {}
        self._ourself = ourself
        self._dialable = dialable
        self._records: dict[PeerName, _Record] = {}
        self._near: AbstractSet[PeerName] = frozenset()

    def update(self, neighbours: Iterable[PeerName], peers: Iterable[Peer], *, full: bool) -> None:
        """Bring :attr:`found` up to date.

        A node that is ``full`` dials none of these addresses, and needs them only for its address
        cache. So it reads only the records that have changed. A peer's former address then stays
        until the peer is gone or this node's neighbours change.
        """
        near = {*neighbours, self._ourself}
        known = self._records.keys()
        changed = self._refresh(peers)
        if near == self._near and not changed and known == self._records.keys():
            return
        if full and near == self._near:
            kept = {addr: name for addr, name in self.found.items() if name in self._records}
            self.found = self._read(changed, near, kept)
        else:
            self.found = self._read(self._records.values(), near, {})
        self._near = near

    def clear(self) -> None:
        """Drop all that :meth:`update` has kept."""
        self.found, self._records, self._near = {}, {}, frozenset()

    def addrs_of(self, peer: Peer, peers: Peers) -> list[str]:
        """Return a peer's addresses as its neighbours report them; dialled ones come last."""
        witnesses = filter(None, map(peers.get, itertools.islice(peer.connections, _WITNESSES_MAX)))
        records = filter(None, (each.connections.get(peer.name) for each in witnesses))
        addrs = map(self._dialable, sorted(records, key=lambda each: not each.outbound))
        return list(dict.fromkeys(filter(None, addrs)))[::-1]

    def all_addrs(self, peers: Iterable[Peer]) -> set[str]:
        """Return the addresses of all other peers, neighbours included."""
        records = (_new_record(peer) for peer in peers if peer.name != self._ourself)
        return set(self._read(records, {self._ourself}, {}))

    def _refresh(self, peers: Iterable[Peer]) -> list[_Record]:
        """Replace the records by those of ``peers``; return the new ones."""
        before, self._records = self._records, {}
        changed: list[_Record] = []
        for peer in peers:
            if peer.name == self._ourself:
                continue
            record = before.get(peer.name)
            # A peer's connections are always replaced as a whole, so a new object means a change.
            if record is None or record.connections is not peer.connections:
                record = _new_record(peer)
                changed.append(record)
            self._records[peer.name] = record
        return changed

    def _read(
        self, records: Iterable[_Record], near: AbstractSet[PeerName], found: dict[str, PeerName]
    ) -> dict[str, PeerName]:
        """Add the addresses of the peers that are not ``near`` to ``found``, and return it."""
        for connections, neighbours, addrs in records:
            for remote in neighbours - near:
                if remote not in addrs:
                    addrs[remote] = self._dialable(connections[remote])
                if (addr := addrs[remote]) is None:
                    continue
                # Move the address to the end, since the cache keeps each peer's last address.
                found.pop(addr, None)
                if len(found) >= DISCOVERED_MAX:
                    return found
                found[addr] = remote
        return found


def _new_record(peer: Peer) -> _Record:
    return _Record(peer.connections, peer.neighbours, {})


class _Refusal(NamedTuple):
    """The run of a peer that refused us, and the most connections that it has listed since."""

    name: PeerName
    uid: int
    connections: int


class FullPeers:
    """The peers that have refused a connection at their limit, by the address that was dialled."""

    def __init__(self) -> None:
        self._refusals: dict[str, _Refusal] = {}

    def __contains__(self, addr: object) -> bool:
        return addr in self._refusals

    def add(self, addr: str, peer: Peer) -> None:
        """Record that ``peer`` at ``addr`` is full. Its record may be older than its refusal."""
        self._refusals[addr] = _Refusal(peer.name, peer.uid, len(peer.connections))

    def discard(self, addr: str) -> None:
        """Forget the refusal at ``addr``, if there is one."""
        self._refusals.pop(addr, None)

    def update(self, peers: Iterable[Peer]) -> set[str]:
        """Return the addresses that are still full.

        A peer no longer counts as full once it has lost a connection, has restarted, or is gone.
        """
        if self._refusals:
            by_name = {peer.name: peer for peer in peers}
            self._refusals = {
                addr: _Refusal(name, uid, len(peer.connections))
                for addr, (name, uid, most) in self._refusals.items()
                if (peer := by_name.get(name)) is not None
                and peer.uid == uid
                and len(peer.connections) >= max(most, 1)
            }
        return set(self._refusals)


class _Silence(NamedTuple):
    """The last time at which datagrams were lost, and the peer's addresses of the other family."""

    at: float
    substitutes: tuple[str, ...]


class FamilyChoice:
    """The choice of the leading family, based on the IP addresses that datagrams did not reach."""

    def __init__(self) -> None:
        self._silences: dict[str, _Silence] = {}

    def silent(self, addr: str, substitutes: Sequence[str], now: float) -> bool:
        """Record that datagrams do not pass on a connection; return True if that is new."""
        known = self._silences.pop(host_of(addr), None)
        self._silences[host_of(addr)] = _Silence(now, tuple(substitutes))
        if len(self._silences) > _SILENCES_MAX:
            del self._silences[next(iter(self._silences))]
        return known is None

    def established(self, addr: str) -> None:
        """Record that datagrams pass on a connection."""
        self._silences.pop(host_of(addr), None)

    def substitutes(self, addr: str) -> tuple[str, ...]:
        """Return the other family's addresses to dial if datagrams did not reach ``addr``."""
        silence = self._silences.get(host_of(addr)) if self._silences else None
        return () if silence is None else silence.substitutes

    def follows(self, addr: str, target: Target) -> bool:
        """Return whether a target is to be dialled only after its rivals."""
        if not target.rivals:
            return False
        ours, theirs = self._silent_at([addr]), self._silent_at(target.rivals)
        return family_of(addr) is Family.IPV6 if ours == theirs else ours > theirs

    def due(self, addr: str, targets: Mapping[str, Target], now: float) -> float | None:
        """Return the time to dial a waiting target; None while that depends on other targets."""
        target = targets[addr]
        if target.try_after is None or not (target.rivals or target.preferred):
            return target.try_after
        rivals = [targets[each] for each in target.rivals if each in targets]
        ahead = [targets[each] for each in target.preferred if each in targets]
        if any(each.is_answering for each in (*ahead, *rivals)):
            return None
        ahead += rivals if self.follows(addr, target) else ()
        if not (leaders := [each for each in ahead if _is_active(each, now)]):
            return target.try_after
        last = max(leaders, key=lambda each: each.tried_at)
        if last.tried_at <= target.tried_at or last.progress is Progress.ADDED:
            return None
        turn = last.tried_at + HEAD_START_S if last.state is TargetState.ATTEMPTING else now
        # If the last dial had no response, the leader's back-off sets the pace. If the peer
        # responded and then refused, this target's own back-off applies too.
        return turn if target.progress is Progress.DIALLED else max(turn, target.try_after)

    def _silent_at(self, addrs: Iterable[str]) -> float:
        found = (self._silences.get(host_of(addr)) for addr in addrs)
        return max((each.at for each in found if each is not None), default=-math.inf)


def rivals_of(peers: Iterable[Iterable[str]]) -> dict[str, tuple[str, ...]]:
    """Map each address of a peer to those of the other family, if the peer has both."""
    rivals: dict[str, tuple[str, ...]] = {}
    for addrs in map(tuple, peers):
        for addr in addrs:
            if others := [each for each in addrs if family_of(each) is not family_of(addr)]:
                rivals[addr] = tuple(dict.fromkeys((*rivals.get(addr, ()), *others)))
    return rivals


def _is_active(target: Target, now: float) -> bool:
    if target.state is not TargetState.WAITING:
        return target.state is TargetState.ATTEMPTING
    return target.try_after is not None and target.try_after <= now + _LEADER_WAIT_MAX_S
