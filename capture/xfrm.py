"""IPsec in the kernel: associations and policies of ESP in transport mode, over raw netlink.

Weave's fast datapath encrypts VXLAN in this way. Each direction between two neighbours has an
association. A policy makes the kernel encrypt UDP to the neighbour's VXLAN port with the outgoing
association, or drop it. Packets that the incoming association has decrypted get a bit in their
mark, which tells the fast path's programs that they did not arrive in clear.

Keys are wiped from this module's buffers once the kernel has them. Calls take microseconds and do
not block, so the main loop may make them.

Ref: linux/xfrm.h, linux/rtnetlink.h; docs/protocol/sleeve.md#esp.
"""

from __future__ import annotations

import errno
import os
import socket
import struct
from contextlib import suppress
from typing import Final

import msgspec

from weftnet.base.errors import NetlinkError
from weftnet.linux.rtnetlink import attribute
from weftnet.native import lib

NETLINK_XFRM: Final = 6
IPSEC_GROUPS: Final = 1 << 2 | 1 << 3  # XFRMNLGRP_SA, XFRMNLGRP_POLICY
_NEWSA, _DELSA, _GETSA, _DELPOLICY, _GETPOLICY, _UPDPOLICY = 0x10, 0x11, 0x12, 0x14, 0x15, 0x19
_REQUEST, _ACK, _CREATE, _EXCL, _DUMP = 0x1, 0x4, 0x400, 0x200, 0x300
_ERROR, _DONE = 2, 3
_TMPL, _AEAD, _ESN, _SET_MARK, _SET_MARK_MASK = 5, 18, 23, 29, 30
_OUT: Final = 1
_ESP: Final = socket.IPPROTO_ESP
_FLAG_ESN: Final = 128
_WINDOW: Final = 256
_ALGORITHM: Final = b"rfc4106(gcm(aes))"
_ICV_BITS: Final = 128
#: Length of key (32) and salt (4).
_KEY_LEN: Final = 36
_NO_LIMIT: Final = struct.pack("=8Q", *[2**64 - 1] * 4, 0, 0, 0, 0)
_HEADER: Final = struct.Struct("=IHHII")
#: Offset of the request ID in struct xfrm_usersa_info, and in struct xfrm_user_tmpl.
_SA_REQID_AT, _TMPL_REQID_AT = 208, 44
_SA_ID_AT, _POLICY_LEN, _SELECTOR_LEN = 56, 168, 56
#: Request ID of this node's associations; its low half is filled with the UDP port.
_REQID: Final = 0x7765_0000
_ROUTE_GET: Final = 26
_RTA_DST, _RTA_OIF, _RTA_PREFSRC = 1, 4, 7


class Direction(msgspec.Struct, frozen=True):
    """One direction between two hosts, by IPv4 addresses in dotted form."""

    source: str
    target: str


