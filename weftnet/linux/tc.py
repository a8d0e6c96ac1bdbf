"""This module attaches the node's BPF programs to interfaces, as tc filters of the clsact qdisc.

The node's filters have their own priorities, by which they are told apart from the filters of other
programs. A call blocks only while another program holds the RTNL lock, and raises NetlinkError if
the kernel refuses.

Ref: linux/pkt_sched.h, linux/pkt_cls.h.
"""

from __future__ import annotations

import enum
import errno
import socket
import struct
from typing import Final

import msgspec

from weftnet.base.errors import NetlinkError
from weftnet.linux import rtnetlink as rt
from weftnet.linux import uapi
from weftnet.linux.netlink import HEADER, attribute, read_attributes, text_of
from weftnet.linux.rtnetlink import Request, RouteSocket

CLSACT: Final = "clsact"
#: The kinds of qdiscs that have an ingress side.
INGRESS_KINDS: Final = (CLSACT, "ingress")
#: The root qdiscs that do not queue packets. A device that has never been up has "noop".
NO_QUEUE: Final = ("noqueue", "noop")
_PRIORITY: Final = 0x7766
_LAST_PRIORITY: Final = _PRIORITY + 1
_NAME: Final = "weft"
#: The message types of the notifications in the group RTMGRP_TC.
EVENTS: Final = frozenset(range(uapi.RTM_NEWQDISC, uapi.RTM_DELTFILTER + 1))
#: tcmsg: interface, handle, parent, and a filter's priority and protocol.
_HEAD: Final = struct.Struct("=4xiIII")
#: The handle and the parent of a clsact or ingress qdisc. An interface can have only one of them.
_QDISC, _QDISC_PARENT = uapi.TC_H_CLSACT & uapi.TC_H_MAJ_MASK, uapi.TC_H_CLSACT


class Side(enum.IntEnum):
    """The two directions of a clsact qdisc. Each value is the parent handle of its filters."""

    INGRESS = _QDISC | uapi.TC_H_MIN_INGRESS
    EGRESS = _QDISC | uapi.TC_H_MIN_EGRESS


class Filter(msgspec.Struct, frozen=True):
    """A tc filter. Filters with a lower ``priority`` number run first."""

    kind: str
    priority: int
    handle: int


class QdiscChange(msgspec.Struct, frozen=True):
    """The addition or the removal of a clsact or ingress qdisc on an interface."""

    index: int
    kind: str
    exists: bool


