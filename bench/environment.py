"""A record of a measurement's environment: commit, CPU, kernel, cores, and relevant settings.

This module only reads; it changes nothing on the machine.
"""

from __future__ import annotations

import os
import platform
import re
import subprocess
import time
from datetime import UTC, datetime
from pathlib import Path
from typing import Self

import msgspec

from weftnet.base.version import VERSION

ROOT = Path(__file__).resolve().parent.parent
RESULTS = ROOT / "bench" / "results"
#: The directory for compiled tools, and for state files that need a real disk.
BUILD = ROOT / "build" / "bench"
#: CPU load before the start above which results are doubtful.
BUSY_PERCENT = 10.0
#: The kernel may need so long to remove the namespaces of the previous measurement.
_SETTLE_S = 10

_SYSCTLS = (
    "net.bridge.bridge-nf-call-iptables",
    "net.bridge.bridge-nf-call-ip6tables",
    "net.ipv4.tcp_congestion_control",
    "net.core.rmem_max",
    "net.core.wmem_max",
    "net.ipv4.tcp_rmem",
    "net.ipv4.tcp_wmem",
)

_OFFLOADS = (
    "rx-checksumming",
    "tx-checksumming",
    "scatter-gather",
    "tcp-segmentation-offload",
    "generic-segmentation-offload",
    "generic-receive-offload",
    "tx-udp-segmentation",
    "rx-udp-gro-forwarding",
)


def commit() -> str:
    """Return the commit of the tree, with ``+`` if files differ from it; "unknown" outside git."""
    try:
        head = subprocess.run(
            ["git", "rev-parse", "--short=12", "HEAD"],
            cwd=ROOT,
            capture_output=True,
            text=True,
            check=True,
        ).stdout.strip()
        dirty = subprocess.run(
            ["git", "status", "--porcelain", "--untracked-files=no"],
            cwd=ROOT,
            capture_output=True,
            text=True,
            check=True,
        ).stdout.strip()
    except OSError, subprocess.CalledProcessError:
        return "unknown"
    return head + ("+" if dirty else "")


def cpu() -> str:
    """Return the processor's name from the kernel."""
    text = Path("/proc/cpuinfo").read_text(encoding="utf-8")
    found = re.search(r"^model name\s*:\s*(.+)$", text, re.MULTILINE)
    return found.group(1) if found else platform.machine()


def sysctl(name: str) -> str:
    """Return the value of a sysctl in this network namespace, or "absent"."""
    path = Path("/proc/sys") / name.replace(".", "/")
    try:
        return path.read_text(encoding="utf-8").strip().replace("\t", " ")
    except OSError:
        return "absent"


def machine() -> dict[str, str | int]:
    """Return commit, CPU, kernel and cores under their names in the summary."""
    return {
        "commit": commit(),
        "cpu": cpu(),
        "kernel": platform.release(),
        "cores": len(os.sched_getaffinity(0)),
        "python": platform.python_version(),
    }


class Run(msgspec.Struct, frozen=True):
    """When and on what a measurement ran. It is published, so it has no path or host name."""

    began: datetime
    busy_before_percent: float
    version: str
    commit: str
    cpu: str
    kernel: str
    cores: int
    python: str

    @classmethod
    def begin(cls) -> Self:
        """Wait a little for an idle machine; return the record of a run that begins then."""
        for _ in range(_SETTLE_S):
            if (busy := busy_percent()) <= BUSY_PERCENT:
                break
        now = {"began": datetime.now(UTC), "busy_before_percent": round(busy, 1)}
        return msgspec.convert({**now, "version": VERSION, **machine()}, type=cls)


def sysctls() -> dict[str, str]:
    """Return all sysctls that affect the figures, from this network namespace."""
    return {name: sysctl(name) for name in _SYSCTLS}


def parse_offloads(ethtool_k: str) -> dict[str, str]:
    """Return the relevant offloads and their states from the output of ``ethtool -k``."""
    found: dict[str, str] = {}
    for line in ethtool_k.splitlines():
        name, _, value = line.strip().partition(":")
        if name in _OFFLOADS:
            found[name] = value.strip()
    return found


def busy_percent(seconds: float = 1.0) -> float:
    """Return the load of all cores together during the next ``seconds``, in percent.

    Other load on the machine distorts measurements.
    """

    def read() -> tuple[int, int]:
        fields = [int(word) for word in Path("/proc/stat").read_text().split("\n")[0].split()[1:9]]
        return sum(fields), fields[3] + fields[4]  # everything; idle and waiting for I/O

    total_before, idle_before = read()
    time.sleep(seconds)
    total, idle = read()
    return 100.0 * (1.0 - (idle - idle_before) / max(total - total_before, 1))
