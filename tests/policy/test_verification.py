"""Tests that a new pod starts only once the policies that existed at its creation are enforced."""

from __future__ import annotations

from collections import Counter

import pytest
from starlette.responses import JSONResponse

from tests.cluster.server import CLUSTER_POLICIES, NAMESPACES, PODS, POLICIES
from tests.host.netns_host import in_netns, ruleset
from tests.policy.served import LOCAL, running, serving
from tests.waiting import until
from weftnet.kube_api.watching import ApiList
from weftnet.policy import own_pods, service
from weftnet.policy.knowledge.pod_addresses import Attached
from weftnet.policy.knowledge.verification import is_current
from weftnet.policy.service import NotEnforcedError

pytestmark = pytest.mark.slow

ISOLATED = "10.32.0.1 : jump"
NEW = Attached("vethwepl2", ("10.32.0.2",), "x/new", "uid-new")


def deny(subject: dict) -> dict:
    ingress = [{"action": "Deny", "from": [{"namespaces": {}}]}]
    spec = {"tier": "Admin", "priority": 1, "subject": {"namespaces": subject}, "ingress": ingress}
    return {"metadata": {"name": "deny"}, "spec": spec}


@in_netns
async def test_a_new_pod_gets_the_changes_that_a_dead_watch_missed() -> None:
    changes = {
        POLICIES: {"metadata": {"name": "p", "namespace": "x"}, "spec": {"podSelector": {}}},
        CLUSTER_POLICIES: deny({}),
        NAMESPACES: {"metadata": {"name": "x", "labels": {"closed": "yes"}}},
    }
    for path, shape in changes.items():
        with serving() as api:
            api.collections[CLUSTER_POLICIES].put(deny({"matchLabels": {"closed": "yes"}}))
            async with running(api) as node:
                await node.service.established.wait()
                api.collections[path].lags = True
                api.collections[path].put(shape)
                node.pod("a")
                await node.service.wait_enforced([LOCAL])
                assert ISOLATED in ruleset(), path
                assert "pod not known yet" not in ruleset()


@in_netns
async def test_a_new_pod_gets_the_policies_of_a_crd_that_was_just_installed() -> None:
    with serving() as api:
        api.policy_versions = None
        async with running(api) as node:
            await node.service.established.wait()
            api.collections[CLUSTER_POLICIES].put(deny({}))
            api.policy_versions = ["v1alpha2"]
            node.pod("a")
            await node.service.wait_enforced([LOCAL])
            assert ISOLATED in ruleset()


@in_netns
async def test_a_pod_costs_three_requests_and_its_start_none() -> None:
    with serving() as api:
        async with running(api) as node:
            node.policy("p", podSelector={})
            await until(lambda: "pod not known yet" in ruleset(), "the policy is known")
            await until(lambda: len(api.requests) == 8, "four lists and watches")
            node.pod("a")
            await until(lambda: "to itself" in ruleset(), "the pod is known")
            await until(lambda: not node.service._cache.verifier.unverified(), "it is verified")
            await node.service.wait_enforced([LOCAL])
            assert list(Counter(api.requests[8:]).values()) == [1, 1, 1]


@in_netns
async def test_only_pods_that_this_run_has_verified_start_in_an_outage() -> None:
    async def is_refused(pod: Attached) -> None:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(service, "ENFORCE_TIMEOUT_S", 1)
            with pytest.raises(NotEnforcedError, match="this new pod cannot be read"):
                await node.service.wait_enforced([pod])

    with serving() as api:
        async with running(api) as node:
            node.pod("a")
            await node.service.wait_enforced([LOCAL])
            # A pod is verified from lists, so its start can return before the watches are open.
            await until(node.is_watching, "the watches are open")
            api.refuses = 503  # Open watches go on.
            node.pod("new", node="own")
            await until(lambda: NEW.pod in node.service.rounds.known_pods(), "it is seen")
            await node.service.wait_enforced([LOCAL])
            await is_refused(NEW)
        node.policy("p", podSelector={})
        async with running(api) as node:
            await is_refused(LOCAL)
            api.refuses = 0
            await node.service.wait_enforced([LOCAL])
            assert ISOLATED in ruleset()


