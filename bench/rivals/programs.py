"""The binaries of wireguard-go and Nebula, which ``tools/rivals.sh`` builds from ``go/``."""

from __future__ import annotations

import re
import subprocess
from typing import Final

from bench.environment import ROOT
from bench.system.load import LoadError

DIRECTORY: Final = ROOT / "build" / "rivals"
#: Variant → its directory in go/, and the module that is pinned there.
_MODULES: Final = {
    "wireguard_go": ("wireguard", "golang.zx2c4.com/wireguard"),
    "nebula": ("nebula", "github.com/slackhq/nebula"),
}


def build() -> None:
    """Build the programs unless they are up to date, and install Go for that if it is missing.

    Raises:
        LoadError: the build failed; its output has been printed.
    """
    if subprocess.run([ROOT / "tools" / "rivals.sh"], check=False).returncode != 0:
        raise LoadError("tools/rivals.sh could not build wireguard-go and Nebula")


def version(variant: str) -> str:
    """Return the pinned version of a rival's module, such as ``v1.11.1``."""
    directory, module = _MODULES[variant]
    text = (ROOT / "bench" / "rivals" / "go" / directory / "go.mod").read_text(encoding="utf-8")
    found = re.search(rf"(?m)^(?:require |\t){re.escape(module)} (v\S+)", text)
    if found is None:
        raise LoadError(f"bench/rivals/go/{directory}/go.mod does not require {module}")
    return found[1]


def go_version() -> str:
    """Return the release of Go that built the programs, such as ``go1.26.8``."""
    return (DIRECTORY / "go-version").read_text(encoding="utf-8").split()[0]
