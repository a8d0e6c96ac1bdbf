"""This module reads the effective capabilities of this process; see capabilities(7)."""

from __future__ import annotations

from pathlib import Path
from typing import Final

from weftnet.linux import uapi

_BITS: Final = {
    "NET_ADMIN": uapi.CAP_NET_ADMIN,
    "NET_RAW": uapi.CAP_NET_RAW,
    "SYS_MODULE": uapi.CAP_SYS_MODULE,
    "SYS_ADMIN": uapi.CAP_SYS_ADMIN,
}


def effective() -> int:
    """Return the effective capability set as a bit mask."""
    status = Path("/proc/self/status").read_bytes()
    return int(status.partition(b"\nCapEff:")[2].split()[0], 16)


def lacking(*names: str) -> list[str]:
    """Return the named capabilities that this process lacks. Names omit the prefix ``CAP_``."""
    mask = effective()
    return [name for name in names if not mask >> _BITS[name] & 1]
