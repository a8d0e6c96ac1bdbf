"""This module captures frames by a TAP that is a port of the bridge, which is the default method.

The TAP outlives the router (docs/protocol/packet-filter.md#router-port), so every release must use
it with the same properties:
  - It has a single queue, since ``IFF_MULTI_QUEUE`` cannot be changed on an existing TAP.
    :mod:`weftnet.capture.tap_queues` provides more queues by a second TAP.
  - It is persistent. The port, its settings and the bridge's MTU remain when the router stops, and
    traffic between local containers continues.
  - It has ``IFF_VNET_HDR`` with a 10-byte header, and checksum, TSO4, TSO6 and USO offload. These
    are set at each open, since the previous owner may have left different settings.
"""

from __future__ import annotations

import errno
import fcntl
import os
import struct
import time
from typing import Final, Protocol

import pytun

from weftnet.base.errors import CaptureError
from weftnet.base.user_namespace import in_user_namespace
from weftnet.linux import uapi
from weftnet.native import lib
from weftnet.native.datapath import VNET_LEN, Batch, Datapath

_TSO: Final = uapi.TUN_F_CSUM | uapi.TUN_F_TSO4 | uapi.TUN_F_TSO6 | uapi.TUN_F_TSO_ECN
_COALESCE_TCP: Final = lib.WN_COALESCE_TCP4 | lib.WN_COALESCE_TCP6
#: The sets of offloads to try, largest first, each with the GSO types that the kernel then accepts.
_OFFLOADS: Final = (
    (_TSO | uapi.TUN_F_USO4 | uapi.TUN_F_USO6, lib.WN_COALESCE_ALL),
    (_TSO, _COALESCE_TCP),  # before 6.2: no UDP segmentation
    (uapi.TUN_F_CSUM, 0),
    (0, 0),
)
_BUSY_RETRY_S: Final = 1.5

#: A frame limit that has no effect, because a batch is full long before it is reached.
_NO_LIMIT: Final = 1 << 20


class TapDevice(Protocol):
    """An open TAP."""

    def fileno(self) -> int:
        """Return the TAP's descriptor."""

    def close(self) -> None:
        """Close the TAP's descriptor."""


class HandedTap:
    """A TAP that another process has opened, set up and handed to this one."""

    def __init__(self, fd: int) -> None:
        self._fd = fd

    def fileno(self) -> int:
        """Return the TAP's descriptor."""
        return self._fd

    def close(self) -> None:
        """Close the TAP's descriptor, if it is open."""
        fd, self._fd = self._fd, -1
        if fd >= 0:
            os.close(fd)

    __del__ = close  # as for a TAP that this process has opened


class TapPort:
    """A :class:`~weftnet.capture.device.FramePort` on a persistent TAP."""

    kind = "tap"

    def __init__(self, device: TapDevice, interface: str, gso_types: int) -> None:
        self._device = device
        self._fd: int = device.fileno()
        self.interface = interface
        self.gso_types = gso_types

    def fileno(self) -> int:
        """Return the descriptor of /dev/net/tun."""
        return self._fd

    def read(self, datapath: Datapath, batch: Batch, *, burst: bool = True) -> int:
        """Read frames until the TAP is empty or the batch is full, one in each system call."""
        max_frames = _NO_LIMIT if burst else 1
        count = int(lib.wn_port_read(datapath.c, batch.c, self._fd, lib.WN_PORT_TAP, max_frames))
        if count < 0:
            code = batch.errno
            raise CaptureError("read from", self.interface, os.strerror(code), code)
        return count

    def write(self, datapath: Datapath, batch: Batch) -> int:
        """Write the batch's frames for the bridge, with one writev per frame or super-frame."""
        return int(lib.wn_port_write(datapath.c, batch.c, self._fd))

    def close(self) -> None:
        """Close the descriptor; the TAP stays, without a carrier."""
        self._device.close()


def open_device(name: str, flags: int = 0) -> pytun.TunTapDevice:
    """Open or create a TAP with ``IFF_TAP``, ``IFF_NO_PI`` and the additional ``flags``.

    A router that was just killed may hold the TAP for a moment, so EBUSY is retried for 1.5 s.

    Raises:
        OSError: the kernel refused.
    """
    deadline = time.monotonic() + _BUSY_RETRY_S
    while True:
        try:
            return pytun.TunTapDevice(name=name, flags=pytun.IFF_TAP | pytun.IFF_NO_PI | flags)
        except OSError as err:
            if err.errno != errno.EBUSY or time.monotonic() >= deadline:
                raise
        time.sleep(0.02)


def open_tap(interface: str) -> TapPort:
    """Open or create the persistent TAP ``interface`` with all offloads that this kernel has.

    Raises:
        CaptureError: no privilege, no /dev/net/tun, another router holds the TAP, or the name
            belongs to another kind of device.
    """
    try:
        device = open_device(interface, pytun.IFF_VNET_HDR)
    except OSError as err:
        code = err.errno or 0
        raise CaptureError("open TAP", interface, _explain(code), code) from err
    try:
        device.persist(True)
        gso_types = prepare_queue(device.fileno())
    except OSError as err:
        device.close()
        code = err.errno or 0
        raise CaptureError("set up TAP", interface, _explain(code), code) from err
    return TapPort(device, interface, gso_types)


def check_access(interface: str) -> None:
    """Check that /dev/net/tun can be opened, without touching the TAP. Raises CaptureError."""
    try:
        os.close(os.open("/dev/net/tun", os.O_RDWR))
    except OSError as err:
        code = err.errno or 0
        raise CaptureError("open TAP", interface, _explain(code), code) from err


def prepare_queue(fd: int) -> int:
    """Make a TAP queue non-blocking, and set its virtio-net header size and all possible offloads.

    Return the mask of the GSO types that the kernel accepts on this queue.
    """
    fcntl.ioctl(fd, uapi.TUNSETVNETHDRSZ, struct.pack("i", VNET_LEN))
    os.set_blocking(fd, False)
    for offloads, gso_types in _OFFLOADS:
        try:
            fcntl.ioctl(fd, uapi.TUNSETOFFLOAD, offloads)
        except OSError as err:
            if err.errno != errno.EINVAL or not offloads:
                raise
        else:
            return gso_types
    raise AssertionError("unreachable: the last entry returns or raises")


def _explain(code: int) -> str:
    if code == errno.EBUSY:
        return "another router is running on this bridge; stop it first"
    if code in (errno.EPERM, errno.EACCES):
        return (
            "permission denied; run as root or with CAP_NET_ADMIN, "
            "and in a container with access to /dev/net/tun"
        )
    if code in (errno.ENOENT, errno.ENODEV):
        remedy = "pass it into this container" if in_user_namespace() else "load the tun module"
        return f"/dev/net/tun is missing; {remedy} or use --capture packet"
    if code == errno.EINVAL:
        return "a device of that name has another type or other flags; delete it first"
    return os.strerror(code) if code else "unknown error"
