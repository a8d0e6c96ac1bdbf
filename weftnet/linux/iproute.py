"""This module wraps pyroute2's IPRoute for rare link operations.

All calls block, so use a worker thread. A node imports this module only when it needs it, because
pyroute2 is slow to load; see :mod:`weftnet.linux.netlink`.
"""

from __future__ import annotations

import errno
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partialmethod
from typing import Any, Final

from pyroute2 import IPRoute
from pyroute2.netlink.exceptions import NetlinkDumpInterrupted
from pyroute2.netlink.exceptions import NetlinkError as KernelRefusal

from weftnet.base.errors import NetlinkError
from weftnet.linux import openvswitch

_DUMP_S: Final = 30.0


class _Routing(IPRoute):  # type: ignore[misc]
    """An IPRoute that repeats a dump if a change, such as a container's start, interrupts it."""

    def _dump(self, method: str, **filters: object) -> list[Any]:
        deadline = time.monotonic() + _DUMP_S
        while time.monotonic() < deadline:
            # Use a new socket for each attempt. The unread rest of an interrupted dump would keep
            # the old socket busy.
            with suppress(NetlinkDumpInterrupted), IPRoute() as own:
                return list(getattr(own, method)(**filters))
        raise OSError(errno.EAGAIN, "the kernel's list keeps changing")

    get_addr = partialmethod(_dump, "get_addr")
    get_links = partialmethod(_dump, "get_links")
    get_routes = partialmethod(_dump, "get_routes")


@contextmanager
def netlink(operation: str, subject: str) -> Iterator[Any]:
    """Open a netlink socket and translate the kernel's errors into NetlinkError.

    Raises:
        NetlinkError: the kernel refused, or the socket cannot be opened.
    """
    with map_refusals(operation, subject), _Routing() as ip:
        yield ip


@contextmanager
def map_refusals(operation: str, subject: str) -> Iterator[None]:
    """Translate errors of pyroute2 and of sockets into NetlinkError."""
    try:
        yield
    except KernelRefusal as err:
        denied = err.code in (errno.EPERM, errno.EACCES)
        reason = "permission denied; run as root" if denied else str(err.args[1])
        raise NetlinkError(operation, subject, reason, err.code) from err
    except OSError as err:
        raise NetlinkError(operation, subject, str(err.strerror), err.errno or 0) from err


def find_link(ip: Any, name: str) -> Any | None:
    """Return the link with this name, or None if there is no such link."""
    try:
        found = ip.link("get", ifname=name)
    except KernelRefusal as err:
        if err.code == errno.ENODEV:
            return None
        raise
    return found[0] if found else None


def remove_link(ip: Any, link: Any) -> None:
    """Remove a link. An Open vSwitch datapath is removed through generic netlink."""
    if kind_of(link) == openvswitch.KIND:
        openvswitch.remove_datapath(link.get_attr("IFLA_IFNAME"))
    else:
        ip.link("del", index=link["index"])


def kind_of(link: Any) -> str:
    """Return the kind of a link, such as ``bridge`` or ``veth``, or "" for a plain device."""
    info = link.get_attr("IFLA_LINKINFO")
    return str(info.get_attr("IFLA_INFO_KIND") or "") if info is not None else ""
