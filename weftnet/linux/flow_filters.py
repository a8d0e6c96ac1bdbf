"""This module identifies and removes the tc filters of the flow cache.

The flow cache forwards established flows with BPF programs (docs/design/flow-cache.md). Its filters
stay attached if the router is killed, but then have no effect. All calls block, and raise
NetlinkError if the kernel refuses.
"""

from __future__ import annotations

from collections.abc import Callable, Container
from typing import Final

from weftnet.linux import tc
from weftnet.linux.rtnetlink import RouteSocket

#: A filter's handle is this bit plus the router's VXLAN port. The bit distinguishes these filters
#: from those in ``guards.py``, whose handle is the port alone.
_HANDLE: Final = 1 << 16
_UDP_PORT: Final = _HANDLE - 1


def filters_of(index: int, name: str, udp_port: int) -> list[tc.Hook]:
    """Return the ingress and egress filter on a device for the router with this VXLAN port."""
    return [tc.Hook(index, name, side, _HANDLE | udp_port) for side in tc.Side]


def remove_filters(is_left: Callable[[int, int], bool], keep_qdisc_of: Container[int] = ()) -> None:
    """Remove each flow cache filter for which ``is_left(device index, VXLAN port)`` is true."""
    with RouteSocket() as netlink:
        for index, kind in tc.qdiscs(netlink).items():
            for side in tc.Side if kind == tc.CLSACT else ():
                name = f"interface {index}"
                for each in tc.Hook(index, name, side).filters(netlink):
                    udp_port = each.handle & _UDP_PORT
                    if each.handle == _HANDLE | udp_port and is_left(index, udp_port):
                        hook = tc.Hook(index, name, side, each.handle)
                        hook.detach(netlink, keep_qdisc=index in keep_qdisc_of)
