"""This module receives and decodes the netlink notifications about changes of nftables.

The decoder is Sans-IO, and reads only the table and the chain of each message. After the netlink
header comes::

    | family u8 | version u8 | generation u16, big-endian | attributes ...

Every kind of message has the table's name in the attribute with the number of NFTA_TABLE_NAME. A
message about a rule also has NFTA_RULE_CHAIN. The *generation* is a counter that the kernel
increments with each transaction.

Ref: linux/netfilter/nf_tables.h.
"""

from __future__ import annotations

import errno
from collections.abc import Iterator
from typing import Final

import msgspec

from weftnet.linux import uapi
from weftnet.linux.event_socket import EventSocket
from weftnet.linux.netlink import HEADER, NetlinkSocket, group_mask, read_attributes, split, text_of

#: The kernel's number for each family name of nft.
FAMILIES: Final = {
    "inet": uapi.NFPROTO_INET,
    "ip": uapi.NFPROTO_IPV4,
    "netdev": uapi.NFPROTO_NETDEV,
    "bridge": uapi.NFPROTO_BRIDGE,
    "ip6": uapi.NFPROTO_IPV6,
}
_GENERIC_LEN: Final = 4
_ATTRIBUTES_AT: Final = HEADER.size + _GENERIC_LEN
#: The size of the receive buffer. It holds a burst, as when another program loads a big ruleset.
_BUFFER_LEN: Final = 1 << 20


class TableChange(msgspec.Struct, frozen=True):
    """A change of a table, or of an object in a table.

    ``message`` is an ``NFT_MSG_*`` number, and ``family`` is a value of ``FAMILIES``. ``chain`` is
    the chain of a changed rule, or "" for other changes. All changes of one transaction have the
    same ``generation``: the lower 16 bits of :func:`request_generation` after that transaction.
    ``is_base`` is true if a base chain was created or changed.
    """

    message: int
    family: int
    table: str
    chain: str = ""
    generation: int = 0
    is_base: bool = False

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
            is_base = message == uapi.NFT_MSG_NEWCHAIN and uapi.NFTA_CHAIN_HOOK in found
            yield TableChange(message, raw[HEADER.size], table, chain, generation, is_base)


def request_generation(kernel: NetlinkSocket) -> int:
    """Return the generation of the ruleset. May raise OSError."""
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
        """Wait for changes. Return them, and whether notifications were lost."""
        found, lost = await self.receive()
        return [change for datagram in found for change in decode_changes(datagram)], lost
