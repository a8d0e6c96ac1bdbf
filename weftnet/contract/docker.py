"""The state of the Docker driver, as status, report and ``weft doctor`` show it."""

from __future__ import annotations

import msgspec


class DriverView(msgspec.Struct, frozen=True, rename="pascal"):
    """The state of the Docker driver.

    ``listening`` is true if the driver's sockets are open, and ``connected`` if the driver receives
    Docker's events. ``networks`` lists the names of the driver's networks.
    """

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
