"""Records that describe containers to the packet filter: their bridge ports and published ports."""

from __future__ import annotations

import enum
from collections.abc import Mapping

import msgspec

from weftnet.base.ip import Address, Family, Interface, Network
from weftnet.options.common import DEFAULT_BRIDGE


class Port(msgspec.Struct, frozen=True):
    """The addresses of the container at one bridge port.

    ``mac`` is "" if it is unknown, as for a container that Weave Net attached.
    """

    mac: str = ""
    addresses: tuple[Interface, ...] = ()
    bridge: str = DEFAULT_BRIDGE

    def addresses_in(self, family: Family) -> list[Interface]:
        """Return the container's addresses of one family."""
        return [each for each in self.addresses if each.version == family.version]

    def networks(self, family: Family) -> list[Network]:
        """Return the container's subnets of one family, omitting any that lies inside another."""
        found = {each.network for each in self.addresses_in(family)}
        widest = sorted(found, key=lambda each: each.prefixlen)
        return [one for at, one in enumerate(widest) if not any(map(one.overlaps, widest[:at]))]


#: Host end of a container's veth → the container.
Ports = Mapping[str, Port]


class Reach(enum.Enum):
    """Selects the connections to a published port for which the host does DNAT."""

    ALL = enum.auto()
    #: The runtime serves the loopback addresses itself.
    EXCEPT_LOOPBACK = enum.auto()
    #: Only the connections that a runtime's userland proxy makes. ``Published.host_ip`` is then not
    #: an address of the host, but a second address of the container. The proxy connects to that
    #: address, and only the host may reach it.
    FROM_HOST = enum.auto()


class Published(msgspec.Struct, frozen=True):
    """``count`` consecutive ports of the host that are forwarded to ports of a container.

    A ``host_ip`` of None means all addresses of the host in the family of ``address``.
    ``keeps_source`` is true if the container's default route leads through this host, so that it
    can reply to a client's own address. ``is_guarded`` is true if the default of the operator's
    forward chains (their policy, or an unconditional drop) must apply to the port, as it does to
    ports on Docker's own bridges.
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
        """True if connections to the loopback address are translated.

        This is never true for IPv6, because a packet from ::1 cannot leave a host.
        """
        return self.reach is Reach.ALL and self.address.version == 4

    @property
    def host_ports(self) -> range:
        """The ports of the host."""
        return range(self.host_port, self.host_port + self.count)
