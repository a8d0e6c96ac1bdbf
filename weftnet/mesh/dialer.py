"""The decision which addresses to dial, and when. Sans-IO.

Each ``IP:port`` to dial is a *target*, which has one of these states:

    waiting ──due──▶ attempting ──added──▶ connected
       ▲  ▲               │ failed            │ ended
       │  └───────────────┴───────────────────┘
       └──valid again── suspended ◀──configured, but not to be tried now

A *configured* peer is one that the user has given, and its text identifies it. A host name may have
several addresses, which are all tried until one is connected. The name is looked up again whenever
a connection to one of them fails or ends, since the host may have moved. The text may also list the
addresses of one host, which are then tried in that order. With discovery, the address of every peer
that another peer is connected to becomes a target too, until this node is connected to that peer.

After a failure, a target waits between 0.5 and 1.5 times its interval, and the interval grows by
half. It grows up to six seconds if the dial failed, the passwords differ, or the connection was
aborted. It grows up to six minutes if the peer refused or closed the connection.

A configured peer is not dialled while the peer that last responded at its address is a neighbour,
even if that neighbour is connected at another address. If no peer has responded at the configured
address yet, the address counts as reached if a neighbour announces it as its own, or had it in the
previous run. Since the address may belong to another host, it is still dialled, but only like a
*cached* address: one that is remembered from an earlier connection (:mod:`.address_cache`).

At its connection limit, a node dials only the cached addresses of unreachable peers, which heals a
partition. All other addresses are held back, without a timer, until the node is below the limit.
The address of a peer that is at its own limit is held back likewise.

For a peer with both IPv4 and IPv6, :mod:`weftnet.mesh.targets` decides which address is dialled
when. In a *thin* mesh, where each node connects to only a few peers, the targets are not chosen by
discovery but by :mod:`weftnet.mesh.thin.thin_mesh`.

Ref: docs/protocol/mesh.md#dialling.
"""

from __future__ import annotations

import itertools
import json
import random
from collections.abc import Collection, Iterable, Mapping
from collections.abc import Set as AbstractSet
from typing import Final, NamedTuple

import msgspec

from weftnet.base.errors import ConfigError
from weftnet.base.ip import Family, join_host_port
from weftnet.base.names import PeerName
from weftnet.contract.features import Feature
from weftnet.mesh.connection.close_reason import DialError, Redial
from weftnet.mesh.endpoints import PORT, family_of, host_of, split_addr
from weftnet.mesh.gossip.peer_info import Record
from weftnet.mesh.options import DIALS_MAX
from weftnet.mesh.targets import (
    DISCOVERED_MAX,
    INTERVAL_INITIAL_S,
    INTERVAL_UNREACHED_S,
    Discovery,
    FamilyChoice,
    FullPeers,
    Progress,
    Target,
    TargetState,
    rivals_of,
)
from weftnet.mesh.topology.peer import ConnectionRecord, Peer
from weftnet.mesh.topology.peers import Peers

INTERVAL_MAX_S: Final = 6 * 60.0
INTERVAL_FACTOR: Final = 1.5
#: Maximum interval for the cached address of a lost neighbour, which may have been removed.
INTERVAL_CACHED_S: Final = 60.0
RESET_AFTER_S: Final = 60.0
#: Time after which the loss of a configured peer is reported.
UNREACHABLE_AFTER_S: Final = 600.0
#: Maximum number of simultaneous dials of addresses that other peers have supplied.
ATTEMPTS_MAX: Final = 64
#: Initial limit of connections while the size of the mesh is unknown. It doubles every second.
FIRST_DIALS: Final = 8
_BUSY_S: Final = 1.0


class ConfiguredPeer(msgspec.Struct, frozen=True):
    """A peer that the user gave: its ``text``, its IP address, and its port if the text has one.

    ``named`` is True if the text has a host name, whose addresses may change. ``more`` are the
    peer's further addresses; without a name, they are in order of preference. ``ip`` is "" while
    the name cannot be resolved.
    """

    text: str
    ip: str
    port: int | None = None
    more: tuple[str, ...] = ()
    named: bool = False

    @property
    def ips(self) -> tuple[str, ...]:
        """All IP addresses of the peer."""
        return (self.ip, *self.more) if self.ip else ()


