"""The capabilities of this process."""

from __future__ import annotations

from pathlib import Path
from typing import Final

_BITS: Final = {"NET_ADMIN": 12, "NET_RAW": 13, "SYS_MODULE": 16, "SYS_ADMIN": 21}


def effective() -> int:
    """Return the effective set as a mask."""
    status = Path("/proc/self/status").read_bytes()
    return int(status.partition(b"\nCapEff:")[2].split()[0], 16)


def lacking(*names: str) -> list[str]:
    """Return those of the capabilities that are not effective; the names have no ``CAP_``."""
    mask = effective()
    return [name for name in names if not mask >> _BITS[name] & 1]
