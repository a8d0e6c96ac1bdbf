"""A simulated network of real mesh cores, with a fake clock, latency, partitions and restarts.

Host ``n`` has the address ``10.0.0.n``, listens on port 6783, and is called ``ce:…:n`` by
default. A host with ``families`` may also have ``2001:db8::n``, and takes part in the channel
WeftPeers. A host without ``families`` appears to the others as a legacy peer. A host may also be
on a private :class:`Lan`.

No frames are forwarded. The overlay is simulated only as far as the mesh sees it: each new
connection sends heartbeats, and becomes established when the other end acknowledges the first
heartbeat over TCP.
"""

from __future__ import annotations

import heapq
import itertools
import random
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Any

from weftnet.base.ip import Family, join_host_port, pack, split_host_port
from weftnet.base.names import PeerName
from weftnet.contract.features import Feature
from weftnet.mesh import events
from weftnet.mesh.connection.connection import ConnectionState
from weftnet.mesh.core import MeshCore
from weftnet.mesh.dialer import ConfiguredPeer
from weftnet.mesh.endpoints import family_of
from weftnet.mesh.gossip.gossip import GossipData
from weftnet.mesh.interface import Mesh
from weftnet.mesh.options import MeshOptions
from weftnet.mesh.thin.surplus import CHANNEL as THIN

#: The features by which a neighbour counts as a Weftnet node.
WEFTNET = ((Feature.CIPHERS, "secretbox"), (Feature.ECHO, "true"))

PORT = 6783
LATENCY_S = 0.001
HEARTBEAT_S = 0.5
DIAL_TIMEOUT_S = 5.0


def name_of(number: int) -> PeerName:
    return PeerName.from_int(0xCE_00_00_00_00_00 + number)


def ip_of(number: int, family: Family = Family.IPV4) -> str:
    if family is Family.IPV6:
        return f"2001:db8::{number:x}"
    return f"10.0.{number // 250}.{number % 250 + 1}"


@dataclass(eq=False)
class Lan:
    """A private network, whose addresses other LANs may have too."""

    #: The numbers of the hosts, by their addresses.
    hosts: dict[str, int] = field(default_factory=dict)
    is_up: bool = True
    passes_datagrams: bool = True

    def ip_of(self, number: int) -> str | None:
        return next((ip for ip, each in self.hosts.items() if each == number), None)


@dataclass(eq=False)
class SimulatedConnection:
    """One TCP connection: the two hosts, and the number that each core gave it."""

    dialler: SimulatedMeshHost
    dialler_conn: int
    acceptor: SimulatedMeshHost
    acceptor_conn: int
    open: bool = True
    lan: Lan | None = None

    @property
    def is_up(self) -> bool:
        return self.lan is None or self.lan.is_up

    def other(self, host: SimulatedMeshHost, conn: int) -> tuple[SimulatedMeshHost, int]:
        if host is self.dialler and conn == self.dialler_conn:
            return self.acceptor, self.acceptor_conn
        return self.dialler, self.dialler_conn


@dataclass(frozen=True)
class Items:
    """A set as the state of a gossip channel."""

    values: frozenset[str]

    def encode(self) -> list[bytes]:
        return [",".join(sorted(self.values)).encode()]

    def merge(self, other: GossipData) -> GossipData:
        assert isinstance(other, Items)
        return Items(self.values | other.values)


class SetChannel:
    """The owner of a gossip channel whose state is a growing set; it notes what it receives."""

    def __init__(self) -> None:
        self.values: frozenset[str] = frozenset()
        self.unicasts: list[tuple[PeerName, bytes]] = []
        self.broadcasts: list[tuple[PeerName, bytes]] = []

    def on_unicast(self, source: PeerName, data: bytes, now: float) -> None:
        self.unicasts.append((source, data))

    def on_broadcast(self, source: PeerName, data: bytes, now: float) -> GossipData | None:
        self.broadcasts.append((source, data))
        received = frozenset(data.decode().split(","))
        self.values |= received
        return Items(received)

    def on_gossip(self, data: bytes, now: float) -> GossipData | None:
        unseen = frozenset(data.decode().split(",")) - self.values
        self.values |= unseen
        return Items(unseen) if unseen else None

    def complete(self) -> GossipData | None:
        return Items(self.values) if self.values else None


