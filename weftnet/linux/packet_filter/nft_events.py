"""Netlink notifications about changed nftables tables: a decoder without I/O, and a socket.

Only table and chain of each message matter here. After the netlink header comes::

    | family u8 | version u8 | generation u16, big-endian | attributes ...

Attribute 1 is the table's name; in messages about rules, 2 is the chain's. The message type is
``10 << 8 | message``. Ref: linux/netfilter/nf_tables.h.
"""

from __future__ import annotations

import errno
from collections.abc import Iterator
from typing import Final

import msgspec

from weftnet.linux import uapi
from weftnet.linux.event_socket import EventSocket
from weftnet.linux.netlink import HEADER, NetlinkSocket, group_mask, read_attributes, split, text_of

#: The numbers of the families, by their names in nft.
FAMILIES: Final = {
    "inet": uapi.NFPROTO_INET,
    "ip": uapi.NFPROTO_IPV4,
    "netdev": uapi.NFPROTO_NETDEV,
    "bridge": uapi.NFPROTO_BRIDGE,
    "ip6": uapi.NFPROTO_IPV6,
}
_GENERIC_LEN: Final = 4
_ATTRIBUTES_AT: Final = HEADER.size + _GENERIC_LEN
#: Enough for a burst, for example when another program loads a big rule set.
_BUFFER_LEN: Final = 1 << 20


class TableChange(msgspec.Struct, frozen=True):
    """A change of a table or of something in it.

    ``message`` is a message number of nf_tables; ``family`` is one of the numbers in
    FAMILIES. ``chain`` is the chain of a changed rule, "" for other changes. All changes of a
    transaction have the same ``generation``, the lower 16 bits of :func:`read_generation` after it.
    """

    message: int
    family: int
    table: str
    chain: str = ""
    generation: int = 0

    @property
    def structural(self) -> bool:
        """True if a table or chain was created or deleted, or a chain's policy changed."""
        return self.message in (
            uapi.NFT_MSG_NEWTABLE,
            uapi.NFT_MSG_DELTABLE,
            uapi.NFT_MSG_NEWCHAIN,
            uapi.NFT_MSG_DELCHAIN,
        )


def decode_changes(data: bytes) -> Iterator[TableChange]:
    """Yield the changes in one datagram; skip truncated messages and those of other subsystems."""
    for kind, _, _, raw in split(data):
        subsystem, message = divmod(kind, 256)
        if (
            subsystem == uapi.NFNL_SUBSYS_NFTABLES
            and message != uapi.NFT_MSG_NEWGEN
            and len(raw) >= _ATTRIBUTES_AT
        ):
            found = read_attributes(raw[_ATTRIBUTES_AT:])
            is_rule = message in (uapi.NFT_MSG_NEWRULE, uapi.NFT_MSG_DELRULE)
            chain = text_of(found.get(uapi.NFTA_RULE_CHAIN, b"")) if is_rule else ""
            table = text_of(found.get(uapi.NFTA_TABLE_NAME, b""))
            generation = int.from_bytes(raw[_ATTRIBUTES_AT - 2 : _ATTRIBUTES_AT], "big")
            yield TableChange(message, raw[HEADER.size], table, chain, generation)


def read_generation() -> int:
    """Return the generation of the ruleset, which every transaction of any program increments.

    Raises:
        OSError: the kernel has no nftables, or this process lacks the privilege.
    """
    with NetlinkSocket(uapi.NETLINK_NETFILTER) as kernel:
        return request_generation(kernel)


def request_generation(kernel: NetlinkSocket) -> int:
    """Return the generation, from a socket that is open already. Raises OSError."""
    response = kernel.request(
        uapi.NFNL_SUBSYS_NFTABLES << 8 | uapi.NFT_MSG_GETGEN, bytes(_GENERIC_LEN)
    )
    generation = read_attributes(response[_ATTRIBUTES_AT:]).get(uapi.NFTA_GEN_ID)
    if generation is None:
        raise OSError(errno.EPROTO, "nftables does not report its generation")
    return int.from_bytes(generation, "big")


class NftEvents(EventSocket):
    """A socket for notifications about nftables.

    Raises:
        OSError: the kernel has no nftables, or this process lacks the privilege.
    """

    def __init__(self) -> None:
        super().__init__(
            uapi.NETLINK_NETFILTER, group_mask(uapi.NFNLGRP_NFTABLES), buffer_bytes=_BUFFER_LEN
        )

    async def wait(self) -> tuple[list[TableChange], bool]:
        """Wait for changes; return them, and True if some were lost."""
        found, lost = await self.receive()
        return [change for datagram in found for change in decode_changes(datagram)], lost
