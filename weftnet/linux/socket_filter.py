"""This module assembles socket filters: classic BPF programs that drop packets in the kernel.

Ref: Linux Documentation/networking/filter.rst.
"""

from __future__ import annotations

import ctypes
import socket
import struct
from collections.abc import Sequence
from typing import Final

from weftnet.linux import uapi

_LOAD_BYTE: Final = uapi.BPF_LD | uapi.BPF_B | uapi.BPF_ABS
_LOAD_HALF: Final = uapi.BPF_LD | uapi.BPF_H | uapi.BPF_ABS
_LOAD_WORD: Final = uapi.BPF_LD | uapi.BPF_W | uapi.BPF_ABS
_LOAD_IPV4_HEADER_LEN: Final = uapi.BPF_LDX | uapi.BPF_B | uapi.BPF_MSH
_LOAD_HALF_INDEXED: Final = uapi.BPF_LD | uapi.BPF_H | uapi.BPF_IND
_AND: Final = uapi.BPF_ALU | uapi.BPF_AND | uapi.BPF_K
_JUMP_EQUAL: Final = uapi.BPF_JMP | uapi.BPF_JEQ | uapi.BPF_K
_RETURN: Final = uapi.BPF_RET | uapi.BPF_K
_WHOLE: Final = 0xFFFFFFFF
#: SKF_AD_OFF as an unsigned number. A load at this offset or above reads the packet's metadata.
_METADATA: Final = uapi.SKF_AD_OFF & 0xFFFFFFFF

#: An instruction: opcode, instructions to skip if true, instructions to skip if false, operand.
Instruction = tuple[int, int, int, int]

ACCEPT: Final[Instruction] = (_RETURN, 0, 0, _WHOLE)
DROP: Final[Instruction] = (_RETURN, 0, 0, 0)
#: Load 1 if the frame has a VLAN tag, otherwise 0. The kernel stores the tag outside the frame.
LOAD_IS_TAGGED: Final[Instruction] = (_LOAD_WORD, 0, 0, _METADATA + uapi.SKF_AD_VLAN_TAG_PRESENT)
#: Load the frame's VLAN ID.
LOAD_VLAN: Final[tuple[Instruction, ...]] = (
    (_LOAD_WORD, 0, 0, _METADATA + uapi.SKF_AD_VLAN_TAG),
    (_AND, 0, 0, 0xFFF),
)
#: Load the first two bytes after the IPv4 header, including any IP options.
LOAD_HALF_AFTER_IPV4: Final[tuple[Instruction, ...]] = (
    (_LOAD_IPV4_HEADER_LEN, 0, 0, 0),
    (_LOAD_HALF_INDEXED, 0, 0, 0),
)


def load_byte(offset: int) -> Instruction:
    """Return the instruction that loads the byte at ``offset``."""
    return (_LOAD_BYTE, 0, 0, offset)


def load_half(offset: int) -> Instruction:
    """Return the instruction that loads two bytes, in network order, at ``offset``."""
    return (_LOAD_HALF, 0, 0, offset)


def load_word(offset: int) -> Instruction:
    """Return the instruction that loads four bytes, in network order, at ``offset``."""
    return (_LOAD_WORD, 0, 0, offset)


def skip(value: int, *, equal: int = 0, other: int = 0) -> Instruction:
    """Return the instruction that compares the loaded value with ``value`` and then jumps.

    The filter skips ``equal`` instructions if the values are equal, and ``other`` instructions if
    they differ.
    """
    return (_JUMP_EQUAL, equal, other, value)


def attach(sock: socket.socket, program: Sequence[Instruction]) -> None:
    """Make the kernel filter all packets that arrive at ``sock`` with ``program``.

    Raises:
        OSError: the kernel refused the program.
    """
    code = ctypes.create_string_buffer(b"".join(struct.pack("=HBBI", *each) for each in program))
    head = struct.pack("@HP", len(program), ctypes.addressof(code))
    sock.setsockopt(socket.SOL_SOCKET, uapi.SO_ATTACH_FILTER, head)
