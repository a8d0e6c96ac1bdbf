"""Records of containers for the packet filter: their links, and their published ports."""

from __future__ import annotations

import enum
from collections.abc import Mapping

import msgspec

from weftnet.base.ip import Address, Family, Interface, Network
from weftnet.options.common import DEFAULT_BRIDGE


class Port(msgspec.Struct, frozen=True):
    """A container's addresses. ``mac`` is "" if it is unknown, as after Weave Net's attachment."""

    mac: str = ""
    addresses: tuple[Interface, ...] = ()
    bridge: str = DEFAULT_BRIDGE

    def addresses_in(self, family: Family) -> list[Interface]:
        """Return the container's addresses of one family."""
        return [each for each in self.addresses if each.version == family.version]

    def networks(self, family: Family) -> list[Network]:
        """Return the container's subnets of one family, without those inside of others."""
        found = {each.network for each in self.addresses_in(family)}
        widest = sorted(found, key=lambda each: each.prefixlen)
        return [one for at, one in enumerate(widest) if not any(map(one.overlaps, widest[:at]))]


#: Host end of a container's veth → the container.
Ports = Mapping[str, Port]


class Reach(enum.Enum):
    """The connections to a published port that the host translates."""

    ALL = enum.auto()
    #: The runtime serves the loopback addresses itself.
    EXCEPT_LOOPBACK = enum.auto()
    #: Only the connections of a runtime's proxy. Their destination, ``host_ip``, is another address
    #: of the container, and is closed to all but the host.
    FROM_HOST = enum.auto()


class Published(msgspec.Struct, frozen=True):
    """``count`` consecutive ports of the host that lead to as many of a container.

    ``host_ip`` None means all addresses of the host in the family of ``address``.
    ``keeps_source`` is true if the container's default route leads through this host, so that it
    can reply to a client's own address. If the port ``is_guarded``, the defaults of the operator's
    forward chains apply to it, as they do to a port of Docker's bridges.
    """

    protocol: str
    host_ip: Address | None
    host_port: int
    address: Address
    port: int
    count: int = 1
    keeps_source: bool = True
    reach: Reach = Reach.ALL
    is_guarded: bool = False

    @property
    def has_loopback(self) -> bool:
        """True if connections to 127.0.0.0/8 are translated; nothing from ::1 can leave a host."""
        return self.reach is Reach.ALL and self.address.version == 4

    @property
    def host_ports(self) -> range:
        """The ports of the host."""
        return range(self.host_port, self.host_port + self.count)
