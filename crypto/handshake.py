"""Derivation of a mesh connection's session key from an X25519 exchange and the password.

    shared  = HSalsa20(X25519(our private, their public), 16 zero bytes)
    session = SHA-256(shared | password)

Each end generates a new key pair for each connection. The exchange itself does not show whether
the peer has the same password. An end learns that only when it decrypts the peer's first message.

The same session key can encrypt both the TCP messages and the UDP (sleeve) datagrams of a
connection. This is safe because the two never use the same nonce (:mod:`weftnet.crypto.tcp`,
``native/src/crypto/seal.c``).

Ref: docs/protocol/mesh.md#session-key; Weave Net 2.8.1 mesh/crypto.go, formSessionKey.
"""

from __future__ import annotations

import hashlib
from dataclasses import dataclass, field
from typing import Final, Self

import nacl.bindings
import nacl.exceptions

from weftnet.base.errors import RemoteProtocolError

KEY_LEN: Final = 32


@dataclass(slots=True, frozen=True)
class KeyPair:
    """An ephemeral Curve25519 key pair. Only ``public`` is sent to the peer."""

    private: bytes = field(repr=False)
    public: bytes

    @classmethod
    def generate(cls) -> Self:
        """Generate a key pair from the system's random number generator."""
        public, private = nacl.bindings.crypto_box_keypair()
        return cls(private=private, public=public)


def session_key(private: bytes, their_public: bytes, password: bytes) -> bytes:
    """Compute the 32-byte key that both ends of a connection share.

    Raises:
        RemoteProtocolError: the peer's public key has the wrong length, or is a point of low
            order. Such a point gives the same shared secret with every private key.
        ValueError: the password is empty. An empty password means "no encryption".
    """
    if not password:
        raise ValueError("a session key needs a password, which is empty")
    if len(their_public) != KEY_LEN:
        raise RemoteProtocolError(f"public key of {len(their_public)} bytes")
    try:
        shared = nacl.bindings.crypto_box_beforenm(their_public, private)
    except nacl.exceptions.CryptoError as err:
        raise RemoteProtocolError("public key is a point of low order") from err
    return hashlib.sha256(shared + password).digest()
