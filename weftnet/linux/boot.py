"""The identifier of this host's current boot. Containers of an earlier boot are gone."""

from __future__ import annotations

from pathlib import Path
from typing import Final

BOOT_ID: Final = Path("/proc/sys/kernel/random/boot_id")


def boot_id() -> str:
    """Return the kernel's random identifier of the current boot."""
    return BOOT_ID.read_text(encoding="ascii").strip()
