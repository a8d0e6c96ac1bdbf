"""The two overlays: names, ports, and the sub-tags of their control messages.

The router and its neighbours exchange these messages; control passes them on and reads some itself.
Source of truth: docs/protocol/sleeve.md#special-frames, docs/protocol/sleeve.md#vxlan-heartbeats.
"""

from __future__ import annotations

from typing import Final

#: Frames in UDP datagrams, sent by the router.
SLEEVE: Final = "sleeve"
HEARTBEAT_ACK: Final = 1
FRAGMENTS_ACK: Final = 2
MTU_ACK: Final = 3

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
#: The MTU of Weave Net's bridge and containers with the fast datapath, unless it has WEAVE_MTU.
WEAVE_NET_MTU: Final = 1376
