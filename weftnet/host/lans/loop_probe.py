"""The probe frame by which nodes find loops through the LANs that they join to the network.

::

    0      6      12     14    18        19      20     26          34      42        50     60
    +------+------+------+-----+---------+-------+------+-----------+-------+---------+------+
    | to   | from | type | weft| version | phase | peer | joined at | ident | sent at | zeros|
    | all  |      | 88b5 |     | 1       |       |      | ms        |       | µs      |      |
    +------+------+------+-----+---------+-------+------+-----------+-------+---------+------+

The probe is a broadcast frame, because such frames circulate in a loop. Hosts ignore its EtherType,
which IEEE 802 reserves for local experiments. Its source MAC belongs to no interface, so switches
do not learn a wrong port for any device. ``ident`` is a random value by which the sender
recognises its own probes when they return. ``sent at`` is the sender's own clock, and means
nothing to other hosts.

A switch may pass only some VLANs, or only tagged frames. So the probe is also sent in each VLAN
that is in use, with an 802.1Q tag before the type.
"""

from __future__ import annotations

import struct
from enum import IntEnum
from typing import Final, Self

import msgspec

from weftnet.linux import uapi

ETHER_TYPE: Final = 0x88B5
IDENT_LEN: Final = 8
_HEADER_LEN: Final = 14
_FRAME_LEN: Final = 60
_TO_ALL: Final = b"\xff" * 6
_MAGIC: Final = b"weft"
_VERSION: Final = 1
_BODY: Final = struct.Struct("!4sBB6sQ8sQ")
_MICRO: Final = 1_000_000


class Phase(IntEnum):
    """The state of a connection to a LAN; only a JOINED one forwards frames."""

    TESTING = 0
    REFUSED = 1
    JOINED = 2


class Probe(msgspec.Struct, frozen=True):
    """The content of a probe: the connection through which it was sent, and the time."""

    phase: Phase
    peer: bytes
    joined_ms: int
    ident: bytes
    sent_s: float

    @property
    def rank(self) -> tuple[int, bytes, bytes]:
        """The rank among the connections to one LAN, on which all nodes agree. The lowest wins."""
        return (self.joined_ms, self.peer, self.ident)

    def frame(self, source: bytes, vlan: int = 0) -> bytes:
        """Return the whole frame with this source MAC, and with a tag unless ``vlan`` is 0."""
        sent_us = int(self.sent_s * _MICRO)
        body = _BODY.pack(
            *(_MAGIC, _VERSION, self.phase, self.peer, self.joined_ms, self.ident, sent_us)
        )
        tag = struct.pack("!HH", uapi.ETH_P_8021Q, vlan) if vlan else b""
        head = _TO_ALL + source + tag + ETHER_TYPE.to_bytes(2, "big")
        return (head + body).ljust(_FRAME_LEN, b"\0")

    @classmethod
    def parse(cls, frame: bytes) -> Self | None:
        """Read a frame without its VLAN tag; return None if it is not a probe."""
        if len(frame) < _HEADER_LEN + _BODY.size or frame[12:14] != ETHER_TYPE.to_bytes(2, "big"):
            return None
        magic, version, phase, peer, joined_ms, ident, sent_us = _BODY.unpack_from(
            frame, _HEADER_LEN
        )
        if (magic, version) != (_MAGIC, _VERSION) or phase not in set(Phase):
            return None
        return cls(Phase(phase), peer, joined_ms, ident, sent_us / _MICRO)
