"""The session key of a mesh connection, made by X25519, HSalsa20 and SHA-256 with the password.

    shared  = HSalsa20(X25519(our private, their public), 16 zero bytes)
    session = SHA-256(shared | password)

Each connection has a new key pair. An end knows that the other has the same password once the first
sealed message opens, and not before. One session key serves both TCP messages and sleeve datagrams:
their nonces are never equal (:mod:`weftnet.crypto.tcp`, ``native/src/crypto/seal.c``).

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
    """An ephemeral Curve25519 key pair: ``private`` stays here, ``public`` goes to the peer."""

    private: bytes = field(repr=False)
    public: bytes

    @classmethod
    def generate(cls) -> Self:
        """Make a key pair from the system's random numbers."""
        public, private = nacl.bindings.crypto_box_keypair()
        return cls(private=private, public=public)


def session_key(private: bytes, their_public: bytes, password: bytes) -> bytes:
    """Compute the 32-byte key that both ends of a connection share.

    Raises:
        RemoteProtocolError: the peer's public key has another length, or is one of the few points
            that lead to the same secret with every private key.
        ValueError: the password is empty, which stands for "no encryption".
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
