"""This module searches legacy iptables, ip6tables and ebtables for per-packet rules.

``__init__.py`` defines such rules. Legacy tables send no notifications, so they are polled. Each
poll reads a table's size, which costs one system call and reveals nearly every change. The entries
are compared too, but so rarely that this takes at most 1% of the time. All calls block.

Ref: Linux include/uapi/linux/netfilter_ipv4/ip_tables.h, netfilter_bridge/ebtables.h.
"""

from __future__ import annotations

import ctypes
import errno
import os
import socket
import struct
import time
from dataclasses import dataclass
from typing import Final

from weftnet.base.ip import Family
from weftnet.linux import uapi
from weftnet.linux.packet_filter.iptables import TOOLS, legacy_tables
from weftnet.linux.packet_filter.per_packet.legacy_tables import (
    IP_INFO,
    clear_counters,
    search_ebtables,
    search_iptables,
)
from weftnet.linux.packet_filter.per_packet.rules import Traffic

#: ipt_get_entries: name, size.
_IP_ENTRIES: Final = struct.Struct("@32sI0Q")
#: ebt_replace: name, mask of hooks, number and size of entries, and the buffer for the entries.
_BRIDGE_INFO: Final = struct.Struct("@32sIII0P" + f"{struct.calcsize('@6PIP')}xP")
_LEVELS: Final = {socket.AF_INET: socket.IPPROTO_IP, socket.AF_INET6: socket.IPPROTO_IPV6}
_PAUSE_FACTOR: Final = 100
_ATTEMPTS: Final = 3
_libc: Final = ctypes.CDLL(None, use_errno=True)


@dataclass(slots=True)
class _Table:
    """The last search of a table: its input, its result, and when to compare the entries again."""

    info: bytes = b""
    digest: int = 0
    reason: str = ""
    due: float = 0.0


class LegacyTables:
    """The legacy tables of the calling thread's network namespace."""

    def __init__(self, traffic: Traffic) -> None:
        self._traffic = traffic
        self._tables: dict[tuple[str, str], _Table] = {}

    def find(self) -> str:
        """Return the description of a per-packet rule, or "" if there is none.

        Raises:
            OSError: the kernel refused.
        """
        ip = self._traffic.family.nft
        for family in (ip, "bridge"):
            # Read only existing tables, because the kernel creates any table that is requested.
            for name in sorted(legacy_tables(family)):
                if (family, name) != (ip, "nat") and (reason := self._find_in(family, name)):
                    return reason
        return ""

    def _find_in(self, family: str, name: str) -> str:
        table = self._tables.setdefault((family, name), _Table())
        af = socket.AF_INET if family == "bridge" else self._traffic.family.af
        with socket.socket(af, socket.SOCK_DGRAM) as kernel:
            for attempt in reversed(range(_ATTEMPTS)):
                try:
                    self._update(kernel, family, name, table)
                    break
                except FileNotFoundError:  # This ebtables table exists only in another namespace.
                    return ""
                except OSError as err:
                    # EAGAIN and EINVAL mean that the table's size has just changed.
                    if err.errno not in (errno.EAGAIN, errno.EINVAL) or not attempt:
                        raise
        return table.reason

    def _update(self, kernel: socket.socket, family: str, name: str, table: _Table) -> None:
        is_ip = family != "bridge"
        info = _info(kernel, family, name)
        if info == table.info and time.monotonic() < table.due:
            return
        started = time.thread_time()
        entries = (
            _ip_entries(kernel, info, self._traffic.family)
            if is_ip
            else _bridge_entries(kernel, info)
        )
        table.due = time.monotonic() + _PAUSE_FACTOR * (time.thread_time() - started)
        if (info, hash(entries)) != (table.info, table.digest):
            if is_ip:
                finding = search_iptables(info, entries, self._traffic)
            else:
                finding = search_ebtables(entries, self._traffic)
            table.reason = finding.describe(f"{TOOLS[family]}-legacy {name}") if finding else ""
            table.info, table.digest = info, hash(entries)


def table_size(family: str, name: str) -> bytes:
    """Return bytes that change with the size of an existing table, or b"" after an error."""
    af = socket.AF_INET6 if family == "ip6" else socket.AF_INET
    try:
        with socket.socket(af, socket.SOCK_DGRAM) as kernel:
            return _info(kernel, family, name)
    except OSError:
        return b""


def _info(kernel: socket.socket, family: str, name: str) -> bytes:
    is_ip = family != "bridge"
    request = bytearray(name.encode().ljust((IP_INFO if is_ip else _BRIDGE_INFO).size, b"\0"))
    return bytes(_get(kernel, uapi.IPT_SO_GET_INFO if is_ip else uapi.EBT_SO_GET_INFO, request))


def _ip_entries(kernel: socket.socket, info: bytes, family: Family) -> bytes:
    name, *_, size = IP_INFO.unpack(info)
    buffer = bytearray(_IP_ENTRIES.size + size)
    _IP_ENTRIES.pack_into(buffer, 0, name, size)
    del _get(kernel, uapi.IPT_SO_GET_ENTRIES, buffer)[: _IP_ENTRIES.size]
    clear_counters(buffer, family)
    return bytes(buffer)


def _bridge_entries(kernel: socket.socket, info: bytes) -> bytes:
    name, hooks, count, size, _ = _BRIDGE_INFO.unpack(info)
    entries = ctypes.create_string_buffer(size)
    request = bytearray(_BRIDGE_INFO.pack(name, hooks, count, size, ctypes.addressof(entries)))
    # The kernel expects the sum of both lengths, although it reads only the request.
    _get(kernel, uapi.EBT_SO_GET_ENTRIES, request, len(request) + size)
    return entries.raw


def _get(kernel: socket.socket, option: int, buffer: bytearray, length: int = 0) -> bytearray:
    """Call getsockopt with input data in ``buffer``, and return the buffer with the result.

    Python's own getsockopt cannot pass input data.
    """
    size = ctypes.c_uint(length or len(buffer))
    start = ctypes.byref(ctypes.c_char.from_buffer(buffer))
    if _libc.getsockopt(kernel.fileno(), _LEVELS[kernel.family], option, start, ctypes.byref(size)):
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return buffer