class Ipsec:
    """Associations and policies for VXLAN datagrams to one UDP port.

    Raises:
        NetlinkError: the kernel has no IPsec, or refuses it.
    """

    def __init__(self, udp_port: int) -> None:
        self._port = udp_port
        self._reqid = _REQID | udp_port
        self._seq = 0
        self._asked = _open(0)
        self._own = int(self._asked.getsockname()[0])
        try:
            self._events = _open(IPSEC_GROUPS)
        except NetlinkError:
            self._asked.close()
            raise

    def close(self) -> None:
        """Remove this router's associations and policies, and close the sockets."""
        with suppress(NetlinkError):
            self.remove_all()
        self._asked.close()
        self._events.close()

    @property
    def events_fd(self) -> int:
        """The descriptor that becomes readable when associations or policies have changed.

        Call :meth:`changed` then.
        """
        return self._events.fileno()

    def changed(self) -> bool:
        """Return whether another program changed associations or policies since the last call."""
        found = False
        while True:
            try:
                # read only the header: a key may follow
                head = self._events.recv(_HEADER.size)
            except BlockingIOError:
                return found
            except OSError:  # ENOBUFS: events were lost
                return True
            found |= len(head) < _HEADER.size or _HEADER.unpack(head)[4] != self._own

    # --- associations and policies ---------------------------------------------------------------

    def add(self, direction: Direction, spi: int, key: bytearray, *, inbound: bool) -> None:
        """Make an association, and wipe ``key`` (32 bytes and 4 of salt).

        Raises:
            NetlinkError: the kernel refused; EEXIST: the receiver has another association with
                this SPI.
        """
        algorithm = struct.pack("=64sII", _ALGORITHM, len(key) * 8, _ICV_BITS)
        aead = bytearray(algorithm) + key
        key[:] = bytes(len(key))
        info = (
            _selector()
            + _ident(direction.target, spi)
            + _address(direction.source)
            + _NO_LIMIT
            + bytes(32 + 12)
            + struct.pack("=IIHBBB7x", 0, self._reqid, socket.AF_INET, 0, 0, _FLAG_ESN)
        )
        window = struct.pack("=6I", _WINDOW // 32, 0, 0, 0, 0, _WINDOW) + bytes(_WINDOW // 8)
        body = bytearray(info) + attribute(_ESN, window)
        if inbound:
            mark = struct.pack("=I", lib.WN_FAST_BY_ESP)
            body += attribute(_SET_MARK, mark) + attribute(_SET_MARK_MASK, mark)
        body += attribute(_AEAD, aead)
        try:
            self._ask("add association", direction, _NEWSA, _CREATE | _EXCL, body)
        finally:
            aead[:] = bytes(len(aead))
            body[:] = bytes(len(body))

    def require(self, direction: Direction, spi: int) -> None:
        """Make the kernel encrypt VXLAN datagrams with an association, or drop them.

        Raises:
            NetlinkError: the kernel refused.
        """
        info = (
            self._selected(direction)
            + _NO_LIMIT
            + bytes(32)
            + struct.pack("=IIBBBB4x", 0, 0, _OUT, 0, 0, 0)
        )
        template = (
            _ident(direction.target, spi)
            + struct.pack("=H2x", socket.AF_INET)
            + _address(direction.source)
            + struct.pack("=IBBBxIII", self._reqid, 0, 0, 0, *[2**32 - 1] * 3)
        )
        body = bytearray(info) + attribute(_TMPL, template)
        self._ask("require ESP", direction, _UPDPOLICY, _CREATE, body)

    def remove(self, direction: Direction, spi: int) -> None:
        """Remove an association if it exists."""
        with suppress(NetlinkError):
            self._ask("remove association", direction, _DELSA, 0, _sa_id(direction, spi))

    def allow(self, direction: Direction) -> None:
        """Remove the policy that :meth:`require` made: VXLAN datagrams may leave in clear."""
        with suppress(NetlinkError):
            self._ask("remove policy", direction, _DELPOLICY, 0, self._policy_id(direction))

    def is_there(self, direction: Direction, spi: int) -> bool:
        """Return whether the kernel still has an association."""
        return self._has(_GETSA, _sa_id(direction, spi))

    def is_required(self, direction: Direction) -> bool:
        """Return whether the kernel still has the policy of :meth:`require`."""
        return self._has(_GETPOLICY, self._policy_id(direction))

    def test_support(self) -> None:
        """Test the kernel's IPsec by making an unused association and removing it.

        Raises:
            NetlinkError: the kernel lacks IPsec, ESP or AES-GCM, or refuses them.
        """
        nowhere, spi = Direction("127.0.0.1", "127.0.0.1"), 0xFFFF_0000 | self._port
        self.add(nowhere, spi, bytearray(os.urandom(_KEY_LEN)), inbound=True)
        self.remove(nowhere, spi)

    def remove_all(self) -> None:
        """Remove all associations and policies of a router with this UDP port.

        Raises:
            NetlinkError: the kernel refused.
        """
        for body in self._dump(_GETPOLICY):
            at = _POLICY_LEN
            while at + 4 <= len(body):
                length, kind = struct.unpack_from("=HH", body, at)
                if kind == _TMPL and _number(body, at + 4 + _TMPL_REQID_AT) == self._reqid:
                    ident = body[:_SELECTOR_LEN] + struct.pack("=IB3x", 0, _OUT)
                    self._ask("remove policy", None, _DELPOLICY, 0, ident)
                at += max(4, (length + 3) & ~3)
        for body in self._dump(_GETSA):
            if _number(body, _SA_REQID_AT) == self._reqid:
                target, spi = (
                    body[_SA_ID_AT : _SA_ID_AT + 16],
                    body[_SA_ID_AT + 16 : _SA_ID_AT + 20],
                )
                ident = target + spi + struct.pack("=HBx", socket.AF_INET, _ESP)
                self._ask("remove association", None, _DELSA, 0, ident)
            body[:] = bytes(len(body))

    def _selected(self, direction: Direction) -> bytes:
        return _selector(direction, self._port)

    def _policy_id(self, direction: Direction) -> bytes:
        return self._selected(direction) + struct.pack("=IB3x", 0, _OUT)

    # --- messages --------------------------------------------------------------------------------

    def _send(self, kind: int, flags: int, body: bytes | bytearray) -> None:
        self._seq += 1
        # the kernel puts this sender into the events that the message causes
        head = _HEADER.pack(_HEADER.size + len(body), kind, flags, self._seq, self._own)
        message = bytearray(head) + body
        try:
            self._asked.send(message)
        finally:
            message[:] = bytes(len(message))

    def _ask(
        self, what: str, direction: Direction | None, kind: int, flags: int, body: bytes | bytearray
    ) -> None:
        try:
            self._send(kind, _REQUEST | _ACK | flags, body)
            answer = self._asked.recv(_HEADER.size + 4)
        except OSError as err:
            raise _refusal(what, direction, err.errno or 0) from err
        code = -struct.unpack_from("=i", answer, _HEADER.size)[0]
        if code:
            raise _refusal(what, direction, code)

    def _has(self, kind: int, body: bytes) -> bool:
        try:
            self._send(kind, _REQUEST, body)
            answer = self._asked.recv(_HEADER.size)  # no more: a key may follow
        except OSError:
            return False
        return bool(_HEADER.unpack(answer)[1] != _ERROR)

    def _dump(self, kind: int) -> list[bytearray]:
        """List all objects of a kind; return the messages without their headers."""
        found: list[bytearray] = []
        try:
            self._send(kind, _REQUEST | _DUMP, b"")
            while True:
                data = bytearray(1 << 18)
                size = self._asked.recv_into(data)
                at = 0
                while at < size:
                    length, answer = struct.unpack_from("=IH", data, at)
                    if answer in (_DONE, _ERROR):
                        return found
                    found.append(data[at + _HEADER.size : at + length])
                    at += (length + 3) & ~3
                data[:] = bytes(len(data))
        except OSError as err:
            raise _refusal("list", None, err.errno or 0) from err


def route(target: str) -> tuple[str, int]:
    """Return the source address and the interface index by which datagrams to an address leave.

    Raises:
        NetlinkError: there is no route.
    """
    head = struct.pack("=BBBBBBBBI", socket.AF_INET, 32, 0, 0, 0, 0, 0, 0, 0)
    body = head + attribute(_RTA_DST, socket.inet_aton(target))
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, socket.NETLINK_ROUTE) as asked:
        asked.send(_HEADER.pack(_HEADER.size + len(body), _ROUTE_GET, _REQUEST, 1, 0) + body)
        data = asked.recv(4096)
    length, kind = struct.unpack_from("=IH", data)
    if kind == _ERROR:
        code = -struct.unpack_from("=i", data, _HEADER.size)[0]
        raise NetlinkError("find a route to", target, os.strerror(code), code)
    source, index, at = "", 0, _HEADER.size + len(head)
    while at + 4 <= length:
        size, name = struct.unpack_from("=HH", data, at)
        if name == _RTA_OIF:
            index = _number(data, at + 4)
        elif name == _RTA_PREFSRC:
            source = socket.inet_ntoa(data[at + 4 : at + 8])
        at += max(4, (size + 3) & ~3)
    return source, index


