"""Routing netlink in batches: many requests in one system call, each with its own answer.

pyroute2 encodes and decodes the rare messages, but its sockets are too slow: each takes 5 ms to
open, and a system call and a turn of an event loop (0.7 ms) for each request. An attachment needs a
new socket inside each container.

The kernel carries out the requests of a batch in order and continues after one that failed. If a
request must only happen after another has succeeded, put the two into separate batches.

Source of truth: Linux include/uapi/linux/rtnetlink.h, netlink.h.
"""

from __future__ import annotations

import errno
import os
import socket
import struct
import threading
from collections.abc import Callable, Iterator, Sequence
from types import TracebackType
from typing import Any, Final, Self, TypeVar

import msgspec
from pyroute2.netlink import nlmsg
from pyroute2.netlink.rtnl.ifaddrmsg import ifaddrmsg
from pyroute2.netlink.rtnl.nsidmsg import nsidmsg
from pyroute2.netlink.rtnl.rtmsg import rtmsg

from weftnet.base.errors import NetlinkError

T = TypeVar("T")

NEWLINK: Final = 16
DELLINK: Final = 17
GETLINK: Final = 18
NEWADDR: Final = 20
DELADDR: Final = 21
GETADDR: Final = 22
NEWROUTE: Final = 24
GETROUTE: Final = 26
GETQDISC: Final = 38
GETTFILTER: Final = 46
GETNSID: Final = 90
#: The packet filter's protocol, which has the same form, and its request for tracked flows.
NETFILTER: Final = 12
GETFLOW: Final = 0x101

_REQUEST: Final = 0x1
_ACK: Final = 0x4
_ROOT_MATCH: Final = 0x300
_EXCL: Final = 0x200
_CREATE: Final = 0x400
#: Flags of a request that makes something new.
MAKE: Final = _CREATE | _EXCL
#: Flags of a request for a list.
DUMP: Final = _ROOT_MATCH

_NLMSG_ERROR: Final = 2
_NLMSG_DONE: Final = 3
_ACK_TLVS: Final = 0x200
_ATTR_MSG: Final = 1
_SOL_NETLINK: Final = 270
_CAP_ACK: Final = 10
_EXT_ACK: Final = 11
_STRICT_CHECK: Final = 12
_RECV_LEN: Final = 1 << 17
#: The kernel answers during the send call, and is slow only while others hold its lock for links.
_TIMEOUT_S: Final = 30
_HEADER: Final = struct.Struct("=IHHII")
#: The head of an attribute: its length, without the padding to 4 bytes, and its type.
ATTRIBUTE: Final = struct.Struct("=HH")
_TYPE_MASK: Final = 0x3FFF

_CODECS: Final[dict[int, type[nlmsg]]] = {
    NEWADDR: ifaddrmsg,
    NEWROUTE: rtmsg,
    88: nsidmsg,  # RTM_NEWNSID, the answer to GETNSID
}


class Request(msgspec.Struct):
    """A netlink request. ``body`` is a message without header: bytes, or one of pyroute2.

    ``what`` names the object of the request in error messages.
    """

    kind: int
    body: Any
    what: str
    flags: int = 0


class Answer(msgspec.Struct):
    """The result of a request: ``errno`` is 0 for success; ``found`` has the requested messages.

    Messages about links are undecoded, because pyroute2 takes half a millisecond for one;
    :func:`linux.links.read_link` reads them. All others are messages of pyroute2.
    """

    request: Request
    errno: int = 0
    reason: str = ""
    found: list[Any] = msgspec.field(default_factory=list)

    def error(self) -> NetlinkError:
        """Make an exception that describes the refusal."""
        reason = self.reason or os.strerror(self.errno)
        if self.errno in (errno.EPERM, errno.EACCES):
            reason = "permission denied; run as root"
        elif self.errno == errno.EXFULL:
            reason = "the bridge has as many ports as the kernel gives it; use another bridge"
        return NetlinkError("configure", self.request.what, reason, self.errno)

    def check(self, *tolerated: int) -> None:
        """Raise NetlinkError if the request failed with an error that is not in ``tolerated``."""
        if self.errno and self.errno not in tolerated:
            raise self.error()


