"""Benchmarks of a simulated mesh: handshakes, joins, convergence, and the cost of a stable mesh.

- ``handshakes_per_s``: encrypted handshakes, with both sides running on one core.
- ``join_300_kb``: a peer joins a thin mesh of 300 simulated peers. The figure is the extra data
  that each of the 300 receives, compared with an idle mesh.
- ``converge_300_intervals``: one of those peers is lost. The figure is the number of gossip
  intervals until all peers have the same topology.
- ``gossip_*``, ``routes_ms_*``: one peer in a full mesh of N peers in which nothing changes. The
  figures are its CPU time, the bytes it sends and receives per second, and its time to compute all
  routes. Its neighbours' gossip is ``complete`` as Weave Net sends it, or ``part`` as Weftnet does.

Times are the process's CPU time. The network is simulated (:mod:`tests.sim.mesh.net`), or replaced
by prepared messages.
"""

from __future__ import annotations

import random
import time
from typing import Final

from bench.figures import Figures, Table, at_least, at_most
from tests.sim.mesh import thin
from tests.sim.mesh.net import SimulatedMesh, SimulatedMeshHost, ip_of, name_of
from weftnet.base.errors import WeftError
from weftnet.base.go import gob
from weftnet.base.names import PeerName
from weftnet.mesh.connection.features import Features
from weftnet.mesh.connection.framing import frame
from weftnet.mesh.connection.intro import Intro, IntroDone, encode_header
from weftnet.mesh.connection.protocol import Envelope, Tag, encode_envelope
from weftnet.mesh.core import MeshCore
from weftnet.mesh.gossip.directory import LAST_CALL_S
from weftnet.mesh.gossip.gossip import GOSSIP_INTERVAL_S, Surrogate
from weftnet.mesh.gossip.topology_gossip import PART_RECORDS
from weftnet.mesh.options import MeshOptions
from weftnet.mesh.topology.peer import ConnectionRecord, Peer
from weftnet.mesh.topology.topology import CHANNEL, encode_update
from weftnet.options.node import MeshSettings

PASSWORD: Final = b"a benchmark's password"
PEERS: Final = 300
TURNS: Final = 2
#: Time for all that follows a join, but for the last repetition of the newcomer's record.
JOIN_S: Final = GOSSIP_INTERVAL_S
#: The sizes of the stable full meshes, by the gossip that neighbours send.
_FULL_MESHES: Final = {"part": (10, 30, 100, 300, 1000), "complete": (10, 30, 100, 300)}


def handshakes_per_s(rounds: int = 5, count: int = 200) -> list[float]:
    """Return the complete introductions per second, both ends included, by round."""
    features = Features(name_of(1), "host1", 1, 2, 3, False, ("sleeve",))
    rates = []
    for _ in range(rounds):
        start = time.process_time()
        for _ in range(count):
            _introduce(features)
        rates.append(count / (time.process_time() - start))
    return rates


def _introduce(features: Features) -> None:
    dialler = Intro(features, outbound=True, password=PASSWORD)
    acceptor = Intro(features, outbound=False, password=PASSWORD)
    ends: list[IntroDone | None] = [None, None]
    while None in ends:
        to_acceptor, to_dialler = dialler.bytes_to_send(), acceptor.bytes_to_send()
        ends[0] = ends[0] or dialler.receive(to_dialler)
        ends[1] = ends[1] or acceptor.receive(to_acceptor)


class _Deaf(Surrogate):
    """An owner of a channel that ignores its neighbours."""

    def on_gossip(self, _data: bytes, _now: float) -> None:
        """Drop the gossip."""


def thin_mesh(count: int) -> SimulatedMesh:
    """Return a settled thin mesh.

    Hundreds of joins would take minutes. So the routers dial their successors without learning the
    topology, and are then handed all records at once.

    Raises:
        WeftError: the routers do not keep the connections of a thin mesh.
    """
    net, numbers = SimulatedMesh(1), range(1, count + 1)
    for number in numbers:
        host = thin.start(
            net, number, full_mesh_limit=MeshSettings.full_mesh_limit, short_id=number
        )
        host.core.gossip.register(CHANNEL, _Deaf())
    for one, other in sorted(map(sorted, thin.ring_links(numbers))):
        dialler, acceptor = (one, other) if (one + other) % 2 else (other, one)
        net.hosts[dialler].connect(acceptor)
    net.run(LAST_CALL_S + 1)
    update = encode_update(host.core.peers.ourself for host in net.alive())
    infos = list(filter(None, (host.core.directory.own for host in net.alive())))
    for host in net.alive():
        core = host.core
        core.gossip.register(CHANNEL, core.gossip.topology)
        core.peers.apply_update(update)
        core.routes.recalculate()
        for info in infos:
            core.directory.on_broadcast(info.name, info.encoded, net.now)
        host.connect(replace=True)
    net.run(1)
    if set(net.pairs()) != thin.ring_links(numbers) or not thin.is_settled(net):
        raise WeftError(f"{count} simulated routers do not form a thin mesh")
    return net


def _received_kb(net: SimulatedMesh, hosts: list[SimulatedMeshHost]) -> float:
    """Let JOIN_S pass; return what ``hosts`` receive meanwhile, on average."""
    before = sum(host.bytes_received for host in hosts)
    net.run(JOIN_S)
    return (sum(host.bytes_received for host in hosts) - before) / len(hosts) / 1000


