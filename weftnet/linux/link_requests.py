"""This module builds rtnetlink requests about links, addresses and routes. Sans-IO.

The functions only return encoded requests, and a ``RouteSocket`` of :mod:`weftnet.linux.rtnetlink`
sends them. We encode the requests ourselves, because pyroute2 takes longer to encode most of them
than the kernel takes to respond.

Ref: Linux include/uapi/linux/rtnetlink.h, if_link.h, if_addr.h, veth.h.
"""

from __future__ import annotations

import enum
import ipaddress
import socket
import struct
from collections.abc import Collection, Iterable, Mapping
from typing import Final

import msgspec

from weftnet.base.ip import Address, Interface, Network
from weftnet.linux import rtnetlink as rt
from weftnet.linux import uapi
from weftnet.linux.netlink import attribute
from weftnet.linux.rtnetlink import Request

MULTICAST: Final = ipaddress.IPv4Network("224.0.0.0/4")
MULTICAST6: Final = ipaddress.IPv6Network("ff00::/8")

_FAMILIES: Final = {4: socket.AF_INET, 6: socket.AF_INET6}

#: ifinfomsg: index, flags, and the mask of the flags to change.
_LINK: Final = struct.Struct("=4xiII")
#: ifaddrmsg: family, prefix length, flags, index.
_ADDRESS: Final = struct.Struct("=BBBxI")
#: rtmsg: family, prefix length, table, protocol, scope, type.
_ROUTE: Final = struct.Struct("=BB2xBBBB4x")

#: Attribute values by attribute type. An attribute whose value is None is not sent.
_Values = dict[int, bytes | str | int | None]


class BridgeOption(enum.IntEnum):
    """The attributes ``IFLA_BR_*`` of a bridge."""

    FORWARD_DELAY = uapi.IFLA_BR_FORWARD_DELAY
    STP_STATE = uapi.IFLA_BR_STP_STATE
    VLAN_FILTERING = uapi.IFLA_BR_VLAN_FILTERING
    MCAST_SNOOPING = uapi.IFLA_BR_MCAST_SNOOPING
    NF_CALL_IPTABLES = uapi.IFLA_BR_NF_CALL_IPTABLES
    NF_CALL_IP6TABLES = uapi.IFLA_BR_NF_CALL_IP6TABLES
    MULTI_BOOLOPT = uapi.IFLA_BR_MULTI_BOOLOPT


class PortOption(enum.IntEnum):
    """The attributes ``IFLA_BRPORT_*`` of a bridge port. MODE is the hairpin mode."""

    STATE = uapi.IFLA_BRPORT_STATE
    MODE = uapi.IFLA_BRPORT_MODE
    GUARD = uapi.IFLA_BRPORT_GUARD
    PROTECT = uapi.IFLA_BRPORT_PROTECT
    LEARNING = uapi.IFLA_BRPORT_LEARNING
    UNICAST_FLOOD = uapi.IFLA_BRPORT_UNICAST_FLOOD
    PROXYARP = uapi.IFLA_BRPORT_PROXYARP
    PROXYARP_WIFI = uapi.IFLA_BRPORT_PROXYARP_WIFI
    FLUSH = uapi.IFLA_BRPORT_FLUSH
    MCAST_FLOOD = uapi.IFLA_BRPORT_MCAST_FLOOD
    MCAST_TO_UCAST = uapi.IFLA_BRPORT_MCAST_TO_UCAST
    VLAN_TUNNEL = uapi.IFLA_BRPORT_VLAN_TUNNEL
    BCAST_FLOOD = uapi.IFLA_BRPORT_BCAST_FLOOD
    NEIGH_SUPPRESS = uapi.IFLA_BRPORT_NEIGH_SUPPRESS
    ISOLATED = uapi.IFLA_BRPORT_ISOLATED
    LOCKED = uapi.IFLA_BRPORT_LOCKED
    MAB = uapi.IFLA_BRPORT_MAB
    NEIGH_VLAN_SUPPRESS = uapi.IFLA_BRPORT_NEIGH_VLAN_SUPPRESS


