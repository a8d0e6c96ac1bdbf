"""Baselines against which measurements compare Weftnet: raw veth, kernel VXLAN, and socat.

Each baseline is a pair of containers on a lab's first two hosts, connected without Weftnet.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager, closing
from typing import Protocol

from weftnet.base.errors import ConfigError
from weftnet.lab.container import Container
from weftnet.lab.host import Host
from weftnet.lab.node import Node

VXLAN_OVERHEAD = 50
_IPV6_EXTRA = 20
VXLAN_PORT = 4789
SOCAT_PORT = 4790
_BRIDGE_OPTIONS = "type bridge mcast_snooping 0"


class Underlay(Protocol):
    """The part of a :class:`weftnet.lab.lab.Lab` on which a reference pair is built."""

    hosts: list[Host]

    @property
    def switch(self) -> Node:
        """The switch between the hosts."""

    def new_container(self, host: Host, name: str, *, mac: str, ipv4: str, ipv6: str) -> Container:
        """Create a container with a veth to ``host``."""


def _ends(lab: Underlay) -> tuple[Host, Host]:
    if len(lab.hosts) < 2:
        raise ConfigError("a reference pair needs a lab of at least 2 nodes")
    return lab.hosts[0], lab.hosts[1]


def _container(lab: Underlay, host: Host, kind: str, number: int, mtu: int) -> Container:
    """Create a container on the bridge ``kind``, which is already connected to the other host."""
    container = lab.new_container(
        host,
        f"{kind}{host.index}",
        mac=f"02:77:65:{number:02x}:{host.index:02x}:01",
        ipv4=f"10.{200 + number}.0.{host.index}/24",
        ipv6=f"fd77:6566:{number:x}::{host.index:x}/64",
    )
    host.ip(f"link set {container.port} master {kind} up")
    container.set_mtu(mtu)
    return container


def raw_pair(lab: Underlay, mtu: int) -> tuple[Container, Container]:
    """Create two containers on bridges that a second bridge of the switch connects."""
    one, other = _ends(lab)
    lab.switch.ip(f"link add raw {_BRIDGE_OPTIONS}", "link set raw up")
    containers = []
    for host in (one, other):
        port = f"raw{host.index}"
        peer = f"name rawup mtu {mtu} netns {host.namespace.net_path}"
        lab.switch.ip(
            f"link add {port} mtu {mtu} type veth peer {peer}", f"link set {port} master raw up"
        )
        host.ip(
            f"link add raw {_BRIDGE_OPTIONS}",
            "link set rawup master raw up",
            "link set raw up",
        )
        containers.append(_container(lab, host, "raw", 1, mtu))
    return containers[0], containers[1]


def vxlan_pair(lab: Underlay, underlay_mtu: int) -> tuple[Container, Container]:
    """Create two containers on bridges that a point-to-point VXLAN connects."""
    one, other = _ends(lab)
    mtu = underlay_mtu - VXLAN_OVERHEAD - (_IPV6_EXTRA if ":" in one.address else 0)
    containers = []
    for host, far in ((one, other), (other, one)):
        path = f"local {host.address} remote {far.address} dstport {VXLAN_PORT} dev {host.uplink}"
        host.ip(
            f"link add vxlan {_BRIDGE_OPTIONS}",
            f"link add vxlan42 mtu {mtu} type vxlan id 42 {path}",
            "link set vxlan42 master vxlan up",
            "link set vxlan up",
        )
        containers.append(_container(lab, host, "vxlan", 2, mtu))
    return containers[0], containers[1]


@asynccontextmanager
async def socat_pair(lab: Underlay, mtu: int) -> AsyncIterator[tuple[Container, Container]]:
    """Create two containers on bridges that socat connects, with one UDP datagram per frame."""
    one, other = _ends(lab)
    containers = []
    with ExitStack() as running:
        for host, far in ((one, other), (other, one)):
            host.ip(
                f"link add socat {_BRIDGE_OPTIONS}",
                "tuntap add socat0 mode tap",
                "link set socat0 master socat up",
                "link set socat up",
            )
            tap = "TUN,tun-name=socat0,tun-type=tap,iff-no-pi,iff-up"
            udp = f"UDP4-DATAGRAM:{far.address}:{SOCAT_PORT},bind={host.address}:{SOCAT_PORT}"
            running.enter_context(closing(host.spawn("socat", tap, udp)))
            containers.append(_container(lab, host, "socat", 3, mtu))
        await containers[0].run("ping", "-c", "1", "-w", "8", containers[1].ipv4)
        yield containers[0], containers[1]
