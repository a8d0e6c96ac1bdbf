"""Encryption of the messages on a mesh connection's TCP stream, with XSalsa20-Poly1305.

The nonce is never sent. Both ends construct it from the direction and a message counter:

     0           1                    16                       24
    +-----------+--------------------+--------------------------+
    | D1000000b | zero (15)          | message counter (8)      |   nonce
    +-----------+--------------------+--------------------------+
    D = 1 if the sender of the message is the end that dialled

Each direction counts its messages from 0. In version 2 of the mesh protocol, message 0 is the map
of the sender's features. An encrypted message is called a *box*, as in NaCl. It consists of a
16-byte authenticator followed by the ciphertext. The caller (:mod:`weftnet.mesh`) adds a length
prefix to each box and limits its size.

If a box fails authentication, the connection must be closed, because the counter would be wrong
for every later box. The counters are not reset when :mod:`weftnet.crypto.renewal` replaces the key.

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
    """The message counter of one direction, from which the nonces are constructed."""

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
        """The counter of the next message to encrypt."""
        return self._counter.next

    def seal(self, message: bytes) -> bytes:
        """Encrypt the next message. The returned box is 16 bytes longer than the message.

        Raises:
            NonceExhaustedError: 2^64 messages have been encrypted.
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
        #: The keys that are tried, in this order. There are two during a key renewal.
        self.keys: tuple[Key, ...] = (Key(bytearray(key)),)
        self._counter = _Counter(dialer_sends=not outbound, start=start)

    @property
    def counter(self) -> int:
        """The counter of the next message to decrypt."""
        return self._counter.next

    def open(self, box: bytes) -> bytes:
        """Verify and decrypt the next box, and return its message.

        Raises:
            DecryptError: the box is not the peer's next message. The connection must be closed.
            NonceExhaustedError: 2^64 messages have been decrypted.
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