#: The struct formats of the bridge options that are wider than one byte.
_WIDE: Final = {
    BridgeOption.FORWARD_DELAY: "=I",
    BridgeOption.STP_STATE: "=I",
    BridgeOption.MULTI_BOOLOPT: "=II",
}


class Route(msgspec.Struct, frozen=True):
    """A route to the network ``destination``, through ``gateway`` or directly."""

    destination: Network
    gateway: Address | None = None


def host_network(address: Address) -> Network:
    """Return the network that contains only ``address``."""
    if isinstance(address, ipaddress.IPv4Address):
        return ipaddress.IPv4Network(address)
    return ipaddress.IPv6Network(address)


def _pack(values: _Values) -> bytes:
    return b"".join(attribute(kind, value) for kind, value in values.items() if value is not None)


def _link(values: _Values, index: int = 0, *, up: bool | None = None) -> bytes:
    head = _LINK.pack(index, uapi.IFF_UP if up else 0, 0 if up is None else uapi.IFF_UP)
    return head + _pack(values)


def _octets(mac: str) -> bytes:
    return bytes(int(each, 16) for each in mac.split(":"))


def _veth(near: _Values, far: _Values) -> bytes:
    info = _pack(
        {
            uapi.IFLA_INFO_KIND: "veth",
            uapi.IFLA_INFO_DATA: attribute(uapi.VETH_INFO_PEER, _link(far)),
        }
    )
    return _link(near | {uapi.IFLA_LINKINFO: info})


def get_link(name: str) -> Request:
    """Request a link by its name."""
    return Request(
        uapi.RTM_GETLINK,
        _link({uapi.IFLA_IFNAME: name, uapi.IFLA_EXT_MASK: uapi.RTEXT_FILTER_SKIP_STATS}),
        name,
    )


def get_link_of(index: int, *, netnsid: int | None = None) -> Request:
    """Request a link by its index. ``netnsid`` selects another network namespace."""
    body = _link(
        {uapi.IFLA_EXT_MASK: uapi.RTEXT_FILTER_SKIP_STATS, uapi.IFLA_TARGET_NETNSID: netnsid}, index
    )
    return Request(uapi.RTM_GETLINK, body, f"device {index}")


def list_links(*, master: int | None = None, kind: str | None = "veth") -> Request:
    """Request a dump of the links of one kind, or of all links if ``kind`` is None.

    With ``master``, the dump contains only the ports of that bridge.
    """
    info = None if kind is None else attribute(uapi.IFLA_INFO_KIND, kind)
    body = _link(
        {
            uapi.IFLA_EXT_MASK: uapi.RTEXT_FILTER_SKIP_STATS,
            uapi.IFLA_LINKINFO: info,
            uapi.IFLA_MASTER: master,
        }
    )
    return Request(uapi.RTM_GETLINK, body, "links", uapi.NLM_F_DUMP)


def _bridge(option: BridgeOption, *values: int) -> bytes:
    data = attribute(option, struct.pack(_WIDE.get(option, "B"), *values))
    return _pack({uapi.IFLA_INFO_KIND: "bridge", uapi.IFLA_INFO_DATA: data})


def _port(options: Mapping[PortOption, int | None]) -> bytes:
    data = _pack({key: b"" if each is None else bytes([each]) for key, each in options.items()})
    return _pack({uapi.IFLA_INFO_SLAVE_KIND: "bridge", uapi.IFLA_INFO_SLAVE_DATA: data})


def make_bridge(name: str) -> Request:
    """Request a new bridge without multicast snooping. The bridge is created in the state down."""
    info = _bridge(BridgeOption.MCAST_SNOOPING, 0)
    return Request(
        uapi.RTM_NEWLINK, _link({uapi.IFLA_IFNAME: name, uapi.IFLA_LINKINFO: info}), name, rt.MAKE
    )


