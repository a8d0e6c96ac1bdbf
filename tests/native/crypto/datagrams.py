"""Helpers that seal (encrypt) and open (decrypt) single datagrams."""

from __future__ import annotations

from hypothesis import strategies as st

from weftnet.native import ffi, lib

NAME = b"\xce\x01\x00\x00\x00\x01"
keys = st.binary(min_size=32, max_size=32)
fields = st.integers(0, 2**64 - 1)


def seal(
    records: bytes, key: bytes, field: int, *, dialled: bool, cipher: int = lib.WN_CIPHER_SECRETBOX
) -> bytes:
    data = NAME + bytes(24) + records
    buffer = ffi.new("uint8_t[]", data)
    assert lib.wn_datagram_seal(cipher, key, dialled, field, buffer, len(data)) == lib.WN_OK
    return bytes(ffi.buffer(buffer, len(data)))


def open_(
    datagram: bytes, key: bytes, *, dialled: bool, cipher: int = lib.WN_CIPHER_SECRETBOX
) -> bytes | None:
    """Return the records, or None if the datagram does not open.

    The buffer has exactly the datagram's size, so that a sanitizer sees every overrun.
    """
    buffer = ffi.new("uint8_t[]", len(datagram))
    ffi.memmove(buffer, datagram, len(datagram))
    code = lib.wn_datagram_open(cipher, key, dialled, buffer, len(datagram))
    after = bytes(ffi.buffer(buffer))
    if code != lib.WN_OK:
        assert after == datagram
        return None
    return after[lib.WN_SEALED_MIN :]
