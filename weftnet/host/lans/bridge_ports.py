"""Tracks the ports of the overlay's bridge that the node did not create for its containers.

These are the veth pairs of ``weft attach-bridge``, and all ports that users or other programs have
added: a network device, a VLAN, a veth pair created by hand, or a container or virtual machine of
other software. The ports of the node's own containers are left out, so thousands of them cost
nothing here. The functions block on netlink, so call them from a worker thread.
"""

from __future__ import annotations

import os
import socket
import struct
from collections.abc import Iterable
from enum import Enum
from pathlib import Path
from typing import Final

import msgspec
from msgspec.structs import replace

from weftnet.host.joined_bridges import FORWARDING, LISTENING, OUR_END, without_forward_delay
from weftnet.linux import link_requests as req
from weftnet.linux import rtnetlink as rt
from weftnet.linux import uapi
from weftnet.linux.devices import PORT, index_of
from weftnet.linux.link_events import LinkChange, read_change
from weftnet.linux.link_requests import BridgeOption, PortOption
from weftnet.linux.links import Link, find_link, find_link_of, read_device
from weftnet.linux.netlink import HEADER, attribute, each_attribute, read_attributes
from weftnet.linux.rtnetlink import RouteSocket

#: File with a line for each device of the calling thread's network namespace.
_DEVICES: Final = Path("/proc/thread-self/net/dev")
_OURS: Final = "vethwe"
_PAIRED: Final = "veth"
_TUN: Final = "tun"
#: ifinfomsg: family, index.
_LINK: Final = struct.Struct("=B3xi8x")
#: Flag of the VLAN to which untagged frames belong.
_UNTAGGED: Final = uapi.BRIDGE_VLAN_INFO_PVID


class Role(Enum):
    """The purpose of a port.

    JOIN is the veth pair of ``weft attach-bridge``, which leads to another bridge of this host. A
    GUEST port leads to a container or virtual machine, an UPLINK to anything else.
    """

    JOIN = "join"
    GUEST = "guest"
    UPLINK = "uplink"


class BridgePort(msgspec.Struct, frozen=True):
    """A port of the bridge.

    The last four fields apply only to the veth pair to a joined bridge. ``far`` is the index of the
    pair's far end. ``other`` is the bridge that the far end is a port of, or "". ``through``
    is true once the far end forwards, which spanning tree may delay. ``vlans`` are the VLANs
    that the other bridge allows on the far end, with 0 for untagged frames, or None if it
    does not filter VLANs.
    """

    index: int
    name: str
    role: Role
    forwards: bool
    far: int = 0
    other: str = ""
    through: bool = True
    vlans: frozenset[int] | None = None


class BridgePorts:
    """The bridge's ports, updated when links change.

    Only one thread at a time may call :meth:`refresh`. Other threads can read meanwhile; they see
    the complete state before that call.
    """

    def __init__(self, bridge: str) -> None:
        self._bridge = bridge
        #: Index of the bridge, 0 if there is none, and its MAC.
        self.index = 0
        self.mac = ""
        #: Index of the port to the router, 0 if there is none.
        self.router = 0
        #: Ports by index.
        self.ports: dict[int, BridgePort] = {}
        #: Names of the links that are stacked on the bridge, by index. Such a link, for example a
        #: VLAN, uses the bridge as its lower device.
        self.stacked: dict[int, str] = {}

    def snapshot(self) -> object:
        """Return a value that changes whenever the set of ports or of stacked links changes."""
        ports = {(each.name, each.role, each.other) for each in self.ports.values()}
        return ports, set(self.stacked.items())

    def concerned(self, changes: Iterable[LinkChange]) -> set[int] | None:
        """Return the indexes of links that :meth:`refresh` must read again; None stands for all."""
        found: set[int] = set()
        near_ends = {port.far: port.index for port in self.ports.values() if port.far}
        for each in changes:
            if each.name in (self._bridge, PORT) and each.index not in (self.index, self.router):
                return None
            if each.index == self.index and each.gone:
                return None
            known = each.index in self.ports or each.index in self.stacked
            joins = each.master == self.index and not _is_own(each.name)
            is_stacked = each.lower in (self.index, *self.stacked) and not _is_own(each.name)
            if self.index and (known or joins or is_stacked):
                found.add(each.index)
            if each.index in near_ends:
                found.add(near_ends[each.index])
        return found

    def refresh(self, indexes: set[int] | None) -> None:
        """Read these links again; None stands for all links.

        Raises:
            NetlinkError: netlink failed.
        """
        with RouteSocket() as host:
            if indexes is None:
                self._read_all(host)
                return
            found = _Scan(self.index, dict(self.ports), dict(self.stacked))
            for index in indexes:
                found.take(host, index, find_link_of(host, index))
            self.ports, self.stacked = found.ports, found.stacked

    def set_forwarding(self, port: BridgePort, forwards: bool) -> None:
        """Set a port's state to FORWARDING, or to LISTENING if ``forwards`` is false.

        In the second case, also delete the MAC addresses that the bridge has learned on the port.

        Raises:
            NetlinkError: the kernel refused, as it does while spanning tree runs.
        """
        state = FORWARDING if forwards else LISTENING
        requests = [req.set_port(port.index, port.name, {PortOption.STATE: state})]
        if not forwards:
            requests.insert(0, without_forward_delay(self.index, self._bridge))
            requests.append(req.set_port(port.index, port.name, {PortOption.FLUSH: None}))
        with RouteSocket() as host:
            for response in host.batch(requests):
                response.check()
        self.ports[port.index] = replace(port, forwards=forwards)

    def _read_all(self, host: RouteSocket) -> None:
        bridge, router = find_link(host, self._bridge), find_link(host, PORT)
        if bridge is None or bridge.kind != "bridge":
            self.index, self.mac = 0, ""
        else:
            self.index, self.mac = bridge.index, bridge.mac
        on_it = router is not None and router.bridge == self.index
        self.router = router.index if router is not None and on_it else 0
        found = _Scan(self.index, {}, {})
        if self.index:
            found.read_all(host)
        self.ports, self.stacked = found.ports, found.stacked