def set_bridge(index: int, name: str, option: BridgeOption, *values: int) -> Request:
    """Request a new value for an option of a bridge."""
    return Request(
        uapi.RTM_NEWLINK, _link({uapi.IFLA_LINKINFO: _bridge(option, *values)}, index), name
    )


def set_port(index: int, name: str, options: Mapping[PortOption, int | None]) -> Request:
    """Request new values for options of a bridge port. The value for FLUSH is None."""
    return Request(uapi.RTM_NEWLINK, _link({uapi.IFLA_LINKINFO: _port(options)}, index), name)


def ignore_link_local(bridge: int) -> Request:
    """Request that a bridge learns no MAC address from frames to 01:80:c2:00:00:0X."""
    value = mask = 1 << uapi.BR_BOOLOPT_NO_LL_LEARN
    return set_bridge(bridge, f"device {bridge}", BridgeOption.MULTI_BOOLOPT, value, mask)


class Pair(msgspec.Struct, frozen=True):
    """A veth pair to create: one end on ``bridge``, the other in the namespace ``netns_fd``.

    Without ``netns_fd`` both ends stay in this namespace.
    """

    host_ifname: str
    ifname: str
    bridge: int
    netns_fd: int | None
    mtu: int
    mac: str | None = None


def make_pair(pair: Pair) -> Request:
    """Request a veth pair for a container, both ends down.

    The container's end is created directly in its namespace, under its final name.
    """
    mac = None if pair.mac is None else _octets(pair.mac)
    body = _veth(
        {
            uapi.IFLA_IFNAME: pair.host_ifname,
            uapi.IFLA_MTU: pair.mtu,
            uapi.IFLA_MASTER: pair.bridge,
        },
        {
            uapi.IFLA_IFNAME: pair.ifname,
            uapi.IFLA_MTU: pair.mtu,
            uapi.IFLA_NET_NS_FD: pair.netns_fd,
            uapi.IFLA_ADDRESS: mac,
        },
    )
    return Request(uapi.RTM_NEWLINK, body, pair.host_ifname, rt.MAKE)


def make_veth_pair(name: str, other: str, *, mtu: int | None = None) -> Request:
    """Request a veth pair with both ends in this namespace, both down."""
    body = _veth(
        {uapi.IFLA_IFNAME: name, uapi.IFLA_MTU: mtu}, {uapi.IFLA_IFNAME: other, uapi.IFLA_MTU: mtu}
    )
    return Request(uapi.RTM_NEWLINK, body, name, rt.MAKE)


def make_vxlan(name: str, udp_port: int) -> Request:
    """Request a new VXLAN device that accepts all VNIs and does not learn. It is created down."""
    options: _Values = {
        uapi.IFLA_VXLAN_COLLECT_METADATA: b"\1",
        uapi.IFLA_VXLAN_LEARNING: b"\0",
        uapi.IFLA_VXLAN_PORT: udp_port.to_bytes(2, "big"),
        uapi.IFLA_VXLAN_UDP_CSUM: b"\0",
        uapi.IFLA_VXLAN_UDP_ZERO_CSUM6_RX: b"\1",
    }
    info = _pack({uapi.IFLA_INFO_KIND: "vxlan", uapi.IFLA_INFO_DATA: _pack(options)})
    return Request(
        uapi.RTM_NEWLINK, _link({uapi.IFLA_IFNAME: name, uapi.IFLA_LINKINFO: info}), name, rt.MAKE
    )


def finish_host_end(index: int, name: str, alias: str, *, hairpin: bool) -> Request:
    """Request that a container's port on the bridge gets its alias and hairpin mode, and is up."""
    info = _port({PortOption.MODE: hairpin})
    body = _link({uapi.IFLA_IFALIAS: alias, uapi.IFLA_LINKINFO: info}, index, up=True)
    return Request(uapi.RTM_NEWLINK, body, name)


