"""This module reads an NFQUEUE, in which the kernel holds packets until we give a verdict.

After the netlink header comes::

    | family u8 | version u8 | queue u16, big-endian | attributes ...

NFQA_PACKET_HDR holds the packet's ID and its hook, and NFQA_PAYLOAD holds the packet.

Ref: linux/netfilter/nfnetlink_queue.h, xt_NFQUEUE.h.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator, Sequence
from typing import Final

import msgspec

from weftnet.linux import uapi
from weftnet.linux.event_socket import EventSocket
from weftnet.linux.netlink import HEADER, attribute, read_attributes, split
from weftnet.linux.packet_filter.nft_netlink import expression, number

_PACKET: Final = uapi.NFNL_SUBSYS_QUEUE << 8 | uapi.NFQNL_MSG_PACKET
_VERDICT: Final = uapi.NFNL_SUBSYS_QUEUE << 8 | uapi.NFQNL_MSG_VERDICT
_CONFIG: Final = uapi.NFNL_SUBSYS_QUEUE << 8 | uapi.NFQNL_MSG_CONFIG
_ATTRIBUTES_AT: Final = HEADER.size + 4
#: nfqnl_msg_packet_hdr: packet ID, EtherType (skipped), hook.
_ID_AND_HOOK: Final = struct.Struct("!I2xB")
#: The flags of the queue: deliver GSO packets whole, without segmenting them.
_FLAGS: Final = uapi.NFQA_CFG_F_GSO
#: The revision of the target NFQUEUE whose data is a struct xt_NFQ_info_v3.
_TARGET_REVISION: Final = 3
_VERDICTS_PER_DATAGRAM: Final = 1024


class QueuedPacket(msgspec.Struct, frozen=True):
    """A queued packet, from its network header on. ``is_local`` is true if this host sends it."""

    id: int
    is_local: bool
    data: bytes


class Verdict(msgspec.Struct, frozen=True):
    """The verdict on a queued packet. A ``replacement`` is sent instead of the original packet."""

    id: int
    passes: bool = True
    replacement: bytes = b""


def queue_statement(queue: int) -> bytes:
    """Return the nftables expression that queues a packet, or drops it if nobody is listening."""
    return expression(
        "queue", number(uapi.NFTA_QUEUE_NUM, queue, 2), number(uapi.NFTA_QUEUE_TOTAL, 1, 2)
    )


def queue_target(queue: int) -> bytes:
    """Return the iptables target that queues a packet, for kernels without ``nft_queue``."""
    info = struct.pack("=HH4x", queue, 1)
    return expression(
        "target",
        attribute(uapi.NFTA_TARGET_NAME, "NFQUEUE"),
        number(uapi.NFTA_TARGET_REV, _TARGET_REVISION),
        attribute(uapi.NFTA_TARGET_INFO, info),
    )


def decode_queued(data: bytes) -> Iterator[QueuedPacket]:
    """Yield the packets in one datagram; skip everything else."""
    for kind, _, _, message in split(data):
        found = read_attributes(message[_ATTRIBUTES_AT:]) if kind == _PACKET else {}
        if len(header := found.get(uapi.NFQA_PACKET_HDR, b"")) >= _ID_AND_HOOK.size:
            packet_id, hook = _ID_AND_HOOK.unpack_from(header)
            yield QueuedPacket(
                packet_id, hook == uapi.NF_INET_LOCAL_OUT, found.get(uapi.NFQA_PAYLOAD, b"")
            )


class NfqueueSocket(EventSocket):
    """A socket for one queue. When the socket is closed, the kernel drops the queued packets.

    The kernel also drops the packets that exceed ``packets_max`` or ``buffer_bytes``.

    Raises:
        OSError: the kernel has no packet queue, or another program reads this one.
    """

    def __init__(self, queue: int, packets_max: int, buffer_bytes: int) -> None:
        super().__init__(uapi.NETLINK_NETFILTER, buffer_bytes=buffer_bytes)
        self._head = struct.pack("!2xH", queue)
        bind = attribute(uapi.NFQA_CFG_CMD, struct.pack("B3x", uapi.NFQNL_CFG_CMD_BIND))
        copy_all = attribute(
            uapi.NFQA_CFG_PARAMS, struct.pack("!IB", 0xFFFF, uapi.NFQNL_COPY_PACKET)
        )
        limits = (
            number(uapi.NFQA_CFG_QUEUE_MAXLEN, packets_max)
            + number(uapi.NFQA_CFG_MASK, _FLAGS)
            + number(uapi.NFQA_CFG_FLAGS, _FLAGS)
        )
        try:
            self.request(_CONFIG, self._head + bind + copy_all + limits, uapi.NLM_F_ACK)
        except BaseException:
            self.close()
            raise

    def packets(self) -> list[QueuedPacket]:
        """Return up to 1,024 of the packets that have arrived; never wait."""
        datagrams, _ = self.take(count_max=1024)
        return [packet for datagram in datagrams for packet in decode_queued(datagram)]

    def decide(self, decided: Sequence[Verdict]) -> None:
        """Send these verdicts to the kernel, in the given order."""
        verdicts = []
        for each in decided:
            code = uapi.NF_ACCEPT if each.passes else uapi.NF_DROP
            body = self._head + attribute(uapi.NFQA_VERDICT_HDR, struct.pack("!II", code, each.id))
            payload = attribute(uapi.NFQA_PAYLOAD, each.replacement) if each.replacement else b""
            verdicts.append((_VERDICT, 0, body + payload))
        for at in range(0, len(verdicts), _VERDICTS_PER_DATAGRAM):
            self.transact(verdicts[at : at + _VERDICTS_PER_DATAGRAM])
