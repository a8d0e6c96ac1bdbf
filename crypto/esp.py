"""Keys of the IPsec security associations (SAs) for VXLAN, derived as in Weave Net.

Each direction has its own SA (ESP, transport mode). The receiver chooses the SA's index (SPI) and a
nonce, and sends both in a sealed message over TCP:

     0                    32       36                          64
    +--------------------+--------+---------------------------+
    | nonce              | SPI    | zeros                     |
    +--------------------+--------+---------------------------+

Key and salt are HKDF-SHA256(session key, salt = nonce, info = the receiver's name in 8 bytes). The
nonce is random and the session key belongs to one connection, so no key is ever derived twice.
A renewed key needs no message: both ends derive SPI and nonce from it.

Source of truth: docs/protocol/sleeve.md#esp; RFC 4106, RFC 5869.
"""

from __future__ import annotations

import hashlib
import hmac
import os
from dataclasses import dataclass, field
from typing import Final

from weftnet.base.errors import RemoteProtocolError

NONCE_LEN: Final = 32
OFFER_LEN: Final = 64
#: Length of an AES-256 key (32) and the salt of its nonces (4).
KEY_LEN: Final = 36
#: Lower indexes are reserved (RFC 4303, 2.1).
SPI_MIN: Final = 256
_SPI_END: Final = 1 << 32


@dataclass(slots=True, frozen=True)
class Offer:
    """The SPI and nonce of one direction, chosen by its receiver."""

    spi: int
    nonce: bytes = field(repr=False)

    @classmethod
    def fresh(cls) -> Offer:
        """Make an offer with a random SPI and nonce."""
        spi = SPI_MIN + int.from_bytes(os.urandom(8), "big") % (_SPI_END - SPI_MIN)
        return cls(spi, os.urandom(NONCE_LEN))

    @classmethod
    def of_renewed(cls, key: bytearray, receiver: bytes) -> Offer:
        """Derive the offer of the peer named ``receiver`` from a renewed key."""
        nonce = hmac.digest(key, b"weftnet esp 1" + receiver, hashlib.sha256)
        return cls(SPI_MIN + int.from_bytes(nonce[:8], "big") % (_SPI_END - SPI_MIN), nonce)

    def encode(self) -> bytes:
        """Return the offer as the message that the receiver sends to the sender."""
        return (self.nonce + self.spi.to_bytes(4, "big")).ljust(OFFER_LEN, b"\0")

    @classmethod
    def decode(cls, data: bytes) -> Offer:
        """Read an offer from the receiver's message.

        Raises:
            RemoteProtocolError: the message has another length, or a reserved SPI.
        """
        spi = int.from_bytes(data[NONCE_LEN : NONCE_LEN + 4], "big")
        if len(data) != OFFER_LEN or spi < SPI_MIN:
            raise RemoteProtocolError(f"{len(data)} bytes are not an offer of an IPsec association")
        return cls(spi, data[:NONCE_LEN])

    def key(self, session_key: bytes | bytearray, receiver: bytes) -> bytearray:
        """Derive the key and salt of an association, which the caller has to wipe.

        ``receiver`` is the receiving peer's name, 6 bytes.
        """
        extracted = hmac.digest(self.nonce, session_key, hashlib.sha256)
        info = receiver.rjust(8, b"\0")
        first = hmac.digest(extracted, info + b"\x01", hashlib.sha256)
        second = hmac.digest(extracted, first + info + b"\x02", hashlib.sha256)
        return bytearray((first + second)[:KEY_LEN])
