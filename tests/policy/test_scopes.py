"""Tests of which pods a node watches for its policies, and of changes to that set."""

from __future__ import annotations

import json
import math

import anyio
import pytest

from tests.cluster.server import NAMESPACES, PODS, POLICIES
from tests.host.netns_host import in_netns, ruleset
from tests.policy.served import LOCAL, running, serving
from tests.policy.world import ClusterFromYaml, policy
from tests.waiting import until
from weftnet.kube_api.api import Api, Server
from weftnet.policy import service
from weftnet.policy.knowledge import api_cache, snapshot
from weftnet.policy.knowledge.api_cache import LINGER_S, MOVE_S, WatchedPods
from weftnet.policy.knowledge.node_records import Coverage
from weftnet.policy.knowledge.pod_addresses import Attached, PodRef
from weftnet.policy.knowledge.scopes import CLUSTER, Scope, Scopes, peers_of
from weftnet.policy.rules.cluster_policy import read_cluster_policy
from weftnet.policy.rules.labels import NAME_LABEL
from weftnet.policy.rules.model import Pod, PodSelector
from weftnet.policy.rules.network_policy import read_network_policy
from weftnet.policy.rules.objects import KnownPod

SPACES = {f"s{at}": {NAME_LABEL: f"s{at}", "pair": str(at // 2), "any": "y"} for at in range(200)}
OTHER = "10.32.9.9"


def having(**labels):
    return {"matchLabels": labels}


RECORDED = Coverage(frozenset(), {"dns": frozenset({"s7"})})


def scopes(read, coverage: Coverage = RECORDED, **spec) -> set[Scope]:
    found = read(json.dumps({"metadata": {"name": "p", "namespace": "s0"}, "spec": spec}).encode())
    assert not found.problem
    return set(Scopes(SPACES).covering(peers_of([Pod("s0", "a")], [found], SPACES), coverage))


@pytest.mark.parametrize(
    ("peer", "expected"),
    [
        ({"ipBlock": {"cidr": "0.0.0.0/0"}}, set()),
        ({"podSelector": having(app="web")}, {Scope("s0")}),
        ({"namespaceSelector": {}}, set()),
        ({"namespaceSelector": {}, "podSelector": {}}, set()),
        ({"namespaceSelector": having(pair="2")}, {Scope("s4"), Scope("s5")}),
        ({"namespaceSelector": having(any="y")}, {CLUSTER}),
        ({"namespaceSelector": {}, "podSelector": having(a="b")}, {Scope(labels="a in (b)")}),
        (
            {"namespaceSelector": having(any="y"), "podSelector": having(a="b", c="),!d")},
            {Scope(labels="a in (b)")},
        ),
    ],
)
def test_scopes_of_a_network_policy(peer, expected) -> None:
    ingress = [{"from": [peer]}]
    assert scopes(read_network_policy, podSelector={}, ingress=ingress) == expected
    assert not scopes(read_network_policy, podSelector=having(app="other"), ingress=ingress)


@pytest.mark.parametrize(
    ("rules", "expected"),
    [
        ([("Deny", {})], set()),
        ([("Accept", {})], set()),
        ([("Pass", {})], set()),
        ([("Deny", having(pair="0"))], {CLUSTER}),
        ([("Pass", having(pair="0"))], {CLUSTER}),
        ([("Pass", having(pair="0")), ("Deny", {})], {Scope("s0"), Scope("s1")}),
    ],
)
def test_scopes_of_a_cluster_policy(rules, expected) -> None:
    ingress = [{"action": action, "from": [{"namespaces": peer}]} for action, peer in rules]
    spec = {"tier": "Admin", "priority": 1, "subject": {"namespaces": {}}, "ingress": ingress}
    assert scopes(read_cluster_policy, **spec) == expected


@pytest.mark.parametrize("peers", [[], [{"namespaceSelector": {}}]])
@pytest.mark.parametrize(("port", "expected"), [(53, set()), ("dns", {Scope("s7")}), ("x", set())])
def test_a_named_port_needs_only_the_namespaces_that_have_it(peers, port, expected) -> None:
    egress = [{"to": peers, "ports": [{"port": port}]}]
    assert scopes(read_network_policy, podSelector={}, egress=egress) == expected


@pytest.mark.parametrize(
    ("nodes", "expected"), [(1, {Scope(node="0")}), (17, {CLUSTER}), (None, {CLUSTER})]
)
def test_the_pods_of_nodes_without_a_record_are_watched(nodes, expected) -> None:
    coverage = Coverage(nodes and frozenset(map(str, range(nodes))))
    ingress = [{"from": [{"namespaceSelector": {}}, {"podSelector": {}}]}]
    found = scopes(read_network_policy, coverage, podSelector={}, ingress=ingress)
    assert found == expected | {Scope("s0")}


def test_the_pods_of_a_node_whose_addresses_were_taken_over_are_gone() -> None:
    pod = KnownPod(Pod("x", "b"), node="dead")
    pods = WatchedPods("own", {"x/b": pod})
    for removed, found in (({"dead"}, None), (set(), pod)):
        pods.take_changes()
        pods.set_removed(frozenset(removed))
        assert pods.take_changes() == {"x/b": found}


def test_many_selectors_are_not_compared_with_all_namespaces(monkeypatch) -> None:
    compared = []
    monkeypatch.setattr(
        PodSelector, "has_namespace", lambda *args: compared.append(args) or args[0].namespace
    )
    peers = [{"namespaceSelector": having(any="y", pair=str(at))} for at in range(1000)]
    scopes(read_network_policy, podSelector={}, ingress=[{"from": peers}])
    assert sorted(name for peer, name, _ in compared if not peer.namespace) == sorted(SPACES)


def restarted(text: str) -> api_cache.ApiCache:
    """Return a cache that has only its saved state: one pod, and one policy."""
    (saved,) = ClusterFromYaml(text).read.policies
    kinds = ({"x/p": saved}, {}) if saved.subject.namespace else ({}, {"c": saved})
    pods = {"x/a": KnownPod(Pod("x", "a"), node="own")}
    state = snapshot.ClusterSnapshot(pods, {"x": {}}, *kinds)
    return api_cache.ApiCache(Api(Server("127.0.0.1", 1)), "own", state, lambda: None)


@pytest.mark.anyio
async def test_a_failed_list_of_peers_holds_up_no_pod() -> None:
    cache = restarted(policy("{podSelector: {}, ingress: [{from: [{namespaceSelector: {}}]}]}"))
    assert cache.take_changes().is_partial
    assert cache.awaits_list(PodRef("x/a", ""))
    cache._pods.stores[CLUSTER].problem = "too many requests"
    assert not cache.awaits_list(PodRef("x/a", ""))


def test_a_pod_never_vanishes_between_two_watches() -> None:
    pod, blue, green = KnownPod(Pod("x", "b"), node="other"), Scope(labels="b"), Scope(labels="g")
    pods = WatchedPods("own", {"x/b": pod})

    def change(scope: Scope, record: KnownPod | None, now: float = 0):
        pods.stores[scope].synced = True
        pods.stores[scope].put("x/b", record)
        pods.collect(pods.stores[scope], now)
        pods.expire(now, is_synced=all(each.synced for each in pods.needed))
        return pods.take_changes()

    pods.require([blue, green], 0)
    assert change(green, None) == {"x/b": pod}, "the saved pod"
    assert change(blue, pod) == {"x/b": pod}
    assert change(blue, None) == {}
    assert change(green, pod, MOVE_S) == {"x/b": pod}
    pods.require([Scope("x")], 1)
    assert change(green, pod, 2 * LINGER_S) == {}, "the new scope has no list yet"
    assert change(Scope("x"), pod, 2 * LINGER_S) == {"x/b": pod}
    assert list(pods.stores) == [Scope("x")]
    assert change(Scope("x"), None) == {"x/b": None}
    assert pods.expire(0, is_synced=True) == math.inf


@pytest.mark.slow
@in_netns
async def test_watches_follow_the_policies() -> None:
    peer = {"namespaceSelector": having(team="a")}
    with serving() as api, pytest.MonkeyPatch.context() as patch:
        patch.setattr(api_cache, "LINGER_S", 0.1)
        async with running(api) as node:
            node.pod("b", OTHER)
            node.pod("a")
            node.policy("p", podSelector={}, ingress=[{"from": [peer]}])
            await until(lambda: "to itself" in ruleset(), "it is isolated")
            known = node.service.rounds.known_pods
            assert list(known()) == ["x/a"]
            api.collections[NAMESPACES].put({"metadata": {"name": "x", "labels": {"team": "a"}}})
            await until(lambda: OTHER in ruleset(), "the namespace is watched")
            api.collections[POLICIES].remove("x/p")
            await until(lambda: list(known()) == ["x/a"], "the watch has ended")


@pytest.mark.slow
@in_netns
async def test_a_node_reviews_its_own_pods_only_if_a_change_concerns_them() -> None:
    with serving() as api:
        async with running(api) as node:
            policies, reviews = node.service, []
            policies.set_attached([LOCAL, Attached("vethwepl7", ("10.32.0.7",))])
            node.pod("a", *LOCAL.addresses)
            node.pod("adopted", "10.32.0.7", node="own")
            node.pod("b", OTHER)
            node.pod("stale", "10.32.0.7")
            node.policy("p", podSelector={}, ingress=[{"from": [{"podSelector": {}}]}])
            await until(lambda: len(policies.rounds.known_pods()) == 4, "the pods are listed")
            await until(lambda: not policies.rounds.is_partial, "the list is complete")
            await policies.next_round()
            policies.own.changed.connect(lambda: reviews.append(policies.own.addresses().pods))

            async def remove(key: str) -> None:
                api.collections[PODS].remove(key)
                await until(lambda: key not in policies.rounds.known_pods(), "the pod is gone")
                await policies.next_round()

            await remove("x/b")
            assert reviews == []
            await remove("x/stale")
            assert reviews.pop() == {*LOCAL.addresses, "10.32.0.7"}
            await remove("x/adopted")
            assert reviews.pop() == {*LOCAL.addresses}


@pytest.mark.slow
@in_netns
async def test_a_slow_list_holds_up_no_denial_and_only_the_pod_that_needs_it() -> None:
    plain = Attached("vethwepl2", ("10.32.0.2",), "x/plain", "uid-plain")
    with serving() as api, pytest.MonkeyPatch.context() as patch:
        for name in ("LIST_S", "LABELS_TIMEOUT_S", "ENFORCE_TIMEOUT_S"):
            patch.setattr(service, name, 3600)
        async with running(api) as node:
            node.pod("a", app="db")
            node.pod("plain", node="own")
            node.pod("b", OTHER)
            node.service.set_attached([LOCAL, plain])
            await node.service.wait_enforced([LOCAL])
            api.collections[PODS].is_slow = True
            node.policy(
                "p", podSelector=having(app="db"), ingress=[{"from": [{"podSelector": {}}]}]
            )
            await until(lambda: "10.32.0.1 : jump" in ruleset(), "the pod is isolated")
            assert node.service.rounds.is_partial
            with anyio.fail_after(60):
                await node.service.wait_enforced([plain])
            with anyio.move_on_after(0.3) as waiting:
                await node.service.wait_enforced([LOCAL])
            assert waiting.cancelled_caught
            late = "the pods that NetworkPolicy x/p needs are still being listed"
            await until(lambda: node.service._cache.problem() == late, "the status shows it")
            patch.setattr(service, "LIST_S", 0.1)
            await node.service.wait_enforced([LOCAL])
            api.collections[PODS].is_slow = False
            await until(lambda: OTHER in ruleset(), "the peer is allowed")
            assert not node.service.rounds.is_partial
