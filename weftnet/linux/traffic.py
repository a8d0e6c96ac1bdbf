"""This module reads the byte counters of network interfaces."""

from __future__ import annotations

import errno
import struct
from pathlib import Path
from typing import Final

from weftnet.linux import uapi
from weftnet.linux.netlink import HEADER, read_attributes
from weftnet.linux.rtnetlink import Request, RouteSocket

_COUNTERS: Final = Path("/proc/net/dev")
#: if_stats_msg: interface index, and the mask of the attributes to return.
_STATS: Final = struct.Struct("=4xII")
_ONLY_LINK_64: Final = 1 << (uapi.IFLA_STATS_LINK_64 - 1)
#: rtnl_link_stats64, up to rx_bytes.
_RECEIVED: Final = struct.Struct("=16xQ")


def received_bytes(netlink: RouteSocket, index: int) -> int:
    """Return the bytes received by an interface, or 0 if it is gone. May raise NetlinkError."""
    request = Request(uapi.RTM_GETSTATS, _STATS.pack(index, _ONLY_LINK_64), f"device {index}")
    for message in netlink.one(request, errno.ENODEV).found:
        counters = read_attributes(message[HEADER.size + _STATS.size :])[uapi.IFLA_STATS_LINK_64]
        return int(_RECEIVED.unpack_from(counters)[0])
    return 0


def read_bytes() -> dict[str, tuple[int, int]]:
    """Return the bytes sent and the bytes received by each interface of this namespace."""
    try:
        return parse(_COUNTERS.read_text("utf-8", "replace"))
    except OSError:
        return {}


def parse(text: str) -> dict[str, tuple[int, int]]:
    """Parse the text of ``/proc/net/dev``, whose first two lines are headers."""
    found = {}
    # splitlines() would also split at some characters that interface names may contain.
    for line in filter(None, text.split("\n")[2:]):
        name, _, figures = line.rpartition(":")
        columns = figures.split()
        found[name.strip()] = int(columns[8]), int(columns[0])
    return found
