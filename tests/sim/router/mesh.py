"""Harness that connects real data paths, with their tables and pipelines, in one process.

An :class:`InProcessRouterMesh` is a graph of :class:`RouterWithFakePort`. When a test feeds a frame
to a port, the mesh forwards until no frame is in flight. Routes come from
:mod:`weftnet.mesh.topology.routes`, as in real nodes.
"""

from __future__ import annotations

import random
from collections import Counter as Tally
from collections.abc import Callable, Iterable
from dataclasses import dataclass

from tests.capture.fake_port import FakePort
from tests.mesh.graphs import Link, graph_of_established
from tests.native.batch_content import Message
from tests.native.world import split_datagram
from tests.router.fakes import Arrival, FakeSocket, apply, new_table
from weftnet.base.names import PeerName
from weftnet.contract.counters import COUNTER_NAMES
from weftnet.contract.ipc import (
    BroadcastRoute,
    ConnectionSpec,
    PeerSpec,
    Snapshot,
    SnapshotDelta,
    UnicastRoute,
)
from weftnet.crypto.sealed import SealedBox
from weftnet.mesh.topology.routes import (
    Graph,
    broadcast_parents,
    broadcast_routes,
    unicast_routes,
)
from weftnet.native import lib
from weftnet.native.datapath import Batch, Datapath, Event
from weftnet.router.pipeline.pipeline import build_egress, build_ingress
from weftnet.router.pipeline.sources import CaptureSource, DatagramSource, Poll
from weftnet.router.pipeline.stages import PortRef

MTU = 1438
POLLS_MAX = 10_000


def name_of(number: int) -> bytes:
    """Return the name of the node with this number; names have the order of the numbers."""
    return bytes([0xCE, 0, 0, 0, 0, number + 1])


def number_of(name: bytes) -> int:
    """Return the number of the node with this name."""
    return name[5] - 1


@dataclass(slots=True, frozen=True)
class Hop:
    """One record of one datagram between two nodes."""

    sender: int
    receiver: int
    src: int
    dst: int
    df: bool
    frame: bytes


class RouterWithFakePort:
    """One router without a kernel."""

    def __init__(self, mesh: InProcessRouterMesh, number: int, *, offloads: bool) -> None:
        self.number = number
        self.name = name_of(number)
        self.datapath = Datapath()
        self.table = new_table(self.datapath)
        self.errors: list[int] = []
        self.port = FakePort(gso_types=lib.WN_COALESCE_ALL if offloads else 0)
        self.events: list[Event] = []
        port_ref = PortRef(self.port)
        self.socket = FakeSocket(lambda message: mesh.forward(self, message))
        box = SealedBox(self.datapath)
        self.egress = build_egress(self.datapath, port_ref, self.socket, box, self._note)
        self.ingress = build_ingress(self.datapath, port_ref, self.socket, box, self._note)
        self.capture = CaptureSource(self.datapath, port_ref, self.egress, self._failed)
        self.datagrams = DatagramSource(
            self.datapath, self.socket, self.ingress, self.errors.append
        )

    def _note(self, batch: Batch) -> None:
        self.events += batch.events()

    def _failed(self, err: Exception) -> None:
        raise err

    def work(self) -> bool:
        """Let both sources work once; return False if there was nothing to do."""
        polls = [self.capture.poll(burst=True), self.datagrams.poll(burst=True)]
        return any(poll is not Poll.EMPTY for poll in polls)

    def take(self) -> list[tuple[bytes, bytes]]:
        """Return the frames delivered since the last call, with their virtio-net headers."""
        delivered, self.port.delivered = self.port.delivered, []
        return delivered

    def frames(self) -> list[bytes]:
        """Return the frames delivered since the last call."""
        return [frame for _, frame in self.take()]

    def counters(self) -> dict[str, int]:
        """Return all counters that are not zero."""
        named = zip(COUNTER_NAMES, self.datapath.counters(), strict=True)
        return {name: count for name, count in named if count}

    def drops(self) -> dict[str, int]:
        """Return all drop counters that are not zero."""
        return {key: count for key, count in self.counters().items() if key.startswith("drop_")}

    def fdb(self) -> dict[bytes, int]:
        """Return the number of the node for each MAC address in the FDB."""
        names = {index: peer.name for index, peer in self.table.peers_by_index().items()}
        entries, _ = self.datapath.fdb_entries(10_000)
        return {mac: number_of(names[index]) for mac, index, _ in entries}


