"""This module searches nftables for per-packet rules, and rereads only what has changed.

``__init__.py`` defines such rules. kube-proxy may have 100,000 rules and change them every second.
But nearly all of them are behind NAT chains, which see only the first packet of a connection. So a
chain is read only when the search reaches it, and is then cached until a notification names it.

Notifications wait in the socket until the next search. The list of all chains is read only at the
start, and after the socket has overflowed. All calls block.

Ref: Linux include/uapi/linux/netfilter/nf_tables.h.
"""

from __future__ import annotations

import errno
import re
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from weftnet.linux import uapi
from weftnet.linux.netlink import (
    HEADER,
    NetlinkSocket,
    attribute,
    each_attribute,
    read_attributes,
    split,
    text_of,
)
from weftnet.linux.packet_filter import nft_events as nft
from weftnet.linux.packet_filter.per_packet.expressions import Attributes, decode_rule, number
from weftnet.linux.packet_filter.per_packet.reach import BaseChain, search
from weftnet.linux.packet_filter.per_packet.rules import (
    AT_LINK_LAYER,
    Rule,
    Traffic,
    at_ip_hook,
    condense,
)

#: The table families that work below the IP layer. These and "inet" see both IPv4 and IPv6.
_LINK_LAYER: Final = {uapi.NFPROTO_NETDEV: "netdev", uapi.NFPROTO_BRIDGE: "bridge"}
_SHARED: Final = {uapi.NFPROTO_INET: "inet", **_LINK_LAYER}
_OWN_TABLE: Final = re.compile(r"weave([-_].*)?")
#: Since Linux 6.3, "nft destroy" has its own notifications, which are handled like deletions.
_DESTROYED: Final = {
    uapi.NFT_MSG_DESTROYTABLE: uapi.NFT_MSG_DELTABLE,
    uapi.NFT_MSG_DESTROYCHAIN: uapi.NFT_MSG_DELCHAIN,
    uapi.NFT_MSG_DESTROYRULE: uapi.NFT_MSG_DELRULE,
    uapi.NFT_MSG_DESTROYSETELEM: uapi.NFT_MSG_DELSETELEM,
}
_ATTRIBUTES_AT: Final = HEADER.size + 4
#: The encoded types of the base chains that see every packet, unlike chains of the type "nat".
_TYPES: Final = (
    attribute(uapi.NFTA_CHAIN_TYPE, "filter"),
    attribute(uapi.NFTA_CHAIN_TYPE, "route"),
)
_LISTINGS_MAX: Final = 3


@dataclass(slots=True)
class _Table:
    """The cached content of a table."""

    is_dormant: bool = False
    #: The base chains. The key is the handle, because a chain can be renamed.
    bases: dict[bytes, BaseChain] = field(default_factory=dict)
    chains: dict[str, Sequence[Rule]] = field(default_factory=dict)
    #: The handles of the chains in ``chains``.
    handles: set[bytes] = field(default_factory=set)
    #: For each set, the chains whose rules depend on the set's elements.
    readers: defaultdict[str, set[str]] = field(default_factory=lambda: defaultdict(set))

    def forget_rules(self) -> None:
        self.chains.clear()
        self.handles.clear()
        self.readers.clear()


