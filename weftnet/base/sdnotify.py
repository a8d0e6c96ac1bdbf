"""Sender and receiver of sd_notify, by which a process reports its state to its service manager.

A process sends datagrams of ``KEY=value`` lines to the Unix socket named by NOTIFY_SOCKET; without
that variable nothing is sent. A node's supervisor also *receives* such datagrams from its children
(:class:`NotifyReceiver`). It uses an abstract socket, so that no file can be left behind.

Ref: sd_notify(3), systemd.service(5) Type=notify and notify-reload, sd_watchdog_enabled(3).
"""

from __future__ import annotations

import array
import os
import socket
import struct
import time
from collections.abc import Mapping
from contextlib import ExitStack
from typing import Final, Self

#: The number of keep-alives that a process sends within one watchdog time-out.
BEATS: Final = 3
_CRED: Final = struct.Struct("3i")  # struct ucred: pid, uid, gid
#: The prefix of the address of every :class:`NotifyReceiver`.
RECEIVER_PREFIX: Final = "@weft-"
_DATAGRAM_LEN_MAX: Final = 4096


def _socket_address(text: str) -> str:
    return "\0" + text[1:] if text.startswith("@") else text


class Notifier:
    """The sender. It ignores errors, since the process can run without its service manager.

    It opens a new socket for each message, unless the caller passes a socket as ``sock``.
    """

    def __init__(
        self, environ: Mapping[str, str] | None = None, sock: socket.socket | None = None
    ) -> None:
        self._socket = sock
        self._environ = os.environ if environ is None else environ

    @property
    def _address(self) -> str:
        return self._environ.get("NOTIFY_SOCKET", "")

    @property
    def enabled(self) -> bool:
        """True if the environment names a socket to notify."""
        return self._address[:1] in ("/", "@")

    def send(self, **variables: str | int) -> bool:
        """Send the variables as one datagram; return True if the kernel accepted it."""
        return self.send_as(None, **variables)

    def send_as(self, pid: int | None, /, **variables: str | int) -> bool:
        """Send on behalf of the process ``pid``, if one is given. That needs CAP_SYS_ADMIN."""
        sender = _CRED.pack(pid or 0, os.getuid(), os.getgid())
        ancillary = [(socket.SOL_SOCKET, socket.SCM_CREDENTIALS, sender)] if pid else []
        if not self.enabled:
            return False
        body = "\n".join(f"{key}={value}" for key, value in variables.items()).encode()
        try:
            with ExitStack() as own:
                sock = self._socket or own.enter_context(
                    socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
                )
                sock.setblocking(False)
                sock.sendmsg([body], ancillary, 0, _socket_address(self._address))
        except OSError:
            return False
        return True

    def ready(self, status: str) -> bool:
        """Report that the start or a reload has finished."""
        return self.send(READY=1, STATUS=status)

    def reloading(self) -> bool:
        """Report the beginning of a reload; :meth:`ready` reports its end."""
        return self.send(RELOADING=1, MONOTONIC_USEC=time.monotonic_ns() // 1000)

    def status(self, status: str) -> bool:
        """Set the line that ``systemctl status`` shows."""
        return self.send(STATUS=status)

    def stopping(self) -> bool:
        """Report the beginning of an orderly stop."""
        return self.send(STOPPING=1)

    def keep_alive(self) -> bool:
        """Send the watchdog's keep-alive."""
        return self.send(WATCHDOG=1)


def is_background(environ: Mapping[str, str]) -> bool:
    """Return whether a process with these variables reports to one of ours, and not to systemd."""
    is_ours = environ.get("NOTIFY_SOCKET", "").startswith(RECEIVER_PREFIX)
    return is_ours and "WEFT_MANAGER_SOCKET" not in environ  # 0.6.0 sets that within the unit


def watchdog_interval_s(environ: Mapping[str, str] | None = None) -> float | None:
    """Return the watchdog's timeout in seconds; None if it does not watch this process."""
    env = os.environ if environ is None else environ
    if env.get("WATCHDOG_PID", str(os.getpid())) != str(os.getpid()):
        return None
    try:
        interval_us = int(env.get("WATCHDOG_USEC", "0"))
    except ValueError:
        return None
    return interval_us / 1e6 if interval_us > 0 else None


class NotifyReceiver:
    """The receiver of messages from child processes. The kernel supplies each sender's PID.

    ``fd`` is the socket of an earlier receiver, if this one is to go on with it.
    """

    def __init__(self, fd: int | None = None) -> None:
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM, fileno=fd)
        self._socket.setblocking(False)
        if fd is None:
            self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_PASSCRED, 1)
            token = f"{RECEIVER_PREFIX}{os.getpid()}-{os.urandom(8).hex()}"
            self._socket.bind(_socket_address(token))
        #: The value of NOTIFY_SOCKET for the children.
        self.address: str = "@" + self._socket.getsockname()[1:].decode()

    def fileno(self) -> int:
        """Return the descriptor to watch for datagrams."""
        return self._socket.fileno()

    def receive(self) -> tuple[int, dict[str, str]] | None:
        """Return the sender's pid and its variables; None if no datagram waits."""
        try:
            body, ancillary, _, _ = self._socket.recvmsg(
                _DATAGRAM_LEN_MAX, socket.CMSG_SPACE(_CRED.size) + socket.CMSG_SPACE(64)
            )
        except BlockingIOError:
            return None
        pid = 0
        for level, kind, data in ancillary:
            if level != socket.SOL_SOCKET:
                continue
            if kind == socket.SCM_CREDENTIALS and len(data) >= _CRED.size:
                pid = _CRED.unpack_from(data)[0]
            elif kind == socket.SCM_RIGHTS:  # Close any passed descriptors, or they would leak.
                passed = array.array("i")
                passed.frombytes(data[: len(data) - len(data) % passed.itemsize])
                for descriptor in passed:
                    os.close(descriptor)
        lines = (line.partition("=") for line in body.decode(errors="replace").splitlines())
        return pid, {key: value for key, equals, value in lines if equals}

    def close(self) -> None:
        """Close the socket, which also removes its abstract name."""
        self._socket.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
