"""This module configures the kernel's IPsec (XFRM) to encrypt VXLAN with ESP in transport mode.

Weave Net's fast datapath encrypts VXLAN in the same way. Each direction between two neighbours has
a security association and a policy:

- The outbound policy matches UDP to the neighbour's VXLAN port. The kernel encrypts such a datagram
  with the outbound association, or drops it if there is no association.
- The inbound policy matches UDP from the neighbour to our VXLAN port. The kernel drops such a
  datagram unless the inbound association has decrypted it.

The inbound association also sets a bit in the packet mark. The fast path's BPF programs check this
bit, in case another program has removed the policy.

Keys are wiped from this module's buffers once the kernel has them. No call blocks, so the event
loop may call the module directly.

Ref: linux/xfrm.h, linux/rtnetlink.h; docs/protocol/sleeve.md#esp.
"""

from __future__ import annotations

import errno
import os
import socket
import struct
from collections.abc import Callable
from contextlib import ExitStack, suppress
from typing import Final

import msgspec

from weftnet.base.errors import NetlinkError
from weftnet.linux import uapi
from weftnet.linux.event_socket import EventSocket
from weftnet.linux.netlink import (
    HEADER,
    STATUS_LEN,
    NetlinkSocket,
    attribute,
    group_mask,
    read_attributes,
)

#: The bit of the packet mark that means "decrypted by ESP". Weave Net and
#: native/src/fast_path/fast_maps.h use the same bit.
MARK: Final = 0x20000
#: The SPI with which an inbound policy accepts any association of this router.
ANY_SPI: Final = 0
IPSEC_GROUPS: Final = group_mask(uapi.XFRMNLGRP_SA) | group_mask(uapi.XFRMNLGRP_POLICY)
_ESP, _UDP = socket.IPPROTO_ESP, socket.IPPROTO_UDP
_WINDOW: Final = 256
_ALGORITHM: Final = b"rfc4106(gcm(aes))"
_ICV_BITS: Final = 128
#: Length of key (32) and salt (4).
_KEY_LEN: Final = 36
_NO_LIMIT: Final = struct.pack("=8Q", *[2**64 - 1] * 4, 0, 0, 0, 0)
#: Offsets in struct xfrm_usersa_info, xfrm_user_tmpl, xfrm_userpolicy_info and xfrm_selector.
_SA_ID_AT, _SA_SOURCE_AT, _SA_REQID_AT, _SA_MODE_AT = 56, 80, 208, 214
_TMPL_REQID_AT: Final = 44
_POLICY_DIRECTION_AT, _POLICY_LEN = 160, 168
_SELECTOR_PROTOCOL_AT, _SELECTOR_LEN = 44, 56
#: The request ID (reqid) of this node's associations. Its lower 16 bits are set to the UDP port.
_REQID: Final = 0x7765_0000


class Direction(msgspec.Struct, frozen=True):
    """One direction between two hosts. Both fields are IPv4 addresses in dotted form."""

    source: str
    target: str


class Association(msgspec.Struct, frozen=True):
    """A security association in the kernel. ``transport`` is true for ESP in transport mode."""

    direction: Direction
    reqid: int
    transport: bool
    spi: int


class Policy(msgspec.Struct, frozen=True):
    """A kernel policy that requires IPsec. ``mark`` is the packet mark and mask to match."""

    direction: Direction
    protocol: int
    reqid: int
    mark: tuple[int, int]


