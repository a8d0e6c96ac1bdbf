"""Records of containers for the packet filter: their links, and their published ports."""

from __future__ import annotations

from collections.abc import Mapping
from ipaddress import IPv4Address, IPv4Interface, IPv4Network

import msgspec


class Port(msgspec.Struct, frozen=True):
    """A container's addresses. ``mac`` is "" if it is unknown, as after Weave Net's attachment."""

    mac: str = ""
    addresses: tuple[IPv4Interface, ...] = ()

    @property
    def networks(self) -> tuple[IPv4Network, ...]:
        """The container's subnets, each once."""
        return tuple(dict.fromkeys(each.network for each in self.addresses))


#: Host end of a container's veth → the container.
Ports = Mapping[str, Port]


class Published(msgspec.Struct, frozen=True):
    """``count`` consecutive ports of the host that lead to as many of a container.

    ``host_ip`` None means all addresses of the host. ``keeps_source`` is true if the container's
    default route leads through this host, so that it can reply to a client's own address.
    """

    protocol: str
    host_ip: IPv4Address | None
    host_port: int
    address: IPv4Address
    port: int
    count: int = 1
    keeps_source: bool = True

    @property
    def host_ports(self) -> range:
        """The ports of the host."""
        return range(self.host_port, self.host_port + self.count)