def join(index: int, name: str, bridge: int) -> Request:
    """Request that a link becomes a port of a bridge, or leaves its bridge if ``bridge`` is 0."""
    return Request(uapi.RTM_NEWLINK, _link({uapi.IFLA_MASTER: bridge}, index), name)


def set_up(index: int, name: str) -> Request:
    """Request the state "up" for a link."""
    return Request(uapi.RTM_NEWLINK, _link({}, index, up=True), name)


def set_down(index: int, name: str) -> Request:
    """Request the state "down" for a link. The kernel then deletes the link's routes."""
    return Request(uapi.RTM_NEWLINK, _link({}, index, up=False), name)


def set_mtu(index: int, name: str, mtu: int) -> Request:
    """Request a new MTU for a link."""
    return Request(uapi.RTM_NEWLINK, _link({uapi.IFLA_MTU: mtu}, index), name)


def set_mac(index: int, name: str, mac: str) -> Request:
    """Request a new MAC address for a link."""
    return Request(uapi.RTM_NEWLINK, _link({uapi.IFLA_ADDRESS: _octets(mac)}, index), name)


def set_alias(index: int, name: str, alias: str) -> Request:
    """Request a new alias for a link."""
    return Request(uapi.RTM_NEWLINK, _link({uapi.IFLA_IFALIAS: alias}, index), name)


def set_altname(index: int, altname: str, *, add: bool) -> Request:
    """Request the addition or the deletion of a link's alternative name (since Linux 5.5)."""
    body = _link(
        {uapi.IFLA_PROP_LIST | uapi.NLA_F_NESTED: attribute(uapi.IFLA_ALT_IFNAME, altname)}, index
    )
    return Request(uapi.RTM_NEWLINKPROP if add else uapi.RTM_DELLINKPROP, body, altname)


def rename(index: int, name: str) -> list[Request]:
    """Request a new name for a link. The link is set down meanwhile, as older kernels require."""
    named = Request(uapi.RTM_NEWLINK, _link({uapi.IFLA_IFNAME: name}, index), name)
    return [set_down(index, name), named, set_up(index, name)]


def move(index: int, name: str, netns_fd: int) -> Request:
    """Request that a link moves to another namespace and gets ``name`` there.

    The kernel replaces ``%d`` in the name with a free number.
    """
    return Request(
        uapi.RTM_NEWLINK,
        _link({uapi.IFLA_NET_NS_FD: netns_fd, uapi.IFLA_IFNAME: name}, index),
        name,
    )


def delete_link(index: int, name: str) -> Request:
    """Request the deletion of a link; deleting one end of a veth pair deletes both."""
    return Request(uapi.RTM_DELLINK, _link({}, index), name)


def _address(index: int, address: Interface, flags: int = 0) -> bytes:
    head = _ADDRESS.pack(_FAMILIES[address.version], address.network.prefixlen, flags, index)
    return head + _pack({uapi.IFA_LOCAL: address.packed, uapi.IFA_ADDRESS: address.packed})


def add_address(
    index: int, address: Interface, label: str | None = None, *, has_route: bool = True
) -> Request:
    """Request an additional address for a link and, with ``has_route``, the route to its subnet.

    An IPv6 address skips duplicate address detection and is valid at once. This is safe because no
    two peers allocate the same address.
    """
    flags = uapi.IFA_F_NODAD if address.version == 6 else 0
    body = _address(index, address, flags)
    if not has_route:
        body += attribute(uapi.IFA_FLAGS, flags | uapi.IFA_F_NOPREFIXROUTE)
    if address.version == 4 and address.network.prefixlen < 31:
        body += attribute(uapi.IFA_BROADCAST, address.network.broadcast_address.packed)
    return Request(uapi.RTM_NEWADDR, body + _pack({uapi.IFA_LABEL: label}), str(address), rt.MAKE)


