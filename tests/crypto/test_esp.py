"""Tests of the IPsec keys, compared with the specification's example and an independent HKDF."""

from __future__ import annotations

import pytest
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from weftnet.base.errors import RemoteProtocolError
from weftnet.crypto.esp import SPI_MIN, Offer

SESSION_KEY = bytes.fromhex("0d4b9a678ceac9d28537abc59c11b07b63823ced16e685c02dc8111a30064f87")
RECEIVER = bytes.fromhex("ce313c8a02f1")
#: docs/protocol/sleeve.md#esp.
KEY = "d5f779a2f9c3cc73c4e0d54830b99bccd0f099ff15e478c3c07af284d07c30f0" + "e573a869"


def test_key_and_salt_are_weave_nets() -> None:
    assert Offer(SPI_MIN, bytes(range(32))).key(SESSION_KEY, RECEIVER).hex() == KEY


def test_key_is_hkdf() -> None:
    offer = Offer.fresh()
    derived = HKDF(hashes.SHA256(), 36, offer.nonce, b"\0\0" + RECEIVER).derive(SESSION_KEY)
    assert offer.key(SESSION_KEY, RECEIVER) == derived


def test_the_message_is_weave_nets() -> None:
    message = bytes(range(32)) + bytes.fromhex("c0ffee11") + bytes(28)
    offer = Offer.decode(message)
    assert offer == Offer(0xC0FFEE11, bytes(range(32)))
    assert offer.encode() == message


@pytest.mark.parametrize("message", [b"", bytes(63), bytes(65), bytes(64)])
def test_what_is_not_an_offer(message: bytes) -> None:
    with pytest.raises(RemoteProtocolError):
        Offer.decode(message)


def test_offers_are_never_the_same_and_do_not_show_their_nonce() -> None:
    one, other = Offer.fresh(), Offer.fresh()
    assert one.nonce != other.nonce
    assert one.spi >= SPI_MIN
    assert one.nonce.hex()[:8] not in repr(one)
    assert repr(one.nonce) not in repr(one)
