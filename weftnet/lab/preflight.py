"""Preflight checks: what a lab needs from the machine, checked before anything is changed."""

from __future__ import annotations

import errno
import functools
import os
import shutil
from collections.abc import Iterable
from contextlib import closing
from pathlib import Path

from weftnet.base.errors import ConfigError, PlatformError
from weftnet.lab.namespaces import Namespaces

#: Program → its package in Debian; most other distributions use the same name.
PACKAGE_OF = {
    "ip": "iproute2",
    "bridge": "iproute2",
    "tc": "iproute2",
    "iptables-restore": "iptables",
    "nft": "nftables",
    "ethtool": "ethtool",
    "ping": "iputils-ping",
    "iperf3": "iperf3",
}

ALWAYS = ("ip", "bridge", "ethtool", "ping")

#: Capability → its bit in linux/capability.h.
_CAPABILITIES = {"NET_ADMIN": 12, "NET_RAW": 13, "SYS_ADMIN": 21}
_TUN = "/dev/net/tun"
_PRIVILEGED = "start a container with --privileged"


def check(tools: Iterable[str] = ALWAYS) -> None:
    """Check that a lab can run on this machine.

    Raises:
        ConfigError: root, a tool, a capability, the TUN device or namespaces are missing; the
            message is one line, with the remedy.
    """
    if os.geteuid() != 0:
        raise ConfigError("the lab creates network namespaces and needs root: run it with sudo")
    missing = [tool for tool in tools if shutil.which(tool) is None]
    if missing:
        packages = " ".join(sorted({PACKAGE_OF.get(tool, tool) for tool in missing}))
        raise ConfigError(
            f"not installed: {', '.join(missing)}; install: apt-get install {packages}"
        )
    if obstacle := _obstacle():
        raise ConfigError(f"this machine cannot run nodes: {obstacle}")


@functools.cache
def _obstacle() -> str:
    """Return why root cannot run nodes on this machine, with the remedy; "" if root can."""
    status = Path("/proc/self/status").read_bytes()
    effective = int(status.partition(b"\nCapEff:")[2].split()[0], 16)
    if lacking := [name for name, bit in _CAPABILITIES.items() if not effective >> bit & 1]:
        return f"root lacks {' and '.join(lacking)}; {_PRIVILEGED}"
    try:
        os.close(os.open(_TUN, os.O_RDWR))
    except OSError as err:
        if err.errno in (errno.ENOENT, errno.ENODEV):
            return f"{_TUN} is missing; run `modprobe tun`, or {_PRIVILEGED}"
        return f"cannot open {_TUN}: {err.strerror}; {_PRIVILEGED}"
    try:  # seccomp and AppArmor may refuse what the capabilities allow
        with closing(Namespaces()) as namespaces:
            namespaces.create("probe")
    except (OSError, PlatformError) as err:
        return f"{err}; {_PRIVILEGED}"
    return ""
