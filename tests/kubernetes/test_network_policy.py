"""Policies from a real API server; tests/upstream has the whole suites."""

from __future__ import annotations

import json

from tests.netns.support import netns, until
from weftnet.cluster.reflector import MISSING_S
from weftnet.lab.kubernetes import web
from weftnet.lab.kubernetes.cluster import Cluster

pytestmark = netns(600)

GROUP = "policy.networking.k8s.io"
ANYTHING = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
DEFINITION = {
    "apiVersion": "apiextensions.k8s.io/v1",
    "kind": "CustomResourceDefinition",
    "metadata": {
        "name": f"clusternetworkpolicies.{GROUP}",
        "annotations": {"api-approved.kubernetes.io": "unapproved, for a test"},
    },
    "spec": {
        "group": GROUP,
        "scope": "Cluster",
        "names": {"plural": "clusternetworkpolicies", "kind": "ClusterNetworkPolicy"},
        "versions": [{"name": "v1alpha2", "served": True, "storage": True, "schema": ANYTHING}],
    },
}
DENY_ALL = {
    "apiVersion": f"{GROUP}/v1alpha2",
    "kind": "ClusterNetworkPolicy",
    "metadata": {"name": "closed"},
    "spec": {
        "tier": "Admin",
        "priority": 1,
        "subject": {"namespaces": {}},
        "ingress": [{"action": "Deny", "from": [{"namespaces": {}}]}],
    },
}


async def test_a_kind_of_policy_that_is_installed_later(cluster: Cluster, servers: web.Web) -> None:
    async def enforcing(count: int) -> bool:
        tables = [(await node.host.run("nft", "list", "tables")).stdout for node in cluster.nodes]
        return sum("weave_npc" in each for each in tables) == count

    first, second, _ = (node.name for node in cluster.nodes)
    connect = f"import socket; socket.create_connection(('{servers.addresses[second]}', 80), 2)"
    command = ("exec", servers.pods[first], "--", "python3", "-c", connect)
    name = f"crd/clusternetworkpolicies.{GROUP}"
    await cluster.apply(json.dumps(DEFINITION))
    await until(lambda: applied(cluster), "the API server knows the kind", 30, 0.5)
    await until(lambda: enforcing(3), "all nodes enforce the policy", MISSING_S / 5, 0.2)
    assert "TimeoutError" in (await cluster.ask(*command)).stderr
    await cluster.kubectl("delete", name)
    await until(lambda: enforcing(0), "the policy is gone", 30, 0.2)
    await cluster.kubectl(*command)


async def applied(cluster: Cluster) -> bool:
    done = await cluster.ask("apply", "--filename=-", stdin=json.dumps(DENY_ALL))
    return done.returncode == 0
