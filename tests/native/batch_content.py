"""Helpers that fill a batch without a TAP or socket, and read what it would send or write."""

from __future__ import annotations

from typing import Final

import msgspec

from weftnet.native import ffi, lib
from weftnet.native.datapath import VNET_LEN, Batch, addr_to_c

_COPY_MAX: Final = 128 * 1024


class Message(msgspec.Struct, frozen=True):
    """A message that is ready to send, split into its datagrams."""

    forwarder: int
    df: bool
    frames: int
    datagrams: tuple[bytes, ...]


def put_captured(batch: Batch, frame: bytes, vnet: bytes = b"") -> int:
    """Add a frame as if it were captured; ``vnet`` is its 10-byte virtio-net header, or b""."""
    header = vnet or ffi.NULL
    return int(lib.wn_batch_put_captured(batch.c, header, frame, len(frame)))


def put_datagram(
    batch: Batch, data: bytes, addr: str = "127.0.0.1", port: int = 6783, gso_size: int = 0
) -> int:
    """Add a datagram, or a GRO batch, as if it were received."""
    return int(lib.wn_batch_put_datagram(batch.c, data, len(data), gso_size, addr_to_c(addr), port))


def messages_of(batch: Batch) -> list[Message]:
    """Return copies of all messages that are ready to send, split into their datagrams."""
    out = []
    info = ffi.new("wn_msg_info *")
    buffer = ffi.new("uint8_t[]", _COPY_MAX)
    for index in range(lib.wn_batch_msgs(batch.c)):
        lib.wn_batch_msg_info(batch.c, index, info)
        length = lib.wn_batch_msg_copy(batch.c, index, buffer, _COPY_MAX)
        data = bytes(ffi.buffer(buffer, length))
        step = info.gso_size or max(len(data), 1)
        datagrams = tuple(data[at : at + step] for at in range(0, len(data), step))
        out.append(Message(info.forwarder, bool(info.df), info.frames, datagrams))
    return out


def injects_of(batch: Batch) -> list[tuple[bytes, bytes]]:
    """Return copies of all frames for the bridge, each after its virtio-net header."""
    out = []
    vnet = ffi.new("uint8_t[]", VNET_LEN)
    buffer = ffi.new("uint8_t[]", _COPY_MAX)
    for index in range(lib.wn_batch_injects(batch.c)):
        length = lib.wn_batch_inject_copy(batch.c, index, vnet, buffer, _COPY_MAX)
        out.append((bytes(ffi.buffer(vnet, VNET_LEN)), bytes(ffi.buffer(buffer, length))))
    return out
