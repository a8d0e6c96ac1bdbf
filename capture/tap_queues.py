"""This module adds a multi-queue TAP beside the router's port, so that workers read in parallel.

The port itself must keep its single queue: it is persistent, ``IFF_MULTI_QUEUE`` cannot be changed
on an existing TAP, and an earlier release could not open a TAP with that flag after a rollback.
Instead, a tc filter redirects the port's IP packets to a second TAP, which has several queues and
disappears when the router ends. Ref: docs/design/datapath.md#tap-queues.
"""

from __future__ import annotations

import fcntl
import os
import struct
from contextlib import suppress
from typing import Any, Final

import pytun

from weftnet.base.errors import CaptureError, PlatformError
from weftnet.capture.bridge import TAP_MTU_MAX
from weftnet.capture.tap import TapDevice, open_device, prepare_queue
from weftnet.linux import link_requests as req
from weftnet.linux import tc, uapi
from weftnet.linux.devices import TAP_QUEUES
from weftnet.linux.links import find_link, find_link_of
from weftnet.linux.rtnetlink import RouteSocket
from weftnet.linux.settings import sysctl
from weftnet.native import ffi, lib

_FLAGS: Final = pytun.IFF_VNET_HDR | pytun.IFF_MULTI_QUEUE
#: Makes the open fail if the TAP exists. Without this flag, our first queue would be added to the
#: TAP of the previous router, which keeps running until its handover to us is complete.
_EXCLUSIVE: Final = uapi.IFF_TUN_EXCL
#: The usual values of ``net.core.default_qdisc``. On a TAP, these qdiscs never delay a frame.
_DEFAULT_QDISCS: Final = (*tc.NO_QUEUE, "pfifo_fast", "fq_codel", "fq")


class TapQueues:
    """The additional queues for the TAP named ``port``. All methods but :meth:`divert` block."""

    def __init__(self, port: str) -> None:
        #: The descriptors of the usable queues. The tuple is replaced as a whole at each change.
        self.fds: tuple[int, ...] = ()
        self._port = port
        self._queues: list[TapDevice] = []
        self._index = 0
        self._programs: Any = None

    def ensure(self, count: int) -> None:
        """Open ``count`` queues unless queues are open already, and check that they can be used.

        If the queues have become unusable, :attr:`fds` is emptied, and the next call closes them.

        Raises:
            PlatformError: additional queues cannot be used at present.
        """
        if not self.fds:
            self._close_queues()
        try:
            with RouteSocket() as host:
                hook = self._hook(host)
                self._check_port(host, hook)
                if not self._queues:
                    self._open(host, count)
                    hook.attach(host, lib.wn_spread_hook(self._programs))
                link = find_link(host, TAP_QUEUES)
                if link is None or link.index != self._index or not link.up:
                    raise CaptureError("read from", TAP_QUEUES, "it was deleted or set down")
                if not hook.is_attached(host):
                    hook.attach(host, lib.wn_spread_hook(self._programs))
        except PlatformError:
            self.fds = ()
            raise
        self.fds = tuple(queue.fileno() for queue in self._queues)

    def divert(self, *, on: bool) -> None:
        """Start or stop redirecting the port's frames to the additional queues."""
        if self._programs is not None:
            lib.wn_spread_to(self._programs, self._index if on else 0)

    def close(self, *, to_successor: bool) -> None:
        """Remove the tc filter and the second TAP.

        With ``to_successor``, the port keeps its ``clsact`` qdisc for the router that takes over,
        because removing the qdisc would drop frames.
        """
        if self._programs is None:
            return
        self.fds = ()
        programs, self._programs = self._programs, None
        lib.wn_spread_free(programs)
        # Detach the filter before closing the TAP. A successor attaches its own filter as soon as
        # the TAP's name is free.
        with suppress(PlatformError), RouteSocket() as host:
            self._hook(host).detach(host, keep_qdisc=to_successor)
        self._close_queues()

    def _hook(self, host: RouteSocket) -> tc.Hook:
        port = find_link(host, self._port)
        if port is None:
            raise CaptureError("find", self._port, "no such device")
        return tc.Hook(port.index, self._port, tc.Side.EGRESS, is_last=True)

    def _check_port(self, host: RouteSocket, hook: tc.Hook) -> None:
        """Raise CaptureError if redirected frames would bypass a qdisc or filter on the port."""
        port = find_link_of(host, hook.index)
        if port is not None and port.qdisc not in _DEFAULT_QDISCS:
            raise CaptureError("add queues to", self._port, f"it has the qdisc {port.qdisc}")
        if hook.other(host) is not None:
            raise CaptureError("add queues to", self._port, "it has a tc filter of another program")

    def _open(self, host: RouteSocket, count: int) -> None:
        try:
            if self._programs is None:
                if (programs := lib.wn_spread_new()) == ffi.NULL:
                    raise OSError(ffi.errno, os.strerror(ffi.errno))
                self._programs = programs
            for number in range(count):
                flags = _FLAGS if number else _FLAGS | _EXCLUSIVE
                self._queues.append(open_device(TAP_QUEUES, flags))
                prepare_queue(self._queues[-1].fileno())
            steering = struct.pack("i", lib.wn_spread_steering(self._programs))
            fcntl.ioctl(self._queues[0].fileno(), uapi.TUNSETSTEERINGEBPF, steering)
        except OSError as err:
            self._close_queues()
            code = err.errno or 0
            raise CaptureError("open TAP", TAP_QUEUES, os.strerror(code), code) from err
        # Disable IPv6. Otherwise the host would send neighbour discovery on this TAP, and the
        # router would mistake those packets for frames from the bridge.
        sysctl.ensure(sysctl.NET / "ipv6" / "conf" / TAP_QUEUES / "disable_ipv6", "1")
        if (link := find_link(host, TAP_QUEUES)) is not None:
            self._index = link.index
            host.one(req.set_mtu(link.index, TAP_QUEUES, TAP_MTU_MAX))
            host.one(req.set_up(link.index, TAP_QUEUES))

    def _close_queues(self) -> None:
        while self._queues:
            self._queues.pop().close()
