"""The node's BPF programs on tc hooks: filters of the clsact qdisc, with a priority of their own.

Calls block only while another program holds the RTNL lock. Each raises
NetlinkError if the kernel refuses. Ref: linux/pkt_sched.h, linux/pkt_cls.h.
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
#: The root qdiscs that queue nothing; a device that was never up has the second.
NO_QUEUE: Final = ("noqueue", "noop")
_PRIORITY: Final = 0x7766
_LAST_PRIORITY: Final = _PRIORITY + 1
_NAME: Final = "weft"
#: The kinds of the notifications of GROUP.
EVENTS: Final = frozenset(range(uapi.RTM_NEWQDISC, uapi.RTM_DELTFILTER + 1))
#: tcmsg: interface, handle, parent, and a filter's priority and protocol.
_HEAD: Final = struct.Struct("=4xiIII")
#: Handle and parent of a clsact or ingress qdisc; an interface has one of the two at most.
_QDISC, _QDISC_PARENT = uapi.TC_H_CLSACT & uapi.TC_H_MAJ_MASK, uapi.TC_H_CLSACT


class Side(enum.IntEnum):
    """The two sides of a clsact qdisc, by their handles."""

    INGRESS = _QDISC | uapi.TC_H_MIN_INGRESS
    EGRESS = _QDISC | uapi.TC_H_MIN_EGRESS


class Filter(msgspec.Struct, frozen=True):
    """A filter. Those with lower ``priority`` numbers run first."""

    kind: str
    priority: int
    handle: int


class QdiscChange(msgspec.Struct, frozen=True):
    """A qdisc of one of the ``INGRESS_KINDS`` that an interface has got, or lost."""

    index: int
    kind: str
    exists: bool


class Hook(msgspec.Struct, frozen=True):
    """The attachment point of a program of the node; ``name`` is the interface's, for messages."""

    index: int
    name: str
    side: Side
    handle: int = 1
    #: The program runs after the node's others.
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
        """Return the first filter of another program that runs before the node's."""
        return next((each for each in self.filters(netlink) if each.priority < _PRIORITY), None)

    def other(self, netlink: RouteSocket) -> Filter | None:
        """Return the first filter of another program, whatever its priority."""
        ours = (_PRIORITY, _LAST_PRIORITY)
        return next((each for each in self.filters(netlink) if each.priority not in ours), None)

    def attach(self, netlink: RouteSocket, program: int, *, has_clsact: bool = False) -> bool:
        """Attach a program in place of an earlier one; return whether the qdisc was created.

        A caller that knows the interface's qdisc saves a list of all qdiscs by ``has_clsact``.

        Raises:
            NetlinkError: with EEXIST if an ingress qdisc keeps the egress side from existing.
        """
        made = not netlink.one(add_clsact(self.index, self.name), errno.EEXIST).errno
        # an ingress qdisc would take the filter, and run it for the wrong direction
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
        """Remove the program if it is there, and the qdisc if no other filter needs it."""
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
        info = self._priority << 16 | socket.htons(uapi.ETH_P_ALL)
        return _HEAD.pack(self.index, self.handle, self.side, info) + attribute(
            uapi.TCA_KIND, "bpf"
        )


def add_clsact(index: int, name: str) -> Request:
    """Request a clsact qdisc. An interface that is up drops what it should send meanwhile."""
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
    """Return the interface of one of the ``EVENTS``; None for a block that several may share."""
    index: int = _HEAD.unpack_from(message, HEADER.size)[0]
    return index if index > 0 else None


def read_qdisc_change(kind: int, message: bytes) -> QdiscChange | None:
    """Decode one of the ``EVENTS``; return None unless it is about a clsact or ingress qdisc."""
    index, _, parent, _ = _HEAD.unpack_from(message, HEADER.size)
    if kind not in (uapi.RTM_NEWQDISC, uapi.RTM_DELQDISC) or parent != _QDISC_PARENT:
        return None
    return QdiscChange(index, _kind(message), kind == uapi.RTM_NEWQDISC)


def _read_filter(message: bytes) -> Filter:
    _, handle, _, info = _HEAD.unpack_from(message, HEADER.size)
    return Filter(_kind(message), info >> 16, handle)


def _kind(message: bytes) -> str:
    return text_of(read_attributes(message[HEADER.size + _HEAD.size :]).get(uapi.TCA_KIND, b""))
