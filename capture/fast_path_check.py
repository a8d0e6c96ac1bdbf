"""A check that this host's kernel can forward frames over VXLAN, and encrypt them.

By its result control announces to neighbours whether this node speaks Weave Net's fast datapath.
The check has a device of its own, which stays down and binds no port: whether the VXLAN port is
free is the router's business. The functions block.
"""

from __future__ import annotations

from weftnet.base.errors import PlatformError
from weftnet.capture.vxlan import create_vxlan, remove_vxlan
from weftnet.linux.devices import VXLAN, VXLAN_PROBE, index_of
from weftnet.linux.rtnetlink import RouteSocket
from weftnet.linux.tc import Hook, Side
from weftnet.linux.xfrm import Ipsec
from weftnet.native.fast import FastMaps


def no_vxlan(port: int, vxlan_port: int) -> str:
    """Return why the kernel cannot forward frames for a node with these ports; "" if it can."""
    if index_of(VXLAN.format(vxlan_port)):
        return ""  # a router has used the fast path here, and its neighbours are waiting
    name = VXLAN_PROBE.format(port)
    try:
        maps = FastMaps()
        with RouteSocket() as host:
            try:
                # even down, it would conflict with another VXLAN device on the real port
                hook = Hook(create_vxlan(host, name, port).index, name, Side.INGRESS)
                hook.attach(host, maps.hooks[1])
            finally:
                remove_vxlan(host, name)
    except PlatformError as err:
        return str(err)
    return ""


def no_ipsec() -> str:
    """Return why the kernel cannot encrypt; "" if it can."""
    try:
        ipsec = Ipsec(0)  # a router's own associations are tagged with its port
        try:
            ipsec.test_support()
        finally:
            ipsec.close()
    except PlatformError as err:
        return err.reason if err.operation == "use" else str(err)
    return ""
