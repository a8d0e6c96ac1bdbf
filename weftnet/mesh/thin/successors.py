"""The neighbours that a node of a thin mesh seeks: in each order, the next peer that it can reach.

A peer that cannot be dialled is passed over. It is dialled again now and then, while the
connection to the peer after it stays.

Source of truth: docs/protocol/mesh.md#successors.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Iterator
from collections.abc import Set as AbstractSet
from typing import Final, NamedTuple

import msgspec

from weftnet.base.names import PeerName
from weftnet.mesh.connection.connection import Connection, ConnectionState
from weftnet.mesh.dialer import Dialer
from weftnet.mesh.targets import SILENT_S
from weftnet.mesh.thin.orders import ROUNDS, Orders, ahead
from weftnet.mesh.topology.local_peer import LocalPeer
from weftnet.mesh.topology.peer import Peer
from weftnet.mesh.topology.peers import Peers

#: The first and the longest pause before an address that has failed is dialled again.
RETRY_S: Final = 10.0
RETRY_MAX_S: Final = 600.0
#: Time after which a pending connection is passed over; the other family has had its turn by then.
PENDING_S: Final = 2 * SILENT_S
#: Most peers of one order that are tried, and most that are looked at.
_TRIES_MAX: Final = 8
_WALK_MAX: Final = 256
#: After this many failures in an order, only peers that another node has dialled are tried.
_BLIND_TRIES: Final = 2


class _Failure(NamedTuple):
    """The failures at an address. ``uid`` is the run of its peer, None until that is looked up."""

    uid: int | None
    retry_at: float
    pause_s: float


class Choice(msgspec.Struct):
    """The neighbours to keep, and the addresses to dial with their peers.

    ``is_settled``: no order waits for a connection. At ``due`` the choice has to be made again.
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
        #: The addresses that the present choice has looked at.
        self._seen: set[str] = set()
        #: True if the last choice has met a failure; those of other targets do not count.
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
        """Choose the first of ``names`` that is or may become a neighbour; False if none does."""
        if self._local.limit_reached():
            return False
        tries = 0
        for name in names:
            # where few peers can be dialled, all orders would lead to the same one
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
        """Make targets of the addresses that are due; return True if one has never failed."""
        has_hope = False
        self._seen.update(addrs)
        of_neighbours = {each.addr for each in self._local}
        for addr in addrs:
            if addr in of_neighbours:  # a NAT forwards the port to another peer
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
        """Let the next of the present neighbours stand in for the successor in an order."""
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
