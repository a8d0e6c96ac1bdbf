"""Tests of network policies from a real API server.

tests/upstream runs the complete upstream suites.
"""

from __future__ import annotations

import json
from functools import partial

import pytest

from tests import cached_stream
from tests.lab.kubernetes import web
from tests.lab.kubernetes.cluster import DAEMON_SET, Cluster
from tests.netns.support import netns
from tests.waiting import until
from weftnet.base.version import VERSION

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


async def _the_doctor_proves_the_network(cluster: Cluster) -> None:
    """Its probes pass although the policy denies all traffic between pods."""
    done = await cluster.ask("exec", *DAEMON_SET, "--", "weft", "doctor", "--json")
    checks = {each["Name"]: each for each in json.loads(done.stdout)}
    assert [each for each in checks.values() if each["State"] != "ok"] == []
    assert checks["peers"]["Detail"].endswith("reach 2 of 2 other hosts")
    assert "respond on weave" in checks["containers"]["Detail"]
    assert "leave as" in checks["outbound NAT"]["Detail"]


async def test_a_kind_of_policy_that_is_installed_later(cluster: Cluster, servers: web.Web) -> None:
    async def enforcing(count: int) -> bool:
        tables = [(await node.host.run("nft", "list", "tables")).stdout for node in cluster.nodes]
        return sum("weave_npc" in each for each in tables) == count

    first, second, _ = (node.name for node in cluster.nodes)
    connect = f"import socket; socket.create_connection(('{servers.addresses[second]}', 80), 2)"
    command = ("exec", servers.pods[first], "--", "python3", "-c", connect)
    name = f"crd/clusternetworkpolicies.{GROUP}"
    await cluster.apply(json.dumps(DEFINITION))
    await until(lambda: applied(cluster), "the API server knows the kind", poll_s=0.5)
    waited = await until(lambda: enforcing(3), "all nodes enforce the policy", poll_s=0.2)
    assert waited < 6
    assert "TimeoutError" in (await cluster.ask(*command)).stderr
    await _the_doctor_proves_the_network(cluster)
    await cluster.kubectl("delete", name)
    await until(lambda: enforcing(0), "the policy is gone", poll_s=0.2)
    await cluster.kubectl(*command)


#: Sends one datagram to each address, the pod's very first packets, and prints who answered.
FIRST_PACKETS = """
import socket, sys
with socket.socket(type=socket.SOCK_DGRAM) as asker:
    asker.settimeout(2)
    for address in sys.argv[1:]:
        asker.sendto(b"x", (address, 7))
    try:
        while True:
            print(asker.recvfrom(9)[1][0])
    except TimeoutError:
        pass
"""
ECHO = """
import socket
server = socket.socket(type=socket.SOCK_DGRAM)
server.bind(("", 7))
print("listening", flush=True)
while True:
    server.sendto(*server.recvfrom(9))
"""


def item(kind: str, name: str, spec: dict[str, object], **labels: str) -> dict[str, object]:
    version = "networking.k8s.io/v1" if kind == "NetworkPolicy" else "v1"
    meta = {"name": name, "labels": {"test": "first-packet", **labels}}
    return {"apiVersion": version, "kind": kind, "metadata": meta, "spec": spec}


def pod(name: str, app: str, node: str, *init: str) -> dict[str, object]:
    """Return a pod with the echo server, and an init container that asks these addresses."""
    python = {"image": f"localhost/weftnet:{VERSION}", "imagePullPolicy": "Never"}
    spec: dict[str, object] = {
        "nodeName": node,
        "terminationGracePeriodSeconds": 0,
        "containers": [python | {"name": "echo", "command": ["python3", "-c", ECHO]}],
    }
    if init:
        command = ["python3", "-c", FIRST_PACKETS, *init]
        spec["initContainers"] = [python | {"name": "first", "command": command}]
    return item("Pod", name, spec, app=app, node=node)


@pytest.mark.usefixtures("servers")
@pytest.mark.usefixtures("servers")
async def test_the_first_packets_of_init_containers(cluster: Cluster) -> None:
    async def start(*items: dict[str, object]) -> None:
        await cluster.apply(json.dumps({"apiVersion": "v1", "kind": "List", "items": items}))
        await cluster.kubectl("wait", "pods", ours, "--for=condition=Ready", timeout_s=60)

    async def listens(name: str) -> bool:
        return "listening" in await cluster.kubectl("logs", name)

    def apps(*names: str) -> dict[str, object]:
        among = {"key": "app", "operator": "In", "values": names}
        return {"podSelector": {"matchExpressions": [among]}}

    ours = "--selector=test=first-packet"
    near, far, _ = (node.name for node in cluster.nodes)
    ingress = {"ingress": [{"from": [apps("client", "jailed")]}]}
    try:
        await start(
            item("NetworkPolicy", "echo", apps("echo") | ingress),
            item("NetworkPolicy", "jail", apps("jailed") | {"policyTypes": ["Egress"]}),
            *(pod(f"echo-{node}", "echo", node) for node in (near, far)),
        )
        for node in (near, far):
            await until(partial(listens, f"echo-{node}"), "the server listens", poll_s=0.2)
        echoes = [each["status"]["podIP"] for each in (await cluster.get("pods", ours))["items"]]
        wanted = {"client": sorted(echoes), "jailed": [], "stranger": []}
        await start(*(pod(app, app, near, *echoes) for app in wanted))
        for app, answers in wanted.items():
            said = await cluster.kubectl("logs", app, "--container=first")
            assert sorted(said.split()) == answers, app
        await check_cached_service(cluster)
    finally:
        await cluster.kubectl("delete", "pods,services,networkpolicies", ours, timeout_s=60)


async def check_cached_service(cluster: Cluster) -> None:
    """Check that both nodes cache a stream from the client to a Service of the far server."""

    async def counts() -> list[int]:
        texts = [await node.host.weft_command("status", "--json") for node in (near, far)]
        return list(map(cached_stream.cached_packets, texts))

    async def is_cached() -> bool:
        await cluster.ask("exec", f"echo-{far.name}", "--", *cached_stream.SERVER)
        await cluster.ask("exec", "client", "--", *cached_stream.CLIENT, address)
        return all(now > then for now, then in zip(await counts(), before, strict=True))

    near, far, _ = cluster.nodes
    spec = {"selector": {"app": "echo", "node": far.name}, "ports": [{"port": cached_stream.PORT}]}
    await cluster.apply(json.dumps(item("Service", "echo", spec)))
    address = (await cluster.get("service", "echo"))["spec"]["clusterIP"]
    before = await counts()
    await until(is_cached, "a cached stream to the Service")


async def applied(cluster: Cluster) -> bool:
    done = await cluster.ask("apply", "--filename=-", stdin=json.dumps(DENY_ALL))
    return done.returncode == 0
