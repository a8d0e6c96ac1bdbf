"""The connections that this node opens: the addresses it dials, and the names it looks up. Sans-IO.

:mod:`weftnet.mesh.dialer` keeps the targets with their back-off, and
:mod:`weftnet.mesh.address_cache` keeps the addresses of earlier neighbours. This module queries
both whenever a change or a deadline may have made an attempt due, and emits events that request
the dials and lookups.

Ref: docs/protocol/mesh.md#dialling.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator
from typing import Final

from weftnet.base.ip import join_host_port
from weftnet.base.names import PeerName
from weftnet.mesh import events
from weftnet.mesh.address_cache import AddressCache
from weftnet.mesh.connection.connection import Connection
from weftnet.mesh.dialer import Attempt, ConfiguredPeer, Dialer, DialerConnection
from weftnet.mesh.endpoints import family_of, host_of
from weftnet.mesh.host_keys import UPGRADE_INTERVAL_S, HostKeys
from weftnet.mesh.thin.thin_mesh import ThinMesh
from weftnet.mesh.timers import CoreTimers, Due
from weftnet.mesh.topology.local_peer import LocalPeer
from weftnet.mesh.topology.peers import Peers
from weftnet.mesh.topology.routes import DEFERRAL_S
from weftnet.mesh.trusted_paths import TrustedPaths

#: Interval between lookups of a name that has no usable address yet.
LOOK_UP_AGAIN_S: Final = 5.0
_FEW_CONNECTIONS: Final = 8
#: Delay between gossip and the next evaluation while all peers are neighbours.
_NOTHING_TO_DIAL_S: Final = 2.0
#: Delay between gossip and the next evaluation in a thin mesh, if only other peers' connections
#: have changed. Such a change rarely affects the *successors*, the few peers that this node
#: connects to in a thin mesh (:mod:`weftnet.mesh.thin.thin_mesh`).
_SAME_PEERS_S: Final = 1.0


class OutgoingConnections:
    """The attempts and lookups in progress.

    Attempts get their numbers from ``numbers``. Events go into ``out``.
    """

    def __init__(
        self,
        dialer: Dialer,
        address_cache: AddressCache,
        thin: ThinMesh,
        trusted_paths: TrustedPaths,
        peers: Peers,
        local: LocalPeer,
        keys: HostKeys,
        numbers: Iterator[int],
        timers: CoreTimers,
        out: list[events.Event],
    ) -> None:
        self._dialer = dialer
        self._address_cache = address_cache
        self._thin = thin
        self._trusted_paths = trusted_paths
        self._peers = peers
        self._local = local
        self._keys = keys
        self._numbers = numbers
        self._timers = timers
        self._out = out
        self._attempts: dict[int, Attempt] = {}
        self._looking_up: set[str] = set()
        self._identities = -1

    def add(self, peers: Iterable[ConfiguredPeer], now: float, *, replace: bool) -> None:
        """Keep connected to ``peers``; with ``replace`` they replace all configured peers."""
        peers = list(peers)
        self._dialer.add(peers, replace=replace, now=now)
        self._thin.added(peer.text for peer in peers)
        self.evaluate_soon(now)

    def forget(self, texts: Iterable[str], now: float) -> None:
        """Stop dialling these configured peers; existing connections stay."""
        for text in texts:
            if (peer := self._dialer.configured.get(text)) is not None:
                for ip in peer.ips:
                    self._address_cache.forget_host(ip)
            self._dialer.forget([text])
        self.evaluate_soon(now)

    def retry(self, addrs: Iterable[str], now: float) -> None:
        """Dial these addresses without waiting for their back-off."""
        for addr in addrs:
            self._dialer.retry(addr, now)
            self.evaluate_soon(now)

    def looked_up(self, text: str, peer: ConfiguredPeer | None, now: float) -> None:
        """Handle the result of a lookup; None for a name without an address."""
        self._looking_up.discard(text)
        if peer is not None:
            self._dialer.moved(peer)
        self.evaluate_soon(now)

    def take(self, ident: int, now: float) -> Attempt | None:
        """Remove and return an attempt whose dial has succeeded; None if it is not to be used.

        If the other family was faster, the connection is closed before its handshake begins.
        """
        attempt = self._attempts.pop(ident, None)
        if attempt is None or attempt.is_second or self._dialer.answered(attempt.addr):
            return attempt
        self._out.append(events.Close(ident, "the other family answered first"))
        self.evaluate_soon(now)
        return None

    def failed(self, ident: int, reason: str, now: float) -> None:
        """Record a failed attempt, and schedule the next."""
        if (attempt := self._attempts.pop(ident, None)) is None:
            return
        if attempt.is_upgrade:
            self.upgrade_ended(now)
        elif attempt.expected is not None:
            self._trusted_paths.dial_failed(attempt.expected, attempt.addr, reason, now)
            self.evaluate_soon(now)
        elif not attempt.is_move:
            self._dialer.attempt_failed(attempt.addr, reason, now)
            self._thin.dial_failed(attempt.addr, now)
            self.evaluate_soon(now)

    def note_silence(self, connection: Connection, now: float) -> bool:
        """Record that a connection loses its datagrams; return True to try the other family now.

        The result is True only once for each IP address, until datagrams reach that address again.
        In the meantime, the overlay's own time-out ends each connection, and the families take
        turns.
        """
        dialer = self._dialer
        record = connection.peer and dialer.records.get(connection.peer.name)
        target = dialer.targets.get(connection.target or "")
        others = [
            addr
            for addr in (*(record.addrs if record else ()), *(target.rivals if target else ()))
            if family_of(addr) is not connection.family and dialer.is_usable(addr)
        ]
        return bool(others) and dialer.choice.silent(connection.addr, others, now)

    def known_addrs(self) -> Iterator[str]:
        """Yield every ``IP:port`` at which a peer is, was, or is expected."""
        yield from self._address_cache.addrs.values()
        yield from self._dialer.targets
        for record in self._dialer.records.values():
            yield from record.addrs

    def evaluate_soon(self, now: float) -> None:
        """Schedule :meth:`evaluate`, since targets or connections have changed."""
        self._timers.set_by(Due.DIAL, now)

    def topology_changed(self, now: float) -> None:
        """Schedule :meth:`evaluate` after newer records of the topology."""
        if self._thin.is_settled and self._identities == self._peers.identities:
            self._timers.set_by(Due.DIAL, now + _SAME_PEERS_S)
        else:
            self.peers_changed(now)

    def peers_changed(self, now: float) -> None:
        """Schedule :meth:`evaluate` after gossip. In a large mesh, wait for further messages."""
        is_large = self._thin.is_thin or len(self._local) > _FEW_CONNECTIONS
        has_all = not self._thin.is_thin and len(self._peers) == len(self._local) + 1
        delay_s = _NOTHING_TO_DIAL_S if has_all else DEFERRAL_S
        self._timers.set_by(Due.DIAL, now + delay_s if is_large else now)

    def evaluate(self, now: float) -> None:
        """Dial all targets that are due, and look up the names whose addresses may have changed."""
        self._identities = self._peers.identities
        own = [
            DialerConnection(connection.peer.name, connection.addr, connection.outbound)
            for connection in self._local
            if connection.peer is not None
        ]
        dialer = self._dialer
        self._look_up(dialer.stale)
        dialer.stale.clear()
        if dialer.unresolved_names() and Due.LOOK_UP not in self._timers:
            self._timers.set(Due.LOOK_UP, now + LOOK_UP_AGAIN_S)
        thin = self._thin.plan(now)
        if thin is not None:
            self._address_cache.referrals.clear()  # A thin mesh dials its successors instead.
        cached: dict[str, PeerName | None] = {}
        if dialer.discovery:
            alone = not own and dialer.unreached().keys() | dialer.reached >= set(dialer.configured)
            cached = self._address_cache.lost(self._peers, now, alone=alone)
        full = self._local.limit_reached()
        slow_above = self._thin.limit if self._thin.is_size_unknown else None
        attempts, earliest = dialer.evaluate(own, self._peers, now, cached, full, thin, slow_above)
        if dialer.discovery and thin is None:
            self._address_cache.add_discovered(dialer.found)
        if earliest is not None:
            self._timers.set(Due.DIAL, earliest)
        moves, next_move = self._trusted_paths.evaluate(now)
        if next_move < math.inf:
            self._timers.set_by(Due.DIAL, next_move)
        for attempt in (*attempts, *moves):
            self._dial(attempt)

    def upgrade_soon(self, now: float) -> None:
        """Schedule :meth:`upgrade`, since the member list or a connection has changed."""
        if self._keys.roster is not None:
            self._timers.set_by(Due.UPGRADE, now + UPGRADE_INTERVAL_S)

    def upgrade_ended(self, now: float) -> None:
        """Schedule the upgrade of the next connection, after an attempt of :meth:`upgrade`."""
        self._keys.upgrade_ended()
        self.upgrade_soon(now)

    def upgrade(self, now: float) -> None:
        """Dial a member again whose present connection does not use host keys."""
        found = self._keys.next_upgrade(self._local, now)
        if isinstance(found, Attempt):
            self._dial(found)
        elif found < math.inf:
            self._timers.set_by(Due.UPGRADE, found)

    def move(self, connection: Connection) -> None:
        """Dial a neighbour again while its connection stays open, even if that one is inbound."""
        assert connection.peer is not None
        record = self._dialer.records.get(connection.peer.name)
        port = (record and record.info.port) or self._dialer.port
        addr = connection.target or join_host_port(host_of(connection.addr), port)
        self._dial(Attempt(addr, configured=False, is_move=True, conn_id=connection.conn_id))

    def prefer(self, connection: Connection) -> None:
        """Dial once more the preferred address of a peer that was just reached at another one.

        That address may have failed only because the peer was not up yet.
        """
        assert connection.peer is not None
        targets, name = self._dialer.targets, connection.peer.name
        if connection.target in targets and targets[connection.target].preferred:
            addr = targets[connection.target].preferred[0]
            if addr not in targets or targets[addr].peer in (None, name):
                conn_id = connection.conn_id
                self._dial(Attempt(addr, False, is_move=True, conn_id=conn_id, expected=name))

    def _dial(self, attempt: Attempt) -> None:
        ident = next(self._numbers)
        self._attempts[ident] = attempt
        self._out.append(events.Dial(ident, attempt.addr))

    def look_up_unresolved(self) -> None:
        """Look up again the names that have no usable address."""
        self._look_up(self._dialer.unresolved_names())

    def _look_up(self, texts: Iterable[str]) -> None:
        for text in sorted(set(texts) - self._looking_up):
            self._looking_up.add(text)
            self._out.append(events.LookUp(text))
