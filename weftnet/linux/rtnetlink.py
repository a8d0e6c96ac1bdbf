"""This module sends netlink requests, singly or in batches, and collects their responses.

A batch is many requests in one system call, and each request gets its own response. The kernel
executes the requests in order, and continues after a request has failed. So if a request must only
happen after another has succeeded, put the two into separate batches.

Ref: Linux include/uapi/linux/rtnetlink.h, netlink.h.
"""

from __future__ import annotations

import errno
import os
import socket
import threading
import time
from collections.abc import Callable, Sequence
from typing import Final

import msgspec

from weftnet.base.errors import NetlinkError
from weftnet.linux import netlink as nl
from weftnet.linux import uapi

_LISTS: Final = (
    uapi.RTM_GETLINK,
    uapi.RTM_GETADDR,
    uapi.RTM_GETROUTE,
    uapi.RTM_GETRULE,
    uapi.RTM_GETQDISC,
    uapi.RTM_GETTFILTER,
)

#: Flags of a request that creates an object, and fails if the object exists.
MAKE: Final = uapi.NLM_F_CREATE | uapi.NLM_F_EXCL
#: Flags of a request that creates an object, or changes the existing object.
REPLACE: Final = uapi.NLM_F_CREATE | uapi.NLM_F_REPLACE
#: Flags of a request that adds a route after the existing routes to the same destination.
APPEND: Final = uapi.NLM_F_CREATE | uapi.NLM_F_APPEND


class Request(msgspec.Struct):
    """A netlink request. ``kind`` is the message type, and ``body`` the message without its header.

    ``what`` names the object of the request in error messages.
    """

    kind: int
    body: bytes
    what: str
    flags: int = 0


class Response(msgspec.Struct):
    """The result of a request. ``errno`` is 0 on success, and ``found`` has the raw messages."""

    request: Request
    errno: int = 0
    reason: str = ""
    found: list[bytes] = msgspec.field(default_factory=list)
    #: True if the objects changed during the dump, so that ``found`` may lack or repeat entries.
    is_interrupted: bool = False

    def error(self) -> NetlinkError:
        """Return the exception for a failed request."""
        reason = self.reason or os.strerror(self.errno)
        if self.errno in (errno.EPERM, errno.EACCES):
            reason = "permission denied; run as root"
        elif self.errno == errno.EXFULL:
            reason = "the bridge has as many ports as the kernel allows; use another bridge"
        return NetlinkError("configure", self.request.what, reason, self.errno)

    def check(self, *tolerated: int) -> None:
        """Raise NetlinkError if the request failed with an error that is not in ``tolerated``."""
        if self.errno and self.errno not in tolerated:
            raise self.error()


class RouteSocket(nl.NetlinkSocket):
    """A socket for requests to the namespace of the thread that opens it. Any thread may use it.

    Raises:
        NetlinkError: the socket cannot be opened.
    """

    def __init__(self, protocol: int = socket.NETLINK_ROUTE) -> None:
        self._lock = threading.Lock()
        try:
            super().__init__(protocol)
        except OSError as err:
            raise _translated(err, "a netlink socket") from err
        try:
            for option in (uapi.NETLINK_CAP_ACK, uapi.NETLINK_EXT_ACK, uapi.NETLINK_GET_STRICT_CHK):
                self._socket.setsockopt(uapi.SOL_NETLINK, option, 1)
        except OSError as err:
            self.close()
            raise _translated(err, "a netlink socket") from err

    def batch(self, requests: Sequence[Request]) -> list[Response]:
        """Execute requests and return the response to each, failures included.

        Dump requests are not allowed in a batch.

        Raises:
            NetlinkError: the socket itself failed.
        """
        with self._lock:
            return self._exchange(requests)

    def one(self, request: Request, *tolerated: int) -> Response:
        """Execute one request, which may be a dump, and return the response.

        If a change, such as the start of a container, interrupts a dump, the dump is repeated.

        Raises:
            NetlinkError: the kernel refused, with an error that is not in ``tolerated``.
        """
        with self._lock:
            deadline = time.monotonic() + nl.TIMEOUT_S
            while (response := self._exchange([request])[0]).is_interrupted:
                if time.monotonic() > deadline:
                    reason = "the kernel's list keeps changing"
                    raise NetlinkError("list", request.what, reason, errno.EAGAIN)
        response.check(*tolerated)
        return response

    def listed[T](self, request: Request, read: Callable[[bytes], T], *tolerated: int) -> list[T]:
        """Execute a request, and return the messages of the response as decoded by ``read``.

        Raises:
            NetlinkError: the kernel refused, with an error that is not in ``tolerated``.
        """
        return [read(each) for each in self.one(request, *tolerated).found]

    def _exchange(self, requests: Sequence[Request]) -> list[Response]:
        responses: dict[int, Response] = {}
        octets = bytearray()
        for request in requests:
            # A dump ends with NLMSG_DONE, and gets no separate acknowledgement.
            is_dump = request.flags & uapi.NLM_F_DUMP == uapi.NLM_F_DUMP and request.kind in _LISTS
            flags = request.flags if is_dump else request.flags | uapi.NLM_F_ACK
            octets += self._encode(request.kind, flags, request.body)
            responses[self._sequence] = Response(request)
        waiting = set(responses)
        try:
            if octets:
                self._socket.send(octets)
            while waiting:
                self._take(self._socket.recv(nl.RECEIVE_LEN), responses, waiting)
        except OSError as err:
            raise _translated(err, requests[0].what) from err
        return list(responses.values())

    def _take(self, datagram: bytes, responses: dict[int, Response], waiting: set[int]) -> None:
        for kind, flags, sequence, message in nl.split(datagram):
            response = responses.get(sequence)
            if response is None:
                continue  # This is a late response to an earlier request that timed out.
            response.is_interrupted |= bool(flags & uapi.NLM_F_DUMP_INTR)
            if kind in (uapi.NLMSG_ERROR, uapi.NLMSG_DONE):
                response.errno, response.reason = nl.read_status(kind, flags, message)
                waiting.discard(sequence)
            else:
                response.found.append(message)


def _translated(err: OSError, what: str) -> NetlinkError:
    reason = err.strerror or str(err)
    if err.errno == errno.EAGAIN:
        reason = f"the kernel did not respond within {nl.TIMEOUT_S} s"
    return NetlinkError("configure", what, reason, err.errno or 0)