class InProcessRouterMesh:
    """Nodes, and the connections between them."""

    def __init__(
        self, count: int, edges: Iterable[tuple[int, int]], *, offloads: bool = True
    ) -> None:
        self.edges = {(min(edge), max(edge)) for edge in edges}
        self.nodes = [
            RouterWithFakePort(self, number, offloads=offloads) for number in range(count)
        ]
        #: Everything that was on any wire, in order.
        self.hops: list[Hop] = []
        #: What becomes of a datagram: delivered as often as its result says, None for "held back".
        self.fate: Callable[[], int | None] = lambda: 1
        self._held: list[tuple[RouterWithFakePort, Arrival]] = []
        graph = self.graph()
        for node in self.nodes:
            apply(node.table, self.snapshot(node, graph), 0.0)
        self.set_mtu(MTU)

    def graph(self) -> Graph:
        """Return the topology that all nodes know."""
        names = [PeerName(node.name) for node in self.nodes]
        links = [Link(names[a], names[b]) for a, b in self.edges]
        links += [Link(names[b], names[a]) for a, b in self.edges]
        return graph_of_established(names, links)

    def snapshot(self, node: RouterWithFakePort, graph: Graph, seq: int = 1) -> Snapshot:
        """Return the snapshot that control would send to the node."""
        ourself = PeerName(node.name)
        parents = broadcast_parents(graph, ourself)
        return Snapshot(
            seq=seq,
            name=node.name,
            nick=f"n{node.number}",
            peers=tuple(PeerSpec(other.name, f"n{other.number}") for other in self.nodes),
            connections=tuple(
                ConnectionSpec(peer, f"10.0.0.{number_of(peer)}", 6783)
                for peer in sorted(map(bytes, graph.of(ourself)))
            ),
            unicast=tuple(
                UnicastRoute(bytes(dst), bytes(via))
                for dst, via in unicast_routes(graph, ourself).items()
                if dst != ourself
            ),
            broadcast=tuple(
                BroadcastRoute(
                    bytes(src), tuple(sorted(map(bytes, via))), bytes(parents.get(src, b""))
                )
                for src, via in broadcast_routes(graph, ourself).items()
            ),
        )

    def set_edges(self, edges: Iterable[tuple[int, int]]) -> None:
        """Replace the connections, and update the nodes by deltas."""
        self.edges = {(min(edge), max(edge)) for edge in edges}
        graph = self.graph()
        for node in self.nodes:
            whole = self.snapshot(node, graph)
            kept = {connection.peer for connection in whole.connections}
            apply(
                node.table,
                SnapshotDelta(
                    seq=node.table.seq + 1,
                    connections=whole.connections,
                    connections_gone=tuple(
                        name for name in node.table.neighbours if name not in kept
                    ),
                    unicast=whole.unicast,
                    broadcast=whole.broadcast,
                ),
                0.0,
            )

    def set_mtu(self, mtu: int, a: int = -1, b: int = -1, *, stack_frag: bool = False) -> None:
        """Set the overlay MTU of all connections, or of that between two nodes."""
        for node in self.nodes:
            for name, neighbour in node.table.neighbours.items():
                if a < 0 or {a, b} == {node.number, number_of(name)}:
                    node.datapath.set_mtu(neighbour.forwarder, mtu, stack_frag=stack_frag)

    def forward(self, node: RouterWithFakePort, message: Message) -> None:
        """Note the records of a message, and pass its datagrams to the neighbour."""
        name = node.table.neighbour_of_forwarder(message.forwarder)
        assert name is not None
        to = self.nodes[number_of(name)]
        edge = (min(node.number, to.number), max(node.number, to.number))
        assert edge in self.edges, "sent over a link that is not there"
        for data in message.datagrams:
            sender, records = split_datagram(data)
            assert sender == node.name
            for src, dst, frame in records:
                self.hops.append(
                    Hop(node.number, to.number, number_of(src), number_of(dst), message.df, frame)
                )
        source = f"10.0.0.{node.number}"
        fate = self.fate()
        joined = b"".join(message.datagrams)
        arrival = Arrival(
            joined, len(message.datagrams[0]) if len(message.datagrams) > 1 else 0, source
        )
        if fate is None:
            self._held.append((to, arrival))
            return
        to.socket.inbox.extend([arrival] * fate)
        while self._held and fate:
            late, held = self._held.pop()
            late.socket.inbox.append(held)

    def run(self) -> None:
        """Let all nodes work until nothing moves."""
        for _ in range(POLLS_MAX):
            busy = [node.work() for node in self.nodes]
            if not any(busy):
                if not self._held:
                    return
                to, arrival = self._held.pop()
                to.socket.inbox.append(arrival)
        raise AssertionError("traffic never ends")

    def send(self, number: int, *frames: bytes) -> None:
        """Send frames as a container of the node, and wait until nothing moves."""
        for frame in frames:
            self.nodes[number].port.feed(frame)
        self.run()

    def arrivals(self) -> dict[int, Tally[bytes]]:
        """Return how often each frame was delivered at each node since the last call."""
        return {node.number: Tally(node.frames()) for node in self.nodes}

    def take_hops(self) -> list[Hop]:
        """Return the hops since the last call."""
        hops, self.hops = self.hops, []
        return hops


def line(count: int) -> list[tuple[int, int]]:
    """Return the connections of a line: 0 - 1 - 2 and so on."""
    return [(number, number + 1) for number in range(count - 1)]


def ring(count: int) -> list[tuple[int, int]]:
    """Return the connections of a line whose ends are connected."""
    return [*line(count), (0, count - 1)]


def full(count: int) -> list[tuple[int, int]]:
    """Return the connections of a full mesh."""
    return [(a, b) for b in range(count) for a in range(b)]


def random_graph(count: int, extra: int, seed: int) -> list[tuple[int, int]]:
    """Return the connections of a random tree and some more."""
    rng = random.Random(seed)
    edges = [(rng.randrange(number), number) for number in range(1, count)]
    edges += [(rng.randrange(count), rng.randrange(count)) for _ in range(extra)]
    return [edge for edge in edges if edge[0] != edge[1]]
