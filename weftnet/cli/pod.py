"""Detects a node in a Kubernetes pod, and refuses the commands that are meant for a host.

In a pod, a command such as ``weft stop`` or ``weft reset`` would end the container that it runs in.
Or it would do half of its work before the kubelet starts the node again.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

from weftnet.base.errors import ConfigError
from weftnet.kube_pod import spare

UNINSTALL: Final = "to remove Weftnet, delete its manifest and apply uninstall.yaml"
RESTART: Final = "to restart the node, delete this pod"


def in_pod() -> bool:
    """Return whether this process runs in a container of the DaemonSet's pod."""
    if spare.VARIABLE in os.environ:
        return True
    # A manifest without the sidecar weft kube-spare does not set that variable.
    return b"kube-node" in _words(1, "cmdline") and "KUBERNETES_SERVICE_HOST" in os.environ


def is_in_pod(pid: int) -> bool:
    """From the host, return whether the node with this pid runs in the DaemonSet's pod."""
    names = {each.partition(b"=")[0] for each in _words(pid, "environ")}
    return spare.VARIABLE.encode() in names or spare.STANDS_IN.encode() in names


def refuse_in_pod(command: str, remedy: str) -> None:
    """Raise ConfigError, with the remedy, if this process runs in the DaemonSet's pod."""
    if in_pod():
        raise ConfigError(
            f"{command}: this is the node's own pod, which the kubelet keeps running, so nothing "
            f"was changed; {remedy}"
        )


def _words(pid: int, name: str) -> list[bytes]:
    try:
        return Path(f"/proc/{pid}/{name}").read_bytes().split(b"\0")
    except OSError:
        return []
