"""Helpers that encode sleeve records, or read them from test vectors."""

from __future__ import annotations

import hashlib
from typing import Any

from weftnet.native import ffi, lib

Record = tuple[bytes, bytes, bytes]


def encode(records: list[Record]) -> bytes:
    """Return the records as the C code writes them."""
    out = b""
    header = ffi.new("uint8_t[]", lib.WN_RECORD_LEN)
    for src, dst, frame in records:
        lib.wn_sleeve_put_record(header, src, dst, len(frame))
        out += bytes(ffi.buffer(header)) + frame
    return out


def vector_frame(item: dict[str, Any]) -> bytes:
    """Return the frame of a vector, which has its bytes or a description of them."""
    if "frame" in item:
        frame = bytes.fromhex(item["frame"])
    else:
        assert item["frame_all_zero"]
        frame = bytes(item["frame_length"])
        assert hashlib.sha256(frame).hexdigest() == item["frame_sha256"]
    assert len(frame) == item["frame_length"]
    return frame