class Ipsec:
    """Associations and policies for VXLAN datagrams to one UDP port.

    Raises:
        NetlinkError: the kernel has no IPsec, or refuses it.
    """

    def __init__(self, udp_port: int) -> None:
        self._port = udp_port
        self._reqid = _REQID | udp_port
        try:
            with ExitStack() as opened:
                self._netlink = opened.enter_context(NetlinkSocket(socket.NETLINK_XFRM))
                self._events = EventSocket(socket.NETLINK_XFRM, IPSEC_GROUPS)
                opened.pop_all()
        except OSError as err:
            raise _refusal("use", None, err.errno or 0) from err

    def close(self) -> None:
        """Remove this router's associations and policies, and close the sockets."""
        with suppress(NetlinkError):
            self.remove_all()
        self._netlink.close()
        self._events.close()

    @property
    def events_fd(self) -> int:
        """The descriptor that becomes readable when associations or policies have changed.

        When it is readable, call :meth:`changed`.
        """
        return self._events.fileno()

    def changed(self) -> bool:
        """Return whether another program changed associations or policies since the last call."""
        # Read only the headers, because the rest of a notification may contain a key.
        headers, lost = self._events.take(HEADER.size)
        own = self._netlink.port_id
        return lost or any(
            len(each) < HEADER.size or HEADER.unpack(each)[4] != own for each in headers
        )

    # --- associations and policies ---------------------------------------------------------------

    def add(self, direction: Direction, spi: int, key: bytearray, *, inbound: bool) -> None:
        """Add an association, and wipe ``key``, which holds 32 bytes of key and 4 bytes of salt.

        Raises:
            NetlinkError: the kernel refused. EEXIST means that this kernel already has an
                association with the same destination address and SPI.
        """
        algorithm = struct.pack("=64sII", _ALGORITHM, len(key) * 8, _ICV_BITS)
        aead = bytearray(algorithm) + key
        key[:] = bytes(len(key))
        info = (
            bytes(_SELECTOR_LEN)
            + _ident(direction.target, spi)
            + _address(direction.source)
            + _NO_LIMIT
            + bytes(32 + 12)
            + struct.pack(
                "=IIHBBB7x",
                0,
                self._reqid,
                socket.AF_INET,
                uapi.XFRM_MODE_TRANSPORT,
                0,
                uapi.XFRM_STATE_ESN,
            )
        )
        window = struct.pack("=6I", _WINDOW // 32, 0, 0, 0, 0, _WINDOW) + bytes(_WINDOW // 8)
        body = bytearray(info) + attribute(uapi.XFRMA_REPLAY_ESN_VAL, window)
        if inbound:
            mark = struct.pack("=I", MARK)
            body += attribute(uapi.XFRMA_SET_MARK, mark) + attribute(uapi.XFRMA_SET_MARK_MASK, mark)
        body += attribute(uapi.XFRMA_ALG_AEAD, aead)
        try:
            self._request(
                "add association",
                direction,
                uapi.XFRM_MSG_NEWSA,
                uapi.NLM_F_CREATE | uapi.NLM_F_EXCL,
                body,
            )
        finally:
            aead[:] = bytes(len(aead))
            body[:] = bytes(len(body))

    def require(self, direction: Direction, spi: int, *, inbound: bool) -> None:
        """Add the policy that drops VXLAN datagrams in this direction unless they use ESP.

        Raises:
            NetlinkError: the kernel refused.
        """
        info = (
            _selector(direction, self._port, inbound=inbound)
            + _NO_LIMIT
            + bytes(32)
            + struct.pack(
                "=IIBBBB4x",
                0,
                0,
                uapi.XFRM_POLICY_IN if inbound else uapi.XFRM_POLICY_OUT,
                uapi.XFRM_POLICY_ALLOW,
                0,
                0,
            )
        )
        template = (
            _ident(direction.target, spi)
            + struct.pack("=H2x", socket.AF_INET)
            + _address(direction.source)
            + struct.pack(
                "=IBBBxIII", self._reqid, uapi.XFRM_MODE_TRANSPORT, 0, 0, *[2**32 - 1] * 3
            )
        )
        body = bytearray(info) + attribute(uapi.XFRMA_TMPL, template)
        self._request("require ESP", direction, uapi.XFRM_MSG_UPDPOLICY, uapi.NLM_F_CREATE, body)

    def remove(self, direction: Direction, spi: int) -> None:
        """Remove an association if it exists."""
        with suppress(NetlinkError):
            self._request(
                "remove association", direction, uapi.XFRM_MSG_DELSA, 0, _sa_id(direction, spi)
            )

    def allow(self, direction: Direction, *, inbound: bool) -> None:
        """Remove the policy that :meth:`require` added, so that VXLAN may pass unencrypted."""
        with suppress(NetlinkError):
            ident = self._policy_id(direction, inbound=inbound)
            self._request("remove policy", direction, uapi.XFRM_MSG_DELPOLICY, 0, ident)

    def is_there(self, direction: Direction, spi: int) -> bool:
        """Return whether the kernel still has an association."""
        return self._has(uapi.XFRM_MSG_GETSA, _sa_id(direction, spi))

    def is_required(self, direction: Direction, *, inbound: bool) -> bool:
        """Return whether the kernel still has the policy of :meth:`require`."""
        return self._has(uapi.XFRM_MSG_GETPOLICY, self._policy_id(direction, inbound=inbound))

    def test_support(self) -> None:
        """Test the kernel's IPsec by adding an unused association and removing it.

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
        self.remove_policies(lambda each: each.reqid == self._reqid)
        self.remove_associations(lambda each: each.reqid == self._reqid)

    def policies(self) -> dict[Policy, bytes]:
        """List the policies of all programs, each with the encoded ID that deletes it."""
        found = {}
        for body in map(bytes, self._dump(uapi.XFRM_MSG_GETPOLICY)):
            more = read_attributes(body[_POLICY_LEN:])
            if uapi.XFRMA_TMPL in more:
                mark = more.get(uapi.XFRMA_MARK, bytes(8))
                policy = Policy(
                    Direction(_dotted(body, 16), _dotted(body, 0)),
                    body[_SELECTOR_PROTOCOL_AT],
                    _number(more[uapi.XFRMA_TMPL], _TMPL_REQID_AT),
                    (_number(mark, 0), _number(mark, 4)),
                )
                ident = body[:_SELECTOR_LEN] + struct.pack("=IB3x", 0, body[_POLICY_DIRECTION_AT])
                found[policy] = ident + attribute(uapi.XFRMA_MARK, mark)
        return found

    def remove_policies(self, chosen: Callable[[Policy], bool]) -> int:
        """Remove the chosen policies of any program, and count them. May raise NetlinkError."""
        idents = [ident for policy, ident in self.policies().items() if chosen(policy)]
        for ident in idents:
            self._request("remove policy", None, uapi.XFRM_MSG_DELPOLICY, 0, ident)
        return len(idents)

    def remove_associations(self, chosen: Callable[[Association], bool]) -> int:
        """Remove the chosen associations of any program, and count them. May raise NetlinkError."""
        idents = [_sa_id(each.direction, each.spi) for each in self._associations() if chosen(each)]
        for ident in idents:
            self._request("remove association", None, uapi.XFRM_MSG_DELSA, 0, ident)
        return len(idents)

    def own_associations(self) -> list[Association]:
        """List the associations of routers with this UDP port. May raise NetlinkError."""
        return [each for each in self._associations() if each.reqid == self._reqid]

    def _associations(self) -> list[Association]:
        found = []
        for body in self._dump(uapi.XFRM_MSG_GETSA):
            association = Association(
                Direction(_dotted(body, _SA_SOURCE_AT), _dotted(body, _SA_ID_AT)),
                _number(body, _SA_REQID_AT),
                body[_SA_ID_AT + 20] == _ESP and body[_SA_MODE_AT] == uapi.XFRM_MODE_TRANSPORT,
                int.from_bytes(body[_SA_ID_AT + 16 : _SA_ID_AT + 20], "big"),
            )
            found.append(association)
            body[:] = bytes(len(body))
        return found

    def _policy_id(self, direction: Direction, *, inbound: bool) -> bytes:
        selector = _selector(direction, self._port, inbound=inbound)
        return selector + struct.pack(
            "=IB3x", 0, uapi.XFRM_POLICY_IN if inbound else uapi.XFRM_POLICY_OUT
        )

    # --- messages --------------------------------------------------------------------------------

    def _request(
        self, what: str, direction: Direction | None, kind: int, flags: int, body: bytes | bytearray
    ) -> None:
        # Read only the status, because an error message echoes the request, including its key.
        try:
            self._netlink.request(kind, body, uapi.NLM_F_ACK | flags, length=STATUS_LEN)
        except OSError as err:
            raise _refusal(what, direction, err.errno or 0) from err

    def _has(self, kind: int, body: bytes) -> bool:
        try:
            # Read only the status, because the rest of the response may contain a key.
            self._netlink.request(kind, body, length=STATUS_LEN)
        except OSError:
            return False
        return True

    def _dump(self, kind: int) -> list[bytearray]:
        try:
            return self._netlink.dump(kind)
        except OSError as err:
            raise _refusal("list", None, err.errno or 0) from err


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


def _dotted(data: bytes | bytearray, at: int) -> str:
    return socket.inet_ntoa(data[at : at + 4])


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


def _selector(direction: Direction, port: int, *, inbound: bool) -> bytes:
    """Return the selector for UDP datagrams to ``port`` in this direction.

    An inbound selector matches any local address, because a VXLAN device listens on all of them.
    """
    return (
        (bytes(16) if inbound else _address(direction.target))
        + _address(direction.source)
        + struct.pack("!HHHH", port, 0xFFFF, 0, 0)
        + struct.pack("=HBBB3xiI", socket.AF_INET, 0 if inbound else 32, 32, _UDP, 0, 0)
    )
