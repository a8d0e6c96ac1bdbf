"""The underlay side of a lab host: its addresses, and its uplink to the lab's switch."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress

from weftnet.base.errors import PlatformError
from weftnet.base.ip import Family
from weftnet.lab import plan
from weftnet.lab.namespaces import Namespace, Namespaces
from weftnet.lab.node import Node


class Machine(Node):
    """A namespace that is connected to the switch.

    ``index`` numbers the machines from 1. ``port`` is the machine's port on the switch.
    ``underlay`` has the machine's addresses by IP family, and ``address`` is the first of them.
    """

    uplink = "eth0"

    def __init__(
        self,
        namespaces: Namespaces,
        namespace: Namespace,
        index: int,
        switch: Node,
        families: Iterable[Family] = (Family.IPV4,),
    ) -> None:
        super().__init__(namespaces, namespace)
        self.index = index
        self.underlay = {each: plan.underlay_address(index, each) for each in families}
        self.address = next(iter(self.underlay.values()))
        self.port = self.name
        self._switch = switch

    def connect_uplink(self) -> None:
        """Give the uplink its addresses, and bring it up."""
        self.sysctl(
            {f"net/ipv6/conf/{self.uplink}/disable_ipv6": int(Family.IPV6 not in self.underlay)}
        )
        lengths = {Family.IPV4: plan.UNDERLAY_PREFIX_LEN, Family.IPV6: plan.UNDERLAY6_PREFIX_LEN}
        self.ip(
            *(
                f"addr add {address}/{lengths[family]} dev {self.uplink}"
                + (" nodad" if family is Family.IPV6 else "")
                for family, address in self.underlay.items()
            ),
            f"link set {self.uplink} up",
        )

    def set_underlay_mtu(self, mtu: int) -> None:
        """Set the MTU of this host's uplink. The MTU of the switch port does not change."""
        self.ip(f"link set {self.uplink} mtu {mtu}")

    async def set_underlay_offloads(self, *, on: bool) -> None:
        """Switch the offloads on or off at both ends of the uplink.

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
