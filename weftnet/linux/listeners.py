"""This module detects other programs that listen on a port or capture on an interface."""

from __future__ import annotations

import errno
import socket
import struct
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path

from weftnet.base.ip import Family, unpack


def is_port_taken(address: tuple[str, int]) -> bool:
    """Return whether an address and TCP port are already in use."""
    with socket.socket(Family.of(address[0]).af, socket.SOCK_STREAM) as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind(address)
        except OSError as err:
            return err.errno == errno.EADDRINUSE
    return False


def udp_listeners(port: int) -> dict[int, str]:
    """Return the local address of each UDP socket on ``port`` in this namespace, by inode."""
    found = {}
    for name in ("udp", "udp6"):
        with suppress(FileNotFoundError):
            text = Path("/proc/thread-self/net", name).read_text(encoding="ascii")
            for row in map(str.split, text.splitlines()[1:]):
                address, _, bound = row[1].partition(":")
                if int(bound, 16) == port:
                    words = struct.iter_unpack("!I", bytes.fromhex(address))
                    found[int(row[9])] = unpack(
                        b"".join(struct.pack("=I", *each) for each in words)
                    )
    return found


def is_held_by(inode: int, programs: Collection[str], proc: str) -> bool:
    """Return whether one of ``programs`` has the socket with this inode open. This call blocks."""
    for process in Path(proc).glob("[0-9]*"):
        with suppress(OSError):
            if (process / "comm").read_text(errors="replace").strip() in programs:
                for descriptor in (process / "fd").iterdir():
                    with suppress(OSError):
                        if descriptor.readlink().name == f"socket:[{inode}]":
                            return True
    return False


def is_read(index: int) -> bool:
    """Return whether a packet socket of this network namespace is bound to the interface."""
    rows = Path("/proc/thread-self/net/packet").read_text(encoding="ascii").splitlines()[1:]
    return index != 0 and any(int(row.split()[4]) == index for row in rows)
