"""This module is the netlink codec and socket for rtnetlink, netfilter, XFRM and sock_diag.

A datagram holds messages, which are aligned to 4 bytes and use the host's byte order::

    0        4      6       8          12        16
    | length | type | flags | sequence | port ID | header of the protocol | attributes ...
    attribute: length u16, type u16, value

We do not use pyroute2 for everything, because importing it costs a process 8 MB and 0.2 s, and its
sockets take milliseconds to open. It is imported only for rare work, such as the take-over from
Weave Net and ``weft reset`` (:mod:`weftnet.linux.iproute`). Code that runs at every start or for
every container uses this module.

Ref: Linux include/uapi/linux/netlink.h.
"""

from __future__ import annotations

import errno
import os
import socket
import struct
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import chain
from typing import Final, Self

from weftnet.linux import socket_filter, uapi
from weftnet.linux.socket_filter import Instruction

HEADER: Final = struct.Struct("=IHHII")
#: Length of an NLMSG_ERROR message up to the end of its error code.
STATUS_LEN: Final = HEADER.size + 4
RECEIVE_LEN: Final = 1 << 17
#: Time-out for a response. The kernel normally responds during the send call, and is slow only
#: while another process holds the RTNL lock.
TIMEOUT_S: Final = 30

_ATTRIBUTE: Final = struct.Struct("=HH")
#: The message for EMSGSIZE. It names two sysctls, because an old nft keeps the default buffer size,
#: while other senders raise the size up to the maximum.
SMALL_BUFFER: Final = (
    "the transaction exceeds the socket's buffer, which root of a user namespace cannot force; "
    "outside of this container, raise the sysctls net.core.wmem_default and net.core.wmem_max"
)


def group_mask(group: int) -> int:
    """Return the bit for a multicast group that the kernel's headers give only by its number."""
    return 1 << (group - 1)


def split[Buffer: (bytes, memoryview)](datagram: Buffer) -> Iterator[tuple[int, int, int, Buffer]]:
    """Yield the type, flags, sequence number and bytes of each complete message in a datagram."""
    offset = 0
    while offset + HEADER.size <= len(datagram):
        length, kind, flags, sequence, _ = HEADER.unpack_from(datagram, offset)
        if length < HEADER.size or offset + length > len(datagram):
            return
        yield kind, flags, sequence, datagram[offset : offset + length]
        offset += (length + 3) & ~3


def attribute(kind: int, value: bytes | bytearray | str | int) -> bytes:
    """Encode an attribute with its padding. An int takes 32 bits, and a str gets a final NUL."""
    if isinstance(value, int):
        value = struct.pack("=i", value)
    elif isinstance(value, str):
        value = value.encode() + b"\0"
    return _ATTRIBUTE.pack(_ATTRIBUTE.size + len(value), kind) + value + bytes(-len(value) % 4)


def read_attributes(data: bytes) -> dict[int, bytes]:
    """Return the value of each attribute by its type. A truncated last attribute is ignored."""
    return dict(each_attribute(data))