class _Scan(msgspec.Struct, frozen=True):
    """The result of one scan: the ports of ``bridge`` and the links stacked on it, by index."""

    bridge: int
    ports: dict[int, BridgePort]
    stacked: dict[int, str]

    def read_all(self, host: RouteSocket) -> None:
        """Read every link that may be a port of the bridge, or stacked on it."""
        for each in _ports_of(host, self.bridge):
            if not _is_own(each.name):
                self.take(host, each.index, find_link_of(host, each.index))
        for line in _DEVICES.read_bytes().splitlines()[2:]:
            name = os.fsdecode(line.partition(b":")[0].strip())  # need not be UTF-8
            if not name.startswith(_PAIRED) and (index := index_of(name)):
                self.take(host, index, find_link_of(host, index))

    def take(self, host: RouteSocket, index: int, link: Link | None) -> None:
        """Replace the entry of a link; None means that the link is gone."""
        self.ports.pop(index, None)
        self.stacked.pop(index, None)
        if link is None or _is_own(link.name):
            return
        if link.bridge == self.bridge:
            self.ports[index] = _port(host, link)
        elif link.peer_nsid is None and link.peer_index in (self.bridge, *self.stacked):
            self.stacked[index] = link.name


def _is_own(name: str) -> bool:
    """Return whether the node created the link for a container or the router."""
    return name.startswith(_OURS) and not name.startswith(OUR_END)


def _port(host: RouteSocket, link: Link) -> BridgePort:
    if link.name.startswith(OUR_END):
        far = find_link_of(host, link.peer_index) if link.peer_index else None
        other = find_link_of(host, far.bridge) if far is not None and far.bridge else None
        name = "" if other is None else other.name
        through = far is not None and far.forwards
        vlans = None if far is None or other is None else _vlans(host, far.index, other.index)
        return BridgePort(
            link.index, link.name, Role.JOIN, link.forwards, link.peer_index, name, through, vlans
        )
    # Container runtimes call the host end "veth..." and put the other end in another namespace.
    is_guest = link.peer_nsid is not None and link.name.startswith(_PAIRED)
    role = Role.GUEST if is_guest or link.kind == _TUN else Role.UPLINK
    return BridgePort(link.index, link.name, role, link.forwards)


def _vlans(host: RouteSocket, port: int, bridge: int) -> frozenset[int] | None:
    """Read the VLANs of a port; None if its bridge does not filter them."""
    (device,) = host.listed(req.get_link_of(bridge), read_device)
    if not device.bridge_options.get(BridgeOption.VLAN_FILTERING):
        return None
    body = _LINK.pack(socket.AF_BRIDGE, 0) + attribute(uapi.IFLA_EXT_MASK, uapi.RTEXT_FILTER_BRVLAN)
    members = b"".join(
        read_attributes(each[HEADER.size + _LINK.size :]).get(uapi.IFLA_AF_SPEC, b"")
        for each in host.one(
            rt.Request(uapi.RTM_GETLINK, body, "VLANs of ports", uapi.NLM_F_DUMP)
        ).found
        if _LINK.unpack_from(each, HEADER.size)[1] == port
    )
    vlans = (
        struct.unpack("=HH", value)
        for key, value in each_attribute(members)
        if key == uapi.IFLA_BRIDGE_VLAN_INFO
    )
    return frozenset(0 if flags & _UNTAGGED else vid for flags, vid in vlans)


def _ports_of(host: RouteSocket, bridge: int) -> list[LinkChange]:
    return host.listed(req.list_links(master=bridge, kind=None), read_change)
