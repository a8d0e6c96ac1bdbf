"""This module creates and repairs the Linux bridge, and the port that connects it to the router.

The bridge ``weave`` has the peer name as its MAC address. The router's port, ``vethwe-bridge``, is
normally a TAP. With ``--capture packet`` the port is one end of a veth pair, and the router reads
the other end, ``vethwe-pcap``, with a packet socket.

Every function is idempotent: it leaves correct settings alone, and keeps containers and addresses.
The functions block on netlink, so call them from a worker thread.

Ref: docs/protocol/packet-filter.md#layout, #router-port.
"""

from __future__ import annotations

import errno
from typing import Final

import msgspec

from weftnet.base.errors import CaptureError, NetlinkError
from weftnet.capture.offloads import disable_unsupported_offloads
from weftnet.capture.renamed import mark_device
from weftnet.linux import link_requests as req
from weftnet.linux.devices import FAST_DATAPATH, PACKET_END, PORT
from weftnet.linux.link_requests import BridgeOption
from weftnet.linux.links import Link, find_device, find_link_of
from weftnet.linux.rtnetlink import RouteSocket
from weftnet.linux.settings import sysctl
from weftnet.linux.settings.interfaces import NEIGHBOUR_TIMING
from weftnet.linux.settings.router_advertisements import refuse_advertisements
from weftnet.linux.settings.router_port import settings_to_change

#: The largest MTU of a TAP: 65535 minus the Ethernet header.
TAP_MTU_MAX: Final = 65521
MTU_MAX: Final = 65535


class BridgeLayout(msgspec.Struct, frozen=True):
    """The desired bridge and port. ``mac`` is the peer name with the multicast bit cleared."""

    bridge: str
    mac: str
    mtu: int
    capture: str
    port: str = PORT

    @property
    def port_mtu(self) -> int:
        """The port's MTU, which is the largest possible value regardless of the bridge's MTU.

        A bridge silently drops a packet that exceeds the MTU of its egress port. A container may
        have a larger MTU than the bridge, set by hand or by a previous router. Its long packets
        must reach the router, which can fragment them or return an ICMP error.
        """
        return TAP_MTU_MAX if self.capture == "tap" else MTU_MAX


def check_name_conflicts(layout: BridgeLayout) -> None:
    """Check that no other program's device has one of the layout's names; change nothing.

    Raises:
        CaptureError: another device has one of the names; the message names it and the remedy.
        NetlinkError: netlink itself failed.
    """
    with RouteSocket() as host:
        port = find_device(host, layout.port)
        # If the port is already our TAP, a device that is named like Weave Net's Open vSwitch
        # datapath is harmless: it gets no frames from the containers.
        has_our_tap = port is not None and port.kind == "tun"
        if not has_our_tap and find_device(host, FAST_DATAPATH) is not None:
            raise CaptureError(
                "use",
                FAST_DATAPATH,
                "a Weave Net fast datapath exists on this host; stop Weave Net, then start with"
                " --adopt, which keeps its containers, or run `weave reset`, which does not",
            )
        bridge = find_device(host, layout.bridge)
        if bridge is not None and bridge.kind != "bridge":
            raise CaptureError(
                "use",
                layout.bridge,
                f"a device of that name exists and is a {bridge.kind or 'plain link'}, not a"
                " bridge; choose another name with --weave-bridge",
            )
        if port is None:
            return
        wanted = "tun" if layout.capture == "tap" else "veth"
        if port.kind != wanted:
            raise CaptureError(
                "use",
                layout.port,
                f"a device of that name exists and is a {port.kind or 'plain link'}, not a"
                f" {wanted}; if it is Weave Net's, stop that and start with --adopt, or remove it"
                f" with `ip link delete {layout.port}`",
            )
        master = find_link_of(host, port.bridge) if port.bridge else None
        if master is not None and (owner := master.name) != layout.bridge:
            raise CaptureError(
                "use", layout.port, f"it is a port of {owner}; that bridge already has a router"
            )