def each_attribute(data: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield the type and value of each attribute. Use this for lists, in which types repeat."""
    start = 0
    while start + _ATTRIBUTE.size <= len(data):
        length, kind = _ATTRIBUTE.unpack_from(data, start)
        if length < _ATTRIBUTE.size or start + length > len(data):
            return
        yield kind & uapi.NLA_TYPE_MASK, data[start + _ATTRIBUTE.size : start + length]
        start += (length + 3) & ~3


def text_of(value: bytes) -> str:
    """Decode a NUL-terminated attribute."""
    return value.partition(b"\0")[0].decode("utf-8", "replace")


def number_of(value: bytes | None) -> int:
    """Decode an unsigned attribute of any width. Return 0 if the attribute is missing."""
    return 0 if value is None else int.from_bytes(value, sys.byteorder)


def read_status(kind: int, flags: int, message: bytes) -> tuple[int, str]:
    """Return the errno and the kernel's explanation (or "") in an NLMSG_ERROR or NLMSG_DONE."""
    if len(message) < STATUS_LEN:
        return 0, ""
    (code,) = struct.unpack_from("=i", message, HEADER.size)
    reason = ""
    if kind == uapi.NLMSG_ERROR and flags & uapi.NLM_F_ACK_TLVS:
        extended = message[STATUS_LEN + HEADER.size :]  # Skip the echoed request header.
        reason = text_of(read_attributes(extended).get(uapi.NLMSGERR_ATTR_MSG, b""))
    return -code, reason


class NetlinkSocket:
    """A netlink socket in the calling thread's network namespace. Use it as a context manager.

    ``groups`` is the mask of the multicast groups to join. The kernel drops the messages that the
    socket filter ``program`` rejects.

    Raises:
        OSError: the kernel lacks the protocol, or this process lacks the privilege.
    """

    def __init__(
        self,
        protocol: int,
        groups: int = 0,
        *,
        buffer_bytes: int = 0,
        program: Sequence[Instruction] = (),
    ) -> None:
        self._sequence = 0
        self._socket = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, protocol)
        try:
            timeout = struct.pack("ll", TIMEOUT_S, 0)
            self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, timeout)
            if buffer_bytes:
                try:
                    self._socket.setsockopt(socket.SOL_SOCKET, uapi.SO_RCVBUFFORCE, buffer_bytes)
                except OSError:  # Without CAP_NET_ADMIN, net.core.rmem_max limits the size.
                    self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, buffer_bytes)
            if program:
                socket_filter.attach(self._socket, program)
            self._socket.bind((0, groups))
            self.port_id = int(self._socket.getsockname()[0])
        except BaseException:
            self._socket.close()
            raise

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Close the socket."""
        self._socket.close()

    def fileno(self) -> int:
        """Return the file descriptor."""
        return self._socket.fileno()

    def request(
        self, kind: int, body: bytes | bytearray, flags: int = 0, *, length: int = RECEIVE_LEN
    ) -> bytes:
        """Send a request and return the first ``length`` bytes of the response, with its header.

        If the kernel sends no response to this kind of request, set NLM_F_ACK in ``flags``.

        Raises:
            OSError: the kernel refused.
        """
        sequence = self._send(kind, flags, body)
        while True:  # Notifications may arrive before the response.
            response = self._socket.recv(length)
            _, kind, flags, responds_to, _ = HEADER.unpack_from(response)
            if responds_to == sequence:
                break
        if kind == uapi.NLMSG_ERROR and (code := read_status(kind, flags, response)[0]):
            raise OSError(code, os.strerror(code))
        return response

    def transact(self, requests: Sequence[tuple[int, int, bytes]]) -> None:
        """Send several requests in one datagram, and wait for all that have the flag NLM_F_ACK.

        Each request is a tuple of type, flags and body.

        Raises:
            OSError: the kernel refused one of the requests.
        """
        datagram = b"".join(self._encode(*request) for request in requests)
        if len(datagram) > RECEIVE_LEN:
            try:
                self._socket.setsockopt(socket.SOL_SOCKET, uapi.SO_SNDBUFFORCE, len(datagram))
            except PermissionError:  # Without CAP_NET_ADMIN, net.core.wmem_max limits the size.
                self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, len(datagram))
        try:
            self._socket.send(datagram)
        except OSError as err:
            if err.errno == errno.EMSGSIZE:
                raise OSError(err.errno, SMALL_BUFFER) from err
            raise
        awaited = sum(bool(flags & uapi.NLM_F_ACK) for _, flags, _ in requests)
        while awaited:
            for kind, flags, _, message in split(self._socket.recv(RECEIVE_LEN)):
                if kind == uapi.NLMSG_ERROR and (code := read_status(kind, flags, message)[0]):
                    raise OSError(code, os.strerror(code))
                awaited -= kind == uapi.NLMSG_ERROR

    def dump(self, kind: int) -> list[bytearray]:
        """Return the messages of a dump without their headers.

        The messages are mutable, so that the caller can wipe keys from them.

        Raises:
            OSError: the socket failed.
        """
        self._send(kind, uapi.NLM_F_DUMP, b"")
        found: list[bytearray] = []
        buffer = bytearray(RECEIVE_LEN)
        try:
            while True:
                size = self._socket.recv_into(buffer)
                for response, _, _, message in split(memoryview(buffer)[:size]):
                    if response in (uapi.NLMSG_DONE, uapi.NLMSG_ERROR):
                        return found
                    found.append(bytearray(message[HEADER.size :]))
        finally:
            buffer[:] = bytes(len(buffer))

    def stream(
        self,
        kind: int,
        body: bytes,
        select: Callable[[bytes], Iterable[bytes]] = lambda whole: (whole,),
    ) -> Iterator[bytes]:
        """Yield the messages of a dump as they arrive, with their headers.

        ``select`` takes a datagram and returns the parts of it to decode. It must keep the message
        that ends the dump.

        Raises:
            OSError: the kernel refused.
        """
        self._send(kind, uapi.NLM_F_DUMP, body)
        while True:
            parts = select(self._socket.recv(RECEIVE_LEN))
            for response, flags, _, message in chain.from_iterable(map(split, parts)):
                if response in (uapi.NLMSG_DONE, uapi.NLMSG_ERROR):
                    if code := read_status(response, flags, message)[0]:
                        raise OSError(code, os.strerror(code))
                    return
                yield message

    def _send(self, kind: int, flags: int, body: bytes | bytearray) -> int:
        message = self._encode(kind, flags, body)
        try:
            self._socket.send(message)
        finally:
            message[:] = bytes(len(message))  # The message may contain a key.
        return self._sequence

    def _encode(self, kind: int, flags: int, body: bytes | bytearray) -> bytearray:
        """Encode a request with the next sequence number."""
        # Skip 0, which is the sequence number of notifications.
        self._sequence = self._sequence % 0x7FFFFFFF + 1
        length = HEADER.size + len(body)
        message = bytearray((length + 3) & ~3)
        # Set the port ID, because XFRM copies it into the notifications that the request causes.
        HEADER.pack_into(
            message, 0, length, kind, uapi.NLM_F_REQUEST | flags, self._sequence, self.port_id
        )
        message[HEADER.size : length] = body
        return message
