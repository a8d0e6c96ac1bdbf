"""Raises the limits of the kernel's neighbour tables (ARP and NDP).

The host and all its containers share one table for each family. On one Ethernet, each container has
an entry for each of its peers, so 33 containers that talk to each other exceed the default limit.
Only the initial network namespace has these settings.

A file in ``sysctl.d`` would not do: it would lower a higher limit that the operator has set in a
file that sorts earlier, or at run time.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

from weftnet.linux.settings.sysctl import NET, read

#: Maps each limit to the kernel's default and our value. A cluster's DNS server needs an entry for
#: each of up to 150,000 pods. Only used entries take RAM.
_LIMITS: Final = {"gc_thresh3": ("1024", "262144"), "gc_thresh2": ("512", "131072")}


def raise_limits(settings: Path = NET) -> tuple[list[str], list[str]]:
    """Enlarge the table of each family whose limits the operator has not changed.

    Returns a description of each change, and of each failure.
    """
    done, failed = [], []
    for family in ("ipv4", "ipv6"):
        directory = settings / family / "neigh/default"
        if any(read(directory / name) != usual for name, (usual, _) in _LIMITS.items()):
            continue
        for name, (_, value) in _LIMITS.items():
            setting = f"net.{family}.neigh.default.{name}"
            try:
                (directory / name).write_text(value, encoding="ascii")
            except OSError as err:
                failed.append(f"{setting} cannot be set to {value}: {err.strerror}")
                break
            done.append(f"{setting} set to {value}")
    return done, failed
