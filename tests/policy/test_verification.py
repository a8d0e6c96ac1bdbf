"""A new pod starts only under the policies that existed at its creation."""

from __future__ import annotations

from collections import Counter

import pytest

from tests.cluster.server import CLUSTER_POLICIES, NAMESPACES, POLICIES
from tests.host.netns_host import in_netns, ruleset
from tests.policy.served import LOCAL, running, serving
from tests.waiting import until
from weftnet.policy import service
from weftnet.policy.knowledge import snapshot
from weftnet.policy.knowledge.pod_addresses import Attached
from weftnet.policy.service import NotEnforcedError

pytestmark = pytest.mark.slow

ISOLATED = "10.32.0.1 : jump"
NEW = Attached("vethwepl2", ("10.32.0.2",), "x/new", "uid-new")


def deny(subject: dict) -> dict:
    ingress = [{"action": "Deny", "from": [{"namespaces": {}}]}]
    spec = {"tier": "Admin", "priority": 1, "subject": {"namespaces": subject}, "ingress": ingress}
    return {"metadata": {"name": "deny"}, "spec": spec}


@in_netns
async def test_a_pod_overtakes_no_dead_watch() -> None:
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
async def test_a_pod_overtakes_no_definition() -> None:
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
async def test_only_verified_pods_start_in_an_outage_also_after_a_restart() -> None:
    async def check() -> None:
        await node.service.wait_enforced([LOCAL])
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(service, "ENFORCE_TIMEOUT_S", 1)
            with pytest.raises(NotEnforcedError, match="this new pod cannot be read"):
                await node.service.wait_enforced([NEW])

    with serving() as api:
        async with running(api) as node:
            node.pod("a")
            await node.service.wait_enforced([LOCAL])
            api.refuses = 503  # the watches go on
            node.pod("new", node="own")
            await until(lambda: NEW.pod in node.service.rounds.known_pods(), "it is seen")
            await check()
        assert snapshot.load(api.account.parent / snapshot.FILE).unverified == {NEW.ref}
        async with running(api) as node:
            await check()
            api.refuses = 0
            await node.service.wait_enforced([NEW])