def replace_address(index: int, address: Interface, protocol: int = 0) -> Request:
    """Request that a link has an IPv4 address with this IFA_PROTO, even if it has the address."""
    body = _address(index, address)
    body += _pack({uapi.IFA_PROTO: bytes([protocol]) if protocol else None})
    return Request(uapi.RTM_NEWADDR, body, str(address), rt.REPLACE)


def delete_address(index: int, address: Interface) -> Request:
    """Request the removal of an address from a link."""
    return Request(uapi.RTM_DELADDR, _address(index, address), str(address))


def list_addresses(index: int, *, netnsid: int | None = None) -> Request:
    """Request a dump of a link's addresses. ``netnsid`` selects another network namespace."""
    body = _ADDRESS.pack(socket.AF_UNSPEC, 0, 0, index) + _pack({uapi.IFA_TARGET_NETNSID: netnsid})
    return Request(uapi.RTM_GETADDR, body, f"addresses of device {index}", uapi.NLM_F_DUMP)


def add_route(index: int, route: Route, *, on_link: bool = False) -> Request:
    """Request a new route in the main table.

    ``on_link`` means that the destination is on the link itself, not behind a gateway. The route's
    protocol is RTPROT_BOOT, which ``ip route add`` and Weave Net also use.
    """
    to, gateway = route.destination, route.gateway
    scope = uapi.RT_SCOPE_LINK if on_link or gateway is None else uapi.RT_SCOPE_UNIVERSE
    head = _ROUTE.pack(
        _FAMILIES[to.version],
        to.prefixlen,
        uapi.RT_TABLE_MAIN,
        uapi.RTPROT_BOOT,
        scope,
        uapi.RTN_UNICAST,
    )
    values: _Values = {
        uapi.RTA_OIF: index,
        uapi.RTA_DST: to.network_address.packed if to.prefixlen else None,
        uapi.RTA_GATEWAY: None if gateway is None else gateway.packed,
    }
    # Each link needs its own route to a gateway, even if another link of the container already has
    # such a route.
    flags = rt.APPEND if on_link else rt.MAKE
    return Request(uapi.RTM_NEWROUTE, head + _pack(values), f"route {to}", flags)


def add_ipv6_multicast_route(index: int) -> Request:
    """Request a route that sends IPv6 multicast through this link rather than another link.

    The kernel gives every link a multicast route with the metric 256 in the table "local". This
    route has the metric 255, so it takes precedence.
    """
    to = MULTICAST6
    head = _ROUTE.pack(
        socket.AF_INET6,
        to.prefixlen,
        uapi.RT_TABLE_LOCAL,
        uapi.RTPROT_BOOT,
        uapi.RT_SCOPE_UNIVERSE,
        uapi.RTN_MULTICAST,
    )
    values: _Values = {
        uapi.RTA_OIF: index,
        uapi.RTA_DST: to.network_address.packed,
        uapi.RTA_PRIORITY: 255,
    }
    return Request(uapi.RTM_NEWROUTE, head + _pack(values), f"route {to}", rt.MAKE)


def add_routes(index: int, routes: Iterable[Route], networks: Collection[Network]) -> list[Request]:
    """Request new routes through a link that has addresses in ``networks``.

    If a gateway is outside of these networks, an on-link route to that gateway is requested first.
    """
    made: list[Request] = []
    reachable: set[Address] = set()
    for route in routes:
        gateway = route.gateway
        if (
            gateway is not None
            and gateway not in reachable
            and not any(gateway in network for network in networks)
        ):
            reachable.add(gateway)
            made.append(add_route(index, Route(host_network(gateway)), on_link=True))
        made.append(add_route(index, route))
    return made


def get_nsid(netns_fd: int) -> Request:
    """Request the ID (nsid) that this namespace uses for another one; -1 means that it has none."""
    return Request(
        uapi.RTM_GETNSID, bytes(4) + attribute(uapi.NETNSA_FD, netns_fd), "the namespace's ID"
    )
