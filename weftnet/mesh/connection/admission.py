"""The rules by which a new connection is admitted or refused. Sans-IO.

Duplicates. When two peers dial each other at the same time, they have two connections for a moment,
and both ends keep the one with the lower UID. This rule would be wrong for a second connection that
arrives minutes after the first. Such a connection means that the peer has lost the first, has
restarted, or is another router with the same name. So before a new connection is refused, the old
one is *probed* with a heartbeat. The response is the TCP acknowledgement, which any peer's kernel
sends. If none arrives in time, the new connection stays. Received data does not count as a
response, since a kernel retransmits the last bytes of a dead process. No probe is needed if the
dialer repeats the old connection's ID, which means that it has given that connection up.

The connection limit. At the limit, a new peer becomes a *guest* for a short time. It gets the
topology, so that it can dial other peers, and its own messages are ignored. If it comes back and no
other peer has admitted it, this node makes room: it closes a connection to a peer that it can also
reach indirectly.

Counting inbound connections. The limits on inbound connections apply to each host. One host can use
every address of a /64, so unknown IPv6 addresses are counted by their /64. The address of a known
peer has a count of its own, since hundreds of peers may share a subnet with each other and with an
attacker.

Ref: docs/protocol/mesh.md#duplicate-connections,
docs/protocol/mesh.md#connection-limit, docs/protocol/mesh.md#transport.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from typing import Final, NamedTuple

from weftnet.base.ip import Family
from weftnet.base.names import PeerName
from weftnet.mesh.connection.close_reason import CloseReason, Closure
from weftnet.mesh.connection.connection import Connection
from weftnet.mesh.connection.spanning_tree import Weight, is_outside_tree, rank
from weftnet.mesh.endpoints import host_of, subscriber_of
from weftnet.mesh.topology.local_peer import LocalPeer
from weftnet.mesh.topology.peers import Peers

#: If the same process opens a second connection within this time after a message on the first, both
#: ends are assumed to have dialled simultaneously.
RECENT_S: Final = 1.0
#: Time-out of the probe of an old connection. It is long enough for retransmissions.
PROBE_TIMEOUT_S: Final = 3.0
#: Time for which a guest may stay: enough to dial the peers of the topology that it gets.
GUEST_S: Final = 5.0
#: Time after which a guest is forgotten.
_GUEST_EXPIRY_S: Final = 15 * 60.0
_GUESTS_MAX: Final = 64

#: Time for which the list of known addresses is kept, so that a flood does not rebuild it.
_KEEP_S: Final = 1.0


class Decision(NamedTuple):
    """A decision about a new connection; without any field set, the connection is added.

    ``evict`` is another connection to close first. ``probe`` is an old connection that must respond
    before the decision can be made. ``refused`` is the reason not to add the new connection. With
    ``guest``, the refused connection stays open for a while.
    """

    evict: tuple[Connection, Closure] | None = None
    probe: Connection | None = None
    refused: Closure | None = None
    guest: bool = False


class Admission:
    """The rules for new connections. They change nothing but the list of guests.

    ``weight`` returns the current weight function for the links of the spanning tree.
    """

    def __init__(self, peers: Peers, local: LocalPeer, weight: Callable[[], Weight]) -> None:
        self._weight = weight
        self._peers = peers
        self._local = local
        self._guests: dict[PeerName, float] = {}

    def decide(self, new: Connection, now: float) -> Decision:
        """Decide about a connection whose peer is known."""
        if new.peer is None:
            raise AssertionError("the peer is not known yet")
        existing = self._local.get(new.peer.name)
        if existing is None:
            return self._check_limit(new.peer.name, now)
        if new.supersedes(existing):
            return Decision(evict=(existing, Closure(CloseReason.SUPERSEDED)))
        result = self._local.compare(new)
        is_duplicate = not new.is_of_same_process(existing)
        if is_duplicate or result.refused is not None:
            is_simultaneous = not is_duplicate and now <= existing.alive_at + RECENT_S
            if not is_simultaneous and existing.probed_at < new.opened_at:
                return Decision(probe=existing)
            if is_duplicate:
                text = f"another router, at {existing.addr}, has the name {new.peer}"
                return Decision(refused=Closure(CloseReason.DUPLICATE, text, existing.addr))
        replaced = Closure(CloseReason.REPLACED, result.duplicate or "")
        return Decision(
            evict=None if result.displaced is None else (result.displaced, replaced),
            refused=None
            if result.refused is None
            else Closure(CloseReason.DUPLICATE, result.refused),
        )

    def _check_limit(self, name: PeerName, now: float) -> Decision:
        full = self._local.limit_reached()
        if full is None:
            return Decision()
        came_at = self._guests.pop(name, None)
        if name in self._peers.reachable():
            return Decision(refused=Closure(CloseReason.CONNECTION_LIMIT, full))
        if came_at is not None and now < came_at + _GUEST_EXPIRY_S:
            redundant = self._redundant()
            if redundant is not None:
                text = f"{full}, and this peer is reachable by another path"
                return Decision(evict=(redundant, Closure(CloseReason.CONNECTION_LIMIT, text)))
        if len(self._guests) >= _GUESTS_MAX:
            del self._guests[next(iter(self._guests))]
        self._guests[name] = now
        return Decision(refused=Closure(CloseReason.CONNECTION_LIMIT, full), guest=True)

    def _redundant(self) -> Connection | None:
        """Return a connection whose peer stays reachable without it; None if there is none."""
        ourself = self._peers.ourself
        weight = self._weight()
        links = ourself.neighbours_established
        for name in sorted(links, key=lambda each: rank(ourself.name, each, weight), reverse=True):
            if is_outside_tree(self._peers, name, weight):
                return self._local.get(name)
        return None


def longest_waiting(units: Mapping[int, str]) -> tuple[int, int]:
    """Return the oldest connection of the host that has the most, and that host's count of them.

    ``units`` has the host of each connection (:meth:`Strangers.unit_of`).
    """
    counts = Counter(units.values())
    busiest = max(counts.values())
    return min(ident for ident, unit in units.items() if counts[unit] == busiest), busiest


class Strangers:
    """The grouping of inbound connections by host. ``known`` yields all peers' ``IP:port``."""

    def __init__(self, known: Callable[[], Iterable[str]]) -> None:
        self._list_known = known
        self._known: frozenset[str] = frozenset()
        self._listed_at = -math.inf

    def unit_of(self, addr: str, now: float) -> str:
        """Return the address or the subnet that a connection from ``IP:port`` counts against."""
        ip = host_of(addr)
        if Family.of(ip) is Family.IPV4:
            return ip
        if now >= self._listed_at + _KEEP_S:
            self._known, self._listed_at = frozenset(map(host_of, self._list_known())), now
        return ip if ip in self._known else subscriber_of(ip)