class Nftables:
    """The nftables of the calling thread's network namespace.

    Raises:
        OSError: the kernel has no nftables, or this process lacks the privilege.
    """

    def __init__(self, traffic: Traffic) -> None:
        self._traffic = traffic
        self._families = _SHARED | {int(traffic.family.af): traffic.family.nft}
        self._tables: defaultdict[tuple[int, bytes], _Table] = defaultdict(_Table)
        self._reason: str | None = None
        with ExitStack() as stack:
            self._events = stack.enter_context(nft.NftEvents())
            self._kernel = stack.enter_context(NetlinkSocket(uapi.NETLINK_NETFILTER))
            self._list_chains()
            self._sockets = stack.pop_all()

    def close(self) -> None:
        """Close the sockets."""
        self._sockets.close()

    def find(self) -> str:
        """Return the description of a per-packet rule, or "" if there is none.

        Raises:
            OSError: the kernel refused. The object must not be used again.
        """
        datagrams, lost = self._events.take()
        if lost:
            self._list_chains()
        else:
            for datagram in datagrams:
                for kind, _, _, message in split(datagram):
                    self._apply(kind & 0xFF, message)
        if lost or datagrams or self._reason is None:
            self._reason = self._search()
        return self._reason

    def _search(self) -> str:
        for (family, name), table in self._tables.items():
            read = partial(self._rules, family, name, table)
            if not table.is_dormant and (finding := search(table.bases.values(), read)):
                return finding.describe(f"table {self._families[family]} {text_of(name)}")
        return ""

    def _list_chains(self) -> None:
        self._tables.clear()
        # A dump may skip chains if others are deleted meanwhile. So repeat the dump after a change,
        # and merge the results. Two dumps are unlikely to skip the same chain.
        for _ in range(_LISTINGS_MAX):
            generation = nft.request_generation(self._kernel)
            for message in self._dump(uapi.NFT_MSG_GETTABLE):
                self._apply(uapi.NFT_MSG_NEWTABLE, message)
            for message in self._dump(uapi.NFT_MSG_GETCHAIN):
                if _TYPES[0] in message or _TYPES[1] in message:
                    self._apply(uapi.NFT_MSG_NEWCHAIN, message)
            if nft.request_generation(self._kernel) == generation:
                return

    def _dump(self, kind: int) -> Iterator[bytes]:
        """Yield a message for each object of one kind, in all families and tables."""
        return self._kernel.stream(uapi.NFNL_SUBSYS_NFTABLES << 8 | kind, bytes(4))

    def _apply(self, kind: int, message: bytes) -> None:
        """Update the cached tables from a notification, or from a message of a dump."""
        family, kind = message[HEADER.size], _DESTROYED.get(kind, kind)
        if family not in self._families or kind == uapi.NFT_MSG_NEWGEN:
            return
        attributes = read_attributes(message[_ATTRIBUTES_AT:])
        name = attributes.get(uapi.NFTA_TABLE_NAME, b"")
        if _OWN_TABLE.fullmatch(text_of(name)):
            return
        table = self._tables[family, name]
        if kind in (uapi.NFT_MSG_NEWRULE, uapi.NFT_MSG_DELRULE):
            table.chains.pop(text_of(attributes[uapi.NFTA_RULE_CHAIN]), None)
        elif kind in (uapi.NFT_MSG_NEWSETELEM, uapi.NFT_MSG_DELSETELEM):
            for chain in table.readers.pop(text_of(attributes[uapi.NFTA_SET_ELEM_LIST_SET]), ()):
                table.chains.pop(chain, None)
        elif kind in (uapi.NFT_MSG_NEWCHAIN, uapi.NFT_MSG_DELCHAIN):
            self._apply_chain(family, name, attributes, is_new=kind == uapi.NFT_MSG_NEWCHAIN)
        elif kind == uapi.NFT_MSG_NEWTABLE:
            table.is_dormant = bool(
                number(attributes, uapi.NFTA_TABLE_FLAGS) & uapi.NFT_TABLE_F_DORMANT
            )
            table.forget_rules()
        elif kind == uapi.NFT_MSG_DELTABLE:
            del self._tables[family, name]

    def _apply_chain(self, family: int, name: bytes, chain: Attributes, *, is_new: bool) -> None:
        table, handle = self._tables[family, name], chain[uapi.NFTA_CHAIN_HANDLE]
        # The chain may have been renamed, which also changes the rules that jump to it.
        if handle in table.handles:
            table.forget_rules()
        # A netdev chain is also reported as deleted when it only loses one of its devices.
        if not is_new and handle in table.bases:
            current = self._chain(family, name, chain[uapi.NFTA_CHAIN_NAME])
            if current.get(uapi.NFTA_CHAIN_HANDLE) == handle:
                return
        table.bases.pop(handle, None)
        if (
            is_new
            and uapi.NFTA_CHAIN_HOOK in chain
            and text_of(chain[uapi.NFTA_CHAIN_TYPE]) != "nat"
        ):
            hook = read_attributes(chain[uapi.NFTA_CHAIN_HOOK])
            classes = AT_LINK_LAYER
            if family not in _LINK_LAYER:
                early = number(hook, uapi.NFTA_HOOK_PRIORITY) <= uapi.NF_IP_PRI_CONNTRACK
                classes = at_ip_hook(number(hook, uapi.NFTA_HOOK_HOOKNUM), before_conntrack=early)
            table.bases[handle] = BaseChain(
                text_of(chain[uapi.NFTA_CHAIN_NAME]),
                classes,
                bool(number(chain, uapi.NFTA_CHAIN_POLICY)),
            )

    def _chain(self, family: int, table: bytes, name: bytes | str) -> Attributes:
        return _get(
            self._kernel,
            uapi.NFT_MSG_GETCHAIN,
            _address(family, table) + attribute(uapi.NFTA_CHAIN_NAME, name),
        )

    def _rules(self, family: int, name: bytes, table: _Table, chain: str) -> Sequence[Rule]:
        if chain not in table.chains:
            if not (found := self._chain(family, name, chain)):
                # If the name has a replacement character, the chain may well exist. Its real name
                # is not UTF-8, so the lookup by the decoded name failed.
                if "\ufffd" in chain:
                    raise OSError(errno.EILSEQ, "the name of a chain is not UTF-8")
                return ()
            table.handles.add(found[uapi.NFTA_CHAIN_HANDLE])
            address = _address(family, name)
            request = address + attribute(uapi.NFTA_RULE_CHAIN, chain)
            # Sets need a second socket, because the first is busy with the dump of the rules.
            with NetlinkSocket(uapi.NETLINK_NETFILTER) as other:
                sets = _Sets(other, address)
                listed = _list(self._kernel, uapi.NFT_MSG_GETRULE, request)
                encoded = (each.get(uapi.NFTA_RULE_EXPRESSIONS, b"") for each in listed)
                table.chains[chain] = condense(
                    rule for each in encoded for rule in decode_rule(each, self._traffic, sets)
                )
            for each_set in sets.listed:
                table.readers[each_set].add(chain)
        return table.chains[chain]


