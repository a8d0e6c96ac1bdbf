"""The decision whether the mesh is thin, and which connections this node then opens and closes.

    peers ─▶ Orders ─▶ Successors ─▶ targets for the dialer
                            └─ with ConfiguredPeers ─▶ our need of each connection ─▶ Surplus

In a *thin* mesh, each node connects to only a few peers. All peers are arranged in four circular
orders (:mod:`.orders`). In each order, the node connects to its *successor*: the next peer that it
can reach. A peer that cannot be dialled is skipped. The node dials that peer again now and then,
and meanwhile keeps its connection to the peer after it.

Some peers are never thin, because of their release or their options. They take no part in the
orders. They dial all peers, and none of their connections is closed.

A thousand nodes may have the same configured peer, or each node may have all others as configured
peers. Connecting to all of these would overload a node. So such a configured peer is *relayed*: it
counts as connected while it is in the topology, and is dialled only when it is not.

Ref: docs/protocol/mesh.md#configured-peers-in-a-thin-mesh,
docs/protocol/mesh.md#successors, docs/protocol/mesh.md#thin-mesh.
"""

from __future__ import annotations

import functools
import itertools
import math
from collections.abc import Callable, Iterable, Iterator
from collections.abc import Set as AbstractSet
from typing import Final, NamedTuple

import msgspec

from weftnet.base.names import PeerName
from weftnet.contract.features import Feature
from weftnet.mesh.address_cache import AddressCache
from weftnet.mesh.connection.close_reason import CloseReason, Closure
from weftnet.mesh.connection.connection import Connection, ConnectionState
from weftnet.mesh.connection.spanning_tree import Weight, checksum
from weftnet.mesh.dialer import RESET_AFTER_S, ConfiguredPeer, Dialer, ThinTargets
from weftnet.mesh.endpoints import host_of, to_topology
from weftnet.mesh.gossip.directory import Directory
from weftnet.mesh.options import MeshOptions
from weftnet.mesh.targets import SILENT_S
from weftnet.mesh.thin.orders import ROUNDS, Orders, ahead, distance
from weftnet.mesh.thin.surplus import GIVEN_MAX, Need, Surplus
from weftnet.mesh.topology.local_peer import LocalPeer
from weftnet.mesh.topology.peer import Peer
from weftnet.mesh.topology.peers import Peers

#: Usual maximum of neighbours: the successors, the predecessors, and the configured peers.
NEIGHBOURS_MAX: Final = 2 * ROUNDS + GIVEN_MAX

#: The mesh becomes a full mesh again when it shrinks below this fraction of the limit.
FULL_AGAIN: Final = 0.75
#: Peers of each order whose addresses are cached, to find the mesh again after a partition.
CACHED_PER_ORDER: Final = 8

#: The first and the longest pause before an address that has failed is dialled again.
RETRY_S: Final = 10.0
RETRY_MAX_S: Final = 600.0
#: Time after which a peer is skipped if its connection is not established. The time suffices to try
#: the other IP family.
PENDING_S: Final = 2 * SILENT_S
#: Two limits on the peers in one order: how many are tried, and how many are examined.
_TRIES_MAX: Final = 8
_WALK_MAX: Final = 256
#: After this many failures in an order, only peers that another node has dialled are tried.
_BLIND_TRIES: Final = 2


