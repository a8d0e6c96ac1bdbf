"""This module takes over a host from a Weave Net router that has stopped (``--adopt``).

The bridge, its addresses and the containers' veth pairs stay in use. The caller creates its own
bridge port after this module has removed the devices that connected the bridge to Weave Net:

- ``vethwe-bridge`` is one end of a veth pair. Weave Net either read the other end with a packet
  socket, or made it a port of an Open vSwitch datapath. The pair and the datapath are removed.
- With ``--no-bridged-fastdp``, Weave Net used an Open vSwitch datapath instead of a bridge. That
  datapath is replaced by a Linux bridge.

Nothing is removed while a router still reads the veth pair. The functions block on netlink, so call
them from a worker thread.

Ref: docs/protocol/packet-filter.md#layout.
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
    """Remove the devices of a previous Weave Net router, if any; return a list of the changes.

    Raises:
        CaptureError: the previous router still runs.
        NetlinkError: the kernel refused.
    """
    done: list[str] = []
    with netlink("configure", layout.port) as ip:
        port = find_link(ip, layout.port)
        if port is not None and _belongs_to_weave(ip, port, layout):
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


def _belongs_to_weave(ip: Any, port: Any, layout: BridgeLayout) -> bool:
    """Return whether the port belongs to Weave Net.

    Weave Net's port is a veth that is attached to our bridge or to no bridge. The veth pair that
    this node creates for ``--capture packet`` does not count.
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
    """Replace an Open vSwitch datapath by a bridge with the same name, addresses and veth ports."""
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
    for entry in addresses:
        if not entry["scope"]:  # Global addresses only; the kernel adds link-local ones itself.
            address = entry.get_attr("IFA_ADDRESS")
            ip.addr("add", index=index, address=address, prefixlen=entry["prefixlen"])
    ip.link("set", index=index, state="up")
