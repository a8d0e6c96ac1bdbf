"""This module manages the fast path's devices, a VXLAN device and a TAP, and attaches its programs.

The VXLAN device accepts every VNI, learns no addresses and is not a port of any bridge. Instead,
BPF programs forward its frames (native/bpf/fast.bpf.c). If the programs cannot forward a frame from
the underlay, they pass it to the router through the TAP. Such a frame is called an *upcall*.

The functions that create or remove devices block on netlink, so call them from a worker thread.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Callable
from contextlib import suppress
from typing import Final

import pytun

from weftnet.base.errors import CaptureError, NetlinkError, PlatformError
from weftnet.capture.tap import TapDevice, open_device
from weftnet.linux import link_requests as req
from weftnet.linux.devices import VXLAN
from weftnet.linux.links import Link, find_link
from weftnet.linux.rtnetlink import RouteSocket
from weftnet.linux.settings import sysctl
from weftnet.linux.tc import Hook, Side

#: The length of the longest IP packet that fits into a UDP datagram together with VXLAN's headers.
_MTU: Final = 65470


def upcall_name(udp_port: int) -> str:
    """Return the name of the TAP on which the kernel passes upcalls to the router."""
    return f"vethwe-up{udp_port}"


class FastDevices:
    """The fast path's devices, and the tc hooks at which its BPF programs are attached.

    ``hooks`` are the descriptors of the programs for outgoing and for incoming frames. In a
    handover, ``upcalls`` is the predecessor's open TAP; otherwise it is None. ``prepare`` is called
    with the :attr:`indices` first. Only then are the programs attached, replacing a predecessor's.

    Raises:
        PlatformError: the kernel refused a request. The devices and hooks are removed again.
    """

    def __init__(
        self,
        udp_port: int,
        port: str,
        hooks: tuple[int, int],
        upcalls: TapDevice | None = None,
        prepare: Callable[[int, int, int], None] | None = None,
    ) -> None:
        self._udp_port = udp_port
        self._port = port
        self._hooks = hooks
        self._vxlan = VXLAN.format(udp_port)
        self._tap = upcalls or _open_tap(upcall_name(udp_port))
        self.upcall_fd: int = self._tap.fileno()
        #: The interface indices of the VXLAN device, the router's bridge port and the upcall TAP.
        self.indices = (0, 0, 0)
        try:
            self._ensure_devices()
            if prepare is not None:
                prepare(*self.indices)
            self._attach()
        except PlatformError:
            with suppress(PlatformError):
                self.close()
            raise

    def intact(self) -> bool:
        """Check cheaply whether the devices are still as the last :meth:`ensure` left them."""
        names = (self._vxlan, self._port, upcall_name(self._udp_port))
        with RouteSocket() as host:
            found = [find_link(host, name) for name in names]
        usable = [link for link in found if link is not None and link.up]
        return self.indices == tuple(link.index for link in usable) and usable[0].mtu == _MTU

    def ensure(self) -> None:
        """Create or repair devices and hooks.

        Raises:
            NetlinkError: the kernel refused.
        """
        self._ensure_devices()
        self._attach()

    def _ensure_devices(self) -> None:
        tap = upcall_name(self._udp_port)
        with RouteSocket() as host:
            vxlan, upcall = ensure_vxlan(host, self._udp_port), _index(host, tap)
            host.one(req.set_up(upcall, tap))
            self.indices = (vxlan, _index(host, self._port), upcall)

    def _attach(self) -> None:
        with RouteSocket() as host:
            for hook, program in self._programs_by_hook().items():
                try:
                    hook.attach(host, program)
                except NetlinkError as err:
                    # EEXIST means a conflicting filter, which check_hooks reports.
                    if err.errno != errno.EEXIST:
                        raise

    def check_hooks(self) -> tuple[list[str], str]:
        """Attach any program that has been removed from its hook. This method does not block.

        Return the names of the repaired interfaces, and a description of a conflicting tc filter
        ("" if there is none).
        """
        repaired, conflict = [], ""
        with RouteSocket() as host:
            for hook, program in self._programs_by_hook().items():
                try:
                    if not hook.is_attached(host):
                        hook.attach(host, program)
                        repaired.append(hook.name)
                    if (first := hook.ahead(host)) is not None:
                        conflict = (
                            f"a tc filter of another program comes first on {hook.name} "
                            f"{hook.side.name.lower()} ({first.kind}, pref {first.priority})"
                        )
                except NetlinkError as err:
                    conflict = str(err)
        return repaired, conflict

    def _programs_by_hook(self) -> dict[Hook, int]:
        vxlan, port, _ = self.indices
        return {
            Hook(vxlan, self._vxlan, Side.INGRESS): self._hooks[1],
            Hook(port, self._port, Side.EGRESS): self._hooks[0],
        }

    def close(self) -> None:
        """Remove the devices and hooks."""
        self._tap.close()
        remove_fast_devices(self._udp_port, self._port)


def remove_fast_devices(udp_port: int, port: str) -> None:
    """Remove the VXLAN device, and the program on the bridge port named ``port``.

    Raises:
        NetlinkError: the kernel refused.
    """
    with RouteSocket() as host:
        remove_vxlan(host, VXLAN.format(udp_port))
        if (link := find_link(host, port)) is not None:
            Hook(link.index, port, Side.EGRESS).detach(host)


def ensure_vxlan(host: RouteSocket, udp_port: int) -> int:
    """Create the VXLAN device if it is missing, and bring it up; return its index.

    Raises:
        NetlinkError: another program uses the UDP port or the device's name.
    """
    name = VXLAN.format(udp_port)
    link = create_vxlan(host, name, udp_port)
    if link.mtu != _MTU:
        host.one(req.set_mtu(link.index, name, _MTU))
    # The device has no IPv4 address, so the reverse path filter drops every packet. This keeps
    # decapsulated packets out of the host's IP stack while our program is not attached.
    sysctl.ensure(sysctl.NET / "ipv4" / "conf" / name / "rp_filter", "1")
    if not link.up:
        sysctl.ensure(sysctl.NET / "ipv6" / "conf" / name / "disable_ipv6", "1")
        try:
            host.one(req.set_up(link.index, name))  # the kernel binds the UDP port only now
        except NetlinkError as err:
            host.one(req.delete_link(link.index, name))
            raise NetlinkError("use", name, _explain(err.errno, udp_port), err.errno) from err
    return link.index


def create_vxlan(host: RouteSocket, name: str, udp_port: int) -> Link:
    """Return the VXLAN device with this name. If it is missing, create it and leave it down.

    Raises:
        NetlinkError: the kernel refused, or another device has the UDP port or the name.
    """
    link = find_link(host, name)
    if link is None:
        try:
            host.one(req.make_vxlan(name, udp_port))
        except NetlinkError as err:
            raise NetlinkError("create", name, _explain(err.errno, udp_port), err.errno) from err
        link = find_link(host, name)
    if link is None or link.kind != "vxlan":
        raise NetlinkError("use", name, "it is not a VXLAN device; remove it")
    return link


def remove_vxlan(host: RouteSocket, name: str) -> None:
    """Remove a VXLAN device if it exists."""
    link = find_link(host, name)
    if link is not None and link.kind == "vxlan":
        host.one(req.delete_link(link.index, link.name))


def _index(host: RouteSocket, name: str) -> int:
    link = find_link(host, name)
    if link is None:
        raise NetlinkError("find", name, "no such device", errno.ENODEV)
    return link.index


def _open_tap(name: str) -> pytun.TunTapDevice:
    """Open a TAP without offloads, which disappears when its descriptor is closed.

    Raises:
        CaptureError: the kernel refused.
    """
    try:
        device = open_device(name)
    except OSError as err:
        code = err.errno or 0
        raise CaptureError("open TAP", name, os.strerror(code), code) from err
    os.set_blocking(device.fileno(), False)
    sysctl.ensure(sysctl.NET / "ipv6" / "conf" / name / "disable_ipv6", "1")
    try:
        with RouteSocket() as host:
            index = _index(host, name)
            host.one(req.set_mtu(index, name, 65521))
            host.one(req.set_up(index, name))
    except PlatformError:
        device.close()
        raise
    return device


def _explain(code: int, udp_port: int) -> str:
    if code == errno.EOPNOTSUPP:
        return "this kernel has no VXLAN; load the module vxlan"
    if code in (errno.EADDRINUSE, errno.EEXIST):
        return f"UDP port {udp_port} is in use"
    if code in (errno.EPERM, errno.EACCES):
        return "permission denied; run as root"
    return os.strerror(code)
