"""A socket that sends and receives probes on one interface, and notices which VLANs are in use."""

from __future__ import annotations

import socket
import struct
from collections.abc import Iterable, Iterator
from typing import Final

from weftnet.host.lans.loop_probe import ETHER_TYPE
from weftnet.linux import socket_filter
from weftnet.linux.socket_filter import Instruction

_ETH_P_ALL: Final = 3
_SOL_PACKET: Final = 263
_AUXDATA: Final = 8
_IGNORE_OUTGOING: Final = 23
_TYPE_OFFSET: Final = 12
#: Room for a few frames. In a loop thousands arrive each second, and one of them is enough.
_BUFFER_LEN: Final = 8192
_FRAME_LEN_MAX: Final = 256
_FRAMES_MAX: Final = 32
#: First bytes of the destination of broadcasts, and of multicast of IPv6.
_TO_ALL: Final = (0xFF, 0x33)
#: tpacket_auxdata: status, 12 bytes, tag, 2 bytes. The kernel delivers a frame without its tag.
_AUX: Final = struct.Struct("=I12xHxx")
_IS_TAGGED: Final = 1 << 4
_VLAN_MASK: Final = 0xFFF


def _program(known: Iterable[int]) -> list[Instruction]:
    """Return the filter that accepts probes, and broadcasts of VLANs that are not ``known``."""
    others = [socket_filter.skip(vlan, equal=0, other=1) for vlan in known]
    return [
        socket_filter.load_half(_TYPE_OFFSET),
        socket_filter.skip(ETHER_TYPE, other=1),
        socket_filter.ACCEPT,
        socket_filter.LOAD_IS_TAGGED,
        socket_filter.skip(0, other=1),
        socket_filter.DROP,
        socket_filter.load_byte(0),
        socket_filter.skip(_TO_ALL[0], equal=2),
        socket_filter.skip(_TO_ALL[1], equal=1),
        socket_filter.DROP,
        *socket_filter.LOAD_VLAN,
        *(step for each in others for step in (each, socket_filter.DROP)),
        socket_filter.ACCEPT,
    ]


class ProbeSocket:
    """A packet socket that receives probes even on a port that does not forward.

    The socket is bound to all types of frames. One for the probes' type alone would receive nothing
    there, since the bridge takes the frames first. Besides probes it receives the broadcasts of
    VLANs that are not ``known`` yet.

    Raises:
        OSError: the interface is gone, or the process lacks the privilege.
    """

    def __init__(self, interface: str, known: Iterable[int] = ()) -> None:
        kind = socket.SOCK_RAW | socket.SOCK_NONBLOCK | socket.SOCK_CLOEXEC
        self._socket = socket.socket(socket.AF_PACKET, kind, 0)
        try:
            self.ignore_vlans(known)
            self._socket.setsockopt(_SOL_PACKET, _IGNORE_OUTGOING, 1)
            self._socket.setsockopt(_SOL_PACKET, _AUXDATA, 1)
            self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, _BUFFER_LEN)
            self._socket.bind((interface, _ETH_P_ALL))
        except BaseException:
            self._socket.close()
            raise

    def fileno(self) -> int:
        """Return the descriptor to poll for frames."""
        return self._socket.fileno()

    def close(self) -> None:
        """Close the socket."""
        self._socket.close()

    def ignore_vlans(self, vlans: Iterable[int]) -> None:
        """Filter out the broadcasts of these VLANs, and of no others."""
        socket_filter.attach(self._socket, _program(vlans))

    def send(self, frame: bytes) -> None:
        """Send a frame by the interface; ignore errors, since a lost probe does no harm."""
        try:
            self._socket.send(frame)
        except OSError:
            return

    def frames(self) -> Iterator[tuple[bytes, int]]:
        """Yield up to 32 frames that have arrived, without waiting.

        Each has the number of its VLAN, 0 for an untagged frame.
        """
        for _ in range(_FRAMES_MAX):
            try:
                frame, extra, _, _ = self._socket.recvmsg(
                    _FRAME_LEN_MAX, socket.CMSG_SPACE(_AUX.size)
                )
            except BlockingIOError:
                return
            except OSError:  # the interface went down, which the kernel reports once
                continue
            status, tag = _AUX.unpack(extra[0][2]) if extra else (0, 0)
            yield frame, tag & _VLAN_MASK if status & _IS_TAGGED else 0
