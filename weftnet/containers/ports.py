"""The host ends of containers as ports of a bridge: a list, and notifications of changes."""

from __future__ import annotations

import socket
from typing import Final

from weftnet.base.errors import NetlinkError
from weftnet.linux import link_requests as req
from weftnet.linux.event_socket import EventSocket
from weftnet.linux.interface_names import HOST_PREFIX
from weftnet.linux.links import Link, read_link
from weftnet.linux.netlink import split
from weftnet.linux.rtnetlink import NEWLINK, RouteSocket

_LINK_GROUP: Final = 0x1
#: Enough for notifications about some thousand links at once.
_BUFFER_LEN: Final = 8 << 20


def list_ports() -> list[Link]:
    """List the host ends of all containers in the caller's namespace.

    Raises:
        NetlinkError: the kernel refused to list its links.
    """
    with RouteSocket() as host:
        return list(filter(_is_port, host.listed(req.list_links(), read_link)))


def _is_port(link: Link) -> bool:
    return link.name.startswith(HOST_PREFIX)


class PortEvents(EventSocket):
    """A socket for notifications about containers' ports.

    Raises:
        NetlinkError: the socket cannot be opened.
    """

    def __init__(self) -> None:
        try:
            super().__init__(socket.NETLINK_ROUTE, _LINK_GROUP, buffer_bytes=_BUFFER_LEN)
        except OSError as err:
            raise _watch_error(err) from err

    async def wait(self) -> dict[str, Link] | None:
        """Wait for changes; return the current state of the changed ports, by name.

        None means that notifications were lost, so that any port may have changed.
        """
        try:
            datagrams, lost = await self.receive()
        except OSError as err:
            raise _watch_error(err) from err
        if lost:
            return None
        links = (
            read_link(message)
            for datagram in datagrams
            for kind, _, _, message in split(datagram)
            if kind == NEWLINK
        )
        return {link.name: link for link in links if _is_port(link)}


def _watch_error(err: OSError) -> NetlinkError:
    return NetlinkError("watch", "links", err.strerror or str(err), err.errno or 0)