class ConfiguredPeers:
    """The configured peers in a thin mesh.

    If there are more of them than ``limit``, the node does not have to be connected to any of them.
    """

    def __init__(self, peers: Peers, local: LocalPeer, dialer: Dialer, limit: int) -> None:
        #: The configured peers that are not to be dialled.
        self.relayed: dict[str, PeerName] = {}
        self._peers = peers
        self._local = local
        self._dialer = dialer
        self._limit = limit
        self._neighbours: dict[str, PeerName] = {}
        #: For each other configured peer, the peer at its address; None if the topology has none.
        self._located: dict[str, PeerName | None] = {}

    def given_up(self, name: PeerName) -> None:
        """Record that the connection to a peer was closed as surplus."""
        self.relayed |= {text: name for text, each in self._neighbours.items() if each == name}

    def added(self, texts: Iterable[str]) -> None:
        """Dial these configured peers again, since the user has just given them."""
        for text in texts:
            self.relayed.pop(text, None)

    def update(self, not_thin: AbstractSet[PeerName], *, peers_changed: bool) -> set[PeerName]:
        """Bring :attr:`relayed` up to date; return the neighbours to keep as configured peers."""
        configured = self._dialer.configured
        self._neighbours = self._find_neighbours()
        absent = configured.keys() - self._neighbours.keys()
        self.relayed = {
            text: name
            for text, name in self.relayed.items()
            if text in absent and name in self._peers and name not in not_thin
        }
        absent -= self.relayed.keys()
        if peers_changed or not absent <= self._located.keys():
            self._located = self._locate([configured[text] for text in absent])
        are_many = len(configured) > self._limit
        for text in absent:
            name = self._located[text]
            peer = None if name is None or name in not_thin else self._peers.get(name)
            if peer and (are_many or len(peer.neighbours - not_thin) >= NEIGHBOURS_MAX):
                self.relayed[text] = peer.name
        return set() if are_many else set(self._neighbours.values())

    def _find_neighbours(self) -> dict[str, PeerName]:
        """Return the configured peers that are neighbours, whichever end has dialled."""
        at = {
            each.addr if each.outbound else host_of(each.addr): each.peer.name
            for each in self._local
            if each.peer is not None
        }
        for addr, target in self._dialer.targets.items():
            if target.peer is not None and self._local.get(target.peer) is not None:
                at.setdefault(addr, target.peer)
        return {
            text: at[place]
            for text, peer in self._dialer.configured.items()
            for place in (*(peer.ips if peer.port is None else ()), *self._dialer.addrs(peer))
            if place in at
        }

    def _locate(self, sought: list[ConfiguredPeer]) -> dict[str, PeerName | None]:
        """Search the topology for the peers that others have dialled at these addresses."""
        found: dict[str, PeerName | None] = {peer.text: None for peer in sought}
        texts = {
            to_topology(addr): peer.text for peer in sought for addr in self._dialer.addrs(peer)
        }
        ourself = self._peers.ourself.name
        for peer in self._peers:
            if not texts:
                break
            for record in peer.connections.values():
                if record.addr in texts and record.remote != ourself:
                    found[texts.pop(record.addr)] = record.remote
        return found


class _Failure(NamedTuple):
    """The failures at an address. ``uid`` is the UID of its peer, or None if not known yet."""

    uid: int | None
    retry_at: float
    pause_s: float


class Choice(msgspec.Struct):
    """The neighbours to keep, and the addresses to dial with their peers.

    ``is_settled`` is True if no order waits for a connection. ``due`` is the time to choose again.
    """

    neighbours: set[PeerName] = set()
    targets: dict[str, PeerName] = {}
    is_settled: bool = True
    due: float = math.inf