class SimulatedMeshHost:
    """One router: a mesh core, and the work that its shell would do."""

    def __init__(self, net: SimulatedMesh, number: int, core: MeshCore) -> None:
        self.net = net
        self.number = number
        self.ip = ip_of(number)
        self.ips = {Family.IPV4: self.ip}
        self.core = core
        self.mesh = Mesh(core, lambda: net.now, self.sync)
        self.links: dict[int, SimulatedConnection] = {}
        self.added: dict[int, events.ConnectionAdded] = {}
        self.log: list[events.Event] = []
        #: Called with each event, after the host has acted on it.
        self.on_event: Callable[[events.Event], None] = lambda _: None
        self.dials = 0
        self.bytes_sent = 0
        self.bytes_received = 0
        self.alive = True
        self._wake_at: float | None = None

    @property
    def name(self) -> PeerName:
        return self.core.options.name

    def sync(self) -> None:
        """Handle events, send what is ready, and set the timer."""
        now = self.net.now
        while taken := self.core.take_events():
            for event in taken:
                self._act(event, now)
                self.on_event(event)
        for ident in list(self.core.ready()):
            data = self.core.bytes_to_send(ident, now)
            if data and ident in self.links:
                self.bytes_sent += len(data)
                link = self.links[ident]
                self.net.later(LATENCY_S, self.net.deliver, link, self, ident, data)
        deadline = self.core.next_deadline()
        if deadline is not None and deadline != self._wake_at:
            self._wake_at = deadline
            self.net.later(max(0.0, deadline - now), self.wake, deadline)

    def wake(self, deadline: float) -> None:
        if self.alive and self._wake_at == deadline:
            self._wake_at = None
            self.core.timeout(self.net.now)
            self.sync()

    def _act(self, event: events.Event, now: float) -> None:
        self.log.append(event)
        if isinstance(event, events.Dial):
            self.dials += 1
            syn_s = self.net.syn_s.get(family_of(event.addr), LATENCY_S)
            target = self.net.by_ip.get(split_host_port(event.addr)[0])
            if target is not None and target.number in self.net.undialable:
                syn_s = DIAL_TIMEOUT_S
            answered = syn_s < DIAL_TIMEOUT_S
            self.net.later(min(syn_s, DIAL_TIMEOUT_S), self.net.dial, self, event, answered)
        elif isinstance(event, events.AwaitAck):
            self.net.later(2 * LATENCY_S, self.ask, event.conn)
        elif isinstance(event, events.LookUp):
            self.net.later(LATENCY_S, self.look_up, event.text)
        elif isinstance(event, events.Close):
            link = self.links.pop(event.conn, None)
            self.added.pop(event.conn, None)
            if link is not None and link.open:
                link.open = False
                if event.final_bytes:
                    said = event.final_bytes
                    self.net.later(LATENCY_S, self.net.deliver, link, self, event.conn, said)
                self.net.later(LATENCY_S, self.net.deliver_end, link, self, event.conn)
        elif isinstance(event, events.ConnectionAdded):
            self.added[event.conn] = event
            self.net.later(LATENCY_S, self.heartbeat, event.conn)
        elif isinstance(event, events.OverlayControl) and event.kind == 1:
            self.core.overlay_established(event.conn, now)

    def heartbeat(self, conn: int) -> None:
        """Send overlay heartbeats until the other end has acknowledged one."""
        link = self.links.get(conn)
        if not self.alive or link is None or conn not in self.added:
            return
        other, other_conn = link.other(self, conn)
        passes = family_of(self.added[conn].addr) not in self.net.without_datagrams
        passes = passes and link.is_up and (link.lan is None or link.lan.passes_datagrams)
        if passes and self.net.connected(self, other) and other_conn in other.added:
            other.core.send_overlay_control(other_conn, "sleeve", 1, b"", self.net.now)
            other.sync()
        states = {one.ident: one.state for one in self.core.connections()}
        if states.get(conn) is ConnectionState.PENDING:
            self.net.later(HEARTBEAT_S, self.heartbeat, conn)

    def ask(self, conn: int) -> None:
        """Notify the core that the other end still acknowledges data, if it does."""
        link = self.links.get(conn)
        if self.alive and link is not None and link.is_up:
            other, other_conn = link.other(self, conn)
            if self.net.connected(self, other) and other_conn in other.links:
                self.core.acknowledged(conn, self.net.now)
                self.sync()

    def look_up(self, text: str) -> None:
        if self.alive:
            self.core.looked_up(text, self.net.named(text), self.net.now)
            self.sync()

    def connect_to(self, name: str) -> None:
        """Connect to a peer by name, which may not resolve yet."""
        peer = self.net.named(name) or ConfiguredPeer(name, "", named=True)
        self.core.connect([peer], self.net.now)
        self.sync()

    def connect(self, *numbers: int, replace: bool = False, port: int | None = None) -> None:
        peers = [ConfiguredPeer(ip_of(number), ip_of(number), port) for number in numbers]
        self.core.connect(peers, self.net.now, replace=replace)
        self.sync()

    def neighbours(self) -> list[int]:
        return sorted(int(name) & 0xFFFF for name in self.core.peers.ourself.connections)

    def topology(self) -> dict[str, Any]:
        """Return everything that gossip carries, in a form that can be compared."""
        return {
            str(peer.name): (
                peer.nick,
                peer.uid,
                peer.version,
                peer.short_id,
                dict(peer.connections),
            )
            for peer in self.core.peers
        }

    def seen(self, kind: type[Any]) -> list[Any]:
        return [event for event in self.log if isinstance(event, kind)]


