"""Tests of a StatefulSet with fixed addresses, in a namespace that has a subnet."""

from __future__ import annotations

import json

from tests.lab.kubernetes import web
from tests.lab.kubernetes.cluster import Cluster
from tests.netns.support import netns
from tests.waiting import until

pytestmark = netns(900)

SHOP = "--namespace=shop"
STATEFUL_SET = """
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db, namespace: shop}
spec:
  replicas: 2
  podManagementPolicy: Parallel
  selector: {matchLabels: {app: db}}
  template:
    metadata:
      labels: {app: db}
      annotations: {weft/ips: 10.40.1.200-10.40.1.209}
    spec:
      terminationGracePeriodSeconds: 1
      nodeName: %s
      containers:
      - {name: db, image: "%s", imagePullPolicy: Never, command: [sleep, infinity]}
"""


async def test_a_stateful_set_keeps_its_addresses(cluster: Cluster, servers: web.Web) -> None:
    first, second, third = (node.name for node in cluster.nodes)
    pod_spec = (await cluster.get("daemonset/web"))["spec"]["template"]["spec"]
    image = pod_spec["containers"][0]["image"]

    async def run_on(node: str) -> None:
        async def running() -> bool:
            pods = (await cluster.get("pods", SHOP, "--selector=app=db"))["items"]
            found = [(pod["spec"]["nodeName"], pod["status"].get("podIP")) for pod in pods]
            return found == [(node, "10.40.1.200"), (node, "10.40.1.201")]

        await cluster.apply(STATEFUL_SET % (node, image))
        await until(running, f"both pods have their addresses on {node}", timeout_s=120, poll_s=0.5)

    async def refused() -> bool:
        return "AddressRefused" in await cluster.kubectl("events", SHOP, "--for=pod/rival")

    await cluster.kubectl("create", "namespace", "shop")
    await cluster.kubectl("annotate", "namespace", "shop", "weft/subnet=10.40.1.0/24")
    await run_on(first)
    place = json.dumps({"spec": {"nodeName": third, "terminationGracePeriodSeconds": 0}})
    rival = ("run", "rival", SHOP, f"--image={image}", f"--overrides={place}")
    await cluster.kubectl(*rival, "--annotations=weft/ips=10.40.1.201")
    await until(refused, "the second pod has an Event", poll_s=0.5)
    await run_on(second)
    assert "podIP" not in (await cluster.get("pod/rival", SHOP))["status"]

    await cluster.kubectl("wait", SHOP, "--for=condition=Ready", "--timeout=60s", "pod/db-1")
    fetch = "import sys, urllib.request as r; [r.urlopen(u, timeout=20) for u in sys.argv[1:]]"
    urls = [f"http://{each}" for each in (servers.service, *servers.addresses.values())]
    await cluster.kubectl("exec", SHOP, "db-1", "--", "python3", "-c", fetch, *urls, timeout_s=90)
    await cluster.kubectl("delete", SHOP, "statefulset/db", "pod/rival", "--cascade=foreground")
    await cluster.kubectl("delete", "namespace", "shop", "--wait=false")