def ensure_bridge(layout: BridgeLayout) -> list[str]:
    """Create or repair the bridge itself; return the changes, for the log and the counters.

    Raises:
        NetlinkError: the kernel refused.
    """
    changed: list[str] = []
    with RouteSocket() as host:
        bridge = find_device(host, layout.bridge)
        if bridge is None:
            # The MAC address is set later. If it is set at creation, older kernels add no local
            # FDB entry for it.
            host.one(req.make_bridge(layout.bridge))
            changed.append("bridge created")
            bridge = find_device(host, layout.bridge)
            if bridge is None:
                raise NetlinkError("find", layout.bridge, "it was deleted right after its creation")
        mark_device(host, bridge, layout.bridge)
        if bridge.mac != layout.mac:
            host.one(req.set_mac(bridge.index, bridge.name, layout.mac))
        if bridge.mtu != layout.mtu:
            # Once the MTU is set explicitly, the kernel no longer derives it from the ports' MTUs.
            host.one(req.set_mtu(bridge.index, bridge.name, layout.mtu))
        if bridge.bridge_options.get(BridgeOption.MCAST_SNOOPING):
            # With IGMP snooping on and a querier present, multicast would miss the router's port.
            host.one(req.set_bridge(bridge.index, bridge.name, BridgeOption.MCAST_SNOOPING, 0))
        if bridge.bridge_options.get(BridgeOption.VLAN_FILTERING):
            # VLAN filtering would drop the containers' tagged frames: the ports have no VLANs set.
            host.one(req.set_bridge(bridge.index, bridge.name, BridgeOption.VLAN_FILTERING, 0))
            changed.append("VLAN filtering off")
        changed += _configure_interface(bridge)
        if not bridge.up:
            host.one(req.set_up(bridge.index, bridge.name))
            if not changed:
                changed.append("bridge set up")
    return changed


def ensure_port(layout: BridgeLayout) -> list[str]:
    """Attach the existing port to the bridge and bring it up; return the changes.

    Raises:
        NetlinkError: the port or the bridge is missing, or the kernel refused.
    """
    changed: list[str] = []
    mtu = layout.port_mtu
    with RouteSocket() as host:
        port = find_device(host, layout.port)
        bridge = find_device(host, layout.bridge)
        if port is None or bridge is None:
            missing = layout.port if port is None else layout.bridge
            raise NetlinkError("find", missing, "no such device", errno.ENODEV)
        mark_device(host, port, layout.port)
        if port.mtu != mtu:
            host.one(req.set_mtu(port.index, port.name, mtu))
        if port.bridge != bridge.index:
            host.one(req.join(port.index, port.name, bridge.index))
            changed.append("port joined to the bridge")
        else:
            has_stp = bool(bridge.bridge_options.get(BridgeOption.STP_STATE))
            if wrong := settings_to_change(port, spanning_tree=has_stp):
                options = {setting.attribute: setting.value for setting in wrong}
                host.one(req.set_port(port.index, port.name, options))
            changed += [f"{layout.port}: {setting.words}" for setting in wrong]
        # Do not report these changed sysctls as repairs: a bridge port receives no IP packets.
        _configure_interface(port)
        if not port.up:
            host.one(req.set_up(port.index, port.name))
            if not changed:
                changed.append("port set up")
        if layout.capture == "packet":
            if disable_unsupported_offloads(layout.port):
                changed.append("offloads of the port limited")
            changed += _ensure_packet_end(host, mtu)
        # Adding a port may reduce the MTU of a bridge whose MTU was never set explicitly.
        bridge = find_device(host, layout.bridge)
        if bridge is not None and bridge.mtu != layout.mtu:
            host.one(req.set_mtu(bridge.index, bridge.name, layout.mtu))
    return changed


def ensure_pair(layout: BridgeLayout) -> list[str]:
    """Create the veth pair for ``--capture packet`` if it is missing; return the changes.

    Raises:
        NetlinkError: the kernel refused.
    """
    with RouteSocket() as host:
        if find_device(host, layout.port) is not None:
            return []
        host.one(req.make_veth_pair(layout.port, PACKET_END))
        disable_unsupported_offloads(layout.port)
        return ["veth pair created"]


def remove_pair_if_new(layout: BridgeLayout, changed: list[str]) -> None:
    """Undo :func:`ensure_pair` after a failed start."""
    if "veth pair created" in changed:
        with RouteSocket() as host:
            port = find_device(host, layout.port)
            if port is not None:
                host.one(req.delete_link(port.index, port.name))


def _ensure_packet_end(host: RouteSocket, mtu: int) -> list[str]:
    end = find_device(host, PACKET_END)
    if end is None:
        raise NetlinkError("find", PACKET_END, "no such device", errno.ENODEV)
    if end.mtu != mtu:
        host.one(req.set_mtu(end.index, end.name, mtu))
    changed = _configure_interface(end)
    if not end.up:
        host.one(req.set_up(end.index, end.name))
        changed.append(f"{PACKET_END} set up")
    return changed


def _configure_interface(link: Link) -> list[str]:
    """Set an interface's neighbour cache timers, and make it ignore router advertisements.

    Return the changes that were needed to make the interface ignore router advertisements.
    """
    for family in ("ipv4", "ipv6"):
        for key, value in NEIGHBOUR_TIMING:
            sysctl.ensure(sysctl.NET / family / "neigh" / link.name / key, value)
    return refuse_advertisements(link)
