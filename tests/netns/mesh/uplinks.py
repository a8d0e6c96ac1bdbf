"""Harness for a host with several uplinks, each of which filters source addresses (BCP 38).

::

    host ── eth0 ──┐
         ── eth1 ──┤ [switch, which routes] ── sw0 ── the other hosts
         ── vpn0 ──┘
"""

from __future__ import annotations

import sys
from typing import Final

from tests.tree import ROOT
from tests.waiting import until
from weftnet.base.ip import Family
from weftnet.lab import plan
from weftnet.lab.host import Host
from weftnet.lab.lab import SWITCH, Lab

VPN_MTU: Final = 1400
_NUMBERS: Final = {"eth0": 1, "eth1": 2, "vpn0": 3}


class Uplinks:
    """Moves ``host`` of a lab with both families to uplinks of one, before its node starts.

    The default route leads by eth0, and a worse one by eth1.
    """

    def __init__(self, lab: Lab, host: Host, family: Family) -> None:
        self._host, self._switch, self._family = host, lab.switch, family
        self._length = 24 if family is Family.IPV4 else 64
        self._nodad = "" if family is Family.IPV4 else " nodad"
        switch, gateway = lab.switch, plan.underlay_address(254, family)
        switch.sysctl({"net/ipv4/ip_forward": 1, "net/ipv6/conf/all/forwarding": 1})
        switch.sysctl({"net/ipv6/conf/all/disable_ipv6": 0})
        switch.ip(
            f"addr add {gateway}/{self._length} dev {SWITCH}{self._nodad}",
            f"link set {host.port} nomaster",
            f"link add second up type veth peer name eth1 netns {host.namespace.net_path}",
        )
        host.ip("addr flush dev eth0 scope global", "link set eth1 up")
        for other in lab.hosts:
            other.address = other.underlay[family]
            if other is not host:
                other.ip(f"route add default via {gateway}")
        host.address = self.address("eth0")
        self._connect("eth0", host.port)
        self._connect("eth1", "second")
        self.add_route("eth0", 600)
        self.add_route("eth1", 700)

    def address(self, uplink: str, end: int = 2) -> str:
        """Return the host's address on an uplink, or with ``end`` 1 the provider's."""
        number = _NUMBERS[uplink]
        return f"10.98.{number}.{end}" if self._family is Family.IPV4 else f"fd98:{number}::{end}"

    def _connect(self, uplink: str, port: str) -> None:
        for node, device, end in ((self._switch, port, 1), (self._host, uplink, 2)):
            node.ip(
                f"addr add {self.address(uplink, end)}/{self._length} dev {device}{self._nodad}"
            )

    async def filter_sources(self) -> None:
        """Drop what comes by an uplink from another one's address."""
        ip, nets = ("ip", "10.98.0.0/16") if self._family is Family.IPV4 else ("ip6", "fd98::/16")
        ports = {"eth0": self._host.port, "eth1": "second", "vpn0": "vpn0"}
        rules = "".join(
            f"iifname {port} {ip} saddr {nets} {ip} saddr != {self.address(uplink)} drop; "
            for uplink, port in ports.items()
        )
        chain = f"chain sources {{ type filter hook prerouting priority 0; {rules}}}"
        await self._switch.run("nft", f"table inet providers {{ {chain}; }}")

    async def fail_upstream(self, *, on: bool) -> None:
        """Have the provider of eth0 drop everything, or no longer."""
        rule = f"type filter hook forward priority 0; iifname {self._host.port} drop"
        table = f"table inet failed {{ chain through {{ {rule}; }}; }}"
        await self._switch.run("nft", table if on else "delete table inet failed")

    def add_route(self, uplink: str, metric: int = 100, table: str = "main") -> None:
        """Add a default route; by default the best one."""
        via = self.address(uplink, 1)
        self._host.ip(f"route add default via {via} metric {metric} table {table}")

    def remove_route(self, uplink: str, metric: int = 100) -> None:
        """Remove a default route."""
        self._host.ip(f"route del default via {self.address(uplink, 1)} metric {metric}")

    def remove_address(self) -> None:
        """Remove the address of eth0, and its route."""
        self.remove_route("eth0", 600)
        self._host.ip(f"addr del {self.address('eth0')}/{self._length} dev eth0")

    def restore_address(self) -> None:
        """Undo :meth:`remove_address`."""
        self._host.ip(f"addr add {self.address('eth0')}/{self._length} dev eth0{self._nodad}")
        self.add_route("eth0", 600)

    async def start_vpn(self) -> None:
        """Make the TUN device vpn0, without a route by it."""
        ends = ((self._switch, "second", 1), (self._host, "eth1", 2))
        for node, device, end in ends:
            node.ip(f"addr add 10.97.0.{end}/24 dev {device}", "tuntap add vpn0 mode tun")
            node.ip(f"link set vpn0 mtu {VPN_MTU} up")
            program = str(ROOT / "tests/kernel/vpn.py")
            node.spawn(sys.executable, program, "vpn0", f"10.97.0.{end}", f"10.97.0.{3 - end}")
        self._connect("vpn0", "vpn0")

        async def is_up() -> bool:
            argv = ("ping", "-c1", "-W1", self.address("vpn0", 1))
            return (await self._host.run(*argv, check=False)).returncode == 0

        await until(is_up, "the VPN is up")
