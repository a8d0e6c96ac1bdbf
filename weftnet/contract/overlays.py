"""The two overlays: names, ports, and the sub-tags of their control messages.

The router and its neighbours exchange these messages; control passes them on and reads some itself.
Source of truth: docs/protocol/sleeve.md#special-frames, docs/protocol/sleeve.md#vxlan-heartbeats.
"""

from __future__ import annotations

import enum
from typing import Final

#: Frames in UDP datagrams, sent by the router.
SLEEVE: Final = "sleeve"
HEARTBEAT_ACK: Final = 1
FRAGMENTS_ACK: Final = 2
MTU_ACK: Final = 3

#: The sleeve's sub-tags for sending its datagrams over TCP as the last resort
#: (docs/protocol/paths.md#stream-messages).
STREAM_REQUEST: Final = 32
STREAM_TICKET: Final = 33
STREAM_LEAVE: Final = 34
STREAM_RETIRE: Final = 35
#: The overlay that reports name for a stream. Its messages are not sent to the neighbour: they give
#: control the state of a connection's stream. A lost stream is replaced, a closed one is not.
TCP: Final = "tcp"
STREAM_OPEN: Final = 0
STREAM_CLOSED: Final = 1
STREAM_LOST: Final = 2

#: Weave Net's fast datapath: frames in VXLAN datagrams, sent by the kernel.
FAST: Final = "fastdp"
#: Heartbeats arrive.
FAST_ACK: Final = 0
#: SPI and key material for ESP, chosen by the receiver.
FAST_OFFER: Final = 1
#: Heartbeats have stopped.
FAST_SILENCE: Final = 2
#: The VXLAN port is the sleeve's plus this.
VXLAN_PORT_STEP: Final = 1
#: The first and the longest pause before a host without the fast path is checked again.
FAST_RETRY_S: Final = (1.0, 30.0)
#: The MTU of Weave Net's bridge and containers with the fast datapath, unless it has WEAVE_MTU.
WEAVE_NET_MTU: Final = 1376

#: In the place of an overlay, this marks the messages about echoes (docs/protocol/echoes.md)
#: between a router and its own control, which earlier releases ignore. To control their kind is a
#: :class:`LinkState`, and to the router :data:`SUSPECT`.
ECHO: Final = "WeftEcho"
#: Another router has found the neighbour silent.
SUSPECT: Final = 16


class LinkState(enum.IntEnum):
    """What echoes say about a link; the values are those of ``WN_LINK_``."""

    #: It is not watched, or its first response is awaited.
    UNKNOWN = 0
    ALIVE = 1
    SILENT = 2
    #: It responds again, but its hold-down is not over.
    HELD = 3

    @property
    def is_given_up(self) -> bool:
        """True if frames take another route, if there is one."""
        return self >= LinkState.SILENT
