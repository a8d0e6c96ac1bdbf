"""The titles and tables that the results of unencrypted and of encrypted traffic share."""

from __future__ import annotations

from collections.abc import Mapping
from statistics import median
from typing import Final

from bench.figures import Table
from bench.system.load import LOADED_STREAMS, LoadedRtt

TCP1: Final = "TCP, 1 stream, Gbit/s"
RR: Final = "Requests/s"
CRR: Final = "New connections/s"
REDIS: Final = "Redis, requests/s"
UDP: Final = "UDP, {:,} bytes, packets/s"


def under_load(labels: Mapping[str, str], measured: LoadedRtt) -> Table:
    """Return the round trips of some paths, idle and under load."""
    rows = []
    for variant, label in labels.items():
        idle, loaded = (
            [us / 1000 for us in each[variant]] for each in (measured.idle_us, measured.loaded_us)
        )
        rows.append(
            [
                label,
                f"{median(idle):.2f}",
                f"{median(loaded):.2f}",
                f"{min(loaded):.2f} to {max(loaded):.2f}",
                f"{median(measured.tcp_gbps[variant]):.1f}",
            ]
        )
    head = ["Path", "Idle, ms", f"Next to {LOADED_STREAMS} streams, ms", "Single rounds"]
    return Table([*head, "These streams, Gbit/s"], rows)