class Successors:
    """The choice of successors. ``addrs_of`` returns the ``IP:port`` of a peer."""

    def __init__(
        self,
        peers: Peers,
        local: LocalPeer,
        dialer: Dialer,
        orders: Orders,
        addrs_of: Callable[[Peer], list[str]],
    ) -> None:
        self._peers = peers
        self._local = local
        self._full_peers = dialer.full_peers
        self._orders = orders
        self._addrs_of = addrs_of
        self._failures: dict[str, _Failure] = {}
        #: The addresses that the current choice has examined.
        self._seen: set[str] = set()
        #: True if the last choice met a failed address. Failures of other targets do not count.
        self._has_passed_over = False

    def failed(self, addr: str, now: float) -> None:
        """Record that dialling ``addr`` has given no stable connection."""
        before = self._failures.get(addr)
        pause_s = RETRY_S if before is None else min(2 * before.pause_s, RETRY_MAX_S)
        self._failures[addr] = _Failure(before and before.uid, now + pause_s, pause_s)

    def choose(self, not_thin: AbstractSet[PeerName], now: float) -> Choice:
        """Choose a successor in each order, among all peers but ``not_thin``."""
        choice = Choice()
        self._seen.clear()
        for order in range(ROUNDS):
            thin = (name for name in self._orders.following(order) if name not in not_thin)
            if not self._walk(itertools.islice(thin, _WALK_MAX), choice, now):
                self._keep_next_neighbour(order, choice, not_thin)
        self._failures = {addr: each for addr, each in self._failures.items() if addr in self._seen}
        self._has_passed_over = bool(self._failures)
        return choice

    def _walk(self, names: Iterator[PeerName], choice: Choice, now: float) -> bool:
        """Choose the first of ``names`` that is or may become a neighbour; return False if none."""
        if self._local.limit_reached():
            return False
        tries = 0
        for name in names:
            # After a failure, skip the successors of other orders. If few peers can be dialled, all
            # orders would otherwise lead to the same peer.
            if (tries or self._has_passed_over) and name in choice.neighbours:
                continue
            if (connection := self._local.get(name)) is not None:
                choice.neighbours.add(name)
                if _is_usable(connection, choice, now):
                    return True
            else:
                peer = self._peers.get(name)
                if peer is None or (tries >= _BLIND_TRIES and not _has_been_dialled(peer)):
                    continue
                if not (addrs := self._addrs_of(peer)):
                    continue
                if self._dial(peer, addrs, choice, now):
                    choice.neighbours.add(name)
                    choice.is_settled = False
                    return True
            tries += 1
            if tries == _TRIES_MAX:
                break
        return False

    def _dial(self, peer: Peer, addrs: list[str], choice: Choice, now: float) -> bool:
        """Add the peer's due addresses to the targets; return True if any has never failed."""
        has_hope = False
        self._seen.update(addrs)
        of_neighbours = {each.addr for each in self._local}
        for addr in addrs:
            if addr in of_neighbours:  # A NAT forwards this port to another peer.
                self._failures[addr] = _Failure(peer.uid, math.inf, RETRY_MAX_S)
            if addr in self._full_peers:
                continue
            failure = self._failures.pop(addr, None)
            if failure is None or failure.uid not in (None, peer.uid):
                has_hope = True
            else:
                self._failures[addr] = failure._replace(uid=peer.uid)
                if now < failure.retry_at:
                    choice.due = min(choice.due, failure.retry_at)
                    continue
            choice.targets[addr] = peer.name
        return has_hope

    def _keep_next_neighbour(
        self, order: int, choice: Choice, not_thin: AbstractSet[PeerName]
    ) -> None:
        """Use the next of the present neighbours as the successor in an order."""
        ourself = self._peers.ourself
        if free := ourself.neighbours_established - not_thin - choice.neighbours:
            choice.neighbours.add(min(free, key=lambda name: ahead(ourself.name, name, order)))


def _is_usable(connection: Connection, choice: Choice, now: float) -> bool:
    """Return whether a connection is established, or is still worth waiting for."""
    if connection.state is ConnectionState.ESTABLISHED:
        return True
    if now >= connection.opened_at + PENDING_S:
        return False
    choice.is_settled = False
    choice.due = min(choice.due, connection.opened_at + PENDING_S)
    return True


def _has_been_dialled(peer: Peer) -> bool:
    return not all(each.outbound for each in peer.connections.values())


