"""Announces containers' MAC addresses, so that other hosts learn where the containers are.

Routers learn the location of a MAC address from the source of frames, and expire it after ten
minutes. Frames for a container that only listens would then be flooded to every host. So this host
sends a frame with the container's MAC address as source before the entry expires, and also after a
new router has joined, which cannot know the address yet.

In a large network, these frames are not broadcast. Instead, if another host floods a frame for one
of this host's containers, this host's router responds with the container's location
(docs/protocol/floods.md#silent-containers). The announcements then go only to this host's router,
which needs them to know its own containers.

The frame is a RARP request. Hypervisors send the same after a virtual machine has moved. It
names no IP address, so no neighbour's table changes, and no host responds.

    Ethernet  ff:ff:ff:ff:ff:ff | container's MAC | 0x8035
    RARP      0x0001 0x0800 6 4 0x0003 | its MAC | 0.0.0.0 | its MAC | 0.0.0.0 | padding to 60 bytes
"""

from __future__ import annotations

import logging
import socket
import struct
from collections.abc import Callable, Iterable
from typing import Final

import anyio

from weftnet.base.log import kv
from weftnet.base.trigger import Trigger
from weftnet.contract.floods import DIRECTED_MAC
from weftnet.linux import uapi
from weftnet.linux.devices import PORT

#: Time between announcements, well below the ten minutes after which routers expire an FDB entry.
PERIOD_S: Final = 240.0
#: Pauses before each of the announcements that follow when a router joins. There are several,
#: because the new router may not have all its connections at first.
GAPS_S: Final = (1.0, 5.0, 15.0)
#: Number of frames in a burst, and the pause after each burst. Other hosts have short queues.
BURST: Final = 50
PAUSE_S: Final = 0.05
_BROADCAST: Final = b"\xff" * 6
_HEAD: Final = struct.Struct("!HHHBBH")

log = logging.getLogger(__name__)


def announcement(mac: bytes, to: bytes = _BROADCAST) -> bytes:
    """Build the frame that announces a MAC address."""
    body = _HEAD.pack(
        uapi.ETH_P_RARP, uapi.ARPHRD_ETHER, uapi.ETH_P_IP, 6, 4, uapi.ARPOP_RREQUEST
    ) + 2 * (mac + bytes(4))
    return (to + mac + body).ljust(60, b"\0")


class MacAnnouncer:
    """The task that announces the addresses from ``macs()`` on the node's bridge.

    ``router_answers`` returns True if only this host's router needs the announcements.
    All methods must be called in the event loop's thread.
    """

    def __init__(
        self,
        bridge: str,
        macs: Callable[[], Iterable[bytes]],
        router_answers: Callable[[], bool] = lambda: False,
    ) -> None:
        self._router_answers = router_answers
        self._bridge = bridge
        self._macs = macs
        self._reachable: frozenset[bytes] = frozenset()
        self._joined = Trigger()

    def peers_changed(self, reachable: frozenset[bytes]) -> None:
        """Set the reachable routers; request an announcement if one of them is new."""
        if reachable - self._reachable:
            self._joined.set()
        self._reachable = reachable

    def router_started(self) -> None:
        """Request an announcement after this host's router has started, if that router needs it."""
        if self._router_answers():
            self._joined.set()

    async def run(self) -> None:
        """Announce until cancelled."""
        while True:
            if not await self._joined.wait(PERIOD_S):
                await self._announce()
                continue
            for gap_s in GAPS_S:
                await anyio.sleep(gap_s)
                await self._announce()

    async def _announce(self) -> None:
        macs = list(self._macs())
        if not macs or not self._reachable:
            return
        device, to = (PORT, DIRECTED_MAC) if self._router_answers() else (self._bridge, _BROADCAST)
        try:
            with socket.socket(socket.AF_PACKET, socket.SOCK_RAW | socket.SOCK_NONBLOCK, 0) as out:
                out.bind((device, 0))
                for at in range(0, len(macs), BURST):
                    for mac in macs[at : at + BURST]:
                        out.send(announcement(mac, to))
                    await anyio.sleep(PAUSE_S)
        except OSError as err:
            # The bridge is down or being recreated. The next announcement makes up for this one.
            log.debug("cannot announce containers", extra=kv(bridge=self._bridge, err=err.strerror))
