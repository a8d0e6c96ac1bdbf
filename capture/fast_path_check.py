"""This module checks whether the host's kernel can forward frames over VXLAN, and encrypt them.

The control process uses the result to announce to its neighbours whether this node supports Weave
Net's fast datapath. The check creates a temporary VXLAN device, which stays down and therefore
binds no UDP port. The router finds out later whether the VXLAN port is free. The functions block.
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
    """Return the reason why the kernel cannot forward frames over VXLAN, or "" if it can.

    ``port`` is the node's UDP port for the sleeve (the router's own encapsulation), and
    ``vxlan_port`` is its port for VXLAN.
    """
    if index_of(VXLAN.format(vxlan_port)):
        # A router has already used the fast path on this host. Skip the check, so that the
        # neighbours do not have to wait for it.
        return ""
    name = VXLAN_PROBE.format(port)
    try:
        maps = FastMaps()
        with RouteSocket() as host:
            try:
                # Give the test device the sleeve's port number. With the real VXLAN port, it would
                # conflict with any other VXLAN device on that port, even while it is down.
                hook = Hook(create_vxlan(host, name, port).index, name, Side.INGRESS)
                hook.attach(host, maps.hooks[1])
            finally:
                remove_vxlan(host, name)
    except PlatformError as err:
        return str(err)
    return ""


def no_ipsec() -> str:
    """Return the reason why the kernel cannot encrypt with IPsec, or "" if it can."""
    try:
        # A router tags its security associations with its UDP port. This check uses port 0 as its
        # tag, and so cannot affect the associations of a router.
        ipsec = Ipsec(0)
        try:
            ipsec.test_support()
        finally:
            ipsec.close()
    except PlatformError as err:
        return err.reason if err.operation == "use" else str(err)
    return ""
