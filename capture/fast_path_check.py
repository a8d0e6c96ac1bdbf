"""A check that this host's kernel can forward frames over VXLAN.

Control runs this check before the router starts, and then announces to neighbours whether this node
speaks Weave's fast datapath. The check creates all that the router will need and removes it again.
A device that exists already stays. It blocks.
"""

from __future__ import annotations

from weftnet.base.errors import PlatformError
from weftnet.capture.vxlan import ensure_vxlan, remove_vxlan
from weftnet.linux.devices import VXLAN, index_of
from weftnet.linux.links import find_link
from weftnet.linux.rtnetlink import RouteSocket
from weftnet.linux.tc import Hook, Side
from weftnet.linux.xfrm import Ipsec
from weftnet.native.fast import FastMaps


def refusals(udp_port: int, *, sealed: bool) -> tuple[str, str]:
    """Return why the kernel has no fast path, and why it does not encrypt; "" if it does."""
    if sealed:
        return refusal(udp_port), no_ipsec()
    # a router has used the fast path here, and its neighbours are waiting
    is_restart = index_of(VXLAN.format(udp_port))
    return "" if is_restart else refusal(udp_port), "there is no password"


def refusal(udp_port: int) -> str:
    """Return the reason why the kernel cannot forward frames; "" if it can."""
    try:
        maps = FastMaps()
        with RouteSocket() as host:
            if find_link(host, VXLAN.format(udp_port)) is not None:
                ensure_vxlan(host, udp_port)
                return ""
            try:
                hook = Hook(ensure_vxlan(host, udp_port), VXLAN.format(udp_port), Side.INGRESS)
                hook.attach(host, maps.hooks[1])
            finally:
                remove_vxlan(host, udp_port)
    except PlatformError as err:
        return str(err)
    return ""


def no_ipsec() -> str:
    """Return the reason why the kernel cannot encrypt; "" if it can."""
    try:
        ipsec = Ipsec(0)  # a router's own associations are tagged with its port
        try:
            ipsec.test_support()
        finally:
            ipsec.close()
    except PlatformError as err:
        return str(err)
    return ""
