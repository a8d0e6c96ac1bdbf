"""Long-term Ed25519 keys (RFC 8032): the key of a host, and the root key of a network.

This module uses libsodium, which every node has loaded. Only :mod:`weftnet.crypto.tls` loads the
TLS library. A key's file has the PEM form of RFC 8410, which ``openssl pkey`` reads.
"""

from __future__ import annotations

import base64
import binascii
import re
import secrets
from typing import Final, Self

import nacl.bindings
import nacl.exceptions

from weftnet.base.text import decode_text

KEY_LEN: Final = 32
SIGNATURE_LEN: Final = 64
#: The bytes of a key that listings show. Nobody can make another key that begins with the same.
_SHOWN_LEN: Final = 10
#: The DER of an Ed25519 private key in PKCS #8, up to its seed.
_PKCS8_HEAD: Final = bytes.fromhex("302e020100300506032b657004220420")
_LABEL: Final = "PRIVATE KEY"
_PEM: Final = re.compile(f"-----BEGIN {_LABEL}-----([^-]*)-----END {_LABEL}-----")


class PrivateKey:
    """A private key, made from its 32-byte ``seed``."""

    __slots__ = ("_expanded", "public", "seed")

    def __init__(self, seed: bytes) -> None:
        self.seed = seed
        self.public, self._expanded = nacl.bindings.crypto_sign_seed_keypair(seed)

    @classmethod
    def generate(cls) -> Self:
        """Make a key from the system's random numbers."""
        return cls(secrets.token_bytes(KEY_LEN))

    @classmethod
    def from_pem(cls, content: bytes) -> Self:
        """Read a key's file.

        Raises:
            ValueError: the file holds no such key; the message names the cause.
        """
        if (found := _PEM.search(decode_text(content))) is None:
            raise ValueError(f'it has no complete block "{_LABEL}"')
        try:
            der = base64.b64decode("".join(found[1].split()), validate=True)
        except (binascii.Error, ValueError):
            raise ValueError("its text is damaged") from None
        if len(der) != len(_PKCS8_HEAD) + KEY_LEN or not der.startswith(_PKCS8_HEAD):
            raise ValueError("it is not an Ed25519 key")
        return cls(der[-KEY_LEN:])

    def to_pem(self) -> bytes:
        """Return the content of the key's file."""
        text = base64.b64encode(_PKCS8_HEAD + self.seed).decode()
        return f"-----BEGIN {_LABEL}-----\n{text}\n-----END {_LABEL}-----\n".encode()

    def sign(self, message: bytes) -> bytes:
        """Return the signature of a message."""
        return nacl.bindings.crypto_sign(message, self._expanded)[:SIGNATURE_LEN]


def verify(public: bytes, message: bytes, signature: bytes) -> bool:
    """Return whether the owner of a public key has signed a message."""
    if (len(public), len(signature)) != (KEY_LEN, SIGNATURE_LEN):
        return False
    try:
        nacl.bindings.crypto_sign_open(signature + message, public)
    except nacl.exceptions.CryptoError:
        return False
    return True


def fingerprint(public: bytes) -> str:
    """Return the beginning of a public key in hex, by which people compare keys."""
    return public[:_SHOWN_LEN].hex()
