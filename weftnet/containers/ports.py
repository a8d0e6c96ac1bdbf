"""The host ends of containers as ports of a bridge: a list, and the kernel's news about them."""

from __future__ import annotations

import errno
import socket
from contextlib import suppress
from typing import Final, Self

from weftnet.base.errors import NetlinkError
from weftnet.base.readiness import wait_readable
from weftnet.linux import link_requests as req
from weftnet.linux.interface_names import HOST_PREFIX
from weftnet.linux.links import Link, read_link
from weftnet.linux.rtnetlink import NEWLINK, RouteSocket, split

_LINK_GROUP: Final = 0x1
_RECEIVE_LEN: Final = 1 << 17
#: Enough for notifications about some thousand links at once.
_BUFFER_LEN: Final = 8 << 20
_SO_RCVBUFFORCE: Final = 33


def list_ports() -> list[Link]:
    """List the host ends of all containers in the caller's namespace.

    Raises:
        NetlinkError: the kernel refused to list its links.
    """
    with RouteSocket() as host:
        return list(filter(_is_port, host.listed(req.list_links(), read_link)))


def _is_port(link: Link) -> bool:
    return link.name.startswith(HOST_PREFIX)


class PortEvents:
    """A netlink socket for all changes of containers' ports since its construction.

    Use it as a context manager.

    Raises:
        NetlinkError: the socket cannot be opened.
    """

    def __init__(self) -> None:
        flags = socket.SOCK_RAW | socket.SOCK_NONBLOCK | socket.SOCK_CLOEXEC
        try:
            self._socket = socket.socket(socket.AF_NETLINK, flags, socket.NETLINK_ROUTE)
        except OSError as err:
            raise _unheard(err) from err
        try:
            with suppress(OSError):  # a smaller buffer only means more full checks of all ports
                self._socket.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, _BUFFER_LEN)
            self._socket.bind((0, _LINK_GROUP))
        except OSError as err:
            self._socket.close()
            raise _unheard(err) from err

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._socket.close()

    async def wait(self) -> dict[str, Link] | None:
        """Wait for changes; return the present state of the changed ports, by name.

        None means that notifications were lost, so that any port may have changed.
        """
        await wait_readable(self._socket.fileno())
        found: dict[str, Link] = {}
        lost = False
        while True:
            try:
                datagram = self._socket.recv(_RECEIVE_LEN)
            except BlockingIOError:
                return None if lost else found
            except OSError as err:
                if err.errno != errno.ENOBUFS:
                    raise _unheard(err) from err
                lost = True
                continue
            for kind, _, _, message in split(datagram):
                if kind == NEWLINK and _is_port(port := read_link(message)):
                    found[port.name] = port


def _unheard(err: OSError) -> NetlinkError:
    return NetlinkError("watch", "links", err.strerror or str(err), err.errno or 0)