def joins_and_losses(count: int) -> tuple[list[float], list[float]]:
    """Return the kB of each join for one router, and the gossip intervals after each loss.

    Raises:
        WeftError: the routers do not agree after a join.
    """
    net = thin_mesh(count)
    idle_kb = _received_kb(net, net.alive())
    joins, losses = [], []
    for turn in range(1, TURNS + 1):
        hosts = net.alive()
        thin.start(net, count + turn, turn, full_mesh_limit=MeshSettings.full_mesh_limit)
        joins.append(_received_kb(net, hosts) - idle_kb)
        if not thin.is_settled(net):
            raise WeftError(f"{count} simulated routers do not agree after a join")
        net.stop(net.hosts[count // 2 + turn])
        losses.append(net.run_until(lambda: thin.is_settled(net), 300, every_s=0.5))
        net.run(JOIN_S - losses[-1] % JOIN_S)
    return joins, [seconds / GOSSIP_INTERVAL_S for seconds in losses]


def stable_mesh(count: int, received: str, intervals: int = 3) -> dict[str, float]:
    """Return the costs of a mesh core that is connected to all peers, by the start of their key."""
    names = [name_of(number) for number in range(count)]
    now, rng = 1000.0, random.Random(1)
    core = MeshCore(MeshOptions(names[0], "host0", 1, conn_limit=0, discovery=False), now, rng)
    idents: dict[PeerName, int] = {}
    for number, name in enumerate(names[1:], 1):
        ident = core.accepted(f"{ip_of(number)}:40000", now)
        features = Features(name, f"host{number}", number + 1, number, number, False, ("sleeve",))
        core.receive(ident, encode_header(2, 2) + b"\0", now)
        core.receive(ident, frame(gob.string_map_stream(features.to_map())), now)
        idents[name] = ident
    others = [_everywhere(name, number, names) for number, name in enumerate(names)]
    for first in range(0, count, PART_RECORDS):
        update = encode_update(others[first : first + PART_RECORDS])
        core.receive(idents[names[1]], _gossip(names[1], update), now)
    for ident in idents.values():
        core.overlay_established(ident, now)
    _advance(core, now, now + 3)
    now += 3
    core.peers.generation += 1
    start = time.process_time()
    core.routes.recalculate()
    core.routes.frame_routes()
    core.routes.frame_broadcasts()
    routes_ms = (time.process_time() - start) * 1000
    senders = len(core.routes.random_neighbours(rng))
    sent = got = 0
    start = time.process_time()
    making = 0.0
    for _ in range(intervals):
        for sender in rng.sample(names[1:], senders):
            part_start = rng.randrange(count)
            records = (
                others
                if received == "complete"
                else [
                    others[(part_start + step) % count] for step in range(min(count, PART_RECORDS))
                ]
            )
            made = time.process_time()
            message = _gossip(sender, encode_update(records))
            making += time.process_time() - made
            got += len(message)
            core.receive(idents[sender], message, now)
            sent += _advance(core, now, now + GOSSIP_INTERVAL_S / senders)
            now += GOSSIP_INTERVAL_S / senders
    used = time.process_time() - start - making
    seconds = intervals * GOSSIP_INTERVAL_S
    return {
        "gossip_received_bytes_per_s": got / seconds,
        "gossip_sent_bytes_per_s": sent / seconds,
        "gossip_cpu_percent": 100 * used / seconds,
        "routes_ms": routes_ms,
    }


def _everywhere(name: PeerName, number: int, names: list[PeerName]) -> Peer:
    """Return the record of a router that is connected to all others."""
    peer = Peer(name, f"host{number}", number + 1, 5, number % 4096)
    records = [
        ConnectionRecord(other, f"{ip_of(index)}:6783", outbound=True, established=True)
        for index, other in enumerate(names)
        if other != name
    ]
    peer.set_connections({record.remote: record for record in records})
    return peer


def _gossip(sender: PeerName, update: bytes) -> bytes:
    return frame(bytes((Tag.GOSSIP,)) + encode_envelope(Envelope(CHANNEL, sender, update)))


def _advance(core: MeshCore, now: float, until: float) -> int:
    """Let time pass, with heartbeats of all neighbours; return the bytes that the core sent."""
    sent = 0
    while (deadline := core.next_deadline()) is not None and deadline <= until:
        now = max(now, deadline)
        for connection in core.connections():
            if connection.deadline <= now:
                core.receive(connection.ident, b"\0\0\0\1\0", now)
        core.timeout(now)
        for ident in list(core.ready()):
            sent += len(core.bytes_to_send(ident, now))
        core.take_events()
    return sent


def run(peers: int = PEERS, largest: int = 1000) -> Figures:
    """Measure a thin mesh of ``peers``, and full meshes up to the size ``largest``."""
    figures, rows = Figures(), []
    for received, sizes in _FULL_MESHES.items():
        for size in (each for each in sizes if each <= largest):
            costs = stable_mesh(size, received)
            for name, value in costs.items():
                figures.put(f"{name}_{size}_{received}", value)
            rows.append([f"{size:,}", received, *(f"{value:,.2f}" for value in costs.values())])
    head = ["Peers", "Gossip", "Received, B/s", "Sent, B/s", "CPU, % of a core", "All routes, ms"]
    figures.notes.append(Table(head, rows, "One router of a full mesh in which nothing changes:"))
    text = "encrypted handshakes per second of one core, both ends included"
    figures.median("handshakes_per_s", handshakes_per_s(), text, at_least(200, aim=500), "0")
    joins, losses = joins_and_losses(peers)
    text = f"gossip until {peers} peers agree after the loss of one"
    figures.median(f"converge_{peers}_intervals", losses, text, at_most(5), "0.00 intervals")
    text = f"received by each of {peers} peers when one joins"
    figures.median(f"join_{peers}_kb", joins, text, at_most(60), "0.0 kB")
    return figures
