"""Detects a node in a Kubernetes pod, and refuses the commands that are meant for a host."""

from __future__ import annotations

import os
from pathlib import Path

from weftnet.kube_pod import spare
from weftnet.options.pod_refusals import refusal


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


def refuse_in_pod(command: str) -> None:
    """Raise ConfigError, with the remedy, if this process runs in the DaemonSet's pod."""
    if in_pod():
        raise refusal(command)


def _words(pid: int, name: str) -> list[bytes]:
    try:
        return Path(f"/proc/{pid}/{name}").read_bytes().split(b"\0")
    except OSError:
        return []
