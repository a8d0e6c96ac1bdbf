"""Builders of frames to encapsulate, and a helper that segments coalesced frames again."""

from __future__ import annotations

from typing import Any

from tests.native import wire
from tests.native.world import MTU, DatapathHarness, mac_of

Inject = tuple[bytes, bytes]
NO_VNET = bytes(10)


def cut_again(inject: Inject) -> list[bytes]:
    """Split a super-frame as the kernel would.

    This uses our own segmentation, which test_segment.py compares with other programs.
    """
    header, frame = inject
    if header == NO_VNET:
        return [frame]
    world = DatapathHarness(2, mtu=65_000)
    world.datapath.fill_fdb([(frame[:6], 1)], world.now_s)
    world.counted()
    pieces = [sent.frame for sent in world.capture((header, frame)).sent]
    assert world.drops() == {}
    return pieces


def plain(frame: bytes) -> bytes:
    """Return the frame without the identification and checksum of an IPv4 header with DF.

    Splitting numbers these packets anew, in the kernel as well. No receiver may look at the numbers
    (RFC 6864, section 4.1).
    """
    at = 14
    while frame[at - 2 : at] == b"\x81\0":
        at += 4
    if frame[at - 2 : at] != b"\x08\0" or not frame[at + 6] & 0x40:
        return frame
    assert wire.ones_sum(frame[at : at + (frame[at] & 15) * 4]) == 0xFFFF
    return frame[: at + 4] + b"\0\0" + frame[at + 6 : at + 10] + b"\0\0" + frame[at + 12 :]


OURS, THEIRS = 1, 11


def world_of(mtu: int = MTU, *, stack_frag: bool = False) -> DatapathHarness:
    """Make a world with the neighbours 1 and 2; the MAC address THEIRS is at neighbour 1."""
    world = DatapathHarness(3, mtu=mtu, stack_frag=stack_frag)
    world.learn(1, THEIRS)
    return world


def ip4_frame(size: int, *, df: bool, dst: int | bytes = THEIRS, **fields: Any) -> bytes:
    """Return an IPv4 frame of exactly ``size`` bytes."""
    packet = wire.ip4(wire.udp(bytes(size - 42)), flags=wire.DF if df else 0, **fields)
    return frame_between(packet, 0x0800, dst)


def frame_between(packet: bytes, ethertype: int, dst: int | bytes) -> bytes:
    to = dst if isinstance(dst, bytes) else mac_of(dst)
    return wire.eth(packet, ethertype, mac_of(OURS), to)