class DialerConnection(NamedTuple):
    """One of our connections: its peer and its remote ``IP:port``; ``outbound`` if we dialled."""

    peer: PeerName
    addr: str
    outbound: bool


class Attempt(NamedTuple):
    """A request to dial ``addr`` now. If it is ``configured``, an unknown peer is accepted there.

    With ``is_upgrade``, ``addr`` is already connected, but without host keys. With ``is_move``,
    either ``addr`` is already connected by an outdated route, or the neighbour ``expected`` is
    connected by another address. ``conn_id`` is the ID of a previous connection. If the other end
    still has that connection, the new one replaces it.
    """

    addr: str
    configured: bool
    is_upgrade: bool = False
    is_move: bool = False
    conn_id: int | None = None
    expected: PeerName | None = None

    @property
    def is_second(self) -> bool:
        """True if a connection to the peer exists already. It stays if the attempt fails."""
        return self.is_upgrade or self.is_move


class ThinTargets(NamedTuple):
    """The addresses to dial in a thin mesh, and the configured peers that need no connection."""

    found: dict[str, PeerName]
    relayed: AbstractSet[str]


def parse_peer_text(text: str) -> tuple[str, int | None]:
    """Split ``host[:port]`` into host and port.

    Raises:
        ConfigError: the text has no host, or an invalid port.
    """
    host, colon, port = text.rpartition(":")
    if not colon or text.endswith("]"):
        host, port = text, ""
    elif ":" in host and not host.startswith("["):
        host, port, colon = text, "", ""  # The text is a bare IPv6 address.
    host = host.removeprefix("[").removesuffix("]")
    if not host or (colon and port == "" and text.endswith(":")):
        raise ConfigError(f"invalid peer name {json.dumps(text)}, should be host[:port]")
    if port and not (PORT.fullmatch(port) and 0 < int(port) < 65536):
        raise ConfigError(f"peer {json.dumps(text)}: {json.dumps(port)} is not a port number")
    return host, int(port) if port else None


