"""Creation and repair of the bridge and of its port to the router.

Layout (docs/protocol/bridge.md#layout, #router-port): the Linux bridge ``weave`` has the peer name
as its MAC. Its port ``vethwe-bridge`` is a TAP, or one end of a veth pair; a packet socket reads
the other end, ``vethwe-pcap``. Every function is idempotent: correct settings are left alone, and
containers and addresses stay. These functions block on netlink; call them from a worker thread.
"""

from __future__ import annotations

import errno
from typing import Any, Final

import msgspec

from weftnet.base.errors import CaptureError, NetlinkError
from weftnet.capture.offloads import disable_unsupported_offloads
from weftnet.capture.renamed import mark_device
from weftnet.linux.devices import FAST_DATAPATH, PACKET_END, PORT
from weftnet.linux.iproute import find_link, kind_of, name_of, netlink
from weftnet.linux.settings import sysctl
from weftnet.linux.settings.interfaces import NEIGHBOUR_TIMING
from weftnet.linux.settings.router_advertisements import refuse_advertisements
from weftnet.linux.settings.router_port import settings_to_change

#: The largest MTU of a TAP: 65535 less its Ethernet header.
TAP_MTU_MAX: Final = 65521
MTU_MAX: Final = 65535


class BridgeLayout(msgspec.Struct, frozen=True):
    """The desired bridge and port. ``mac`` is the peer name with the multicast bit masked."""

    bridge: str
    mac: str
    mtu: int
    capture: str
    port: str = PORT

    @property
    def port_mtu(self) -> int:
        """The port's MTU: the largest possible one, whatever the bridge's MTU is.

        A bridge silently drops packets that are longer than the MTU of the port they leave by. A
        container may have a larger MTU than the bridge, set by hand or by a previous router. The
        router fragments its packets, or returns an ICMP error.
        """
        return TAP_MTU_MAX if self.capture == "tap" else MTU_MAX


def check_name_conflicts(layout: BridgeLayout) -> None:
    """Check that no third-party device has one of the layout's names; change nothing.

    Raises:
        CaptureError: another device has one of the names; the message names it and the remedy.
        NetlinkError: netlink itself failed.
    """
    with netlink("configure", layout.bridge) as ip:
        if find_link(ip, FAST_DATAPATH) is not None:
            raise CaptureError(
                "use",
                FAST_DATAPATH,
                "a Weave Net fast datapath exists on this host; stop Weave Net, then start with"
                " --adopt, which keeps its containers, or run `weave reset`, which does not",
            )
        bridge = find_link(ip, layout.bridge)
        if bridge is not None and kind_of(bridge) != "bridge":
            raise CaptureError(
                "use",
                layout.bridge,
                f"a device of that name exists and is a {kind_of(bridge) or 'plain link'}, not a"
                " bridge; choose another name with --weave-bridge",
            )
        port = find_link(ip, layout.port)
        if port is None:
            return
        wanted = "tun" if layout.capture == "tap" else "veth"
        if kind_of(port) != wanted:
            raise CaptureError(
                "use",
                layout.port,
                f"a device of that name exists and is a {kind_of(port) or 'plain link'}, not a"
                f" {wanted}; if it is Weave Net's, stop that and start with --adopt, or remove it"
                f" with `ip link delete {layout.port}`",
            )
        master = port.get_attr("IFLA_MASTER")
        if master and (bridge is None or master != bridge["index"]):
            owner = name_of(ip, master)
            raise CaptureError(
                "use", layout.port, f"it is a port of {owner}; that bridge already has a router"
            )