class RouteSocket:
    """A netlink socket in the calling thread's namespace; any thread may use it afterwards.

    Raises:
        NetlinkError: the socket cannot be opened.
    """

    def __init__(self, protocol: int = socket.NETLINK_ROUTE) -> None:
        self._lock = threading.Lock()
        self._sequence = 0
        try:
            self._socket = socket.socket(
                socket.AF_NETLINK, socket.SOCK_RAW | socket.SOCK_CLOEXEC, protocol
            )
        except OSError as err:
            raise _translated(err, "a netlink socket") from err
        try:
            self._socket.bind((0, 0))
            for option in (_CAP_ACK, _EXT_ACK, _STRICT_CHECK):
                self._socket.setsockopt(_SOL_NETLINK, option, 1)
            self._socket.setsockopt(
                socket.SOL_SOCKET, socket.SO_RCVTIMEO, struct.pack("ll", _TIMEOUT_S, 0)
            )
        except OSError as err:
            self._socket.close()
            raise _translated(err, "a netlink socket") from err

    def close(self) -> None:
        """Close the socket."""
        self._socket.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.close()

    def batch(self, requests: Sequence[Request]) -> list[Answer]:
        """Carry out requests and return the answer to each, failures included.

        Requests for lists are not allowed in a batch.

        Raises:
            NetlinkError: the socket itself failed.
        """
        with self._lock:
            return self._exchange(requests)

    def one(self, request: Request, *tolerated: int) -> Answer:
        """Carry out one request, which may be for a list, and return the answer.

        Raises:
            NetlinkError: the kernel refused, with an error that is not in ``tolerated``.
        """
        with self._lock:
            (answer,) = self._exchange([request])
        answer.check(*tolerated)
        return answer

    def listed(self, request: Request, read: Callable[[bytes], T], *tolerated: int) -> list[T]:
        """Carry out a request and return what ``read`` makes of each undecoded message.

        Raises:
            NetlinkError: the kernel refused, with an error that is not in ``tolerated``.
        """
        with self._lock:
            (answer,) = self._exchange([request], read)
        answer.check(*tolerated)
        return answer.found

    def _exchange(
        self, requests: Sequence[Request], read: Callable[[bytes], Any] | None = None
    ) -> list[Answer]:
        answers: dict[int, Answer] = {}
        octets = bytearray()
        for request in requests:
            self._sequence = (self._sequence + 1) & 0x7FFFFFFF
            octets += _encode(request, self._sequence)
            answers[self._sequence] = Answer(request)
        waiting = set(answers)
        try:
            if octets:
                self._socket.send(octets)
            while waiting:
                self._take(self._socket.recv(_RECV_LEN), answers, waiting, read)
        except OSError as err:
            raise _translated(err, requests[0].what) from err
        return list(answers.values())

    def _take(
        self,
        datagram: bytes,
        answers: dict[int, Answer],
        waiting: set[int],
        read: Callable[[bytes], Any] | None,
    ) -> None:
        for kind, flags, sequence, message in split(datagram):
            answer = answers.get(sequence)
            if answer is None:
                continue  # the answer to an earlier request that was given up
            if kind in (_NLMSG_ERROR, _NLMSG_DONE):
                answer.errno, answer.reason = _verdict(kind, flags, message)
                waiting.discard(sequence)
            elif read is not None:
                answer.found.append(read(message))
            elif kind == NEWLINK:
                answer.found.append(message)
            elif kind in _CODECS:
                found = _CODECS[kind](message)
                found.decode()
                answer.found.append(found)


def _encode(request: Request, sequence: int) -> bytes:
    body = request.body
    # a list ends with NLMSG_DONE; there is no separate acknowledgement
    wanted = 0 if request.flags & DUMP == DUMP and request.kind in _LISTS else _ACK
    if not isinstance(body, bytes):
        body.encode()
        body = bytes(body.data[_HEADER.size :])
    flags = _REQUEST | wanted | request.flags
    head = _HEADER.pack(_HEADER.size + len(body), request.kind, flags, sequence, 0)
    return head + body + bytes(-len(body) % 4)


_LISTS: Final = (GETLINK, GETADDR, GETROUTE, GETQDISC, GETTFILTER, GETFLOW)


def split(datagram: bytes) -> Iterator[tuple[int, int, int, bytes]]:
    """Yield type, flags, sequence number and all bytes of each message in a datagram."""
    offset = 0
    while offset + _HEADER.size <= len(datagram):
        length, kind, flags, sequence, _ = _HEADER.unpack_from(datagram, offset)
        if length < _HEADER.size or offset + length > len(datagram):
            return
        yield kind, flags, sequence, datagram[offset : offset + length]
        offset += (length + 3) & ~3


def attribute(kind: int, value: bytes | bytearray | str | int) -> bytes:
    """Encode an attribute with its padding; a number takes 32 bits."""
    if isinstance(value, int):
        value = struct.pack("=i", value)
    elif isinstance(value, str):
        value = value.encode() + b"\0"
    return ATTRIBUTE.pack(ATTRIBUTE.size + len(value), kind) + value + bytes(-len(value) % 4)


def read_attributes(data: bytes) -> dict[int, bytes]:
    """Return the values of all attributes by their types; leave out a broken end."""
    found: dict[int, bytes] = {}
    start, end = 0, len(data)
    while start + ATTRIBUTE.size <= end:
        length, kind = ATTRIBUTE.unpack_from(data, start)
        if length < ATTRIBUTE.size or start + length > end:
            break
        found[kind & _TYPE_MASK] = data[start + ATTRIBUTE.size : start + length]
        start += (length + 3) & ~3
    return found


def text_of(value: bytes) -> str:
    """Return the text of an attribute, which ends at a zero byte."""
    return value.partition(b"\0")[0].decode("utf-8", "replace")


def _verdict(kind: int, flags: int, message: bytes) -> tuple[int, str]:
    """Read an acknowledgement or the end of a list: errno, and the kernel's explanation or ""."""
    if len(message) < _HEADER.size + 4:
        return 0, ""
    (code,) = struct.unpack_from("=i", message, _HEADER.size)
    reason = ""
    if kind == _NLMSG_ERROR and flags & _ACK_TLVS:
        offset = _HEADER.size + 4 + _HEADER.size  # behind the error and the capped request
        reason = text_of(read_attributes(message[offset:]).get(_ATTR_MSG, b""))
    return -code, reason


def _translated(err: OSError, what: str) -> NetlinkError:
    reason = err.strerror or str(err)
    if err.errno == errno.EAGAIN:
        reason = f"the kernel did not answer within {_TIMEOUT_S} s"
    return NetlinkError("configure", what, reason, err.errno or 0)
