"""The kernel's packet queue (NFQUEUE), which holds packets until this process gives a verdict.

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
#: GSO packets are not segmented for the queue.
_FLAGS: Final = 4
_VERDICTS_PER_DATAGRAM: Final = 1024


class QueuedPacket(msgspec.Struct, frozen=True):
    """A packet that waits, from its network header on; ``is_local`` if this host sends it."""

    id: int
    is_local: bool
    data: bytes


class Verdict(msgspec.Struct, frozen=True):
    """Whether a packet passes or is dropped; a ``replacement`` passes in its place."""

    id: int
    passes: bool = True
    replacement: bytes = b""


def queue_statement(queue: int) -> bytes:
    """Return the nftables expression that queues a packet, or drops it if nobody reads."""
    return expression("queue", number(1, queue, 2), number(2, 1, 2))


def queue_target(queue: int) -> bytes:
    """Return the same as a target of iptables, for kernels without ``nft_queue``."""
    info = struct.pack("=HH4x", queue, 1)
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

    Packets beyond ``packets_max`` or ``buffer_bytes`` are dropped.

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
        """Return up to 1,024 of the packets that have arrived; never wait."""
        datagrams, _ = self.take(count_max=1024)
        return [packet for datagram in datagrams for packet in decode_queued(datagram)]

    def decide(self, decided: Sequence[Verdict]) -> None:
        """Let packets pass or drop them, in this order."""
        verdicts = []
        for each in decided:
            body = self._head + attribute(2, struct.pack("!II", each.passes, each.id))
            payload = attribute(_PAYLOAD, each.replacement) if each.replacement else b""
            verdicts.append((_VERDICT, 0, body + payload))
        for at in range(0, len(verdicts), _VERDICTS_PER_DATAGRAM):
            self.transact(verdicts[at : at + _VERDICTS_PER_DATAGRAM])
