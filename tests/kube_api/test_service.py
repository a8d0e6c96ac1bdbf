"""Tests of the cluster service, with a faulty API server and a fake local node."""

from __future__ import annotations

import random
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from pathlib import Path

import anyio
import pytest

from tests.cluster.server import LEASES, ApiServer, listen
from tests.waiting import until
from weftnet.base.reconciler import failing_tasks
from weftnet.contract.warnings import NodeWarning, WarningCode
from weftnet.kube_api import own_node, planner, reconciler, service
from weftnet.kube_api.api import Api, Server
from weftnet.kube_api.leases import Lease, Leases
from weftnet.kube_api.nodes import HAS_RING, PEER, RING
from weftnet.kube_api.peer_list import Member, PeerList, RingRecord
from weftnet.kube_api.service import ClusterService

pytestmark = pytest.mark.anyio

OWN, OTHER = "ce:01:00:00:00:01", "ce:02:00:00:00:02"


class FakeNode:
    """A node whose mesh and addresses are lists."""

    def __init__(self, peer: str = OWN) -> None:
        self.peer = peer
        self.is_seeded = self.runs_pods = False
        self.ring_name, self.prescribed = OWN, ""
        self.peers: list[str] | None = None
        self.taken: list[str] = []
        self.reachable: set[str] = set()
        self.said: list[str] = []
        self.mtu = 1438
        self.stored: list[Member] = []
        self.was_ready = True
        self.full_mesh_limit = 64
        self.failing: frozenset[str] = frozenset()

    def facts(self) -> own_node.Facts:
        bridge = ("fd00:32::1", "10.32.0.1")
        shown = {"serves": True, "was_ready": self.was_ready, "ring": self.ring()}
        return own_node.Facts(self.peer, self.mtu, bridge, self.is_seeded, "r2", **shown)

    def ring(self) -> str:
        return self.ring_name if self.is_seeded else ""

    def has_pods(self) -> bool:
        return self.runs_pods

    def prescribe_ring(self, name: str) -> None:
        self.prescribed = name

    def has_key(self) -> bool:
        return False

    def has_ring(self) -> bool:
        return self.is_seeded

    def owners(self) -> frozenset[str]:
        return frozenset({OWN, OTHER}).difference(self.taken)

    def reaches(self, peer: str) -> bool:
        return peer in self.reachable

    def count_peers(self) -> int:
        return 1 + len(self.reachable)

    def load_members(self) -> list[Member]:
        return self.stored

    async def store_members(self, members: list[Member]) -> None:
        self.stored = members

    def seed_ring(self) -> None:
        self.is_seeded, self.ring_name = True, self.peer

    def is_thin_with(self, nodes: int) -> bool:
        return nodes > self.full_mesh_limit

    def failing_peers(self) -> frozenset[str]:
        return self.failing

    async def connect(self, peers: list[str]) -> None:
        self.peers = peers

    async def forget_own(self, ips: set[str]) -> None:
        pass

    async def take_over(self, peer: str) -> int:
        self.taken.append(peer)
        return 1000

    async def warnings(self) -> list[NodeWarning]:
        return [NodeWarning(WarningCode.FORWARDING_DISABLED, text) for text in self.said]


