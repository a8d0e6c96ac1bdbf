"""Netlink requests in batches: many requests in one system call, each with its own response.

The kernel executes the requests of a batch in order and continues after one that failed. If a
request must only happen after another has succeeded, put the two into separate batches.

Source of truth: Linux include/uapi/linux/rtnetlink.h, netlink.h.
"""

from __future__ import annotations

import errno
import os
import socket
import threading
import time
from collections.abc import Callable, Sequence
from typing import Final, TypeVar

import msgspec

from weftnet.base.errors import NetlinkError
from weftnet.linux import netlink as nl
from weftnet.linux import uapi

T = TypeVar("T")


_LISTS: Final = (
    uapi.RTM_GETLINK,
    uapi.RTM_GETADDR,
    uapi.RTM_GETROUTE,
    uapi.RTM_GETRULE,
    uapi.RTM_GETQDISC,
    uapi.RTM_GETTFILTER,
)

#: Flags of a request that creates an object.
MAKE: Final = uapi.NLM_F_CREATE | uapi.NLM_F_EXCL
#: NLM_F_CREATE and NLM_F_REPLACE: create an object, or change the one that exists.
REPLACE: Final = uapi.NLM_F_CREATE | uapi.NLM_F_REPLACE
#: NLM_F_CREATE and NLM_F_APPEND: add a route after those to the same destination.
APPEND: Final = uapi.NLM_F_CREATE | uapi.NLM_F_APPEND


class Request(msgspec.Struct):
    """A netlink request. ``body`` is a message without header.

    ``what`` names the object of the request in error messages.
    """

    kind: int
    body: bytes
    what: str
    flags: int = 0


class Response(msgspec.Struct):
    """The result of a request: ``errno`` is 0 for success; ``found`` has undecoded messages."""

    request: Request
    errno: int = 0
    reason: str = ""
    found: list[bytes] = msgspec.field(default_factory=list)
    #: The list changed during the dump, so ``found`` may lack entries, or repeat some.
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
    """A socket for requests in the calling thread's namespace; any thread may use it afterwards.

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

        A dump is repeated if a change has interrupted it, such as a container's start.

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

    def listed(self, request: Request, read: Callable[[bytes], T], *tolerated: int) -> list[T]:
        """Execute a request and return what ``read`` makes of each undecoded message.

        Raises:
            NetlinkError: the kernel refused, with an error that is not in ``tolerated``.
        """
        return [read(each) for each in self.one(request, *tolerated).found]

    def _exchange(self, requests: Sequence[Request]) -> list[Response]:
        responses: dict[int, Response] = {}
        octets = bytearray()
        for request in requests:
            # a dump ends with DONE; there is no separate acknowledgement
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
                continue  # the response to an earlier request that timed out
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
