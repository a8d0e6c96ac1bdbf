"""A host's place on the underlay: its address, and its uplink to the switch."""

from __future__ import annotations

from contextlib import suppress

from weftnet.base.errors import PlatformError
from weftnet.lab import plan
from weftnet.lab.namespaces import Namespace, Namespaces
from weftnet.lab.node import Node


class Machine(Node):
    """A namespace on the switch, with a number from 1. ``port`` is its port there."""

    uplink = "eth0"

    def __init__(
        self, namespaces: Namespaces, namespace: Namespace, index: int, switch: Node
    ) -> None:
        super().__init__(namespaces, namespace)
        self.index = index
        self.address = plan.underlay_address(index)
        self.port = self.name
        self._switch = switch

    def set_underlay_mtu(self, mtu: int) -> None:
        """Set the MTU of this host's uplink. The switch port keeps its own."""
        self.ip(f"link set {self.uplink} mtu {mtu}")

    async def set_underlay_offloads(self, *, on: bool) -> None:
        """Switch the uplink's offloads at both ends.

        With offloads on, UDP GSO batches of 64 KiB cross the switch unsegmented. Then loss hits
        many datagrams at once, and the MTUs of the switch have no effect.
        """
        await self.set_offloads(self.uplink, on=on)
        await self._switch.set_offloads(self.port, on=on)

    def set_rate(self, megabits: float | None) -> None:
        """Limit the rate from the switch to this host by a token bucket; None removes the limit."""
        device = ["dev", self.port, "root"]
        if megabits is None:
            with suppress(PlatformError):  # there was no limit
                self.namespaces.tool(self._switch.namespace, ["tc", "qdisc", "del", *device])
            return
        shape = ["tbf", "rate", f"{megabits:g}mbit", "burst", "128k", "latency", "20ms"]
        self.namespaces.tool(self._switch.namespace, ["tc", "qdisc", "replace", *device, *shape])
