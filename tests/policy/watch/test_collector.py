"""Tests of how nodes send policy denials to the watching nodes, and the cost in a large cluster."""

from __future__ import annotations

from collections import Counter

import pytest

from tests.policy.watch.samples import denial
from weftnet.base.errors import RemoteProtocolError
from weftnet.base.names import PeerName
from weftnet.policy.watch.collector import KEPT, PATIENCE_S, RATE, TICK_S, Collector
from weftnet.policy.watch.fair_log import FairLog
from weftnet.policy.watch.records import Absence, ClusterDenials


class SimulatedCollectors:
    """Nodes n0, n1, …, of which n0 watches."""

    def __init__(self, count: int) -> None:
        self.logs = [FairLog(1000) for _ in range(count)]
        self.nodes = [
            Collector(f"n{at}", PeerName.from_int(at + 1), own) for at, own in enumerate(self.logs)
        ]
        self.peers = {each.contact.peer: each for each in self.nodes}
        self.keys = {f"n{at}": str(each.contact) for at, each in enumerate(self.nodes)}
        self.watcher = self.nodes[0]
        self.watcher.update_nodes(self.keys)
        for at, each in enumerate(self.nodes[1:], 1):
            each.update_nodes({name: self.keys[name] for name in ("n0", f"n{at}")})
        self.silent: set[Collector] = set()
        self.now = 0.0
        self.queries = 0

    def run(self, seconds: float) -> None:
        for _ in range(round(seconds / TICK_S)):
            self.now += TICK_S
            for peer, query in self.watcher.poll(self.now):
                self.queries += 1
                if (node := self.peers[peer]) not in self.silent:
                    self.watcher.receive(respond(node, query))

    def seen(self) -> list[tuple[str, str, int]]:
        return [(one.node, one.source, one.port) for one in self.watcher.merged.after(0, KEPT)]


def respond(node: Collector, query: bytes) -> bytes:
    found = node.receive(query)
    assert found is not None
    return found[1]


def test_each_denial_arrives_once_although_messages_are_lost_or_late() -> None:
    cluster = SimulatedCollectors(2)
    watcher, other = cluster.nodes
    cluster.logs[0].add(denial(port=1))
    cluster.logs[1].add(denial(port=2))
    responses = []
    for second in range(3):
        ((_, query),) = watcher.poll(second)
        responses.append(respond(other, query))
        cluster.logs[1].add(denial(port=3 + second))
    for response in (responses[1], responses[2], responses[1]):
        watcher.receive(response)
    assert [(node, port) for node, _, port in cluster.seen()] == [
        *(("n0", 1), ("n1", 2), ("n1", 3), ("n1", 4))
    ]
    assert watcher.merged.number == 4


def test_a_peer_that_is_no_node_gets_nothing() -> None:
    cluster = SimulatedCollectors(2)
    cluster.logs[1].add(denial())
    outside = Collector("n0", cluster.watcher.contact.peer, FairLog(1))
    outside.update_nodes(cluster.keys | {"n0": str(outside.contact)})
    ((_, query),) = outside.poll(0)
    with pytest.raises(RemoteProtocolError, match="no Node has its key"):
        cluster.nodes[1].receive(query)
    with pytest.raises(RemoteProtocolError, match="not authentic"):
        cluster.nodes[1].receive(b"\1" + cluster.watcher.contact.key + query[33:])


def test_a_relay_can_neither_read_nor_change_nor_repeat() -> None:
    cluster = SimulatedCollectors(2)
    watcher, other = cluster.nodes
    cluster.logs[1].add(denial())
    ((_, query),) = watcher.poll(0)
    response = respond(other, query)
    assert b"shop" not in response
    assert other.receive(query) is None
    with pytest.raises(RemoteProtocolError, match="reflected"):
        watcher.receive(b"\1" + other.contact.key + query[33:])
    for at in range(len(response)):
        for damaged in (
            response[:at],
            response[:at] + bytes([response[at] ^ 1]) + response[at + 1 :],
        ):
            with pytest.raises(RemoteProtocolError):
                watcher.receive(damaged)
    assert not cluster.seen()


def test_a_deleted_node_gets_nothing_more() -> None:
    cluster = SimulatedCollectors(2)
    cluster.run(1)
    cluster.nodes[1].update_nodes({"n0": None})
    with pytest.raises(RemoteProtocolError):
        cluster.run(2)


def test_a_restarted_node_is_read_from_its_beginning() -> None:
    cluster = SimulatedCollectors(2)
    for port in (1, 2):
        cluster.logs[1].add(denial(port=port))
    cluster.run(1)
    own = FairLog(10)
    own.add(denial(port=3))
    peer = cluster.nodes[1].contact.peer
    again = cluster.peers[peer] = Collector("n1", peer, own)
    for each in (again, cluster.watcher):
        each.update_nodes(cluster.keys | {"n1": str(again.contact)})
    cluster.run(1)
    assert [port for _, _, port in cluster.seen()] == [1, 2, 3]


def test_missing_nodes_are_named_with_the_reason() -> None:
    cluster = SimulatedCollectors(4)
    weak = f"{cluster.nodes[1].contact.peer} {'00' * 32}"
    keys = cluster.keys | {"old": "", "edited": "x y", "weak": weak}
    cluster.watcher.update_nodes(keys)
    cluster.silent = set(cluster.nodes[2:])
    reachable = [each.contact.peer for each in cluster.nodes[:3]]
    cluster.run(PATIENCE_S + 1)
    missing = cluster.watcher.missing(reachable, cluster.now)
    assert ClusterDenials([], "", 0, 7, missing).gaps() == [
        "no denials from edited, old: Weave Net or no network policy runs there",
        "no denials from n3: not reachable in the mesh",
        "no denials from n2, weak: no response",
    ]
    cluster.silent.clear()
    cluster.run(1.5)
    later = ClusterDenials([], "", 0, 7, cluster.watcher.missing(reachable, cluster.now))
    assert later.changes(ClusterDenials([], "", 0, 7, missing)) == ["no longer missing: n2"]
    cluster.watcher.update_nodes(keys | {"n0": ""})
    assert cluster.watcher.missing(reachable, cluster.now)["n1"] is Absence.UNPUBLISHED


@pytest.mark.slow
def test_a_flood_on_a_thousand_nodes_is_bounded_and_hides_nobody() -> None:
    cluster = SimulatedCollectors(1000)
    for at, own in enumerate(cluster.logs[1:], 1):
        if at % 10 == 0:
            own.add(denial())
        for port in range(60):
            own.add(denial("lab/scan", port))
    kept = 0
    for _ in range(50):
        number = cluster.watcher.merged.number
        cluster.run(TICK_S)
        kept += len(cluster.watcher.merged.after(number, KEPT))
    assert cluster.queries <= 1000
    assert kept <= (5 + 1) * RATE + RATE // 10  # with the burst
    assert Counter(source for _, source, _ in cluster.seen())["shop/web"] == 99
    assert cluster.watcher.merged.number == 999 * 60 + 99
    assert not cluster.watcher.missing(cluster.peers, cluster.now)
