"""What control and router agree on to limit floods.

Source of truth: docs/protocol/floods.md; native/include/weft_floods.h.
"""

from __future__ import annotations

from enum import IntEnum
from typing import Final

#: The destination of directed frames. A captured frame for it only teaches the router its source.
DIRECTED_MAC: Final = b"\x03weft\0"
#: Most groups in a peer's record; with more the peer listens to all.
GROUPS_MAX: Final = 256
_IPV4_MAX: Final = 0xFFFFFFFF


class Receives(IntEnum):
    """The kinds of entries in the router's table of receivers, as ``WN_RECEIVER_…``."""

    PEER = 1
    LAN = 2
    ALL = 3
    GROUP = 4
    ADDRESS = 5
    TOKEN = 6

    def entry(self, peer: bytes, key: int = 0) -> bytes:
        """Encode an entry; ``key`` is a group's last 32 bits, or an address of either family."""
        if self >= Receives.ADDRESS and key <= _IPV4_MAX:
            key |= 0xFFFF << 32
        return (self << 128 | key).to_bytes(17) + peer