@in_netns
async def test_a_restart_verifies_no_running_pod() -> None:
    with serving() as api:
        async with running(api) as node:
            node.pod("a", *LOCAL.addresses)
            await node.service.established.wait()
            await until(lambda: LOCAL.pod in node.service.rounds.known_pods(), "it is seen")
            assert not node.service._cache.verifier.unverified()


@in_netns
async def test_a_new_pod_admits_no_address_that_its_peer_had_in_the_last_run() -> None:
    peers = [{"from": [{"podSelector": {"matchLabels": {"app": "web"}}}]}]
    with serving() as api:
        async with running(api) as node:
            node.pod("a", app="db")
            node.pod("web", "10.32.0.7", app="web")
            node.policy("p", podSelector={"matchLabels": {"app": "db"}}, ingress=peers)
            await until(lambda: "10.32.0.7" in ruleset(), "the peer is allowed")
        pods = api.collections[PODS]
        pods.remove("x/web")
        serve, refusal = pods.serve, JSONResponse({}, 403)
        pods.serve = lambda request: refusal if request.path_params else serve(request)
        async with running(api) as node:
            with pytest.raises(NotEnforcedError, match=r"\(403\)"):
                await node.service.wait_enforced([LOCAL])
            pods.serve = serve
            await node.service.established.wait()
            await node.service.wait_enforced([LOCAL])
            assert "10.32.0.7" not in ruleset()


@in_netns
async def test_a_call_without_a_uid_gets_the_labels_of_the_present_pod() -> None:
    without_uid = Attached(LOCAL.port, LOCAL.addresses, LOCAL.pod)
    with serving() as api:
        async with running(api, local=without_uid) as node:
            node.pod("a")
            await node.service.wait_enforced([without_uid])
            pods = api.collections[PODS]
            pods.lags = api.collections[POLICIES].lags = True
            successor = pods.objects["x/a"]["metadata"] | {"uid": "2", "labels": {"app": "job"}}
            pods.put(pods.objects["x/a"] | {"metadata": successor})
            node.policy("p", podSelector={"matchLabels": {"app": "job"}})
            await node.service.wait_enforced([without_uid])
            assert ISOLATED in ruleset()


@in_netns
async def test_a_pod_that_the_api_does_not_show_is_named() -> None:
    async def codes() -> list[str]:
        return [each.code for each in (await node.service.view()).warnings if "x/a" in each.text]

    with serving() as api, pytest.MonkeyPatch.context() as patch:
        async with running(api) as node:
            node.policy("p", podSelector={"matchLabels": {"app": "other"}})
            await until(lambda: "pod not known yet" in ruleset(), "it is isolated")
            await node.service.next_round()
            assert not await codes()
            patch.setattr(own_pods, "_UNKNOWN_S", 0)
            assert await codes() == ["policy-pod-unknown"]
            assert [each.key for each in node.service.known().unknown] == ["x/a"]
            node.pod("a")
            await until(lambda: "pod not known yet" not in ruleset(), "its mirror pod")
            await node.service.next_round()
            assert not await codes()


@pytest.mark.parametrize(
    ("watched", "revision", "is_expected"),
    [
        ({"a": "5", "b": "7"}, 7, True),
        ({"a": "5", "b": "7", "later": "12"}, 12, True),
        ({"a": "5", "b": "11"}, 11, True),
        ({"a": "5"}, 11, True),
        ({"a": "5"}, 6, False),
        ({"a": "5", "b": "6"}, 6, False),
        ({"a": "5", "b": "7", "deleted": "3"}, 7, False),
        ({"a": "4", "b": "7"}, 12, False),
    ],
)
def test_a_watch_that_is_ahead_of_a_list_is_current(
    watched: dict[str, str], revision: int, is_expected: bool
) -> None:
    assert is_current(watched, revision, ApiList({"a": "5", "b": "7"}, 10)) is is_expected
