"""This module manages the tc filters that keep VXLAN from leaving the host unencrypted.

A *guard* is an egress filter on an underlay interface. It drops unencrypted VXLAN datagrams to
neighbours that use ESP. Its BPF program is "guard" in native/bpf/fast.bpf.c.

Guards are attached only while they are needed, because they get in the way of traffic shaping
tools. A guard requires a clsact qdisc, and an interface with that qdisc cannot get the ingress
qdisc that such tools add.
"""

from __future__ import annotations

import errno
import socket
import struct
from typing import Final

from weftnet.base.errors import NetlinkError
from weftnet.linux import tc, uapi
from weftnet.linux.netlink import HEADER
from weftnet.linux.rtnetlink import Request, RouteSocket

#: ifaddrmsg: family and interface.
_ADDRESS: Final = struct.Struct("=B3xI")


class Guards:
    """The guards of the router with this VXLAN port. All methods may raise NetlinkError."""

    def __init__(self, udp_port: int) -> None:
        self._port = udp_port
        #: Indices of the interfaces that are guarded.
        self.interfaces: frozenset[int] = frozenset()
        self._third_party_qdiscs: set[int] = set()
        self._may_exist = True  # An earlier router process may have left guards behind.

    def attach(self, program: int) -> None:
        """Attach a guard to each interface with an IPv4 address, unless it has an ingress qdisc."""
        self._may_exist = True
        request = Request(
            uapi.RTM_GETADDR, _ADDRESS.pack(socket.AF_INET, 0), "addresses", uapi.NLM_F_DUMP
        )
        with RouteSocket() as netlink:
            found = netlink.listed(request, lambda each: _ADDRESS.unpack_from(each, HEADER.size)[1])
            self.interfaces = frozenset(
                index for index in set(found) if self._attach(netlink, index, program)
            )

    def can_guard(self, index: int) -> bool:
        """Return whether an interface has a guard.

        If no interface has a guard yet, return whether this one could get a guard.
        """
        if self.interfaces:
            return index in self.interfaces
        with RouteSocket() as netlink:
            return tc.qdiscs(netlink).get(index, tc.CLSACT) == tc.CLSACT

    def _attach(self, netlink: RouteSocket, index: int, program: int) -> bool:
        hook = self._hook(index)
        was_there = hook.is_attached(netlink)
        if was_there and index in self.interfaces:
            return True
        try:
            if not hook.attach(netlink, program) and not was_there:
                self._third_party_qdiscs.add(index)
        except NetlinkError as err:
            if err.errno not in (errno.EEXIST, errno.ENODEV):
                raise
            return False
        return True

    def remove(self) -> None:
        """Remove all guards, including those that a killed router has left behind."""
        if not self._may_exist:
            return
        self.interfaces = frozenset()
        with RouteSocket() as netlink:
            for index in tc.qdiscs(netlink):
                self._hook(index).detach(netlink, keep_qdisc=index in self._third_party_qdiscs)
        self._third_party_qdiscs.clear()
        self._may_exist = False

    def _hook(self, index: int) -> tc.Hook:
        # The handle is the UDP port, because another router on this host may also have a guard on
        # this interface.
        return tc.Hook(index, f"interface {index}", tc.Side.EGRESS, self._port)
