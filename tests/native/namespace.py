"""Helpers that run a test in a thread with a new network namespace.

The namespace and its devices disappear when the thread has ended and its sockets are closed.
"""

from __future__ import annotations

import fcntl
import functools
import socket
import struct
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, Self

import pytest

from weftnet.lab.syscalls import CLONE_NEWNET, unshare

_SIOCGIFFLAGS, _SIOCSIFFLAGS, _SIOCSIFMTU = 0x8913, 0x8914, 0x8922
_IFF_UP = 1


def in_new_netns(test: Callable[..., None]) -> Callable[..., None]:
    """Run the test in a new network namespace, where the loopback interface is up."""

    @functools.wraps(test)
    def run(*args: Any, **kwargs: Any) -> None:
        with ThreadPoolExecutor(1, initializer=_enter) as pool:
            pool.submit(test, *args, **kwargs).result()

    marked: Callable[..., None] = pytest.mark.netns(run)
    return marked


def _enter() -> None:
    unshare(CLONE_NEWNET)
    set_up("lo")


def set_up(interface: str, *, up: bool = True) -> None:
    """Set an interface up or down."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        request = struct.pack("16sH14x", interface.encode(), 0)
        (flags,) = struct.unpack_from("16xH", fcntl.ioctl(sock, _SIOCGIFFLAGS, request))
        flags = flags | _IFF_UP if up else flags & ~_IFF_UP
        fcntl.ioctl(sock, _SIOCSIFFLAGS, struct.pack("16sH14x", interface.encode(), flags))


def set_mtu(interface: str, mtu: int) -> None:
    """Set the MTU of an interface."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        fcntl.ioctl(sock, _SIOCSIFMTU, struct.pack("16si12x", interface.encode(), mtu))


def no_ip6() -> None:
    """Keep interfaces that are made from now on from sending IPv6 packets by themselves."""
    Path("/proc/sys/net/ipv6/conf/default/disable_ipv6").write_text("1", encoding="ascii")


class KernelSide:
    """The host's end of an interface: frames with their virtio-net headers, in both directions."""

    def __init__(self, interface: str, *, vnet: bool = True) -> None:
        self.socket = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(3))
        self.socket.setsockopt(263, 23, 1)  # SOL_PACKET, PACKET_IGNORE_OUTGOING
        self._header = bytes(10) if vnet else b""
        if vnet:
            self.socket.setsockopt(263, 15, 1)  # PACKET_VNET_HDR
        self.socket.bind((interface, 3))
        self.socket.settimeout(2)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.socket.close()

    def send(self, frame: bytes, header: bytes = b"") -> None:
        """Send a frame as the host's stack or a container would."""
        self.socket.send((header or self._header) + frame)

    def receive(self) -> tuple[bytes, bytes]:
        """Return virtio-net header and frame of the next frame that was delivered to the host."""
        data = self.socket.recv(70_000)
        return data[: len(self._header)], data[len(self._header) :]
