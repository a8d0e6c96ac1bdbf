"""Tests of key files."""

from __future__ import annotations

import pytest
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

from weftnet.crypto.host_key import PrivateKey

SEED = bytes(range(32))
#: The file that every release writes for that seed.
STORED = (
    b"-----BEGIN PRIVATE KEY-----\n"
    b"MC4CAQAwBQYDK2VwBCIEIAABAgMEBQYHCAkKCwwNDg8QERITFBUWFxgZGhscHR4f\n"
    b"-----END PRIVATE KEY-----\n"
)


def test_the_stored_form_does_not_change() -> None:
    assert PrivateKey(SEED).to_pem() == STORED


@pytest.mark.parametrize("start", [b"", b"\xef\xbb\xbf", "Schlüssel: ".encode()])
@pytest.mark.parametrize("line_end", [b"\n", b"\r\n", b"\n  ", b" "])
def test_a_file_as_people_save_it(start: bytes, line_end: bytes) -> None:
    assert PrivateKey.from_pem(start + STORED.replace(b"\n", line_end)).seed == SEED


def test_other_content_is_refused() -> None:
    pem = serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8
    encrypted = serialization.BestAvailableEncryption(b"passphrase")
    for content in (
        b"",
        STORED[:60],
        STORED.replace(b"MC4C", b"MC5C"),
        STORED.decode().encode("utf-16"),
        Ed25519PrivateKey.generate().private_bytes(*pem, encrypted),
    ):
        with pytest.raises(ValueError, match=r"^it has no unencrypted private key in PEM format$"):
            PrivateKey.from_pem(content)
    other = X25519PrivateKey.generate().private_bytes(*pem, serialization.NoEncryption())
    with pytest.raises(ValueError, match="not an Ed25519 key"):
        PrivateKey.from_pem(other)
