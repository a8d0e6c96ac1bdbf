"""This module reads the ID of the host's current boot, which shows whether the host has rebooted.

Containers that were recorded under another boot ID no longer run.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

BOOT_ID: Final = Path("/proc/sys/kernel/random/boot_id")


def boot_id() -> str:
    """Return the kernel's random identifier of the current boot."""
    return BOOT_ID.read_text(encoding="ascii").strip()