@pytest.fixture
def server(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[ApiServer]:
    """Start an API server with three nodes, and shorten all waits."""
    monkeypatch.setattr(planner, "GONE_S", 0.2)
    monkeypatch.setattr(reconciler, "_RESYNC_S", 0.2)
    monkeypatch.setattr(reconciler, "_SPLIT_RESYNC_S", 0.2)
    monkeypatch.setattr(reconciler, "_WAITING_S", 0.05)
    monkeypatch.setattr(reconciler, "LEASE_S", 1.0)
    monkeypatch.setattr(service, "_POLL_S", 0.1)
    monkeypatch.setattr(own_node, "_READY_S", 0.05)
    monkeypatch.setattr(service, "_CONTACTS_POLL_S", 0.05)
    with ApiServer(tmp_path, listen()) as running:
        for number in (1, 2, 3):
            running.add_node(f"n{number}", f"192.0.2.{number}")
        yield running


@asynccontextmanager
async def part(
    server: ApiServer, node: FakeNode, name: str = "n1", *, sync_targets: bool = True
) -> AsyncIterator[ClusterService]:
    api = Api(Server.of(server.environ))
    made = ClusterService(
        api, "kube-system", name, node, node.facts, sync_targets=sync_targets, rng=random.Random(7)
    )
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(made.run)
        yield made
        tasks.cancel_scope.cancel()


async def test_a_thin_mesh_gets_few_contacts_and_more_while_they_fail(server: ApiServer) -> None:
    node = FakeNode()
    node.full_mesh_limit = 8
    for number in range(4, 10):
        server.add_node(f"n{number}", f"192.0.2.{number}")
    async with part(server, node):
        await until(lambda: len(node.peers or ()) == 3, "the contacts")
        first = node.peers or []
        node.failing = frozenset(first)
        await until(lambda: len(node.peers or ()) == 6, "as many again")
        assert set(node.peers or ()) > set(first)
        node.failing = frozenset()
        await until(lambda: node.peers == first, "the first ones")
        server.delete_node("n9")
        await until(lambda: len(node.peers or ()) == 7, "all")


async def test_peers_condition_and_ring(server: ApiServer) -> None:
    node = FakeNode()
    async with part(server, node):
        await until(lambda: node.peers == ["192.0.2.2", "192.0.2.3"], "peers")
        await until(lambda: node.is_seeded, "the only node seeds the ring")
        await until(lambda: server.condition("n1") == "False", "the network is said to work")
        server.add_node(
            "n1", "192.0.2.1", conditions=[{"type": "NetworkUnavailable", "status": "True"}]
        )
        await until(lambda: server.condition("n1") == "False", "a cloud's controller is corrected")
        server.add_node("n4", "192.0.2.4")
        server.delete_node("n2")
        await until(lambda: node.peers == ["192.0.2.3", "192.0.2.4"], "others")
    asked = {(method, path.rpartition("/")[2]) for method, path in server.requests}
    assert asked == {
        ("GET", "nodes"),
        ("GET", "weave-net"),
        ("POST", "configmaps"),
        ("PATCH", "status"),
    }, "seeding writes nothing outside of kube-system and the Nodes"
    assert len(server.ports) <= 4 < len(server.requests), "connections are reused"


@pytest.mark.fake_clock
async def test_annotations_are_written_and_repaired(server: ApiServer) -> None:
    node = FakeNode()
    node.is_seeded, node.was_ready = True, False
    expected = {
        "weft/peer": OWN,
        "weft/mtu": "1438",
        "weft/bridge-addresses": "10.32.0.1,fd00:32::1",
        "weft/has-ring": "true",
        "weft/ring": OWN,
    }

    def is_written() -> bool:
        return bool(server.nodes["n1"]["metadata"].get("annotations") == expected)

    server.annotate("n1", {"weft/revision": "r1"})
    async with part(server, node):
        await until(is_written, "no revision before the pod is ready")
        node.was_ready, expected["weft/revision"] = True, "r2"
        await until(is_written, "the revision")
        server.annotate("n1", {"weft/mtu": "9" * 5000, "weft/peer": "x"})
        await until(is_written, "a repair")
    node.mtu, node.was_ready, version = 0, False, server.nodes["n1"]["metadata"]["resourceVersion"]
    async with part(server, node) as made:
        await until(lambda: made.other_routers() is not None, "a restart")
    assert server.nodes["n1"]["metadata"]["resourceVersion"] == version


@pytest.mark.fake_clock
async def test_only_one_of_two_nodes_seeds(server: ApiServer) -> None:
    one, other = FakeNode(), FakeNode(OTHER)
    async with part(server, one), part(server, other, "n2"):
        await until(lambda: one.is_seeded or other.is_seeded, "a ring")
        await anyio.sleep(0.5)
    assert one.is_seeded != other.is_seeded


@pytest.mark.fake_clock
async def test_a_removed_node_is_taken_over_whatever_happens_to_the_server(
    server: ApiServer,
) -> None:
    one, other = FakeNode(), FakeNode(OTHER)
    async with part(server, other, "n2"):
        await until(lambda: OTHER in str(server.annotations()), "it is listed")
    one.is_seeded, one.ring_name = True, OTHER
    server.forbids_leases = True  # the lock in the ConfigMap suffices
    async with part(server, one) as made:
        await until(lambda: OWN in str(server.annotations()), "it is listed")
        server.refuses = 500
        server.abort_watches()
        await until(lambda: "(500)" in made.problem(), "the problem is reported")
        server.delete_node("n2")
        server.forget_changes()
        server.beat("n3")  # a version from which a watch can begin
        await anyio.sleep(0.3)
        server.refuses = 0
        await until(lambda: one.taken == [OTHER], "its addresses are taken over")
        await until(lambda: OTHER not in server.annotations()["weft/nodes"], "it is forgotten")
        await until(lambda: bool(server.events), "an event")
        await until(lambda: made.problem() == "", "all is well again")
    (event,) = server.events
    assert event["message"] == "1,000 addresses of the removed node n2 taken over"
    assert event["involvedObject"]["uid"] == "uid-of-n1"


@pytest.mark.fake_clock
async def test_reachable_removed_node_keeps_its_addresses(server: ApiServer) -> None:
    one, other = FakeNode(), FakeNode(OTHER)
    async with part(server, other, "n2"):
        await until(lambda: OTHER in str(server.annotations()), "it is listed")
    one.is_seeded, one.reachable = True, {OTHER}
    server.delete_node("n2")
    lock = f"kube-peers.weave.works/{OTHER.replace(':', '_')}"
    async with part(server, one):
        await until(lambda: ("PATCH", _MAP) in server.requests, "it was tried")
        await until(
            lambda: one.peer in server.annotations()["weft/seed"], "it is the one who knows"
        )
        await anyio.sleep(1)
    assert one.taken == []
    assert lock not in server.annotations()
    assert OTHER in server.annotations()["kube-peers.weave.works/peers"]


_MAP = "/api/v1/namespaces/kube-system/configmaps/weave-net"


async def test_configured_peers_stay(server: ApiServer) -> None:
    node = FakeNode()
    async with part(server, node, sync_targets=False):
        await until(lambda: node.is_seeded, "the rest goes on")
    assert node.peers is None


@pytest.mark.fake_clock
async def test_warnings_are_events_once(server: ApiServer) -> None:
    node = FakeNode()
    node.said = ["net.ipv4.ip_forward is 0"]
    async with part(server, node):
        await until(lambda: len(server.events) == 1, "an event")
        await anyio.sleep(0.5)
        node.said = ["another"]
        await until(lambda: len(server.events) == 2, "the next one")
    assert [event["type"] for event in server.events] == ["Warning", "Warning"]
    assert server.events[0]["message"] == "net.ipv4.ip_forward is 0 [forwarding-disabled]"


@pytest.mark.fake_clock
async def test_the_lease_of_a_node_that_is_down_expires(server: ApiServer) -> None:
    await Leases(Api(Server.of(server.environ))).write(Lease("weft-ring", OTHER, renewed=4e9))
    node, began = FakeNode(), anyio.current_time()
    node.is_seeded, node.stored = True, [Member(OTHER, "gone", "uid-of-gone")]
    async with part(server, node):
        await until(lambda: node.taken == [OTHER], "the take-over of a peer that is not listed")
        assert anyio.current_time() - began >= reconciler.LEASE_S
        await until(lambda: not server.collections[LEASES].objects, "the Lease is deleted")


@pytest.mark.fake_clock
async def test_the_chosen_seed_of_a_large_mesh_does_not_wait_for_a_turn(server: ApiServer) -> None:
    first, node = FakeNode(), FakeNode()
    async with part(server, first):
        await until(lambda: first.is_seeded, "it is chosen")
    node.reachable = set(map(str, range(5000)))
    server.refuses = 500
    async with part(server, node) as made:
        await until(lambda: "(500)" in made.problem(), "the first attempt fails")
        server.refuses = 0
        await until(lambda: node.is_seeded, "a ring")


@pytest.mark.fake_clock
async def test_a_stored_ring_counts_once_the_api_server_confirms_it(server: ApiServer) -> None:
    seed, returning = FakeNode(OTHER), FakeNode()
    returning.is_seeded = True
    async with part(server, seed, "n2") as seeding:
        await until(lambda: server.annotation("n2", "weft/ring") == OTHER, "a new ring")
        server.refuses = 503
        async with part(server, returning) as made:
            await until(lambda: "(503)" in made.ring_problem(), "it waits for the API server")
        returning.runs_pods = True
        async with part(server, returning) as made:
            await until(
                lambda: not made.ring_problem(), "it has served since its boot, and goes on"
            )
            server.refuses = 0
            await until(lambda: returning.prescribed == OTHER, "it has to give its ring up")
            assert "once it reaches the Node n2" in made.ring_problem()
            assert OWN not in str(server.annotations())
            returning.ring_name = OTHER
            assert made.ring_problem() == seeding.ring_problem() == ""
            await until(lambda: OWN in str(server.annotations()), "it is listed")


@pytest.mark.fake_clock
async def test_a_lagging_watch_does_not_make_the_recorded_ring_count_as_lost(
    server: ApiServer,
) -> None:
    node = FakeNode()
    async with part(server, node):
        await until(lambda: server.annotation("n1", "weft/ring") == OWN, "a ring")
        # In a split, the node reads the ConfigMap often.
        server.annotate("n3", {HAS_RING: "true", RING: "third"})
        await anyio.sleep(0.5)
        server.watches_lag = True
        server.add_node("n4", "192.0.2.4")
        server.annotate("n4", {PEER: OTHER, HAS_RING: "true", RING: OTHER})
        theirs = PeerList(
            entries={OTHER: Member(OTHER, "n4", "uid-of-n4")}, seed=OTHER, ring=RingRecord(OTHER, 2)
        )
        server.map["metadata"]["annotations"] = theirs.body(PeerList())["metadata"]["annotations"]
        await anyio.sleep(1)
        assert OTHER in server.annotations()["weft/ring"]
        server.watches_lag = False
        await until(lambda: node.prescribed == OTHER, "it has to give its ring up")


@pytest.mark.fake_clock
async def test_a_large_cluster_needs_no_list_and_makes_no_requests(server: ApiServer) -> None:
    for number in range(planner.LISTED_MAX):
        server.add_node(f"windows{number}")
    one, other = FakeNode(), FakeNode(OTHER)
    one.is_seeded = other.is_seeded = True
    server.forbids_leases = True  # as after a rollback of the chart
    async with part(server, one) as made:
        await until(lambda: OWN in str(server.annotations()), "a seed")
        async with part(server, other, "n2"):
            await until(lambda: len(one.stored) == 2 and bool(other.stored), "both are stored")
            await anyio.sleep(0.5)
            server.requests.clear()
            server.annotate("n3", {"weft/mtu": "1300"})
            await until(lambda: made.lowest_mtu == (1300, "n3"), "the MTU")
            await anyio.sleep(0.6)
            assert not server.requests
    assert OTHER not in str(server.annotations())
    server.delete_node("n2")
    async with part(server, one) as made:
        await until(lambda: "(403)" in made.problem(), "no take-over without the Lease")
        assert not one.taken
        server.forbids_leases = False
        await until(lambda: one.taken == [OTHER], "the take-over")


async def test_a_start_writes_the_node_once(server: ApiServer) -> None:
    node, patch = FakeNode(), ("PATCH", "/api/v1/nodes/n1/status")
    node.was_ready, node.mtu = False, 0
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(own_node, "_START_S", 3600)
        async with part(server, node):
            await until(node.has_ring, "the ring is seeded")
            await anyio.sleep(0.3)
            node.was_ready, node.mtu = True, 1376
            await until(lambda: server.annotation("n1", "weft/revision"), "the pod is ready")
    assert (server.requests.count(patch), server.condition("n1")) == (1, "False")


async def test_a_follower_that_raises_hides_no_node_from_the_others(server: ApiServer) -> None:
    def fail(_old: object, _new: object) -> None:
        if is_broken:
            raise KeyError("a bug")

    node, is_broken, deleted = FakeNode(), False, []
    async with part(server, node) as cluster:
        await until(lambda: len(node.peers or ()) == 2, "the peers")
        cluster.node_cache.follow(fail)
        cluster.node_cache.follow(lambda old, new: None if new else deleted.append(old.name))
        is_broken = True
        server.delete_node("n2")
        server.delete_node("n3")
        await until(lambda: sorted(deleted) == ["n2", "n3"], "the next follower has both")
        assert "a bug" in failing_tasks()["watch /api/v1/nodes"]
