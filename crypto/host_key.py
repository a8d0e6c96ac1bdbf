"""Long-term Ed25519 keys (RFC 8032): generation, key files, signatures and fingerprints.

There are two kinds of such keys. With its *host key*, a host proves that it is a member of a
network. The *root key* of a network appoints the admins, who may invite and revoke hosts.

Signatures come from libsodium, which every node loads anyway. The large library ``cryptography`` is
imported only for a key file. Such a file has the PEM format of RFC 8410, so that ``openssl pkey``
can read it.
"""

from __future__ import annotations

import secrets
from typing import Final, Self

import nacl.bindings
import nacl.exceptions

KEY_LEN: Final = 32
SIGNATURE_LEN: Final = 64
#: Number of leading bytes of a public key that form its fingerprint. This is long enough that
#: nobody can generate another key with the same fingerprint.
_SHOWN_LEN: Final = 10


class PrivateKey:
    """A private key, made from its 32-byte ``seed``."""

    __slots__ = ("_expanded", "public", "seed")

    def __init__(self, seed: bytes) -> None:
        self.seed = seed
        self.public, self._expanded = nacl.bindings.crypto_sign_seed_keypair(seed)

    @classmethod
    def generate(cls) -> Self:
        """Generate a key from the system's random number generator."""
        return cls(secrets.token_bytes(KEY_LEN))

    @classmethod
    def from_pem(cls, content: bytes) -> Self:
        """Parse the content of a key file.

        Raises:
            ValueError: the content is not an Ed25519 private key. The message says what is wrong.
        """
        from cryptography.exceptions import UnsupportedAlgorithm
        from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
        from cryptography.hazmat.primitives.serialization import load_pem_private_key

        try:
            key = load_pem_private_key(content, password=None)
        except (ValueError, TypeError, UnsupportedAlgorithm) as err:
            raise ValueError("it has no unencrypted private key in PEM format") from err
        if not isinstance(key, Ed25519PrivateKey):
            raise ValueError("it is not an Ed25519 key")
        return cls(key.private_bytes_raw())

    def to_pem(self) -> bytes:
        """Return the key in PEM format, as the content of a key file."""
        from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
        from cryptography.hazmat.primitives.serialization import (
            Encoding,
            NoEncryption,
            PrivateFormat,
        )

        key = Ed25519PrivateKey.from_private_bytes(self.seed)
        return key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())

    def sign(self, message: bytes) -> bytes:
        """Return the signature of a message."""
        return nacl.bindings.crypto_sign(message, self._expanded)[:SIGNATURE_LEN]


def verify(public: bytes, message: bytes, signature: bytes) -> bool:
    """Return whether ``signature`` is a valid signature of ``message`` for this public key."""
    if (len(public), len(signature)) != (KEY_LEN, SIGNATURE_LEN):
        return False
    try:
        nacl.bindings.crypto_sign_open(signature + message, public)
    except nacl.exceptions.CryptoError:
        return False
    return True


def fingerprint(public: bytes) -> str:
    """Return the first bytes of a public key in hex. People compare keys by this short form."""
    return public[:_SHOWN_LEN].hex()
