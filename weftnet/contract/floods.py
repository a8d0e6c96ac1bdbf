"""Constants and the table format that control and the router share in order to limit floods.

In a large network, a router sends ARP requests and neighbour solicitations only to the peers
concerned, as *directed frames*. It finds them in its *table of receivers*, which control fills.

Ref: docs/protocol/floods.md; native/include/weft_floods.h.
"""

from __future__ import annotations

from enum import IntEnum
from typing import Final

#: The destination MAC of directed frames. If the router captures a frame for this address from the
#: bridge, it only learns the frame's source MAC, and does not forward the frame.
DIRECTED_MAC: Final = b"\x03weft\0"
_IPV4_MAX: Final = 0xFFFFFFFF


class Receives(IntEnum):
    """The kinds of entries in the router's table of receivers; the C code has ``WN_RECEIVER_…``."""

    PEER = 1
    LAN = 2
    ADDRESS = 5
    TOKEN = 6

    def entry(self, peer: bytes, key: int = 0) -> bytes:
        """Encode an entry of this kind for a peer. ``key`` is an IPv4 or IPv6 address."""
        if self >= Receives.ADDRESS and key <= _IPV4_MAX:
            key |= 0xFFFF << 32
        return (self << 128 | key).to_bytes(17) + peer