def _open(groups: int) -> socket.socket:
    try:
        opened = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, NETLINK_XFRM)
    except OSError as err:
        raise _refusal("use", None, err.errno or 0) from err
    try:
        opened.bind((0, groups))
        opened.setblocking(not groups)
    except OSError as err:
        opened.close()
        raise _refusal("use", None, err.errno or 0) from err
    return opened


def _refusal(what: str, direction: Direction | None, code: int) -> NetlinkError:
    reason = os.strerror(code)
    where = "IPsec" if direction is None else f"IPsec from {direction.source} to {direction.target}"
    if code in (errno.EPROTONOSUPPORT, errno.ENOSYS, errno.ENOENT, errno.EOPNOTSUPP):
        what, where = "use", "IPsec"
        reason = "this kernel has no ESP with AES-GCM; load the modules xfrm_user and esp4"
    elif code in (errno.EPERM, errno.EACCES):
        reason = "permission denied; run as root"
    return NetlinkError(what, where, reason, code)


def _number(data: bytes | bytearray, at: int) -> int:
    return int(struct.unpack_from("=I", data, at)[0]) if len(data) >= at + 4 else 0


def _address(address: str) -> bytes:
    return socket.inet_aton(address) + bytes(12)


def _ident(target: str, spi: int) -> bytes:
    return _address(target) + spi.to_bytes(4, "big") + struct.pack("=B3x", _ESP)


def _sa_id(direction: Direction, spi: int) -> bytes:
    return (
        _address(direction.target)
        + spi.to_bytes(4, "big")
        + struct.pack("=HBx", socket.AF_INET, _ESP)
    )


def _selector(direction: Direction | None = None, port: int = 0) -> bytes:
    if direction is None:
        return bytes(_SELECTOR_LEN)
    return (
        _address(direction.target)
        + _address(direction.source)
        + struct.pack("!HHHH", port, 0xFFFF, 0, 0)
        + struct.pack("=HBBB3xiI", socket.AF_INET, 32, 32, socket.IPPROTO_UDP, 0, 0)
    )
