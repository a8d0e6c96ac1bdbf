"""Long-term Ed25519 keys (RFC 8032): generation, key files, signatures and fingerprints.

There are two kinds of such keys. With its *host key*, a host proves that it is a member of a
network. The *root key* of a network appoints the admins, who may invite and revoke hosts.

This module uses libsodium, which every node loads anyway. It avoids the large TLS library, which
only :mod:`weftnet.crypto.tls` loads. A key file has the PEM format of RFC 8410, so that
``openssl pkey`` can read it.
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
#: Number of leading bytes of a public key that form its fingerprint. This is long enough that
#: nobody can generate another key with the same fingerprint.
_SHOWN_LEN: Final = 10
#: The fixed bytes that precede the seed in the DER encoding of an Ed25519 private key (PKCS #8).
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
        """Generate a key from the system's random number generator."""
        return cls(secrets.token_bytes(KEY_LEN))

    @classmethod
    def from_pem(cls, content: bytes) -> Self:
        """Parse the content of a key file.

        Raises:
            ValueError: the content is not an Ed25519 private key. The message says what is wrong.
        """
        if (found := _PEM.search(decode_text(content))) is None:
            raise ValueError(f'it has no complete block "{_LABEL}"')
        try:
            der = base64.b64decode("".join(found[1].split()), validate=True)
        except binascii.Error, ValueError:
            raise ValueError("its text is damaged") from None
        if len(der) != len(_PKCS8_HEAD) + KEY_LEN or not der.startswith(_PKCS8_HEAD):
            raise ValueError("it is not an Ed25519 key")
        return cls(der[-KEY_LEN:])

    def to_pem(self) -> bytes:
        """Return the key in PEM format, as the content of a key file."""
        text = base64.b64encode(_PKCS8_HEAD + self.seed).decode()
        return f"-----BEGIN {_LABEL}-----\n{text}\n-----END {_LABEL}-----\n".encode()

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
