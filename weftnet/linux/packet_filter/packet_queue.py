"""The kernel's packet queue (NFQUEUE), which holds packets until this process lets them pass.

After the netlink header comes::

    | family u8 | version u8 | queue u16, big-endian | attributes ...

Attribute 1 has the packet's ID and its hook, 10 the packet. The message type is
``3 << 8 | message``. Ref: linux/netfilter/nfnetlink_queue.h, xt_NFQUEUE.h.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator, Sequence
from typing import Final

import msgspec

from weftnet.linux.event_socket import EventSocket
from weftnet.linux.netlink import ACK, HEADER, NETFILTER, attribute, read_attributes, split
from weftnet.linux.packet_filter.nft_netlink import HOOK_OUTPUT, expression, number

_SUBSYSTEM: Final = 3
_PACKET, _VERDICT, _CONFIG = (_SUBSYSTEM << 8 | message for message in range(3))
_ATTRIBUTES_AT: Final = HEADER.size + 4
_PACKET_HEADER, _PAYLOAD = 1, 10
#: ID, EtherType, hook.
_ID_AND_HOOK: Final = struct.Struct("!I2xB")
_ACCEPT: Final = 1
#: Packets pass if the queue is full, and GSO packets are not segmented for it.
_FLAGS: Final = 1 | 4
_BYPASS: Final = 1
_VERDICTS_PER_DATAGRAM: Final = 1024


class QueuedPacket(msgspec.Struct, frozen=True):
    """A packet that waits, from its network header on; ``is_local`` if this host sends it."""

    id: int
    is_local: bool
    data: bytes


def queue_statement(queue: int) -> bytes:
    """Return the nftables expression that queues a packet, or accepts it if nobody reads."""
    return expression("queue", number(1, queue, 2), number(2, 1, 2), number(3, _BYPASS, 2))


def queue_target(queue: int) -> bytes:
    """Return the same as a target of iptables, for kernels without ``nft_queue``."""
    info = struct.pack("=HHH2x", queue, 1, _BYPASS)
    return expression("target", attribute(1, "NFQUEUE"), number(2, 3), attribute(3, info))


def decode_queued(data: bytes) -> Iterator[QueuedPacket]:
    """Yield the packets in one datagram; skip everything else."""
    for kind, _, _, message in split(data):
        found = read_attributes(message[_ATTRIBUTES_AT:]) if kind == _PACKET else {}
        if len(header := found.get(_PACKET_HEADER, b"")) >= _ID_AND_HOOK.size:
            packet_id, hook = _ID_AND_HOOK.unpack_from(header)
            yield QueuedPacket(packet_id, hook == HOOK_OUTPUT, found.get(_PAYLOAD, b""))


class NfqueueSocket(EventSocket):
    """A socket for one queue. The kernel drops the packets that still wait when it is closed.

    Packets beyond ``packets_max`` or ``buffer_bytes`` pass without being queued.

    Raises:
        OSError: the kernel has no packet queue, or another program reads this one.
    """

    def __init__(self, queue: int, packets_max: int, buffer_bytes: int) -> None:
        super().__init__(NETFILTER, buffer_bytes=buffer_bytes)
        self._head = struct.pack("!2xH", queue)
        bind, copy_all = attribute(1, b"\1\0\0\0"), attribute(2, struct.pack("!IB", 0xFFFF, 2))
        limits = number(3, packets_max) + number(4, _FLAGS) + number(5, _FLAGS)
        try:
            self.request(_CONFIG, self._head + bind + copy_all + limits, ACK)
        except BaseException:
            self.close()
            raise

    def packets(self) -> list[QueuedPacket]:
        """Return the packets that have arrived; never wait."""
        return [packet for datagram in self.take()[0] for packet in decode_queued(datagram)]

    def accept(self, ids: Sequence[int]) -> None:
        """Let packets pass, in this order."""
        verdicts = [
            (_VERDICT, 0, self._head + attribute(2, struct.pack("!II", _ACCEPT, each)))
            for each in ids
        ]
        for at in range(0, len(verdicts), _VERDICTS_PER_DATAGRAM):
            self.transact(verdicts[at : at + _VERDICTS_PER_DATAGRAM])
