"""The moving of connections into the trusted subnets, and out of them when they fail. Sans-IO.

In a *trusted subnet* (``--trusted-subnets``), hosts exchange frames unencrypted. If a neighbour is
connected by another path, this node dials it at its addresses in the trusted subnets. The rule for
duplicate connections then keeps the new connection if both ends trust it. Such an address is only a
hint. It may be unreachable, or belong to another machine at a site that uses the same private
subnet. So the present connection stays open meanwhile, and a failure causes no warning.

When datagrams are lost in a trusted subnet, the neighbour is dialled at a *fallback*, which is one
of its other addresses. That attempt repeats the ID of the failing connection, and so replaces it.
Both ends recognise the ID and *hold down* the trusted path: they do not try it again for a while,
since each further trial may lose frames.

Ref: docs/protocol/mesh.md#choice-of-the-trusted-path.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Final

from weftnet.base.names import PeerName
from weftnet.base.timer_scale import scaled
from weftnet.mesh.address_cache import AddressCache
from weftnet.mesh.connection.connection import Connection, ConnectionIds, ConnectionState
from weftnet.mesh.dialer import INTERVAL_CACHED_S, Attempt, Dialer
from weftnet.mesh.endpoints import host_of
from weftnet.mesh.gossip.directory import Directory
from weftnet.mesh.options import MeshOptions
from weftnet.mesh.targets import INTERVAL_INITIAL_S, SILENT_S, TargetState
from weftnet.mesh.topology.local_peer import LocalPeer

#: The first pause after a fallback or a failed handshake; each further one is four times as long.
HOLD_DOWN_S: Final = scaled(30.0)
_HOLD_DOWN_FACTOR: Final = 4
_HOLD_DOWN_MAX_S: Final = 24 * 3600.0
#: After a trusted connection has lasted this long, the hold-down begins with its first pause again.
_STABLE_S: Final = 600.0
#: The end with the higher name waits this long, so that a connection is usually replaced only once.
_SECOND_TURN_S: Final = 1.0
_NEIGHBOURS_MAX: Final = 1024
_ADDRS_MAX: Final = 32

_NOT_TRUSTED_BY_PEER: Final = "the peer does not trust this node"
_OTHER_PEER: Final = "another peer has that address"
_NO_DATAGRAMS: Final = "datagrams did not get through"


def _longer(pause_s: float) -> float:
    return min(max(pause_s * _HOLD_DOWN_FACTOR, HOLD_DOWN_S), _HOLD_DOWN_MAX_S)


@dataclass(slots=True)
class _Failure:
    """The last failure at an address, and the pause that follows it."""

    error: str
    at: float
    pause_s: float


@dataclass(slots=True)
class _Neighbour:
    """The attempts to reach a neighbour by another path, during its run with this ``uid``."""

    uid: int
    #: The address outside the trusted subnets at which we last dialled it with success.
    proven: str = ""
    is_dialled: bool = False
    failures: dict[str, _Failure] = field(default_factory=dict)
    #: If the last connection was in a trusted subnet, its IDs and the time at which it was added.
    last_trusted: tuple[ConnectionIds, float] | None = None
    held_until: float = -math.inf
    hold_down_s: float = 0.0

    def fail(self, addr: str, error: str, now: float, pause_s: float) -> None:
        self.failures[addr] = _Failure(error, now, pause_s)
        if len(self.failures) > _ADDRS_MAX:
            del self.failures[next(iter(self.failures))]

    def last_pause_s(self, addr: str) -> float:
        return self.failures[addr].pause_s if addr in self.failures else 0.0

    def due(self, addr: str) -> float:
        failure = self.failures.get(addr)
        return -math.inf if failure is None else failure.at + failure.pause_s


class TrustedPaths:
    """The attempts to move connections to neighbours into or out of the trusted subnets."""

    def __init__(
        self,
        options: MeshOptions,
        local: LocalPeer,
        directory: Directory,
        dialer: Dialer,
        address_cache: AddressCache,
    ) -> None:
        self._ourself = options.name
        self._has_subnets = bool(options.trusted_subnets)
        self._trusts = functools.lru_cache(maxsize=4 * _NEIGHBOURS_MAX)(options.trusts)
        self._local = local
        self._directory = directory
        self._dialer = dialer
        self._address_cache = address_cache
        #: An entry outlasts its connection, which may end before the new connection is added.
        self._neighbours: dict[PeerName, _Neighbour] = {}

    # --- attempts --------------------------------------------------------------------------------

    def evaluate(self, now: float) -> tuple[list[Attempt], float]:
        """Return the attempts that are due, and the time of the next one; cache the fallbacks."""
        attempts: list[Attempt] = []
        earliest = math.inf
        if not self._has_subnets:
            return attempts, earliest
        configured = self._dialer.configured_addrs_by_peer()
        for connection in self._local:
            if connection.peer is None or not connection.prefers_trusted:
                continue
            name = connection.peer.name
            neighbour, given = self._neighbours[name], configured.get(name, [])
            fallbacks = self._fallbacks(name, neighbour, given) if connection.trusts else []
            if fallbacks:
                self._address_cache.set_fallback(name, fallbacks[0])
            if neighbour.is_dialled:
                continue
            choices = [(max(_fails_at(connection), neighbour.due(one)), one) for one in fallbacks]
            if not connection.trusted:
                turn = connection.opened_at + (_SECOND_TURN_S if name < self._ourself else 0.0)
                start = max(turn, neighbour.held_until)
                better = self._better(connection, name, given)
                choices += [(max(start, neighbour.due(one)), one) for one in better]
            due, addr = min(choices, key=lambda each: max(each[0], now), default=(math.inf, ""))
            if due > now:
                earliest = min(earliest, due)
                continue
            neighbour.is_dialled = True
            conn_id = connection.conn_id if addr in fallbacks else None
            attempts.append(Attempt(addr, False, is_move=True, conn_id=conn_id, expected=name))
        return attempts, earliest

    def _offered(self, name: PeerName) -> tuple[str, ...]:
        record = self._directory.records.get(name)
        return () if record is None else tuple(filter(self._dialer.is_usable, record.addrs))

    def _fallbacks(self, name: PeerName, neighbour: _Neighbour, given: list[str]) -> list[str]:
        """List a neighbour's addresses outside the trusted subnets, the most likely one first."""
        addrs = dict.fromkeys((neighbour.proven, *given, *self._offered(name)))
        return [addr for addr in addrs if addr and not self._trusts(addr)]

    def _better(self, connection: Connection, name: PeerName, given: list[str]) -> Iterator[str]:
        """Yield the addresses in the trusted subnets that may lead to a neighbour."""
        own = () if self._directory.own is None else self._directory.own.addrs
        # If this node has no address in a trusted subnet, the peer would not trust its source.
        offered = self._offered(name) if any(map(self._trusts, own)) else ()
        for addr in filter(self._trusts, (*given, *offered)):
            target = self._dialer.targets.get(addr)
            is_busy = target is not None and target.state is TargetState.ATTEMPTING
            is_present = host_of(addr) == host_of(connection.addr)
            if not (is_busy or is_present or addr in own or self._is_of_other(addr, name)):
                yield addr

    def _is_of_other(self, addr: str, name: PeerName) -> bool:
        """Return whether an address is known to lead to a neighbour other than ``name``."""
        return any(
            each.peer is not None and each.peer.name != name and addr in self._listens_at(each)
            for each in self._local
            if each.trusts and host_of(each.addr) == host_of(addr)
        )

    def _listens_at(self, connection: Connection) -> tuple[str, ...]:
        assert connection.peer is not None
        return (connection.addr, *self._offered(connection.peer.name))

    # --- their results ---------------------------------------------------------------------------

    def dial_failed(self, name: PeerName, addr: str, reason: str, now: float) -> None:
        """Record that the dial of an attempt by :meth:`evaluate` has failed."""
        if (neighbour := self._attempt_ended(name)) is not None:
            pause_s = max(2 * neighbour.last_pause_s(addr), INTERVAL_INITIAL_S)
            neighbour.fail(addr, reason, now, min(pause_s, INTERVAL_CACHED_S))

    def failed_before(self, addr: str, reason: str) -> bool:
        """Return whether the previous attempt at an address failed for the same reason."""
        failures = (each.failures.get(addr) for each in self._neighbours.values())
        return any(each is not None and each.error == reason for each in failures)

    def handshake_ended(self, connection: Connection, error: str, now: float) -> None:
        """Record the result of an attempt of :meth:`evaluate`; ``error`` is "" if it was added."""
        name, addr, features = connection.expected, connection.addr, connection.features
        if name is None or (neighbour := self._attempt_ended(name)) is None:
            return
        pause_s = _longer(neighbour.last_pause_s(addr))
        if features is not None and features.name != name:
            neighbour.fail(addr, _OTHER_PEER, now, pause_s)
        elif features is not None and connection.trusts and not features.trusted:
            neighbour.fail(addr, _NOT_TRUSTED_BY_PEER, now, _HOLD_DOWN_MAX_S)
        elif error and connection.peer is None:
            neighbour.fail(addr, error, now, pause_s)
        elif error:  # The neighbour has responded, but another connection to it has won.
            neighbour.fail(addr, "", now, min(pause_s, INTERVAL_CACHED_S))
        else:
            neighbour.failures.pop(addr, None)

    def _attempt_ended(self, name: PeerName) -> _Neighbour | None:
        if (neighbour := self._neighbours.get(name)) is not None:
            neighbour.is_dialled = False
        return neighbour

    def added(self, connection: Connection, now: float) -> None:
        """Record any connection that was added; after a fallback, hold the trusted path down."""
        self.handshake_ended(connection, "", now)
        if (features := connection.features) is None or not connection.prefers_trusted:
            return
        neighbour = self._run_of(features.name, features.uid)
        if not connection.trusts:
            neighbour.proven = connection.target or neighbour.proven
            if neighbour.last_trusted and connection.repeats(neighbour.last_trusted[0]):
                was_stable = now > neighbour.last_trusted[1] + _STABLE_S
                neighbour.hold_down_s = _longer(0.0 if was_stable else neighbour.hold_down_s)
                neighbour.held_until = now + neighbour.hold_down_s
        neighbour.last_trusted = (connection.ids, now) if connection.trusts else None

    def _run_of(self, name: PeerName, uid: int) -> _Neighbour:
        """Return the entry of a peer. A restart ends the pauses, since options may have changed."""
        neighbour = self._neighbours.pop(name, None) or _Neighbour(uid)
        if neighbour.uid != uid:
            neighbour = _Neighbour(uid, neighbour.proven, neighbour.is_dialled)
        if len(self._neighbours) >= _NEIGHBOURS_MAX:
            absent = (each for each in self._neighbours if self._local.get(each) is None)
            self._neighbours.pop(next(absent, name), None)
        self._neighbours[name] = neighbour
        return neighbour

    # --- status ----------------------------------------------------------------------------------

    def why_not_trusted(self, connection: Connection, now: float) -> str:
        """Return why ``--trusted-subnets`` does not apply to a connection; "" if it does."""
        if not self._has_subnets or connection.trusted or connection.peer is None:
            return ""
        if connection.trusts:
            return f"{_NOT_TRUSTED_BY_PEER}: see its --trusted-subnets"
        reason = f"not in --trusted-subnets: connected by {host_of(connection.addr)}"
        neighbour = self._neighbours.get(connection.peer.name)
        if neighbour is None or not connection.prefers_trusted:
            return reason
        if now < neighbour.held_until:
            return f"{reason}; in the trusted subnet, {_NO_DATAGRAMS}"
        for addr, failure in neighbour.failures.items():
            if failure.error and self._trusts(addr):
                return f"{reason}; at {host_of(addr)}: {failure.error}"
        return reason


def _fails_at(connection: Connection) -> float:
    """Return the time from which a connection counts as losing its datagrams."""
    if connection.state is ConnectionState.PENDING:
        return connection.opened_at + SILENT_S
    return -math.inf if connection.is_silent else math.inf
