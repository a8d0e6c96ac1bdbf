"""Derivation of the IPsec keys that encrypt VXLAN traffic, compatible with Weave Net.

Each direction has its own security association (SA), which uses ESP in transport mode. The
receiving end chooses the SA's security parameter index (SPI) and a nonce. It sends both to its peer
over the encrypted TCP connection, in a message that is called an *offer*:

     0                    32       36                          64
    +--------------------+--------+---------------------------+
    | nonce              | SPI    | zeros                     |
    +--------------------+--------+---------------------------+

The SA's key and salt are HKDF-SHA256(session key, salt = nonce, info = the receiver's peer name,
padded to 8 bytes). The nonce is random and the session key belongs to one connection, so no key is
ever derived twice.

After a key renewal (:mod:`weftnet.crypto.renewal`), no offer is sent. Both ends derive the SPI and
the nonce from the renewed key.

Ref: docs/protocol/sleeve.md#esp; RFC 4106, RFC 5869.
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
#: Length of an SA's key material: an AES-256 key (32 bytes), then the salt for its nonces (4).
KEY_LEN: Final = 36
#: The lowest usable SPI. Lower values are reserved (RFC 4303, 2.1).
SPI_MIN: Final = 256
_SPI_END: Final = 1 << 32


@dataclass(slots=True, frozen=True)
class Offer:
    """The SPI and nonce for one direction of traffic, chosen by the end that receives it."""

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
        """Encode the offer as a message for the peer that will send with this SA."""
        return (self.nonce + self.spi.to_bytes(4, "big")).ljust(OFFER_LEN, b"\0")

    @classmethod
    def decode(cls, data: bytes) -> Offer:
        """Decode the message in which the peer has sent its offer.

        Raises:
            RemoteProtocolError: the message has the wrong length, or its SPI is reserved.
        """
        spi = int.from_bytes(data[NONCE_LEN : NONCE_LEN + 4], "big")
        if len(data) != OFFER_LEN or spi < SPI_MIN:
            raise RemoteProtocolError(f"{len(data)} bytes are not an offer of an IPsec association")
        return cls(spi, data[:NONCE_LEN])

    def key(self, session_key: bytes | bytearray, receiver: bytes) -> bytearray:
        """Derive the key and salt of this offer's SA. The caller must wipe the result after use.

        ``receiver`` is the 6-byte name of the peer that receives with this SA.
        """
        extracted = hmac.digest(self.nonce, session_key, hashlib.sha256)
        info = receiver.rjust(8, b"\0")
        first = hmac.digest(extracted, info + b"\x01", hashlib.sha256)
        second = hmac.digest(extracted, first + info + b"\x02", hashlib.sha256)
        return bytearray((first + second)[:KEY_LEN])
