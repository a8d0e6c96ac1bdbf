"""The paths of Kubernetes' programs, and a check of everything that the cluster needs."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

from weftnet.base.errors import ConfigError
from weftnet.lab import preflight

TREE: Final = Path(__file__).resolve().parents[3]
DIRECTORY: Final = TREE / "build" / "kubernetes" / "bin"
#: The product's image, built by tools/image.sh.
IMAGE: Final = TREE / "build" / "weftnet.tar"
MANIFEST: Final = TREE / "deploy" / "kubernetes" / "weave-net.yaml"
_TOOLS: Final = (*preflight.ALWAYS, "iptables", "openssl", "runc", "gcc")


def check() -> None:
    """Check that all programs and images exist.

    Raises:
        ConfigError: a program or image is missing; the message says how to get it.
    """
    preflight.check(_TOOLS)
    for path, script in ((DIRECTORY / "kubelet", "kubernetes.sh"), (IMAGE, "image.sh")):
        if not path.exists():
            raise ConfigError(f"{path} is missing; run tools/{script}")


def environment() -> dict[str, str]:
    """Return this process's environment, with Kubernetes' programs first in PATH."""
    unpacked = TREE / "build" / "bin"  # This has runc, in case the machine lacks it.
    return {**os.environ, "PATH": f"{DIRECTORY}:{os.environ.get('PATH', os.defpath)}:{unpacked}"}
