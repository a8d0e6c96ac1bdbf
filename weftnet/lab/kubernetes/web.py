"""Web servers in pods, one on every node, and a test of all connections to them."""

from __future__ import annotations

import json
import sys
from pathlib import Path
from typing import Final

import msgspec

from weftnet.lab.kubernetes.cluster import Cluster
from weftnet.lab.kubernetes.node import KubeNode

MANIFEST: Final = Path(__file__).with_name("web.yaml")
_READY_TIMEOUT_S: Final = 120
_ASK_TIMEOUT_S: Final = 60.0
#: Program that prints the answer or error of each address, as a JSON object, in pods and on hosts.
_ASK: Final = """
import json, sys, urllib.request
def ask(address):
    try:
        with urllib.request.urlopen(f"http://{address}/", timeout=5) as answer:
            return answer.read().decode().strip()
    except OSError as err:
        return f"failed: {err}"
print(json.dumps({address: ask(address) for address in sys.argv[1:]}))
"""


class Answers(msgspec.Struct, frozen=True):
    """The answers to ``asker``, a pod or a node: by address, the node that served it."""

    asker: str
    by_address: dict[str, str]


class Web(msgspec.Struct, frozen=True):
    """The pods' names and addresses by node, and the address of their Service."""

    pods: dict[str, str]
    addresses: dict[str, str]
    service: str


async def start(cluster: Cluster) -> Web:
    """Start the web servers and wait until they serve.

    Raises:
        CommandError: the servers do not start.
    """
    await cluster.apply(MANIFEST.read_text(encoding="utf-8"))
    await cluster.kubectl(
        *("rollout", "status", "daemonset/web", f"--timeout={_READY_TIMEOUT_S}s"),
        timeout_s=_READY_TIMEOUT_S + 10.0,
    )
    # a pod that was made for a node just as that was removed stays pending for a while
    running = ("--selector=app=web", "--field-selector=status.phase=Running")
    pods = (await cluster.get("pods", *running))["items"]
    service = await cluster.get("service", "web")
    return Web(
        pods={pod["spec"]["nodeName"]: pod["metadata"]["name"] for pod in pods},
        addresses={pod["spec"]["nodeName"]: pod["status"]["podIP"] for pod in pods},
        service=service["spec"]["clusterIP"],
    )


async def ask_from_pod(cluster: Cluster, web: Web, node: str) -> Answers:
    """Ask all pods and the Service from the pod on ``node``.

    Raises:
        CommandError: the command cannot run in the pod.
    """
    command = ("exec", web.pods[node], "--", "python3", "-c", _ASK)
    said = await cluster.kubectl(*command, *_targets(web), timeout_s=_ASK_TIMEOUT_S)
    return Answers(f"pod on {node}", json.loads(said))


async def ask_from_node(node: KubeNode, web: Web) -> Answers:
    """Ask all pods and the Service from a process of the node itself.

    Raises:
        CommandError: the command cannot run on the node.
    """
    argv = (sys.executable, "-c", _ASK, *_targets(web))
    done = await node.host.run(*argv, timeout_s=_ASK_TIMEOUT_S)
    return Answers(f"node {node.name}", json.loads(done.stdout))


async def ask_everywhere(cluster: Cluster, web: Web) -> list[Answers]:
    """Return the answers that every pod and every node gets.

    Raises:
        CommandError: the command cannot run in a pod or on a node.
    """
    names = [node.name for node in cluster.nodes]
    from_pods = [await ask_from_pod(cluster, web, name) for name in names]
    return from_pods + [await ask_from_node(node, web) for node in cluster.nodes]


def missing(web: Web, answers: Answers) -> list[str]:
    """Return a sentence for each wrong or missing answer."""
    wrong = [
        f"{answers.asker} → pod on {node} ({address}): {answers.by_address[address]}"
        for node, address in web.addresses.items()
        if answers.by_address[address] != node
    ]
    served = answers.by_address[web.service]
    if served not in web.addresses:
        wrong.append(f"{answers.asker} → Service ({web.service}): {served}")
    return wrong


def _targets(web: Web) -> list[str]:
    return [*web.addresses.values(), web.service]
