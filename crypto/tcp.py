"""Encryption of a mesh connection's messages: XSalsa20-Poly1305 with a nonce that is never sent.

     0           1                    16                       24
    +-----------+--------------------+--------------------------+
    | D1000000b | zero (15)          | message counter (8)      |   nonce
    +-----------+--------------------+--------------------------+
    D = 1 when the sender of the message dialled

Each direction counts its messages from 0; in version 2 message 0 is the feature map. A sealed
message, called box, has a 16-byte authenticator and then the ciphertext. The framing
(:mod:`weftnet.mesh`) adds the length prefix and limits the size.

TCP keeps the order, so one box that fails to authenticate ends the connection: the counter would be
wrong for every box after it. The counters go on when a renewal replaces the key.

Ref: docs/protocol/mesh.md#sealed-messages; Weave Net 2.8.1 mesh/crypto.go, encryptTCPMsg.
"""

from __future__ import annotations

from typing import Final

from weftnet.base.errors import DecryptError, NonceExhaustedError
from weftnet.crypto.renewal import Key
from weftnet.native import ffi, lib

TAG_LEN: Final = 16
COUNTER_END: Final = 1 << 64
_TCP_BIT: Final = 0x40
_DIALER_BIT: Final = 0x80


class _Counter:
    """The source of one direction's nonces."""

    __slots__ = ("_head", "next")

    def __init__(self, *, dialer_sends: bool, start: int) -> None:
        self._head = bytes([_TCP_BIT | (_DIALER_BIT if dialer_sends else 0)]) + bytes(15)
        #: The counter of the next message.
        self.next = start

    def nonce(self) -> bytes:
        if self.next >= COUNTER_END:
            raise NonceExhaustedError("no message counter left on this connection")
        return self._head + self.next.to_bytes(8, "big")


class TcpSealer:
    """Encrypts the messages that this end sends.

    ``outbound`` is true if this end dialled the connection.
    """

    __slots__ = ("_counter", "key")

    def __init__(self, key: bytes, outbound: bool, *, start: int = 0) -> None:
        self.key = Key(bytearray(key))
        self._counter = _Counter(dialer_sends=outbound, start=start)

    @property
    def counter(self) -> int:
        """The counter of the next message to seal."""
        return self._counter.next

    def seal(self, message: bytes) -> bytes:
        """Seal the next message; the returned box is 16 bytes longer than the message.

        Raises:
            NonceExhaustedError: 2^64 messages were sealed.
        """
        box, nonce = bytearray(TAG_LEN + len(message)), self._counter.nonce()
        lib.wn_message_seal(ffi.from_buffer(box), message, len(message), nonce, self.key.c)
        self._counter.next += 1
        return bytes(box)


class TcpOpener:
    """Decrypts the messages that the peer sends.

    ``outbound`` is true if this end, and not the peer, dialled the connection.
    """

    __slots__ = ("_counter", "keys")

    def __init__(self, key: bytes, outbound: bool, *, start: int = 0) -> None:
        #: The keys that are tried, in this order.
        self.keys: tuple[Key, ...] = (Key(bytearray(key)),)
        self._counter = _Counter(dialer_sends=not outbound, start=start)

    @property
    def counter(self) -> int:
        """The counter of the next message to open."""
        return self._counter.next

    def open(self, box: bytes) -> bytes:
        """Open the next box and return its message.

        Raises:
            DecryptError: the box is not what the peer sealed next; the connection must be closed.
            NonceExhaustedError: 2^64 messages were opened.
        """
        nonce = self._counter.nonce()
        if len(box) < TAG_LEN:
            raise DecryptError(f"message {self._counter.next}: {len(box)} bytes are too short")
        message = bytearray(len(box) - TAG_LEN)
        for key in self.keys:
            code = lib.wn_message_open(ffi.from_buffer(message), box, len(box), nonce, key.c)
            if code == lib.WN_OK:
                self._counter.next += 1
                return bytes(message)
        raise DecryptError(f"message {self._counter.next} failed authentication")
