"""Helper that builds the key pairs used in test vectors and recorded sessions."""

from __future__ import annotations

import nacl.bindings

from weftnet.crypto.handshake import KeyPair


def pair_of(private: bytes) -> KeyPair:
    """Return the pair of a known private key."""
    return KeyPair(private=private, public=nacl.bindings.crypto_scalarmult_base(private))