def ensure_bridge(layout: BridgeLayout) -> list[str]:
    """Create or repair the bridge itself; return the changes for log and counters.

    Raises:
        NetlinkError: the kernel refused.
    """
    changed: list[str] = []
    with netlink("configure", layout.bridge) as ip:
        bridge = find_link(ip, layout.bridge)
        if bridge is None:
            # set the MAC after creation, else older kernels make no local FDB entry for it
            ip.link("add", ifname=layout.bridge, kind="bridge", br_mcast_snooping=0)
            changed.append("bridge created")
            bridge = find_link(ip, layout.bridge)
            if bridge is None:
                raise NetlinkError("find", layout.bridge, "it was deleted right after its creation")
        mark_device(ip, bridge, layout.bridge)
        index = bridge["index"]
        if bridge.get_attr("IFLA_ADDRESS") != layout.mac:
            ip.link("set", index=index, address=layout.mac)
        if bridge.get_attr("IFLA_MTU") != layout.mtu:
            # an MTU set explicitly is independent of the ports' MTUs
            ip.link("set", index=index, mtu=layout.mtu)
        if _has(bridge, "MCAST_SNOOPING"):
            # with snooping and any querier, multicast would not reach the router's port
            ip.link("set", index=index, kind="bridge", br_mcast_snooping=0)
        if _has(bridge, "VLAN_FILTERING"):
            # containers may use any VLAN, and no port is configured for one
            ip.link("set", index=index, kind="bridge", br_vlan_filtering=0)
            changed.append("VLAN filtering off")
        changed += _configure_interface(ip, bridge)
        if not _is_up(bridge):
            ip.link("set", index=index, state="up")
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
    with netlink("configure", layout.port) as ip:
        port = find_link(ip, layout.port)
        bridge = find_link(ip, layout.bridge)
        if port is None or bridge is None:
            missing = layout.port if port is None else layout.bridge
            raise NetlinkError("find", missing, "no such device", errno.ENODEV)
        mark_device(ip, port, layout.port)
        index = port["index"]
        if port.get_attr("IFLA_MTU") != mtu:
            ip.link("set", index=index, mtu=mtu)
        if port.get_attr("IFLA_MASTER") != bridge["index"]:
            ip.link("set", index=index, master=bridge["index"])
            changed.append("port joined to the bridge")
        else:
            wrong = settings_to_change(port, spanning_tree=_has(bridge, "STP_STATE"))
            if wrong:
                ip.brport("set", index=index, **{each.attribute: each.value for each in wrong})
            changed += [f"{layout.port}: {each.words}" for each in wrong]
        _configure_interface(ip, port)  # not reported: a port of a bridge receives no IP packets
        if not _is_up(port):
            ip.link("set", index=index, state="up")
            if not changed:
                changed.append("port set up")
        if layout.capture == "packet":
            if disable_unsupported_offloads(layout.port):
                changed.append("offloads of the port limited")
            changed += _ensure_far_end(ip, mtu)
        # joining a port may reduce the MTU of a bridge whose MTU was never set explicitly
        bridge = find_link(ip, layout.bridge)
        if bridge is not None and bridge.get_attr("IFLA_MTU") != layout.mtu:
            ip.link("set", index=bridge["index"], mtu=layout.mtu)
    return changed


def ensure_pair(layout: BridgeLayout) -> list[str]:
    """Create the veth pair of the packet capture if it is missing.

    Raises:
        NetlinkError: the kernel refused.
    """
    with netlink("configure", layout.port) as ip:
        if find_link(ip, layout.port) is not None:
            return []
        ip.link("add", ifname=layout.port, kind="veth", peer={"ifname": PACKET_END})
        disable_unsupported_offloads(layout.port)
        return ["veth pair created"]


def remove_pair_if_new(layout: BridgeLayout, changed: list[str]) -> None:
    """Undo :func:`ensure_pair` after a failed start."""
    if "veth pair created" in changed:
        with netlink("configure", layout.port) as ip:
            port = find_link(ip, layout.port)
            if port is not None:
                ip.link("del", index=port["index"])


def _ensure_far_end(ip: Any, mtu: int) -> list[str]:
    end = find_link(ip, PACKET_END)
    if end is None:
        raise NetlinkError("find", PACKET_END, "no such device", errno.ENODEV)
    if end.get_attr("IFLA_MTU") != mtu:
        ip.link("set", index=end["index"], mtu=mtu)
    changed = _configure_interface(ip, end)
    if not _is_up(end):
        ip.link("set", index=end["index"], state="up")
        changed.append(f"{PACKET_END} set up")
    return changed


def _has(bridge: Any, option: str) -> bool:
    """Return whether a bridge option is on; ``option`` is its attribute without ``IFLA_BR_``."""
    info = bridge.get_attr("IFLA_LINKINFO")
    data = info.get_attr("IFLA_INFO_DATA") if info is not None else None
    return data is not None and bool(data.get_attr(f"IFLA_BR_{option}"))


def _is_up(link: Any) -> bool:
    return bool(link["flags"] & 1)


def _configure_interface(ip: Any, link: Any) -> list[str]:
    """Set neighbour timing and refuse router advertisements.

    Returns the settings that had allowed advertisements.
    """
    for family in ("ipv4", "ipv6"):
        for key, value in NEIGHBOUR_TIMING:
            sysctl.ensure(sysctl.NET / family / "neigh" / link.get_attr("IFLA_IFNAME") / key, value)
    return refuse_advertisements(ip, link)
