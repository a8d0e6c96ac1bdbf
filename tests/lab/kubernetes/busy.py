"""Pods for tests under CPU load: pods with a CPU request, and a pod that keeps all CPUs busy."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final

from tests.lab.kubernetes import settings
from tests.lab.kubernetes.cluster import Cluster
from tests.lab.kubernetes.node import KubeNode
from weftnet.base.version import VERSION

_IMAGE_WITH_SHELL: Final = f"localhost/weftnet:{VERSION}"
_LOOPS: Final = "for _ in $(seq $(nproc)); do while :; do :; done & done; wait"


@asynccontextmanager
async def saturated(cluster: Cluster, node: KubeNode) -> AsyncIterator[None]:
    """Run an endless loop for each CPU, in a pod that requests one CPU.

    The pod competes with other pods as on a real node only if the cluster has ``pod_cgroups``.

    Raises:
        CommandError: the pod does not start.
    """
    command = ["sh", "-c", _LOOPS]
    await start_pod(cluster, "busy", node, "1", image=_IMAGE_WITH_SHELL, command=command)
    yield
    await cluster.kubectl("delete", "pod/busy")


async def start_pod(
    cluster: Cluster, name: str, node: KubeNode, cpu: str, **container: object
) -> None:
    """Start a pod that requests ``cpu``, and wait until it is Ready. By default it only sleeps.

    Raises:
        CommandError: the pod does not start.
    """
    usual = {"name": name, "image": settings.PAUSE_IMAGE, "resources": {"requests": {"cpu": cpu}}}
    spec = {
        "nodeSelector": {"kubernetes.io/hostname": node.name},
        "terminationGracePeriodSeconds": 1,
        "containers": [usual | container],
    }
    pod = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec}
    await cluster.apply(json.dumps(pod))
    await cluster.kubectl("wait", "--for=condition=Ready", "--timeout=55s", f"pod/{name}")
