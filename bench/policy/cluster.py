"""The simulated cluster of the policy benchmarks: its API objects, and operations on them."""

from __future__ import annotations

import json
import random
import re
from ipaddress import IPv4Address
from types import SimpleNamespace
from typing import Any, Final

import anyio
import httpx

from tests.cluster.server import NAMESPACES, PODS
from tests.netns.kube import Cluster
from tests.netns.support import http_get
from tests.waiting import until
from weftnet.host.firewall.ruleset import POLICY_TABLE
from weftnet.lab.guest import Guest
from weftnet.lab.host import Host
from weftnet.lab.lab import Lab
from weftnet.linux.packet_filter.nft_events import NftEvents

POLICY_COUNT: Final = 1000
SPACES: Final = 100
#: Pods on the host that is measured.
LOCAL: Final = 50
_PATIENCE_S: Final = 120.0
#: The interval of kube-apiserver. With dozens of watches, a shorter one would show as CPU time.
_BOOKMARKS_S: Final = 60.0
_NOT_STALE: Final = re.compile(r"^weft_policy_stale_seconds 0(\.0)?$", re.MULTILINE)
#: Pods that exist only in the API are at the end of the range, far from the real ones.
_LAST_ADDRESS: Final = IPv4Address("10.47.255.250")


def fill(cluster: Cluster, pod_count: int) -> None:
    """Put the namespaces and the pods into the API, which sends bookmarks once a minute."""
    cluster.api.bookmarks_s = _BOOKMARKS_S
    for each in cluster.api.collections.values():
        each.bookmarks_s = _BOOKMARKS_S
    for number in range(SPACES):
        meta = {"name": f"space-{number}", "labels": {"team": f"t{number % 10}"}}
        cluster.api.collections[NAMESPACES].put({"metadata": meta})
    cluster.api.collections[PODS].preload(map(pod, range(pod_count)))


def attach(cluster: Cluster, lab: Lab, host: Host, given: dict[str, Any]) -> Guest:
    """Attach one of the pods of the API to a host. Blocks."""
    meta = given["metadata"]
    cluster.api.collections[PODS].put(given | {"spec": given["spec"] | {"nodeName": host.name}})
    guest = lab.new_guest(host, meta["name"].replace("-", ""))
    sandbox = SimpleNamespace(container=guest.name, netns=guest.namespace.net_path)
    args = f"K8S_POD_NAMESPACE={meta['namespace']};K8S_POD_NAME={meta['name']}"
    args = f"IgnoreUnknown=1;{args};K8S_POD_UID={meta['uid']}"
    found = cluster.call(host, "ADD", sandbox, args=args).result
    guest.ipv4 = found["ips"][0]["address"].partition("/")[0]
    return guest


def relabel(cluster: Cluster, number: int) -> None:
    """Change a label of a pod that policies select it by."""
    pods, changed = cluster.api.collections[PODS], pod(number)
    meta = changed["metadata"]
    before = pods.objects[f"{meta['namespace']}/{meta['name']}"]
    changed["spec"], labels = before["spec"], before["metadata"]["labels"]
    meta["labels"] = {**labels, "tier": "web" if labels["tier"] != "web" else "db"}
    pods.put(changed)


async def enforced(host: Host, count: int) -> float:
    """Wait until a node has so many policies and is not stale; return the seconds that this took.

    A node enforces a new policy while it still lists the pods that the policy selects. It reports
    that list as staleness only after :data:`weftnet.policy.knowledge.api_cache.LIST_S`.
    """

    async def done() -> bool:
        try:
            if len(json.loads(await http_get(host, "/policy"))) != count:
                return False
            return _NOT_STALE.search(await http_get(host, "/metrics")) is not None
        except httpx.TransportError:  # it starts, or has much to do
            return False

    return await until(done, f"{count} policies are enforced", timeout_s=_PATIENCE_S, poll_s=0.02)


async def tables_changed(events: NftEvents) -> None:
    """Wait for a transaction on the tables of network policy."""
    with anyio.fail_after(_PATIENCE_S):
        while not any(each.table == POLICY_TABLE for each in (await events.wait())[0]):
            pass


def pod(number: int) -> dict[str, Any]:
    """Return a Pod object."""
    name, space = f"pod-{number}", f"space-{number % SPACES}"
    labels = {"app": f"app-{number // SPACES % 10}", "tier": ("web", "db", "cache")[number % 3]}
    address = str(_LAST_ADDRESS - number)
    return {
        "metadata": {"name": name, "namespace": space, "uid": f"uid-{number}", "labels": labels},
        "spec": {"containers": [{"ports": [{"name": "http", "containerPort": 8080}]}]},
        "status": {"phase": "Running", "podIPs": [{"ip": address}]},
    }


def policies() -> list[dict[str, Any]]:
    """Return ten NetworkPolicy objects for each namespace."""
    rng = random.Random(7)
    found = []
    for number in range(POLICY_COUNT):
        peers: list[dict[str, Any]] = [
            {"podSelector": {"matchLabels": {"app": f"app-{rng.randrange(10)}"}}},
            {
                "namespaceSelector": {"matchLabels": {"team": f"t{number % 10}"}},
                "podSelector": {"matchLabels": {"tier": "web"}},
            },
            {"ipBlock": {"cidr": "192.168.0.0/16", "except": [f"192.168.{number % 200}.0/24"]}},
        ]
        spec = {
            "podSelector": {},
            "policyTypes": ["Ingress", "Egress"],
            "ingress": [
                {"from": peers, "ports": [{"port": 8080}, {"port": "http"}]},
                # iperf3 and the tool for connections
                {"from": [{"namespaceSelector": {}}], "ports": [{"port": 5200, "endPort": 5300}]},
            ],
            "egress": [{"to": peers}, {"ports": [{"port": 1, "endPort": 65535}]}],
        }
        meta = {"name": f"policy-{number}", "namespace": f"space-{number % SPACES}"}
        found.append({"metadata": meta, "spec": spec})
    return found
