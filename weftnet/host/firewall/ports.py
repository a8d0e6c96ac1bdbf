"""Records of containers for the packet filter, by the host ends of their links."""

from __future__ import annotations

from collections.abc import Mapping
from ipaddress import IPv4Interface, IPv4Network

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
