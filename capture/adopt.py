"""Take-over of a host from a Weave Net router that has stopped.

The bridge with its addresses and the containers' veth pairs stay in use. The link between the
bridge and the Weave Net router is removed, and the caller makes a new one. That link is the veth
pair behind ``vethwe-bridge``, whose other end a packet socket read or an Open vSwitch datapath had
as a port, and the datapath itself. While a router still reads its end, nothing is removed. With
``--no-bridged-fastdp`` Weave Net has a datapath in the bridge's place, which a bridge replaces.
These functions block on netlink; call them from a worker thread.

Source of truth: docs/protocol/packet-filter.md#layout.
"""

from __future__ import annotations

from typing import Any

from weftnet.base.errors import CaptureError
from weftnet.capture.bridge import BridgeLayout
from weftnet.linux import openvswitch
from weftnet.linux.devices import FAST_DATAPATH, PACKET_END, index_of
from weftnet.linux.iproute import find_link, kind_of, netlink, remove_link
from weftnet.linux.listeners import is_read


def adopt(layout: BridgeLayout) -> list[str]:
    """Remove the link to a previous Weave Net router, if there is one; describe what was done.

    Raises:
        CaptureError: the previous router still runs.
        NetlinkError: the kernel refused.
    """
    done: list[str] = []
    with netlink("configure", layout.port) as ip:
        port = find_link(ip, layout.port)
        if port is not None and _is_theirs(ip, port, layout):
            _refuse_if_read(layout)
            ip.link("del", index=port["index"])
            done.append(f"{layout.port} of the previous router removed")
        if (datapath := find_link(ip, FAST_DATAPATH)) is not None:
            remove_link(ip, datapath)
            done.append(f"{FAST_DATAPATH} removed")
        bridge = find_link(ip, layout.bridge)
        if bridge is not None and kind_of(bridge) == openvswitch.KIND:
            _replace_by_bridge(ip, bridge, layout.bridge)
            done.append(f"datapath {layout.bridge} replaced by a bridge")
    return done


def _is_theirs(ip: Any, port: Any, layout: BridgeLayout) -> bool:
    """Return whether the port belongs to Weave Net.

    Such a port is a veth on the network's bridge or on none, and not this node's packet capture.
    """
    if kind_of(port) != "veth":
        return False
    if layout.capture == "packet" and find_link(ip, PACKET_END) is not None:
        return False
    bridge = find_link(ip, layout.bridge)
    master = port.get_attr("IFLA_MASTER")
    return not master or (bridge is not None and master == bridge["index"])


def _refuse_if_read(layout: BridgeLayout) -> None:
    if is_read(index_of(PACKET_END)):
        raise CaptureError(
            "take over",
            layout.port,
            f"a router still reads {PACKET_END}; stop Weave Net first",
        )


def _replace_by_bridge(ip: Any, datapath: Any, name: str) -> None:
    """Give a datapath's name, MAC address, IP addresses and containers to a new bridge."""
    addresses = list(ip.get_addr(index=datapath["index"]))
    ports = [
        link["index"]
        for link in ip.get_links()
        if link.get_attr("IFLA_MASTER") == datapath["index"] and kind_of(link) == "veth"
    ]
    remove_link(ip, datapath)
    ip.link("add", ifname=name, kind="bridge", address=datapath.get_attr("IFLA_ADDRESS"))
    index = index_of(name)
    for port in ports:
        ip.link("set", index=port, master=index)
    for each in addresses:
        if not each["scope"]:  # the kernel makes link-local ones itself
            address = each.get_attr("IFA_ADDRESS")
            ip.addr("add", index=index, address=address, prefixlen=each["prefixlen"])
    ip.link("set", index=index, state="up")
