"""Tests of the warnings when rules with domain names cannot work. Pods must still start."""

from __future__ import annotations

from contextlib import ExitStack

import anyio.to_thread
import pytest

from tests.cluster.server import CLUSTER_POLICIES, SLICES, SYSTEM_SERVICES
from tests.host.netns_host import in_netns, ruleset, sh
from tests.policy.served import running, serving
from tests.waiting import until
from weftnet.contract.warnings import WarningCode
from weftnet.linux.packet_filter.packet_queue import NfqueueSocket
from weftnet.policy.domains.interception import QUEUE

RULE = {"action": "Accept", "to": [{"domainNames": ["a.example"]}]}
SPEC = {"tier": "Admin", "priority": 1, "subject": {"namespaces": {}}, "egress": [RULE]}


@pytest.mark.slow
@in_netns
async def test_a_taken_queue_and_a_missing_service_are_warnings() -> None:
    with serving() as api:
        api.collections[CLUSTER_POLICIES].put({"metadata": {"name": "names"}, "spec": SPEC})
        async with running(api) as node:

            async def warnings() -> str:
                await node.service.wait_enforced()
                found = (await node.service.view()).warnings
                code = WarningCode.POLICY_DOMAIN_NAMES
                return " ".join(each.text for each in found if each.code is code)

            with NfqueueSocket(QUEUE, 1, 4096):
                node.pod("a")
                await until(lambda: bool(node.service.domains.sets.pods), "the rule applies")
                assert f"cannot divert DNS responses to netfilter queue {QUEUE}" in await warnings()
            assert "kube-system/kube-dns is missing" in await warnings()

            meta, ports = {"name": "kube-dns", "namespace": "kube-system"}, [{"port": 53}]
            api.collections[SYSTEM_SERVICES].put({"metadata": meta, "spec": {"ports": ports}})
            labelled = meta | {"labels": {"kubernetes.io/service-name": "kube-dns"}}
            backends = {"ports": [{"port": 5353}], "endpoints": [{"addresses": ["10.32.0.53"]}]}
            api.collections[SLICES].put({"metadata": labelled, **backends})
            await until(lambda: "10.32.0.53 . 5353" in ruleset(), "the backend is a resolver")
            assert await warnings() == ""
            sh("nft flush ruleset")
            await until(lambda: "10.32.0.53 . 5353" in ruleset(), "the diversion is restored")


@pytest.mark.slow
@in_netns
async def test_an_unreachable_api_server_is_not_blamed_on_the_account() -> None:
    with ExitStack() as server:
        api = server.enter_context(serving())
        api.collections[CLUSTER_POLICIES].put({"metadata": {"name": "names"}, "spec": SPEC})
        async with running(api) as node:
            node.pod("a")
            domains = node.service.domains
            await until(lambda: bool(domains.sets.pods), "the rule applies")
            await anyio.to_thread.run_sync(server.close)
            await until(lambda: "do not arrive" in str([*domains.warnings()]), "it warns")
            assert "reaches the API server" in str([*domains.warnings()])
