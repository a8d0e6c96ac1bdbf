"""This module opens the sleeve's UDP sockets, and passes their descriptors to the C code."""

from __future__ import annotations

import os
from collections.abc import Mapping
from typing import Any, Final, NamedTuple

from weftnet.base.ip import Family
from weftnet.native import ffi, lib
from weftnet.native.datapath import addr_to_c

#: The index that the C code uses for each address family.
FAMILIES: Final = {Family.IPV4: lib.WN_IPV4, Family.IPV6: lib.WN_IPV6}


class SocketPair(NamedTuple):
    """The two UDP sockets of one address family.

    ``df`` sends with the Don't Fragment bit. ``frag`` sends without it, and receives all datagrams.
    """

    df: int
    frag: int


def open_pair(family: Family, host: str, port: int, buffer_bytes: int) -> SocketPair:
    """Open both sockets of a family, bound to ``port`` and to ``host`` ("" for any address).

    Raises:
        OSError: the kernel refused.
    """
    opened, err, number = ffi.new("wn_sockets *"), ffi.new("int *"), FAMILIES[family]
    if lib.wn_udp_open(opened, number, addr_to_c(host), port, buffer_bytes, err) != lib.WN_OK:
        raise OSError(err[0], os.strerror(err[0]))
    return SocketPair(opened.df[number], opened.frag[number])


def sockets_to_c(pairs: Mapping[Family, SocketPair]) -> Any:
    """Return a pointer to a ``wn_sockets`` with these descriptors."""
    sockets = ffi.new("wn_sockets *")
    for family, number in FAMILIES.items():
        sockets.df[number], sockets.frag[number] = pairs.get(family, (-1, -1))
    return sockets
