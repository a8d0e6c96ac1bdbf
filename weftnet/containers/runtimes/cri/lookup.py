"""Search for a pod by name at one runtime, by its lists and the pod's verbose status."""

from __future__ import annotations

from pathlib import Path

import msgspec

from weftnet.base.errors import ConfigError
from weftnet.containers.runtimes.cri.client import TIMEOUT_S, CriClient
from weftnet.containers.runtimes.cri.pods import (
    Pod,
    choose,
    netns_path,
    on_host_network,
    read_containers,
    read_pods,
)


class FoundPod(msgspec.Struct, frozen=True):
    """A pod and the path to its network namespace.

    The path is "" if the pod does not run, or if the runtime does not give the path.
    """

    pod: Pod
    netns: str


def find_pod(socket: Path, name: str, *, timeout_s: float = TIMEOUT_S) -> FoundPod | None:
    """Find a pod by its name or id at the runtime behind ``socket``; return None if there is none.

    This makes at most three requests, each of which takes at most ``timeout_s``.

    Raises:
        CriError: the runtime does not respond, or its response is invalid.
        ConfigError: several pods match the name, or the pod is on the host's own network.
    """
    with CriClient(socket, timeout_s=timeout_s) as client:
        pods = read_pods(client.call("ListPodSandbox"))
        containers = read_containers(client.call("ListContainers"))
        pod = choose(name, pods, containers)
        if pod is None:
            return None
        if not pod.ready:
            return FoundPod(pod, "")
        status = client.call("PodSandboxStatus", pod_sandbox_id=pod.ident, verbose=True)
    if on_host_network(status):
        raise ConfigError(
            f'container "{name}": its pod is on the host\'s own network, which is not attached; '
            "see 'weft expose --help'"
        )
    return FoundPod(pod, netns_path(status))