class SimulatedMesh:
    """The hosts, the messages between them, and the time."""

    def __init__(self, seed: int = 1) -> None:
        self.now = 1000.0
        self.hosts: dict[int, SimulatedMeshHost] = {}
        self.by_ip: dict[str, SimulatedMeshHost] = {}
        #: What the name server says: the hosts' numbers.
        self.names: dict[str, tuple[int, ...]] = {}
        #: Families whose datagrams are lost, and the time that a SYN takes if it is not usual.
        self.without_datagrams: set[Family] = set()
        self.syn_s: dict[Family, float] = {}
        #: Hosts that cannot be dialled, as behind NAT; the dial times out.
        self.undialable: set[int] = set()
        self.lans: list[Lan] = []
        self.rng = random.Random(seed)
        self.messages = 0
        self._queue: list[tuple[float, int, Callable[..., None], tuple[Any, ...]]] = []
        self._count = itertools.count()
        self._ports = itertools.count(40_000)
        self._parts: dict[int, int] = {}

    def add(
        self,
        number: int,
        *,
        unnoticed: bool = False,
        families: Iterable[Family] = (),
        **options: Any,
    ) -> SimulatedMeshHost:
        """Start the router of host ``number``, or start it again with another UID.

        ``unnoticed``: the other hosts do not see that the old connections ended.
        """
        if (old := self.hosts.get(number)) is not None:
            old.alive = False
            if not unnoticed:
                self.stop(old)
        options.setdefault("name", name_of(number))
        options.setdefault("nick", f"host{number}")
        options.setdefault("uid", self.rng.getrandbits(63) + 1)
        options.setdefault("features", WEFTNET if families else ())
        short_id = options.pop("short_id", None)
        rng = random.Random(self.rng.getrandbits(64))
        core = MeshCore(MeshOptions(**options), self.now, rng)
        if short_id is not None:
            core.peers.short_ids.delete(core.peers.ourself.short_id or 0, core.options.name)
            core.peers.ourself.short_id = short_id
            core.peers.short_ids.add(short_id, core.options.name)
        host = SimulatedMeshHost(self, number, core)
        if families:
            host.ips = {family: ip_of(number, family) for family in families}
            addresses = tuple(map(pack, host.ips.values()))
            features = (THIN,) if core.options.may_be_thin else ()
            host.mesh.describe(addresses=addresses, port=PORT, features=features)
        self.hosts[number] = host
        self.by_ip |= dict.fromkeys(host.ips.values(), host)
        host.sync()
        return host

    def stop(self, host: SimulatedMeshHost) -> None:
        """Kill the process; its peers see the end of their connections."""
        host.alive = False
        for conn, link in host.links.items():
            if link.open:
                link.open = False
                self.later(LATENCY_S, self.deliver_end, link, host, conn)
        host.links.clear()

    def reset(self, host: SimulatedMeshHost, number: int) -> None:
        """End a connection on one side only: ``host`` sees the end, the other side does not."""
        for conn, link in list(host.links.items()):
            if link.other(host, conn)[0] is self.hosts[number]:
                del host.links[conn]
                host.added.pop(conn, None)
                host.core.closed(conn, self.now)
        host.sync()

    def part(self, *groups: set[int]) -> None:
        """Partition the network into groups, without ending the connections between them."""
        self._parts = {number: index for index, group in enumerate(groups) for number in group}

    def heal(self) -> None:
        self._parts = {}

    def connected(self, one: SimulatedMeshHost, two: SimulatedMeshHost) -> bool:
        return (
            one.alive
            and two.alive
            and self._parts.get(one.number, 0) == self._parts.get(two.number, 0)
        )

    # --- time ------------------------------------------------------------------------------------

    def later(self, delay_s: float, action: Callable[..., None], *arguments: Any) -> None:
        heapq.heappush(self._queue, (self.now + delay_s, next(self._count), action, arguments))

    def run(self, seconds: float) -> None:
        """Let this many seconds pass."""
        self.run_until(lambda: False, seconds)

    def run_until(self, done: Callable[[], bool], limit_s: float, *, every_s: float = 0.0) -> float:
        """Let time pass until ``done`` returns True; return the seconds, at most the limit."""
        end = self.now + limit_s
        start = check_at = self.now
        while True:
            if self.now >= check_at:
                check_at = self.now + max(every_s, 1e-9)
                if done():
                    return self.now - start
            upcoming = self._queue[0][0] if self._queue else end
            if upcoming > end:
                break
            if every_s and check_at < upcoming:
                self.now = check_at  # nothing happens until then, but enough may have
                continue
            if not self._queue:
                break
            self.now, _, action, arguments = heapq.heappop(self._queue)
            action(*arguments)
        self.now = end
        return limit_s

    def named(self, name: str) -> ConfiguredPeer | None:
        """Resolve a host name."""
        numbers = self.names.get(name, ())
        ips = [ip_of(number) for number in numbers]
        ips += filter(self.by_ip.__contains__, (ip_of(number, Family.IPV6) for number in numbers))
        return ConfiguredPeer(name, ips[0], None, tuple(ips[1:]), named=True) if ips else None

    # --- the wire --------------------------------------------------------------------------------

    def dial(self, host: SimulatedMeshHost, event: events.Dial, answered: bool) -> None:
        if not host.alive:
            return
        ip, port = split_host_port(event.addr)
        target = self.by_ip.get(ip) if answered else None
        source = host.ips.get(Family.of(ip))
        lan = next((one for one in self.lans if ip in one.hosts and one.ip_of(host.number)), None)
        if lan is not None and lan.is_up:
            target, source = self.hosts.get(lan.hosts[ip]), lan.ip_of(host.number)
        if (
            target is None
            or source is None
            or port != str(PORT)
            or not self.connected(host, target)
        ):
            host.core.dial_failed(event.conn, "connection refused", self.now)
            host.sync()
            return
        accepted = target.core.accepted(join_host_port(source, next(self._ports)), self.now)
        link = SimulatedConnection(host, event.conn, target, accepted, lan=lan)
        host.links[event.conn] = target.links[accepted] = link
        host.core.dialled(event.conn, event.addr, self.now)
        target.sync()
        host.sync()

    def deliver(
        self, link: SimulatedConnection, sender: SimulatedMeshHost, sender_conn: int, data: bytes
    ) -> None:
        host, conn = link.other(sender, sender_conn)
        if conn in host.links and link.is_up and self.connected(sender, host):
            self.messages += 1
            host.bytes_received += len(data)
            host.core.receive(conn, data, self.now)
            host.sync()

    def deliver_end(
        self, link: SimulatedConnection, sender: SimulatedMeshHost, sender_conn: int
    ) -> None:
        host, conn = link.other(sender, sender_conn)
        parted = self._parts.get(sender.number, 0) != self._parts.get(host.number, 0)
        if host.alive and conn in host.links and link.is_up and not parted:
            del host.links[conn]
            host.added.pop(conn, None)
            host.core.closed(conn, self.now)
            host.sync()

    # --- what is looked at -----------------------------------------------------------------------

    def alive(self) -> list[SimulatedMeshHost]:
        return [host for host in self.hosts.values() if host.alive]

    def agree(self, *numbers: int) -> bool:
        """Return True if these hosts, by default all, have the same topology of all of them."""
        hosts = [self.hosts[number] for number in numbers] if numbers else self.alive()
        first = hosts[0].topology()
        if set(first) != {str(host.name) for host in hosts}:
            return False
        return all(host.topology() == first for host in hosts[1:])

    def established(self) -> bool:
        """Return True if every connection of every host is established on both sides."""
        return all(
            record.established
            for host in self.alive()
            for record in host.core.peers.ourself.connections.values()
        )

    def pairs(self) -> Counter[frozenset[int]]:
        """Return the number of open connections between each pair of hosts."""
        links = {id(link): link for host in self.alive() for link in host.links.values()}
        return Counter(
            frozenset({link.dialler.number, link.acceptor.number})
            for link in links.values()
            if link.open
        )
