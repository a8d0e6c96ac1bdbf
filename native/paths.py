"""This module wraps the C code for direct paths, which send UDP to peers that are not neighbours.

Ref: native/src/tables/paths.c.
"""

from __future__ import annotations

from typing import NamedTuple

from weftnet.native import ffi, lib
from weftnet.native.datapath import Datapath


class Use(NamedTuple):
    """What a direct path has forwarded since the last poll.

    ``large`` is true if some frames were long enough that the path's MTU might have stopped them.
    """

    sent: bool
    received: bool
    large: bool = False


def forwarder_of(peer: int) -> int:
    """Return the index of the forwarder that is reserved for the direct path to a peer."""
    return int(lib.WN_NEIGHBOURS_MAX) + peer


def is_path(forwarder: int) -> bool:
    """Return whether a forwarder belongs to a direct path, and not to a connection."""
    return bool(lib.WN_NEIGHBOURS_MAX <= forwarder < lib.WN_FORWARDERS_MAX)


class PathTable:
    """The direct paths of a datapath, by peer index."""

    def __init__(self, datapath: Datapath) -> None:
        self._datapath = datapath
        self._wanted = ffi.new("uint16_t[]", lib.WN_PEERS_MAX)
        self._used = ffi.new("wn_path_use[]", lib.WN_PEERS_MAX)

    def watch(self, eventfd: int | None) -> None:
        """Set the eventfd that is written when a peer needs a path.

        It is written at most once a second for each peer.
        """
        lib.wn_paths_watch(self._datapath.c, -1 if eventfd is None else eventfd)

    def take_wanted(self) -> list[int]:
        """Return the peers that have needed a path since the last call."""
        return list(self._wanted[0 : lib.wn_paths_take_wanted(self._datapath.c, self._wanted)])

    def postpone(self, peer: int, until: float) -> None:
        """Do not report that this peer needs a path before the monotonic time ``until``."""
        lib.wn_path_postpone(self._datapath.c, peer, int(until))

    def set(self, peer: int, *, up: bool, vni: int = 0) -> None:
        """Set whether our frames for a peer use its direct path, and the path's VNI (0: none)."""
        if lib.wn_path_set(self._datapath.c, peer, up, vni) < 0:
            raise ValueError(f"the peer {peer} has no path")

    def poll(self) -> dict[int, Use]:
        """Return the use of each path that has forwarded frames since the last call, by peer."""
        count = lib.wn_paths_poll(self._datapath.c, self._used)
        bits = (lib.WN_PATH_SENT, lib.WN_PATH_RECEIVED, lib.WN_PATH_LARGE)
        return {
            path.peer: Use(*(bool(path.use & bit) for bit in bits)) for path in self._used[0:count]
        }