class ThinMesh:
    """This node's decisions in a thin mesh. ``on_change`` requests a new :meth:`plan`."""

    def __init__(
        self,
        options: MeshOptions,
        peers: Peers,
        local: LocalPeer,
        directory: Directory,
        dialer: Dialer,
        address_cache: AddressCache,
        on_change: Callable[[float], None],
    ) -> None:
        self.is_thin = False
        self.surplus = Surplus(peers, local, on_change)
        #: The maximum number of peers in a full mesh; 0 if this node is never thin.
        self.limit = options.full_mesh_limit if options.may_be_thin else 0
        self._peers = peers
        self._local = local
        self._directory = directory
        self._address_cache = address_cache
        self._addrs_of = functools.partial(dialer.addrs_of, peers=peers)
        self._orders = Orders(options.name)
        self._successors = Successors(peers, local, dialer, self._orders, self._addrs_of)
        self._given = ConfiguredPeers(peers, local, dialer, self.limit)
        self._choice = Choice()
        #: The cached address of each of the next peers, by name and UID.
        self._reserve: dict[tuple[PeerName, int], str] = {}

    @property
    def due(self) -> float:
        """The time at which a new plan is needed even if nothing changes."""
        return min(self._choice.due, self.surplus.due) if self.is_thin else math.inf

    @property
    def is_settled(self) -> bool:
        """True if the mesh is thin, and this node waits for no connection to a successor."""
        return self.is_thin and self._choice.is_settled

    @property
    def is_size_unknown(self) -> bool:
        """True while the mesh may be thin, but no neighbour has sent its topology."""
        announced = (each.peer is not None and each.peer.neighbours for each in self._local)
        return bool(self.limit) and not any(announced)

    def weight(self) -> Weight:
        """Return the weight function of the spanning tree. In a thin mesh it prefers successors."""
        return distance if self.is_thin else checksum

    def plan(self, now: float) -> ThinTargets | None:
        """Announce what each connection is needed for; return the targets, None in a full mesh."""
        size, was_thin = len(self._peers), self.is_thin
        self.is_thin = 0 < self.limit < size or (was_thin and size >= FULL_AGAIN * self.limit)
        if not self.is_thin:
            if was_thin:
                self._given.relayed.clear()
                self._declare(self._peers.ourself.neighbours, frozenset())
            return None
        peers_changed = self._orders.update(self._peers.names())
        records = self._directory.records
        not_thin = {
            name for name, each in records.items() if Feature.THIN not in each.info.features
        }
        not_thin.update(self._directory.legacy_peers())
        choice = self._choice = self._successors.choose(not_thin, now)
        given = self._given.update(not_thin, peers_changed=peers_changed)
        near = self._peers.ourself.neighbours
        self._declare(choice.neighbours if choice.is_settled else near, given)
        self._cache_reserve()
        # Dial the peers that are never thin: they have no direct paths, and cannot dial a node
        # behind NAT. But skip them if they are many, since an overloaded mesh may only have delayed
        # their information, which makes them look like legacy peers.
        unconnected = not_thin - near if len(not_thin) <= self.limit else ()
        return ThinTargets(self._targets(unconnected) | choice.targets, self._given.relayed.keys())

    def take_surplus(self, now: float) -> list[Connection]:
        """Return the connections to close, after :meth:`plan`."""
        return self.surplus.take(now) if self.is_thin else []

    def added(self, texts: Iterable[str]) -> None:
        """Record that the user has given these peers."""
        self._given.added(texts)

    def dial_failed(self, addr: str, now: float) -> None:
        """Record that no connection to ``addr`` could be opened."""
        if self.is_thin:
            self._successors.failed(addr, now)

    def closing(self, connection: Connection, closure: Closure, now: float) -> None:
        """Record that a connection is about to be closed. It still has its last state."""
        self.surplus.forget(connection.ident)
        notice = connection.close_notice
        if closure.reason is CloseReason.SURPLUS:
            if connection.peer is not None:
                self._given.given_up(connection.peer.name)
        elif closure.reason is not CloseReason.SILENT and not (notice and notice.silent):
            is_established = connection.state is ConnectionState.ESTABLISHED
            has_lasted = is_established and now > connection.opened_at + RESET_AFTER_S
            if connection.target is not None and not has_lasted:
                self.dial_failed(connection.target, now)

    def _declare(self, needed: AbstractSet[PeerName], given: AbstractSet[PeerName]) -> None:
        for name in self._peers.ourself.neighbours:
            connection, record = self._local.get(name), self._directory.records.get(name)
            if (
                connection is not None
                and record is not None
                and Feature.THIN in record.info.features
            ):
                unless_needed = Need.GIVEN if name in given else Need.NONE
                self.surplus.declare(
                    connection, name, Need.MESH if name in needed else unless_needed
                )

    def _targets(self, names: Iterable[PeerName]) -> dict[str, PeerName]:
        known = filter(None, map(self._peers.get, names))
        return {addr: peer.name for peer in known for addr in self._addrs_of(peer)}

    def _cache_reserve(self) -> None:
        """Cache the addresses of the next peers in each order; each is looked up once."""
        before, self._reserve = self._reserve, {}
        for order in range(ROUNDS):
            names = itertools.islice(self._orders.following(order), CACHED_PER_ORDER)
            for peer in filter(None, map(self._peers.get, names)):
                key = peer.name, peer.uid
                if addr := before.get(key) or next(reversed(self._addrs_of(peer)), ""):
                    self._reserve[key] = addr
        addrs = {name: addr for (name, _), addr in self._reserve.items()}
        self._address_cache.replace_discovered(addrs, self._peers)
