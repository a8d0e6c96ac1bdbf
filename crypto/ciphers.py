"""Choice of the cipher that protects the datagrams between two nodes, and derivation of its key.

Weave Net peers and Weftnet nodes both support NaCl's secretbox (XSalsa20-Poly1305) under the
session key. Two Weftnet nodes whose CPUs both have AES instructions agree on AES-256-GCM instead.

During the handshake, each end sends a *feature map*: a map of strings that describes the sender.
A Weftnet node puts the list of its ciphers, its *offer*, into the entry ``WeftCiphers``, which
Weave Net ignores. The connection uses the first cipher in the dialler's offer that is also in the
acceptor's offer.

The feature maps are encrypted and authenticated with the session key, which cannot be computed
without the password. A third party can therefore neither remove an offer nor insert one. In
addition, the key of every cipher except secretbox is derived from the whole handshake. If the two
ends saw different handshakes, they get different keys and cannot decrypt each other's datagrams.

Ref: docs/protocol/sleeve.md#ciphers; RFC 5869 (HKDF).
"""

from __future__ import annotations

import hashlib
import hmac
from enum import IntEnum
from typing import Final

from weftnet.base.errors import RemoteProtocolError
from weftnet.native import lib

_OFFER_MAX: Final = 256
_KEY_INFO: Final = b"weftnet sleeve key 1 "
_TRANSCRIPT_HEAD: Final = b"weftnet transcript 1"


class Cipher(IntEnum):
    """The cipher of a connection's datagrams. The values are the same as in the C code."""

    NONE = lib.WN_CIPHER_NONE
    SECRETBOX = lib.WN_CIPHER_SECRETBOX
    GCM = lib.WN_CIPHER_GCM

    @property
    def label(self) -> str:
        """The cipher's name on the wire and in reports."""
        return _LABELS[self]

    @classmethod
    def of_label(cls, label: str) -> Cipher:
        """Return the cipher with this label.

        Raises:
            ValueError: no cipher has this label.
        """
        for cipher in cls:
            if cipher.label == label:
                return cipher
        raise ValueError(f'"{label}" is not a known cipher')

    @property
    def overhead(self) -> int:
        """The number of bytes that encapsulation adds to an IP packet on an IPv4 underlay.

        It counts everything from the outer IP header up to and including the inner Ethernet header.

        Ref: docs/protocol/sleeve.md#overhead.
        """
        return int(lib.WN_OVERHEAD_ENCRYPTED if self else lib.WN_OVERHEAD_PLAIN)


_LABELS: Final = {
    Cipher.NONE: "none",
    Cipher.SECRETBOX: "secretbox",
    Cipher.GCM: "aes-256-gcm",
}
_BY_LABEL: Final = {cipher.label: cipher for cipher in Cipher if cipher is not Cipher.NONE}


def offer() -> str:
    """Return this node's offer: the ciphers that are worth using on this CPU, the best first."""
    return " ".join(
        cipher.label for cipher in (Cipher.GCM, Cipher.SECRETBOX) if lib.wn_cipher_offered(cipher)
    )


def choose(dialler_offer: str | None, acceptor_offer: str | None) -> Cipher:
    """Choose the cipher of a connection from the offers of both ends.

    An offer is None if that end's feature map has no ``WeftCiphers``, as with a Weave Net peer.
    Unknown cipher names are ignored. If the offers have no cipher in common, secretbox is used.

    Raises:
        RemoteProtocolError: an offer is longer than 256 bytes.
    """
    offers = (dialler_offer or "", acceptor_offer or "")
    if max(map(len, offers)) > _OFFER_MAX:
        raise RemoteProtocolError(f"WeftCiphers has more than {_OFFER_MAX} bytes")
    accepted = set(offers[1].split())
    for label in offers[0].split():
        if label in accepted and label in _BY_LABEL:
            return _BY_LABEL[label]
    return Cipher.SECRETBOX


def transcript(
    dialler_public: bytes, acceptor_public: bytes, dialler_features: bytes, acceptor_features: bytes
) -> bytes:
    """Return the SHA-256 digest of the handshake: both public keys and both feature maps.

    Each feature map is the plaintext of the first message in its direction. Pass these bytes
    exactly as they were sent, because each sender chooses the order of the entries in its map.
    """
    digest = hashlib.sha256(_TRANSCRIPT_HEAD)
    for part in (dialler_public, acceptor_public, dialler_features, acceptor_features):
        digest.update(len(part).to_bytes(4, "big"))
        digest.update(part)
    return digest.digest()


def datagram_key(cipher: Cipher, session_key: bytes, transcript_digest: bytes) -> bytes:
    """Return the key that protects the datagrams of a connection.

    Secretbox uses the session key itself, as in Weave Net. Every other cipher uses
    HKDF-SHA256(session key, salt = transcript, info = a fixed text and the cipher's name).
    """
    if cipher is Cipher.SECRETBOX:
        return session_key
    if cipher is Cipher.NONE:
        raise ValueError("unencrypted datagrams have no key")
    extracted = hmac.digest(transcript_digest, session_key, hashlib.sha256)
    info = _KEY_INFO + cipher.label.encode("ascii")
    return hmac.digest(extracted, info + b"\x01", hashlib.sha256)
