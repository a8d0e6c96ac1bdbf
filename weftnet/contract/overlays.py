"""Defines the names, ports and message sub-tags of the overlays, the encapsulations of frames.

There are two overlays: the sleeve and the fast datapath. The routers of two neighbours exchange
control messages about each overlay, and the sub-tag gives the kind of such a message. The control
process passes these messages on, and reads some of them itself.

Ref: docs/protocol/sleeve.md#special-frames, docs/protocol/sleeve.md#vxlan-heartbeats.
"""

from __future__ import annotations

import enum
from typing import Final

#: Frames in UDP datagrams, sent by the router.
SLEEVE: Final = "sleeve"
HEARTBEAT_ACK: Final = 1
FRAGMENTS_ACK: Final = 2
MTU_ACK: Final = 3

#: The sub-tags that manage a *stream*, a TCP connection over which the sleeve sends its datagrams
#: as a last resort (docs/protocol/paths.md#stream-messages).
STREAM_REQUEST: Final = 32
STREAM_TICKET: Final = 33
STREAM_LEAVE: Final = 34
STREAM_RETIRE: Final = 35
#: The overlay name that reports show for a stream. The router also uses this name for messages that
#: report the state of a connection's stream to its own control process; these are not sent to the
#: neighbour. Control replaces a lost stream, but not a closed one.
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
#: The reasons that a report gives for a link whose VXLAN heartbeats are lost.
NO_FAST_HEARTBEATS: Final = (
    "VXLAN heartbeats have stopped",
    "no VXLAN heartbeat received",
    "the peer receives no VXLAN heartbeats",
)
#: The VXLAN port is the sleeve's port plus this offset.
VXLAN_PORT_STEP: Final = 1
#: The first and the longest interval at which a host without the fast path checks for it again.
FAST_RETRY_S: Final = (1.0, 30.0)
#: The MTU of Weave Net's bridge and containers with the fast datapath, unless WEAVE_MTU is set.
WEAVE_NET_MTU: Final = 1376

#: This name takes the place of an overlay name in messages about *echoes*, the probes that detect a
#: dead link (docs/protocol/echoes.md). These messages pass only between a router and its own
#: control process. In a message to control, the kind is a :class:`LinkState`. In a message to the
#: router, the kind is :data:`SUSPECT`.
ECHO: Final = "WeftEcho"
#: Another router has found the neighbour silent.
SUSPECT: Final = 16


class LinkState(enum.IntEnum):
    """The state of a link according to echoes; the values equal the C constants ``WN_LINK_``."""

    #: The link is not probed, or the first response has not arrived yet.
    UNKNOWN = 0
    ALIVE = 1
    SILENT = 2
    #: The link responds again, but is kept out of use until its hold-down time is over.
    HELD = 3

    @property
    def is_given_up(self) -> bool:
        """True if frames avoid the link whenever another route exists."""
        return self >= LinkState.SILENT
