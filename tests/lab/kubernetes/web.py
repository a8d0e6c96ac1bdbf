"""Web servers in pods, one on every node, and a test of all connections to them."""

from __future__ import annotations

import json
import sys
from pathlib import Path
from typing import Final

import anyio
import msgspec

from tests.lab.kubernetes.cluster import Cluster
from tests.lab.kubernetes.node import KubeNode
from weftnet.base.ip import Family
from weftnet.lab.process import CommandError

MANIFEST: Final = Path(__file__).with_name("web.yaml")
_READY_TIMEOUT_S: Final = 120
_PROBE_TIMEOUT_S: Final = 60.0
#: Program that runs in pods and on hosts, and prints each address's response or error as JSON.
_PROBE: Final = """
import json, sys, urllib.request
def get(address):
    host = f"[{address}]" if ":" in address else address
    try:
        with urllib.request.urlopen(f"http://{host}/", timeout=5) as response:
            return response.read().decode().strip()
    except OSError as err:
        return f"failed: {err}"
print(json.dumps({address: get(address) for address in sys.argv[1:]}))
"""


class Responses(msgspec.Struct, frozen=True):
    """The responses to ``client``, a pod or a node: for each address, the node that served it."""

    client: str
    by_address: dict[str, str]


class Web(msgspec.Struct, frozen=True):
    """The web pods' names and addresses by node, and their Service's address, in one IP family."""

    pods: dict[str, str]
    addresses: dict[str, str]
    service: str


async def start(cluster: Cluster) -> Web:
    """Start the web servers and wait until they serve; return them in the cluster's first family.

    Raises:
        CommandError: the servers do not start, or their Service does not lead to them.
    """
    await cluster.apply(MANIFEST.read_text(encoding="utf-8"))
    rollout = ("rollout", "status", "daemonset/web", f"--timeout={_READY_TIMEOUT_S}s")
    if (await cluster.ask(*rollout, timeout_s=_READY_TIMEOUT_S + 10.0)).returncode != 0:
        state = await cluster.ask("get", "pods,events", "--all-namespaces", "--output=wide")
        raise CommandError(f"the web servers do not start:\n{state.stdout}")
    started = await find(cluster, cluster.families[0])
    for node in cluster.nodes:
        await _until_proxied(node, started)
    return started


async def _until_proxied(node: KubeNode, web: Web) -> None:
    """Wait until a node's kube-proxy has a DNAT rule for each server.

    kube-proxy writes its rules at most once a second, and rejects connections to a Service until it
    has written the first endpoint. This function polls the rules instead of retrying requests,
    because retries could hide a fault of the network.
    """
    is_ipv4 = Family.of(web.service) is Family.IPV4
    tool, endpoint = ("iptables", "{}:80") if is_ipv4 else ("ip6tables", "[{}]:80")
    wanted = {endpoint.format(address) for address in web.addresses.values()}
    with anyio.move_on_after(_READY_TIMEOUT_S):
        while True:
            rules = await node.host.run(tool, "--table=nat", "--list-rules", check=False)
            if wanted <= set(rules.stdout.split()):
                return
            await anyio.sleep(0.1)
    raise CommandError(f"kube-proxy on {node.name} has no rules for the web servers")


async def find(cluster: Cluster, family: Family) -> Web:
    """Return the running web servers with their addresses of one family.

    Raises:
        CommandError: a pod or the Service has no such address.
    """

    def choose(addresses: list[str]) -> str:
        for each in addresses:
            if Family.of(each) is family:
                return each
        raise CommandError(f"no {family} address among {addresses}")

    # List only running pods. A pod that was created for a node while that node was being removed
    # stays pending for a while.
    running = ("--selector=app=web", "--field-selector=status.phase=Running")
    pods = (await cluster.get("pods", *running))["items"]
    service = await cluster.get("service", "web")
    return Web(
        pods={pod["spec"]["nodeName"]: pod["metadata"]["name"] for pod in pods},
        addresses={
            pod["spec"]["nodeName"]: choose([each["ip"] for each in pod["status"]["podIPs"]])
            for pod in pods
        },
        service=choose(service["spec"]["clusterIPs"]),
    )


async def probe_from_pod(cluster: Cluster, web: Web, node: str) -> Responses:
    """Send a request to all pods and the Service from the pod on ``node``.

    Raises:
        CommandError: the command cannot run in the pod.
    """
    command = ("exec", web.pods[node], "--", "python3", "-c", _PROBE)
    output = await cluster.kubectl(*command, *_targets(web), timeout_s=_PROBE_TIMEOUT_S)
    return Responses(f"pod on {node}", json.loads(output))


async def probe_from_node(node: KubeNode, web: Web) -> Responses:
    """Send a request to all pods and the Service from a process of the node itself.

    Raises:
        CommandError: the command cannot run on the node.
    """
    argv = (sys.executable, "-c", _PROBE, *_targets(web))
    done = await node.host.run(*argv, timeout_s=_PROBE_TIMEOUT_S)
    return Responses(f"node {node.name}", json.loads(done.stdout))


async def ask_everywhere(cluster: Cluster, web: Web) -> list[Responses]:
    """Return the responses that every pod and every node gets.

    Raises:
        CommandError: the command cannot run in a pod or on a node.
    """
    names = [node.name for node in cluster.nodes]
    from_pods = [await probe_from_pod(cluster, web, name) for name in names]
    return from_pods + [await probe_from_node(node, web) for node in cluster.nodes]


def missing(web: Web, responses: Responses) -> list[str]:
    """Return a sentence for each wrong or missing response."""
    wrong = [
        f"{responses.client} → pod on {node} ({address}): {responses.by_address[address]}"
        for node, address in web.addresses.items()
        if responses.by_address[address] != node
    ]
    served = responses.by_address[web.service]
    if served not in web.addresses:
        wrong.append(f"{responses.client} → Service ({web.service}): {served}")
    return wrong


def _targets(web: Web) -> list[str]:
    return [*web.addresses.values(), web.service]
