"""This module receives and decodes rtnetlink notifications about links and their addresses."""

from __future__ import annotations

import socket
import struct
from collections.abc import Iterable, Iterator
from typing import Final

import msgspec

from weftnet.linux import uapi
from weftnet.linux.event_socket import EventSocket
from weftnet.linux.links import read_link
from weftnet.linux.netlink import split

_TYPE_AND_FAMILY: Final = struct.Struct("=4xH10xB")


class LinkChange(msgspec.Struct, frozen=True):
    """A link that has changed, or was deleted if ``gone`` is true.

    ``master`` is the index of the bridge that the link is a port of. ``lower`` is the index of its
    lower device, or of its veth peer. Both are 0 if there is none.
    """

    index: int
    name: str
    master: int
    lower: int
    gone: bool


def link_groups(*, ipv6: bool) -> int:
    """Return the mask of the rtnetlink groups for links and their addresses.

    The group for IPv6 addresses is optional, because every router advertisement causes an event.
    """
    return uapi.RTMGRP_LINK | uapi.RTMGRP_IPV4_IFADDR | (uapi.RTMGRP_IPV6_IFADDR if ipv6 else 0)


class LinkEvents(EventSocket):
    """A socket for the notifications of :func:`link_groups`, without a socket filter."""

    def __init__(self, *, ipv6: bool = False) -> None:
        super().__init__(socket.NETLINK_ROUTE, link_groups(ipv6=ipv6))

    def read(self) -> list[bytes] | None:
        """Return the queued datagrams for :func:`changes`, without waiting.

        Return None if the queue has overflowed, so that notifications were lost.
        """
        found, lost = self.take()
        return None if lost else found


def changes(datagrams: Iterable[bytes]) -> Iterator[LinkChange]:
    """Yield the link changes in the datagrams that :meth:`LinkEvents.read` has returned."""
    for datagram in datagrams:
        for kind, _, _, message in split(datagram):
            if kind in (uapi.RTM_NEWLINK, uapi.RTM_DELLINK):
                yield read_change(message)


def is_deletion(message: bytes) -> bool:
    """Return whether a message reports that a link was deleted or has left this namespace.

    A bridge also sends RTM_DELLINK when it only loses a port, but with the family AF_BRIDGE.
    """
    kind, family = _TYPE_AND_FAMILY.unpack_from(message)
    return bool(kind == uapi.RTM_DELLINK and family != socket.AF_BRIDGE)


def read_change(message: bytes) -> LinkChange:
    """Decode a netlink message about one link, either a notification or an entry of a dump."""
    kind, _ = _TYPE_AND_FAMILY.unpack_from(message)
    link, gone = read_link(message), is_deletion(message)
    master = 0 if kind == uapi.RTM_DELLINK and not gone else link.bridge
    return LinkChange(link.index, link.name, master, link.peer_index, gone)
