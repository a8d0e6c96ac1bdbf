"""The log of ``--pkt-debug``: one line for each frame, with its peer, which tcpdump cannot show.

    frame captured dir=out src=… dst=… type=0x0800 bytes=98 peer=ce:02:00:00:00:02(host2)
    frame injected dir=in  …    from that peer, for our bridge
    frame relayed  dir=in  …    from that peer, for the peer in ``to``
    frame dropped  …            ``reason`` is the name of the drop counter

On a captured frame, ``flood`` means that the frame goes to every peer, and no peer is named. On an
injected frame, it means that the frame is also forwarded to other peers. A GSO super-frame is
logged as one line. Two kinds of drop appear only in the counters: data that was dropped before it
became a frame, such as a datagram that cannot be decrypted, and the drop of a single copy of a
frame that goes to several peers.

With this option, all frames go through the pipelines instead of the worker threads. The log is
slow, but its cost is bounded: beyond LINES_PER_S, frames are only counted.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Iterator
from typing import Any, Final

from weftnet.base.log import UNLIMITED, kv
from weftnet.base.names import PeerName, format_peer
from weftnet.contract.counters import Counter
from weftnet.contract.ipc import PeerSpec
from weftnet.native import ffi, lib
from weftnet.native.datapath import Batch

log = logging.getLogger(__name__)

LINES_PER_S: Final = 500
_DROP_NONE: Final = 0xFFFF
_REASONS: Final = tuple(Counter)


class PacketLog:
    """The frame log of all pipelines.

    ``peer_at`` returns the peer that has a peer index. ``clock`` returns the time in seconds.
    """

    def __init__(
        self, peer_at: Callable[[int], PeerSpec | None], clock: Callable[[], float] = time.monotonic
    ) -> None:
        log.setLevel(logging.DEBUG)
        self._peer_at = peer_at
        self._clock = clock
        self._second = 0
        self._left = 0
        self._suppressed = 0

    def looked_up(self, batch: Batch) -> None:
        """Log each captured frame with its destination, or with the reason why it was dropped."""
        for frame in self._frames(batch):
            if frame.drop != _DROP_NONE:
                self._log("frame dropped", "out", frame, reason=_REASONS[frame.drop])
            elif frame.targets:
                self._log("frame captured", "out", frame, hosts=frame.targets)
            elif frame.flood:
                self._log("frame captured", "out", frame, flood=True)
            else:
                self._log("frame captured", "out", frame, peer=self._peer(frame.dst_peer))

    def encapsulated(self, batch: Batch) -> None:
        """Log the frames that were dropped during encapsulation: without a route, or too long."""
        for frame in self._frames(batch, dropped=True):
            self._log(
                "frame dropped",
                "in" if frame.received else "out",
                frame,
                reason=_REASONS[frame.drop],
                peer=self._peer(frame.dst_peer),
            )

    def decapsulated(self, batch: Batch) -> None:
        """Log received frames as injected into the bridge or relayed to another peer."""
        for frame in self._frames(batch):
            peer = self._peer(frame.src_peer)
            if frame.deliver:
                self._log("frame injected", "in", frame, peer=peer, flood=frame.flood or None)
            elif frame.relay and any(frame.dst_mac):  # An echo response has an all-zero MAC.
                to = self._peer(frame.dst_peer)
                self._log("frame relayed", "in", frame, peer=peer, to=to)

    def _frames(self, batch: Batch, *, dropped: bool = False) -> Iterator[Any]:
        """Yield the descriptors of a batch's frames, until the rate limit is reached.

        With ``dropped``, yield only the frames that were dropped during encapsulation.
        """
        count = lib.wn_batch_frames(batch.c)
        frame = ffi.new("wn_frame_info *")
        for index in range(count):
            if not self._may_log():
                if not dropped:
                    self._suppressed += count - index
                return
            lib.wn_batch_frame_info(batch.c, index, frame)
            if not dropped or (frame.relay and frame.drop != _DROP_NONE):
                yield frame

    def _may_log(self) -> bool:
        second = int(self._clock())
        if second != self._second:
            self._second, self._left = second, LINES_PER_S
        return self._left > 0

    def _log(self, message: str, direction: str, frame: Any, **fields: object) -> None:
        self._left -= 1
        suppressed, self._suppressed = self._suppressed, 0
        log.debug(
            message,
            extra=UNLIMITED
            | kv(
                dir=direction,
                src=bytes(frame.src_mac).hex(":"),
                dst=bytes(frame.dst_mac).hex(":"),
                type=f"0x{frame.ethertype:04x}",
                bytes=frame.len,
                **fields,
                suppressed=suppressed or None,
            ),
        )

    def _peer(self, index: int) -> str:
        peer = self._peer_at(index)
        return "unknown" if peer is None else format_peer(PeerName(peer.name), peer.nick)