class _Sets:
    """The sets of a table. ``listed`` names the sets whose elements were read."""

    def __init__(self, kernel: NetlinkSocket, address: bytes) -> None:
        self._kernel = kernel
        self._address = address
        self.listed: set[str] = set()

    def definition(self, name: str) -> Attributes:
        return _get(
            self._kernel, uapi.NFT_MSG_GETSET, self._address + attribute(uapi.NFTA_SET_NAME, name)
        )

    def elements(self, name: str) -> Iterator[Attributes]:
        self.listed.add(name)
        request = self._address + attribute(uapi.NFTA_SET_ELEM_LIST_SET, name)
        for each in _list(self._kernel, uapi.NFT_MSG_GETSETELEM, request):
            for _, element in each_attribute(each.get(uapi.NFTA_SET_ELEM_LIST_ELEMENTS, b"")):
                yield read_attributes(element)


def _address(family: int, table: bytes) -> bytes:
    return bytes([family, 0, 0, 0]) + attribute(uapi.NFTA_TABLE_NAME, table)


def _get(kernel: NetlinkSocket, kind: int, body: bytes) -> Attributes:
    """Return the attributes of an object, or {} if the object has just been deleted."""
    try:
        return read_attributes(
            kernel.request(uapi.NFNL_SUBSYS_NFTABLES << 8 | kind, body)[_ATTRIBUTES_AT:]
        )
    except FileNotFoundError:
        return {}


def _list(kernel: NetlinkSocket, kind: int, body: bytes) -> Iterator[Attributes]:
    """Yield the attributes of each message of a dump, or nothing if its object was deleted."""
    try:
        for message in kernel.stream(uapi.NFNL_SUBSYS_NFTABLES << 8 | kind, body):
            yield read_attributes(message[_ATTRIBUTES_AT:])
    except FileNotFoundError:
        return
