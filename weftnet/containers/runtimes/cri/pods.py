"""Chooses a pod by name from a CRI runtime's responses, and finds its network namespace. Sans-IO.

The name that a user gives may refer to a pod or to a container in the pod. It is tried first as a
whole id, then as a name, and then as the beginning of an id. A pod's name may be given alone or as
``namespace/name``. After a pod was restarted, its earlier sandbox still has the same name, so ready
pods are preferred.

The path to the namespace is in the verbose status of containerd and CRI-O (``info``, JSON).
cri-dockerd does not give it.

Ref: docs/protocol/attachments.md#attaching-a-container,
docs/reference/scripting.md#output.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any, Final

import msgspec

from weftnet.base.errors import ConfigError
from weftnet.containers.runtimes.cri.messages import NAMESPACE_NODE, SANDBOX_READY

_INFO: Final = "info"
_NETWORK: Final = "network"


class Pod(msgspec.Struct, frozen=True):
    """A pod's sandbox, which has the network namespace; ``ready`` is true while it runs."""

    ident: str
    namespace: str
    name: str
    ready: bool

    @property
    def label(self) -> str:
        """The pod's name for people, ``namespace/name``."""
        return "/".join(part for part in (self.namespace, self.name) if part)


class PodContainer(msgspec.Struct, frozen=True):
    """A container of a pod."""

    ident: str
    pod_ident: str
    name: str


class _Namespace(msgspec.Struct):
    type: str = ""
    path: str | None = None


class _Linux(msgspec.Struct):
    namespaces: list[_Namespace] | None = None


class _Spec(msgspec.Struct):
    linux: _Linux | None = None


class _Info(msgspec.Struct, rename="camel"):
    pid: int = 0
    runtime_spec: _Spec | None = None


def read_pods(response: Any) -> list[Pod]:
    """Read the pods in a ``ListPodSandboxResponse``; skip those without an id."""
    return [
        Pod(one.id, one.metadata.namespace, one.metadata.name, one.state == SANDBOX_READY)
        for one in response.items
        if one.id
    ]


def read_containers(response: Any) -> list[PodContainer]:
    """Read the containers in a ``ListContainersResponse``; skip those without an id."""
    return [
        PodContainer(one.id, one.pod_sandbox_id, one.metadata.name)
        for one in response.containers
        if one.id
    ]


def choose(name: str, pods: Sequence[Pod], containers: Iterable[PodContainer]) -> Pod | None:
    """Choose the pod that matches ``name``; return None if there is none.

    Raises:
        ConfigError: several pods match the name.
    """
    by_ident = {pod.ident: pod for pod in pods}
    inside = [
        (container, by_ident[container.pod_ident])
        for container in containers
        if container.pod_ident in by_ident
    ]
    idents = [(pod.ident, pod) for pod in pods] + [
        (container.ident, pod) for container, pod in inside
    ]
    names = [(text, pod) for pod in pods for text in (pod.name, pod.label)]
    names += [(container.name, pod) for container, pod in inside]
    for found in (
        [pod for ident, pod in idents if ident == name],
        [pod for text, pod in names if text == name],
        [pod for ident, pod in idents if ident.startswith(name)],
    ):
        candidates = {pod.ident: pod for pod in found}
        ready = [pod for pod in candidates.values() if pod.ready]
        left = ready or list(candidates.values())
        if len(left) > 1:
            raise ConfigError(
                f'container "{name}": {len(left)} pods have a name or an id like this; give more '
                "of the id, or the pod as namespace/name"
            )
        if left:
            return left[0]
    return None


def on_host_network(response: Any) -> bool:
    """Return whether a ``PodSandboxStatusResponse`` is about a pod on the host's own network."""
    mode: int = response.status.linux.namespaces.options.network
    return mode == NAMESPACE_NODE


def netns_path(response: Any) -> str:
    """Read the path to a pod's network namespace; return "" if the runtime does not give it.

    ``response`` is a verbose ``PodSandboxStatusResponse``.
    """
    for entry in response.info:
        if entry.key != _INFO:
            continue
        try:
            info = msgspec.json.decode(entry.value, type=_Info)
        except msgspec.DecodeError, RecursionError:
            return ""
        linux = info.runtime_spec and info.runtime_spec.linux
        for one in (linux and linux.namespaces) or ():
            if one.type == _NETWORK and one.path and one.path.startswith("/"):
                return one.path
        return f"/proc/{info.pid}/ns/net" if info.pid > 0 else ""
    return ""
