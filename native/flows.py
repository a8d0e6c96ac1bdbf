"""This module wraps the flow cache: BPF programs that forward established flows past the bridge.

Ref: native/include/weft_flows.h.
"""

from __future__ import annotations

import errno
import os
import struct
from typing import Any, Final

import msgspec

from weftnet.base.errors import PlatformError
from weftnet.native import ffi, lib
from weftnet.native.fast import FastMaps, load_error

FLOWS_MAX: Final = lib.WN_FLOWS_MAX
_REPORT: Final = struct.Struct(f"={lib.WN_FLOW_KEY_LEN}sI")


class FlowState(msgspec.Struct, frozen=True):
    """What the BPF programs have observed of a flow; see ``wn_flow_state``."""

    active_at: float
    is_unacknowledged: bool
    is_probing: bool
    has_reset: bool
    has_stray_reset: bool


class FlowMaps:
    """The BPF programs and maps of one router's flow cache. The constructor blocks briefly.

    A key identifies one direction of a flow, in the format that
    :mod:`weftnet.linux.packet_filter.established` uses.

    Raises:
        PlatformError: the kernel refuses a program or a map.
    """

    def __init__(self, fast: FastMaps, vxlan_port: int) -> None:
        step, code = ffi.new("int *"), ffi.new("int *")
        handle = lib.wn_flows_new(fast.c, vxlan_port, step, code)
        if handle == ffi.NULL:
            if code[0] == errno.ENOTSUP:
                raise PlatformError("load", "the flow cache", "it needs Linux 5.13", code[0])
            raise load_error(step[0], code[0])
        self.c: Any = ffi.gc(handle, lib.wn_flows_free)
        #: The descriptors of the (ingress, egress) programs for a bridge port, and for an uplink.
        self.port_programs = self._hooks(lib.WN_FLOWS_PORT_IN, lib.WN_FLOWS_PORT_OUT)
        self.uplink_programs = self._hooks(lib.WN_FLOWS_UPLINK_IN, lib.WN_FLOWS_UPLINK_OUT)
        #: This descriptor is readable while :meth:`take_reports` has something to return.
        self.reports_fd = int(lib.wn_flows_reports_fd(self.c))

    def _hooks(self, ingress: int, egress: int) -> tuple[int, int]:
        return lib.wn_flows_hook(self.c, ingress), lib.wn_flows_hook(self.c, egress)

    def run(self, *, on: bool) -> None:
        """Start or stop the programs. While they are stopped, all packets take the normal path."""
        lib.wn_flows_run(self.c, on)

    def set_port(self, index: int, bridge: int, nsid: int, mtu: int) -> None:
        """Register a bridge port to which the programs are attached.

        ``nsid`` and ``mtu`` are the namespace ID and the MTU of the veth peer in the container.
        """
        lib.wn_flows_set_port(self.c, index, bridge, nsid, mtu)

    def remove_port(self, index: int) -> None:
        """Stop caching the flows of a bridge port."""
        lib.wn_flows_remove_port(self.c, index)

    def set_uplink(self, peer: int, *, hooked: bool) -> None:
        """Set whether the programs are attached to the host's interface towards a peer.

        Only then can the flows to and from that peer be cached.
        """
        lib.wn_flows_set_uplink(self.c, peer, hooked)

    def take_reports(self, max_reports: int) -> dict[bytes, int]:
        """Return the flows that have lasted long enough to be cached.

        The result maps the key of a container's outgoing packets to the index of its bridge port.
        """
        out = bytearray(max_reports * _REPORT.size)
        count = lib.wn_flows_take_reports(self.c, ffi.from_buffer(out), max_reports)
        return dict(_REPORT.iter_unpack(out[: count * _REPORT.size]))

    def add(self, one: bytes, other: bytes) -> bool:
        """Add a flow by the keys of both directions; return whether the kernel accepted it."""
        return lib.wn_flows_add(self.c, one, other) == lib.WN_OK

    def remove(self, key: bytes) -> None:
        """Remove one direction of a flow, if it is there."""
        lib.wn_flows_remove(self.c, key)

    def make_dormant(self, key: bytes) -> None:
        """Stop caching one direction of an idle flow, but keep tracking its TCP state."""
        lib.wn_flows_make_dormant(self.c, key)

    def read(self, key: bytes) -> FlowState | None:
        """Return the state of a flow; None if SYN or FIN has ended it."""
        found = ffi.new("wn_flow_state *")
        if lib.wn_flows_read(self.c, key, found) != lib.WN_OK:
            return None
        flags = found.is_unacknowledged, found.is_probing, found.has_reset, found.has_stray_reset
        return FlowState(found.active_ns / 1e9, *map(bool, flags))

    def delivered_bytes(self, index: int) -> int:
        """Return the number of bytes that the cache has delivered to a port's container."""
        return lib.wn_flows_delivered(self.c, index)

    @property
    def packets(self) -> int:
        """The number of packets that the cache has forwarded; it lags by up to two seconds."""
        return lib.wn_flows_packets(self.c)


def link_tcx(program: int, index: int, *, egress: bool) -> int:
    """Attach a program to a device by tcx, and return the link's descriptor. This call blocks.

    The program stays attached until that descriptor is closed.

    Raises:
        PlatformError: the kernel refused.
    """
    if (link := lib.wn_tcx_link(program, index, egress)) < 0:
        code = int(ffi.errno)
        raise PlatformError("attach a program to", f"interface {index}", os.strerror(code), code)
    return link


def count_tcx(index: int, *, egress: bool) -> int | None:
    """Return the number of a device's tcx programs; None without tcx, or if the device is gone."""
    count = lib.wn_tcx_count(index, egress)
    return None if count < 0 else count
