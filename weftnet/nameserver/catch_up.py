"""CatchUpChannel replicates IPv6 names, even across nodes that lack its gossip channel. Sans-IO.

A node that lacks the channel forwards its messages but keeps no table, so it cannot send the table
to a new neighbour. Therefore this node sends a unicast request to each peer that appears in the
topology or has restarted. The request has two digests: one of that peer's entries as we know them,
and one of our own entries. The peer responds only with the entries whose digests differ.

Each peer is asked for its own entries, instead of one nearby peer for all entries, for three
reasons. First, a peer that has entries certainly knows the channel, while a nearby peer may not.
Second, no response is larger than the entries of the two nodes involved. Third, the method also
works after a partition has healed.

A message waits until there is a route to its peer. It is never repeated, because the periodic
gossip repairs a loss.

A node that is rolled back to Weave Net can no longer delete the entries that it had announced on
the channel. So this node drops the entries of all peers without the channel (*legacy peers*).

Ref: docs/protocol/dns.md#ipv6.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterable, Iterator
from typing import Final

from weftnet.base.errors import RemoteProtocolError
from weftnet.base.names import PeerName
from weftnet.mesh.topology.peers import Peers
from weftnet.mesh.topology.topology import PEERS_MAX
from weftnet.nameserver.channel import EARLY_S, HasPath, NameChannel
from weftnet.nameserver.wire import WIRE6, decode_request, encode_request

#: Minimum interval between two batches of messages. A request also waits this long before it is
#: sent, so that the tables of neighbours can arrive first.
PAUSE_S: Final = 0.5
BATCH: Final = 64
#: Maximum total size in bytes of the responses in one batch. The limit keeps the send queue from
#: filling up, which would close the connection.
RESPONSE_BYTES_MAX: Final = 2 * 1024 * 1024


class CatchUpChannel(NameChannel):
    """The owner of the gossip channel ``WeftNames6``.

    If the node has no IPv6 prefix (``has_prefix`` is false), it sends nothing until its table has
    an entry.

    ``next_hop`` returns None for a peer without a route. Call :meth:`take_unicasts` after each
    ``wake``, and every PAUSE_S while :attr:`has_unicasts` is true.
    """

    def __init__(
        self,
        peers: Peers,
        clock: Callable[[], float],
        wake: Callable[[], None],
        next_hop: Callable[[PeerName], PeerName | None],
        *,
        has_prefix: bool,
        has_path: HasPath | None = None,
    ) -> None:
        super().__init__(peers, clock, wake, WIRE6, has_path=has_path)
        self._next_hop = next_hop
        self._has_prefix = has_prefix
        self._legacy: frozenset[PeerName] = frozenset()
        #: The UID of each peer that was or will be asked. A new UID means that the peer restarted.
        self._uids: dict[PeerName, int] = {}
        #: The peers to ask, and the peers to respond to, each with the time when its wait began.
        self._to_ask: dict[PeerName, float] = {}
        self._to_respond: dict[PeerName, float] = {}
        self._digests_of: dict[PeerName, dict[int, bytes]] = {}
        self._sent_at = 0.0

    @property
    def has_unicasts(self) -> bool:
        """True while requests or responses wait."""
        return bool(self._to_ask or self._to_respond)

    def set_legacy_peers(self, peers: Iterable[PeerName]) -> None:
        """Set the peers that do not have the channel, and drop their entries."""
        before, self._legacy = self._legacy, frozenset(peers)
        if self._legacy != before:
            for peer in self._legacy - before:
                self.fell_silent(peer)
            self.topology_changed()

    def topology_changed(self) -> None:
        """Apply a change of the topology to the names, and queue a request for each new peer."""
        super().topology_changed()
        if not self._has_prefix and not len(self.table):
            return
        before, skipped = self._uids, self._legacy | {self._peers.ourself.name}
        self._uids = {peer.name: peer.uid for peer in self._peers if peer.name not in skipped}
        if new := [name for name, uid in self._uids.items() if before.get(name) != uid]:
            self._to_ask |= dict.fromkeys(new, self._clock())
            self._wake()

    def on_unicast(self, source: PeerName, data: bytes, _now: float) -> None:
        """Queue the response to a peer's request, or merge a peer's response."""
        try:
            digests = decode_request(data)
        except RemoteProtocolError:
            self.damaged += 1
            return
        if digests is None:
            self._merge_table(data, source)  # Do not relay it: other nodes send their own requests.
        elif len(self.table) and len(self._to_respond) < PEERS_MAX:
            self._to_respond[source], self._digests_of[source] = self._clock(), digests
            self._wake()

    def take_unicasts(self) -> list[tuple[PeerName, bytes]]:
        """Return the responses and requests that are due, each with its destination."""
        if self._age(self._sent_at) < PAUSE_S:
            return []
        if messages := [*self._responses(), *self._requests()]:
            self._sent_at = self._clock()
        return messages

    def _is_peer(self, origin: int) -> bool:
        return super()._is_peer(origin) and PeerName.from_int(origin) not in self._legacy

    def _requests(self) -> Iterator[tuple[PeerName, bytes]]:
        batch = list(itertools.islice(self._take_due(self._to_ask, PAUSE_S), BATCH))
        ourself = self.table.ourself
        digests = self._digests(self.parts(frozenset((ourself, *map(int, batch)))) if batch else {})
        for peer in batch:
            known = {origin: digests.get(origin, bytes(16)) for origin in (int(peer), ourself)}
            yield peer, encode_request(known)

    def _responses(self) -> Iterator[tuple[PeerName, bytes]]:
        if not self._to_respond:
            return
        parts = self.parts(frozenset(itertools.chain(*self._digests_of.values())))
        digests, spent = self._digests(parts), 0
        for peer in self._take_due(self._to_respond, 0.0):
            for origin, theirs in self._digests_of[peer].items():
                if digests.get(origin, theirs) != theirs:
                    spent += len(parts[origin])
                    yield peer, parts[origin]
            if spent >= RESPONSE_BYTES_MAX:
                break
        self._digests_of = {peer: self._digests_of[peer] for peer in self._to_respond}

    def _take_due(self, waiting: dict[PeerName, float], delay_s: float) -> Iterator[PeerName]:
        """Remove and yield the peers that have waited for ``delay_s`` and have a route.

        A peer that has waited for more than ``EARLY_S`` is removed without being yielded.
        """
        for peer, since in list(waiting.items()):
            if (age := self._age(since)) > EARLY_S:
                del waiting[peer]
            elif age >= delay_s and self._next_hop(peer) is not None:
                del waiting[peer]
                yield peer

    def _digests(self, parts: dict[int, bytes]) -> dict[int, bytes]:
        return {origin: self.wire.peek(part)[1] for origin, part in parts.items()}

    def _age(self, since: float) -> float:
        return abs(self._clock() - since)  # the clock may be set back