class Dialer:
    """The configured peers and the targets. :meth:`evaluate` returns the targets to dial."""

    def __init__(
        self,
        ourself: PeerName,
        *,
        port: int,
        discovery: bool,
        rng: random.Random,
        dials_max: int = DIALS_MAX,
        records: Mapping[PeerName, Record] | None = None,
    ) -> None:
        self.port = port
        self.discovery = discovery
        self.terminations = 0
        self.configured: dict[str, ConfiguredPeer] = {}
        self.targets: dict[str, Target] = {}
        #: The configured peers that were connected in this run. If a connection limit prevents a
        #: direct connection, being reachable through other peers counts too.
        self.reached: set[str] = set()
        self.discovered = Discovery(ourself, self._dialable)
        self.full_peers = FullPeers()
        self.choice = FamilyChoice()
        #: The IP families of this host. An address of another family is dialled only if configured.
        self.families = frozenset(Family)
        #: Peers that are not our neighbours, by every address that discovery has for them.
        self.found: dict[str, PeerName] = {}
        #: Addresses of unreachable peers that need a family that this host lacks.
        self.out_of_reach: set[str] = set()
        #: The information that each peer has announced.
        self.records = {} if records is None else records
        #: The peer that responded at each configured address in the previous run.
        self.met_before: dict[str, PeerName] = {}
        #: The addresses that are held back because this node or their peer is at its limit.
        self._held: set[str] = set()
        self._down_since: dict[str, float] = {}
        #: Configured peers whose names have to be looked up again.
        self.stale: set[str] = set()
        self._rng = rng
        self._dials_max = dials_max
        self._slow_since: float | None = None

    # --- the user --------------------------------------------------------------------------------

    def add(self, peers: Iterable[ConfiguredPeer], *, replace: bool, now: float) -> None:
        """Add configured peers and dial them at once; with ``replace`` remove all others."""
        if replace:
            self.configured.clear()
        for peer in peers:
            self.configured[peer.text] = peer
            for addr in self.addrs(peer):
                self._held.discard(addr)
                self.full_peers.discard(addr)
                if (target := self.targets.get(addr)) is not None:
                    self._try_now(target, now)
                    # The address may lead to another peer now. But do not forget the peer when the
                    # whole list is replaced, since a cluster often repeats the same list.
                    if target.state is TargetState.SUSPENDED and not replace:
                        target.peer = None

    def retry(self, addr: str, now: float) -> None:
        """End the back-off of an address, if it is a target."""
        if (target := self.targets.get(addr)) is not None:
            self._try_now(target, now)

    def forget(self, texts: Iterable[str]) -> None:
        """Remove configured peers; their connections stay."""
        for text in texts:
            self.configured.pop(text, None)

    def moved(self, peer: ConfiguredPeer) -> None:
        """Update the addresses of a configured peer, unless the user has removed it."""
        if peer.text in self.configured:
            self.configured[peer.text] = peer

    def addrs(self, peer: ConfiguredPeer) -> list[str]:
        """Return every ``IP:port`` of a configured peer that is worth dialling."""
        port = self.port if peer.port is None else peer.port
        ips = [ip for ip in peer.ips if Family.of(ip) in self.families] or peer.ips
        return [join_host_port(ip, port) for ip in ips]

    def configured_addrs_by_peer(self) -> dict[PeerName, list[str]]:
        """Return the addresses of configured peers, by the peer that last responded there."""
        found: dict[PeerName, list[str]] = {}
        for addr in itertools.chain.from_iterable(map(self.addrs, self.configured.values())):
            if (target := self.targets.get(addr)) is not None and target.peer is not None:
                found.setdefault(target.peer, []).append(addr)
        return found

    def addrs_of(self, peer: Peer, peers: Peers) -> list[str]:
        """Return every ``IP:port`` of a peer that discovery has, the best one last."""
        proven = self.discovered.addrs_of(peer, peers) if Family.IPV4 in self.families else []
        record = self.records.get(peer.name)
        return [*(self._offered(record, has_proven=bool(proven)) if record else ()), *proven]

    def is_usable(self, addr: str) -> bool:
        """Return whether this host has the family of ``IP:port``."""
        return family_of(addr) in self.families

    def lost(self, now: float) -> dict[str, str]:
        """Map each configured peer that was reached, but has long been down, to its last error."""
        found: dict[str, str] = {}
        for text, since in self._down_since.items():
            if (
                text in self.reached
                and text in self.configured
                and now > since + UNREACHABLE_AFTER_S
            ):
                targets = map(self.targets.get, self.addrs(self.configured[text]))
                found[text] = next(
                    (one.last_error for one in targets if one and one.last_error), ""
                )
        return found

    def unreached(self) -> dict[str, str]:
        """Return configured peers that were never connected in this run, with the last error."""
        found: dict[str, str] = {}
        for peer in self.configured.values():
            targets = [self.targets.get(addr) for addr in self.addrs(peer)]
            errors = [target.last_error for target in targets if target and target.last_error]
            if peer.text not in self.reached and len(errors) == len(targets):
                found[peer.text] = errors[0] if errors else DialError.NO_ADDRESS
        return found

    def unresolved_names(self) -> set[str]:
        """Return configured peers whose names have no address, or only addresses of this node."""
        return {
            peer.text
            for peer in self.configured.values()
            if peer.named
            and all(
                (target := self.targets.get(addr)) is not None and target.try_after is None
                for addr in self.addrs(peer)
            )
        }

    # --- results of attempts ---------------------------------------------------------------------

    def attempt_failed(self, addr: str, reason: str, now: float) -> None:
        """Record a failed dial, and schedule the next."""
        if (target := self.targets.get(addr)) is not None:
            target.state = TargetState.WAITING
            target.last_error = reason
            most_s = INTERVAL_CACHED_S if target.cached else INTERVAL_UNREACHED_S
            self._try_later(target, now, most_s)
            self._look_up_again(addr)

    def failed_before(self, addr: str | None, reason: str) -> bool:
        """Return whether the previous attempt at an address failed for the same reason."""
        target = self.targets.get(addr or "")
        return target is not None and target.last_error == reason

    def answered(self, addr: str) -> bool:
        """Record that a dial has succeeded; return False if the other family was faster."""
        if (target := self.targets.get(addr)) is None:
            return True
        if any(rival.is_answering for rival in map(self.targets.get, target.rivals) if rival):
            target.state = TargetState.WAITING
            return False
        target.progress = Progress.ANSWERED
        return True

    def introduced(self, addr: str, peer: PeerName | None) -> None:
        """Record which peer is at ``addr``; None if that router duplicates another peer's name."""
        if (target := self.targets.get(addr)) is not None:
            target.peer = peer

    def connected(self, addr: str, conn_id: int | None = None) -> None:
        """Record that the connection dialled at ``addr`` has been added."""
        self.reached |= {peer.text for peer in self.configured.values() if addr in self.addrs(peer)}
        for other in self.targets.values():
            # Only one target may keep this ID. Two connections with it would replace each other.
            if other.conn_id == conn_id:
                other.conn_id = None
        if (target := self.targets.get(addr)) is not None:
            target.state = TargetState.CONNECTED
            target.progress, target.conn_id = Progress.ADDED, conn_id

    def ended(
        self, addr: str | None, reason: str | None, now: float, redial: Redial = Redial.BACK_OFF
    ) -> None:
        """Record the end of a connection, added or not.

        ``addr`` is None for an inbound connection. ``reason`` is None if the end is no failure.
        """
        target = self.targets.get(addr) if addr is not None else None
        if target is None:
            return
        target.state = TargetState.WAITING
        target.last_error = reason
        if redial is Redial.NEVER:
            target.try_after = None
        elif redial is Redial.NOW:
            target.try_after = now
        elif target.try_after is not None and now > target.try_after + RESET_AFTER_S:
            self._try_now(target, now)
        else:
            soon = redial is Redial.SOON
            self._try_later(target, now, INTERVAL_UNREACHED_S if soon else INTERVAL_MAX_S)
        if addr is not None:
            self._look_up_again(addr)

    def _look_up_again(self, addr: str) -> None:
        self.stale |= {
            peer.text
            for peer in self.configured.values()
            if peer.named and addr in self.addrs(peer)
        }

    def _try_now(self, target: Target, now: float) -> None:
        target.try_after = now
        target.interval_s = INTERVAL_INITIAL_S

    def _try_later(self, target: Target, now: float, most_s: float = INTERVAL_MAX_S) -> None:
        interval_s = min(target.interval_s, most_s)
        wait_s = interval_s / 2 + self._rng.uniform(0, interval_s)
        target.try_after = now + wait_s
        target.interval_s = min(target.interval_s * INTERVAL_FACTOR, most_s)

    # --- evaluation ------------------------------------------------------------------------------

    def evaluate(
        self,
        own: Iterable[DialerConnection],
        peers: Collection[Peer],
        now: float,
        cached: Mapping[str, PeerName | None] | None = None,
        full: str | None = None,
        thin: ThinTargets | None = None,
        slow_above: int | None = None,
    ) -> tuple[list[Attempt], float | None]:
        """Return the attempts to make now, and the time at which the next target is due.

        ``cached`` are the addresses of unreachable peers, with their names if those are known.
        ``full`` is the error text of the connection limit, or None below that limit. ``thin`` is
        None in a full mesh. If ``slow_above`` is not None, connections are limited to FIRST_DIALS
        at first, and that limit then grows. It applies to configured peers only if there are more
        of them than ``slow_above``.
        """
        own = list(own)
        valid: set[str] = set()
        configured = self._configured_addrs(own, valid, thin.relayed if thin else frozenset(), now)
        second = self._note_second_addrs(own, valid)
        self._discover(own, peers, thin, full=full is not None, has_targets=bool(valid))
        cached = cached or {}
        found = self._usable(self.found)
        refusing = self.full_peers.update(peers)
        if valid and (full is not None or refusing):
            self._note_relayed(own, refusing, full=full is not None)
        lost = self._usable(cached) - found
        self.out_of_reach = {addr for addr in (*cached, *valid) if not self.is_usable(addr)}
        only_cached = lost - configured
        valid |= only_cached
        if full is None:
            valid |= found
        rivals = self._rivals(valid, configured, [cached, self.found if full is None else {}])
        valid -= {connection.addr for connection in own}
        self._add_targets(valid, only_cached if thin is not None else frozenset(), now)
        waiting = self._waiting(valid, configured, only_cached | second, now)
        preferred = self._preferred(valid)
        for addr in valid & self.targets.keys():
            self.targets[addr].rivals = rivals.get(addr, ())
            self.targets[addr].preferred = preferred.get(addr, ())
        if full is None:
            self._hold_refusing(waiting, valid, refusing, now)
        else:
            self._held = self._hold_at_limit(waiting, lost, full, now) | found
        limits = self._limits(len(waiting), slow_above, own, now)
        return self._start(waiting, configured, limits, now)

    def _discover(
        self,
        own: list[DialerConnection],
        peers: Collection[Peer],
        thin: ThinTargets | None,
        *,
        full: bool,
        has_targets: bool,
    ) -> None:
        """Update ``found``, the addresses that discovery or the thin mesh adds as targets."""
        if thin is not None:
            self.discovered.clear()
            self.found = thin.found
        elif self.discovery or (full and has_targets):
            self.discovered.update((one.peer for one in own), peers, full=full)
            if self.discovery:
                self.found = self._with_offered(self.discovered.found, {one.peer for one in own})

    def _add_targets(self, valid: set[str], slow: AbstractSet[str], now: float) -> None:
        for addr in valid - self.targets.keys():
            self.targets[addr] = self._slow_target(now) if addr in slow else Target(now)

    def _hold_refusing(
        self, waiting: dict[str, Target], valid: set[str], refusing: set[str], now: float
    ) -> None:
        """Take peers at their connection limit out of ``waiting``; unblock other held targets."""
        self._unblock((self._held & valid) - refusing, now)
        self._held = refusing
        for addr in refusing:
            waiting.pop(addr, None)

    def _hold_at_limit(
        self, waiting: dict[str, Target], lost: set[str], error: str, now: float
    ) -> set[str]:
        """Remove the due addresses from ``waiting``, except the ``lost`` ones, and return them."""
        held = {addr for addr in waiting if addr not in lost and self._is_due(addr, now)}
        for addr in held:
            waiting.pop(addr).last_error = error
        return held

    def _slow_target(self, now: float) -> Target:
        """Make a delayed target for a lost peer in a thin mesh, where dozens of nodes dial it."""
        first_s = self._rng.uniform(0, INTERVAL_CACHED_S / 2)
        return Target(now + first_s, interval_s=INTERVAL_CACHED_S)

    def _limits(
        self, waiting: int, slow_above: int | None, own: list[DialerConnection], now: float
    ) -> tuple[int, int]:
        """Return the limits of simultaneous dials: of configured peers, and of other addresses."""
        configured, others = self._dials_max, min(self._dials_max, ATTEMPTS_MAX)
        if slow_above is None:
            self._slow_since = None
            return configured, others
        if self._slow_since is None and waiting > FIRST_DIALS:
            self._slow_since = now
        doublings = 0 if self._slow_since is None else int(now - self._slow_since)
        most = (FIRST_DIALS << min(doublings, configured.bit_length())) - len(own)
        return min(configured, most) if len(self.configured) > slow_above else configured, min(
            others, most
        )

    def _usable(self, addrs: Collection[str]) -> set[str]:
        if len(self.families) == len(Family):
            return set(addrs)
        return set(filter(self.is_usable, addrs))

    def _with_offered(
        self, found: dict[str, PeerName], near: AbstractSet[PeerName]
    ) -> dict[str, PeerName]:
        """Add the addresses that peers offer to those of the topology; a peer's best comes last."""
        seen = set(found.values())
        offered: dict[str, PeerName] = {}
        for name in self.records.keys() - near:
            for addr in self._offered(self.records[name], has_proven=name in seen):
                offered[addr] = name
        if not offered:
            return found
        offered = dict(itertools.islice(offered.items(), DISCOVERED_MAX))
        return offered | found if Family.IPV4 in self.families else found | offered

    def _offered(self, record: Record, *, has_proven: bool) -> list[str]:
        """Return the addresses that a peer offers and that are worth dialling, the best one last.

        The topology has only IPv4 addresses, but these are proven to work, even behind NAT. So the
        IPv4 addresses that a peer offers are used only if the topology has none. There is one
        exception. If a peer has trusted subnets, the topology may have only its address in those.
        So if such a peer offers several IPv4 addresses, the first of them is used too.
        """
        usable = list(filter(self.is_usable, reversed(record.addrs)))
        if not has_proven:
            return usable
        ipv4 = [addr for addr in usable if family_of(addr) is Family.IPV4]
        may_be_hidden = Feature.TRUSTED in record.info.features and len(ipv4) > 1
        return [addr for addr in usable if addr not in ipv4 or (may_be_hidden and addr == ipv4[-1])]

    def _rivals(
        self, valid: set[str], configured: set[str], named: Iterable[Mapping[str, PeerName | None]]
    ) -> dict[str, tuple[str, ...]]:
        """Return, for each ``valid`` address, the same peer's addresses of the other family.

        If datagrams did not reach an address, its substitutes of the other family are first added
        to ``valid``. If the address is in ``configured``, they are added there too.
        """
        groups: list[Iterable[str]] = []
        for addr in list(valid):
            if substitutes := self.choice.substitutes(addr):
                groups.append((addr, *substitutes))
                valid.update(substitutes)
                configured.update(substitutes if addr in configured else ())
        if all(family_of(addr) is Family.IPV4 for addr in valid):
            return {}
        by_name: dict[PeerName, list[str]] = {}
        for addr, name in itertools.chain.from_iterable(each.items() for each in named):
            if name is not None and addr in valid:
                by_name.setdefault(name, []).append(addr)
        return rivals_of((*groups, *map(self.addrs, self.configured.values()), *by_name.values()))

    def _preferred(self, valid: set[str]) -> dict[str, tuple[str, ...]]:
        """Map each listed address of a host to be dialled to the earlier ones of its family."""
        lists = (self.addrs(one) for one in self.configured.values() if one.more and not one.named)
        return {
            addr: tuple(each for each in addrs[:at] if family_of(each) is family_of(addr))
            for addrs in filter(valid.issuperset, lists)
            for at, addr in enumerate(addrs)
        }

    def _note_relayed(self, own: list[DialerConnection], refusing: set[str], *, full: bool) -> None:
        """Count a configured peer as reached if it is in the mesh, and only a limit blocks it."""
        hosts = {host_of(one.addr) for one in own}
        for peer in self.configured.values():
            for addr in self.addrs(peer):
                known = addr in self.discovered.found or addr in self.found
                in_mesh = known or host_of(addr) in hosts
                if addr in refusing or (full and in_mesh):
                    self.reached.add(peer.text)
                    self._down_since.pop(peer.text, None)

    def _waiting(
        self, valid: set[str], configured: set[str], cached: AbstractSet[str], now: float
    ) -> dict[str, Target]:
        """Return the ``valid`` targets that wait; suspend or remove those that are not valid."""
        waiting: dict[str, Target] = {}
        targets = list(self.targets.items())
        if len(targets) > self._dials_max:
            # Dial the longest-waiting targets first. Otherwise dead addresses take every dial.
            targets.sort(key=lambda each: each[1].try_after or 0.0)
        for addr, target in targets:
            if target.state not in (TargetState.WAITING, TargetState.SUSPENDED):
                continue
            if addr not in valid:
                if addr in configured:
                    target.state = TargetState.SUSPENDED
                else:
                    del self.targets[addr]
                continue
            target.state = TargetState.WAITING
            if target.cached and addr not in cached:
                self._try_now(target, now)  # Another peer is now connected to this address.
            target.cached = addr in cached
            waiting[addr] = target
        return waiting

    def _start(
        self, waiting: dict[str, Target], configured: set[str], limits: tuple[int, int], now: float
    ) -> tuple[list[Attempt], float | None]:
        """Start attempts for the targets that are due; also return the time of the next one."""
        attempts: list[Attempt] = []
        earliest: float | None = None
        busy = sum(target.state is TargetState.ATTEMPTING for target in self.targets.values())
        # Handle the leaders first, since their attempts decide when their followers are due.
        for addr, target in sorted(
            waiting.items(), key=lambda each: (self.choice.follows(*each), len(each[1].preferred))
        ):
            if (due := self.choice.due(addr, self.targets, now)) is None:
                continue
            most = limits[0] if addr in configured else limits[1]
            if due <= now and busy + len(attempts) >= most:
                due = now + _BUSY_S
            if due <= now:
                target.state = TargetState.ATTEMPTING
                target.tried_at, target.progress = now, Progress.DIALLED
                attempts.append(Attempt(addr, addr in configured, conn_id=target.conn_id))
            elif earliest is None or due < earliest:
                earliest = due
        return attempts, earliest

    def _is_due(self, addr: str, now: float) -> bool:
        due = self.targets[addr].try_after
        return due is not None and due <= now

    def _unblock(self, held: AbstractSet[str], now: float) -> None:
        """Schedule held-back targets at random times, so that they do not compete for one slot."""
        for addr in sorted(held):
            if self._is_due(addr, now):
                target = self.targets[addr]
                target.try_after = now + self._rng.uniform(0, INTERVAL_UNREACHED_S)
                target.interval_s = INTERVAL_UNREACHED_S

    def _configured_addrs(
        self, own: list[DialerConnection], valid: set[str], relayed: AbstractSet[str], now: float
    ) -> set[str]:
        """Return the addresses of configured peers; add those that may be tried to ``valid``."""
        calling = {host_of(one.addr) for one in own if not one.outbound}
        called = {one.addr for one in own if one.outbound}
        near = {one.peer for one in own}
        configured: set[str] = set()
        for peer in self.configured.values():
            addrs = self.addrs(peer)
            configured.update(addrs)
            # If a configured peer was given without a port, it counts as connected when any router
            # dials this node from its address.
            called_us = peer.port is None and not calling.isdisjoint(peer.ips)
            met = called_us or peer.text in relayed
            met = met or any(self._peer_at(addr) in near for addr in addrs)
            if met:
                self.reached.add(peer.text)
            if not met and called.isdisjoint(addrs):
                valid.update(addrs)
                self._down_since.setdefault(peer.text, now)
            else:
                self._down_since.pop(peer.text, None)
        return configured

    def _peer_at(self, addr: str) -> PeerName | None:
        """Return the peer that last responded at an address."""
        target = self.targets.get(addr)
        return None if target is None else target.peer

    def _note_second_addrs(self, own: list[DialerConnection], sought: set[str]) -> set[str]:
        """Return the ``sought`` addresses that seem to belong to neighbours; mark them reached."""
        if not sought:
            return set()
        near = {one.peer for one in own}
        records = filter(None, map(self.records.get, near))
        offered = sought.intersection(addr for record in records for addr in record.addrs)
        recalled = {addr for addr in sought if self.met_before.get(addr) in near}
        second = {addr for addr in offered | recalled if self._peer_at(addr) is None}
        for peer in self.configured.values() if second else ():
            if not second.isdisjoint(self.addrs(peer)):
                self.reached.add(peer.text)
                self._down_since.pop(peer.text, None)
                second.update(() if peer.named else self.addrs(peer))
        return second

    def _dialable(self, record: ConnectionRecord) -> str | None:
        """Return the address at which the remote end of another peer's connection listens."""
        split = split_addr(record.addr)
        # Only Weave Net writes an IPv6 address in this form, and it sends no datagrams over IPv6.
        if split is None or not split[1] or family_of(record.addr) is Family.IPV6:
            return None
        # Nothing listens on the source port of an inbound connection, so assume our own port.
        port = split[1] if record.outbound else self.port
        return join_host_port(split[0], port)
