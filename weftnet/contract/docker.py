"""The state of the Docker driver, as status, report and ``weft doctor`` show it."""

from __future__ import annotations

import msgspec


class DriverView(msgspec.Struct, frozen=True, rename="pascal"):
    """Whether the driver has its sockets and Docker's events, and the names of its networks."""

    listening: bool
    connected: bool
    networks: list[str]

    @property
    def summary(self) -> str:
        """The state in one line."""
        if not self.listening:
            return "not running"
        count = len(self.networks)
        state = "ready" if self.connected else "waiting for dockerd"
        return f"{state}, {count} network{'' if count == 1 else 's'}"