class Hook(msgspec.Struct, frozen=True):
    """The place where one of the node's programs is attached: an interface and a direction.

    ``name`` is the name of the interface, and is only used in error messages.
    """

    index: int
    name: str
    side: Side
    handle: int = 1
    #: Whether this program runs after the node's other programs on the same side.
    is_last: bool = False

    def filters(self, netlink: RouteSocket) -> list[Filter]:
        """List all filters on this side of the interface."""
        body = _HEAD.pack(self.index, 0, self.side, 0) + attribute(uapi.TCA_CHAIN, 0)
        return netlink.listed(
            Request(uapi.RTM_GETTFILTER, body, self.name, uapi.NLM_F_DUMP), _read_filter
        )

    def is_attached(self, netlink: RouteSocket) -> bool:
        """Return whether the node's program is attached."""
        return Filter("bpf", self._priority, self.handle) in self.filters(netlink)

    def ahead(self, netlink: RouteSocket) -> Filter | None:
        """Return the first filter of another program that runs before the node's, or None."""
        return next((each for each in self.filters(netlink) if each.priority < _PRIORITY), None)

    def other(self, netlink: RouteSocket) -> Filter | None:
        """Return the first filter of another program, whatever its priority, or None."""
        ours = (_PRIORITY, _LAST_PRIORITY)
        return next((each for each in self.filters(netlink) if each.priority not in ours), None)

    def attach(self, netlink: RouteSocket, program: int, *, has_clsact: bool = False) -> bool:
        """Attach a program, replacing an earlier one. Return whether this call created the qdisc.

        If the caller knows that the interface has a clsact qdisc, ``has_clsact`` saves a dump of
        all qdiscs.

        Raises:
            NetlinkError: the kernel refused. EEXIST means that the interface has an ingress qdisc,
                which has no egress side.
        """
        made = not netlink.one(add_clsact(self.index, self.name), errno.EEXIST).errno
        # An ingress qdisc would accept an egress filter, and run it in the wrong direction.
        may_be_ingress = self.side is Side.EGRESS and not (made or has_clsact)
        if may_be_ingress and qdiscs(netlink).get(self.index) != CLSACT:
            reason = "it has an ingress qdisc; replace it with clsact"
            raise NetlinkError("attach a filter to", self.name, reason, errno.EEXIST)
        options = (
            attribute(uapi.TCA_BPF_FD, program)
            + attribute(uapi.TCA_BPF_NAME, _NAME)
            + attribute(uapi.TCA_BPF_FLAGS, uapi.TCA_BPF_FLAG_ACT_DIRECT)
        )
        body = self._filter() + attribute(uapi.TCA_OPTIONS, options)
        netlink.one(Request(uapi.RTM_NEWTFILTER, body, self.name, uapi.NLM_F_CREATE))
        return made

    def detach(self, netlink: RouteSocket, *, keep_qdisc: bool = False) -> None:
        """Remove the program if it is attached, and remove the qdisc if it has no other filters."""
        if not self.is_attached(netlink):
            return
        gone = (errno.ENOENT, errno.EINVAL, errno.ENODEV)
        netlink.one(Request(uapi.RTM_DELTFILTER, self._filter(), self.name), *gone)
        sides = (Hook(self.index, self.name, side) for side in Side)
        if not keep_qdisc and not any(each.filters(netlink) for each in sides):
            netlink.one(_clsact(uapi.RTM_DELQDISC, self.index, self.name), *gone)

    @property
    def _priority(self) -> int:
        return _LAST_PRIORITY if self.is_last else _PRIORITY

    def _filter(self) -> bytes:
        info = self._priority << 16 | socket.htons(socket.ETH_P_ALL)
        head = _HEAD.pack(self.index, self.handle, self.side, info)
        return head + attribute(uapi.TCA_KIND, "bpf")


def add_clsact(index: int, name: str) -> Request:
    """Request a clsact qdisc. If the interface is up, it briefly drops outgoing packets."""
    return _clsact(uapi.RTM_NEWQDISC, index, name, rt.MAKE)


def _clsact(kind: int, index: int, name: str, flags: int = 0) -> Request:
    body = _HEAD.pack(index, _QDISC, _QDISC_PARENT, 0) + attribute(uapi.TCA_KIND, CLSACT)
    return Request(kind, body, name, flags)


def qdiscs(netlink: RouteSocket) -> dict[int, str]:
    """Return "clsact" or "ingress" for each interface that has such a qdisc, by its index."""
    request = Request(uapi.RTM_GETQDISC, _HEAD.pack(0, 0, 0, 0), "qdiscs", uapi.NLM_F_DUMP)
    found = (read_qdisc_change(uapi.RTM_NEWQDISC, each) for each in netlink.listed(request, bytes))
    return {each.index: each.kind for each in found if each is not None}


def interface_of(message: bytes) -> int | None:
    """Return the interface index in a tc notification, or None if it is about a shared block."""
    index: int = _HEAD.unpack_from(message, HEADER.size)[0]
    return index if index > 0 else None


def read_qdisc_change(kind: int, message: bytes) -> QdiscChange | None:
    """Decode a tc notification. Return None unless it is about a clsact or ingress qdisc."""
    index, _, parent, _ = _HEAD.unpack_from(message, HEADER.size)
    if kind not in (uapi.RTM_NEWQDISC, uapi.RTM_DELQDISC) or parent != _QDISC_PARENT:
        return None
    return QdiscChange(index, _kind(message), kind == uapi.RTM_NEWQDISC)


def _read_filter(message: bytes) -> Filter:
    _, handle, _, info = _HEAD.unpack_from(message, HEADER.size)
    return Filter(_kind(message), info >> 16, handle)


def _kind(message: bytes) -> str:
    return text_of(read_attributes(message[HEADER.size + _HEAD.size :]).get(uapi.TCA_KIND, b""))
