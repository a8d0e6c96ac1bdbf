"""The nftables tables that divert pods' DNS responses to a netfilter queue, for ``domainNames``.

The node reads each response from the queue, and allows its addresses before the pod receives it.
There is one table for each address family that needs it, with these chains:

    forward    ip daddr @pods ct direction reply RESOLVER goto responses
    output     ip daddr @pods RESOLVER goto responses
               oif lo udp dport HEARTBEAT update @alive { meta protocol }
    responses  meta protocol != @alive: accept
               udp, with answer records: goto names
               tcp: goto hold
    names      for each byte offset in the queried name:
                   if a part of a rule's domain pattern is there: goto hold
                   if the name ends there: accept
               goto hold
    hold       within the pod's rate limits: queue
               counter name unread drop

RESOLVER is ``ip saddr . th sport @resolvers``. In these hooks, the source is still the DNS server's
own address, not yet that of its Service. Port security keeps other pods from forging that address.
Two more kinds of responses are diverted: those that come through the DNS Service from a backend
which this node does not know yet, and those with a source port in ``@ports``. The ``output`` chain
does not use conntrack, because a node-local DNS cache turns connection tracking off.

The tables stay when this process ends, and the kernel then drops the queued responses until the
next process reads the queue. After a rollback, the preceding release reads the same queue. If no
process follows, the diversion must end by itself. The process therefore sends a *heartbeat* that
refreshes the element of the set ``alive``; when that element expires, responses pass unread. The
heartbeat is a loopback packet, because an nftables transaction would make all other programs on the
host reread their rules.

The sets in the chain ``names`` are anonymous, because old versions of nft list a named set of raw
bytes in a form that cannot be loaded again.
"""

from __future__ import annotations

import logging
import socket
import sys
import threading
from collections.abc import Collection, Iterable, Iterator
from contextlib import ExitStack, closing, suppress
from itertools import count
from typing import Final

import msgspec

from weftnet.base.ip import Family, pack
from weftnet.host.firewall.ruleset import DIVERSION_TABLE
from weftnet.linux import uapi
from weftnet.linux.netlink import attribute
from weftnet.linux.packet_filter import nft_netlink as nl
from weftnet.linux.packet_filter.nft_netlink import (
    DESTINATION,
    SOURCE,
    Message,
    base_chain,
    number,
    rule,
)
from weftnet.linux.packet_filter.packet_queue import NfqueueSocket, queue_statement, queue_target
from weftnet.linux.packet_filter.table_watch import NetlinkTable, delete_tables
from weftnet.policy.rules.addresses import of_family

log = logging.getLogger(__name__)

QUEUE: Final = 6783
#: The name of the counter of packets that were dropped for exceeding a pod's rate limits.
UNREAD: Final = "unread"
HEARTBEAT_S: Final = 0.5
#: After this time without a heartbeat, responses pass unread. Pods can then at least resolve the
#: names whose addresses are already allowed.
ALIVE_S: Final = 120
#: The rate limits for each pod address.
PACKETS_PER_S, PACKETS_BURST = 2000, 2000
BYTES_PER_S, BYTES_BURST = 512 << 10, 1 << 20
#: The number of bytes of a queried name that are searched. A longer name is always diverted.
NAME_LEN_MAX: Final = 96
_QUESTION_AT: Final = 8 + 12
_QUEUE_PACKETS, _QUEUE_BYTES = 32768, 64 << 20
#: This priority is after the table "security" (50). It is before IPVS (99) and NAT, which change
#: the source back to the Service's address.
_PRIORITY: Final = 52
_PODS_MAX: Final = 4096
#: The name of each anonymous set; the kernel fills in a number.
_ANONYMOUS: Final = "__set%d"
#: The types of keys as nft lists them, with their lengths.
_PORT, _ETHER_TYPE = (nl.TYPE_INET_SERVICE, 2), (nl.TYPE_ETHERTYPE, 2)
_LOOPBACK: Final = {Family.IPV4: "127.0.0.1", Family.IPV6: "::1"}
#: ANDing each byte of a name with this mask makes upper and lower case letters equal.
MASK: Final = 0xDF
KEYS_MAX: Final = 64
#: The size of a register of nftables.
_KEY_LEN_MAX: Final = 16


def keys_of(patterns: Collection[str]) -> list[list[bytes]]:
    """Return the byte strings (keys) by which the kernel recognises names that may match a pattern.

    nftables cannot parse a DNS name, but it can look up the bytes at each offset in a set. Each
    pattern gives one key, which occurs in the wire form of every name that matches the pattern.

    All keys of a set must have the same length, and each length costs one rule for each offset.
    The keys are therefore shortened to at most two lengths, and the result has one list for each
    length. It has at most KEYS_MAX keys in all. A shorter key is safe: it only diverts more
    responses than necessary.
    """
    # Service names all have the same suffix, so use their start; for other names, use the end
    names = {(_encode(each), ".svc." in each) for each in patterns}
    for limit in range(_KEY_LEN_MAX, 0, -1):
        lengths = sorted({min(len(name), limit) for name, _ in names})
        lengths = sorted({*lengths[:1], *lengths[-1:]})
        keys = set()
        for name, is_service in names:
            length = max(each for each in lengths if each <= len(name))
            keys.add(name[:length] if is_service else name[-length:])
        if len(keys) <= KEYS_MAX:
            break
    return [sorted(key for key in keys if len(key) == length) for length in lengths]


def _encode(pattern: str) -> bytes:
    labels = (*pattern.removeprefix("*.").encode().split(b"."), b"")
    return bytes(byte & MASK for label in labels for byte in (len(label), *label))


class Diverted(msgspec.Struct, frozen=True):
    """Describes which DNS responses to divert.

    They go to one of ``pods``, and come from one of ``resolvers``, or from any address if their
    source port is in ``ports``. Most UDP responses whose name matches no pattern are not diverted.
    """

    pods: frozenset[str] = frozenset()
    resolvers: frozenset[tuple[str, int]] = frozenset()
    patterns: frozenset[str] = frozenset()
    ports: frozenset[int] = frozenset()


class Diversion:
    """Maintains the tables and their heartbeat. All methods except :meth:`beat` block."""

    def __init__(self) -> None:
        self._stack = ExitStack()
        #: Family → its table and its heartbeat socket. The dict is replaced, never modified,
        #: because other threads read it.
        self._tables: dict[Family, tuple[NetlinkTable, socket.socket]] = {}
        self._lock = threading.Lock()
        self._wanted = Diverted()
        #: The patterns in each table.
        self._patterns: dict[Family, frozenset[str]] = {}

    @property
    def families(self) -> Collection[Family]:
        """The families that have a table."""
        return self._tables.keys()

    def close(self) -> None:
        """End the heartbeats; the tables stay."""
        with self._lock:
            self._tables = {}
            self._stack.close()

    def beat(self) -> None:
        """Send a heartbeat, which keeps the diversion active for another ALIVE_S."""
        for _, heartbeat_socket in self._tables.values():
            with suppress(OSError):  # the table has seen the packet, even if a firewall drops it
                heartbeat_socket.send(b"")
                heartbeat_socket.recv(1)

    def divert(self, wanted: Diverted) -> None:
        """Divert these responses, and no others.

        Raises:
            OSError: the kernel refused.
        """
        with self._lock:
            self._wanted = wanted
            for family in Family:
                if family in self._tables:
                    self._update(family)
                elif of_family(wanted.pods, family):
                    self._add_table(family)
                else:
                    delete_tables(DIVERSION_TABLE, [family.nft])

    def _update(self, family: Family) -> None:
        patterns = self._wanted.patterns
        names = () if patterns == self._patterns[family] else _names(patterns)
        with suppress(FileNotFoundError):  # the next repair replaces the table
            self._tables[family][0].change([*_elements(family, self._wanted), *names])
            self._patterns[family] = patterns

    def repair(self) -> bool:
        """Replace tables that another program has changed; return whether there were any.

        Raises:
            OSError: the kernel refused.
        """
        with self._lock:
            damaged = [at for at, (table, _) in self._tables.items() if not table.is_intact()]
            for family in damaged:
                self._install(family, *self._tables[family])
            return bool(damaged)

    def _add_table(self, family: Family) -> None:
        with ExitStack() as stack:
            heartbeat_socket = stack.enter_context(socket.socket(family.af, socket.SOCK_DGRAM))
            heartbeat_socket.setblocking(False)
            heartbeat_socket.bind((_LOOPBACK[family], 0))
            heartbeat_socket.connect(heartbeat_socket.getsockname())
            table = stack.enter_context(closing(NetlinkTable(family.nft, DIVERSION_TABLE)))
            self._install(family, table, heartbeat_socket)
            self._tables = {**self._tables, family: (table, heartbeat_socket)}
            self._stack.enter_context(stack.pop_all())

    def _install(
        self, family: Family, table: NetlinkTable, heartbeat_socket: socket.socket
    ) -> None:
        port, wanted = heartbeat_socket.getsockname()[1], self._wanted
        variable = [*_elements(family, wanted), *_names(wanted.patterns)]
        try:
            table.replace([*_content(family, port, queue_statement(QUEUE)), *variable])
        except FileNotFoundError:
            table.replace([*_content(family, port, queue_target(QUEUE)), *variable])
            log.warning("the kernel lacks nft_queue, so 'nft list ruleset' prints what cannot load")
        self._patterns[family] = wanted.patterns


class Interception(Diversion):
    """The tables together with their queue. :meth:`close` drops the packets still in the queue.

    Raises:
        OSError: the kernel lacks a feature, or another program has the queue.
    """

    def __init__(self) -> None:
        super().__init__()
        self.queue = self._stack.enter_context(NfqueueSocket(QUEUE, _QUEUE_PACKETS, _QUEUE_BYTES))


def _content(family: Family, heartbeat_port: int, to_queue: bytes) -> Iterator[Message]:
    """Yield the content of a table."""
    address = kind, length = nl.ADDRESS_KEY[family]
    saddr, daddr = nl.address(family, SOURCE), nl.address(family, DESTINATION)
    yield nl.named_set("pods", address)
    yield nl.named_set("resolvers", (kind << nl.TYPE_BITS | _PORT[0], length + 4))  # with padding
    yield nl.named_set("alive", _ETHER_TYPE, ALIVE_S, _PODS_MAX)
    yield nl.named_set("packet-rate", address, 10, _PODS_MAX)
    yield nl.named_set("byte-rate", address, 10, _PODS_MAX)
    yield nl.named_set("ports", _PORT)
    yield from _fill("alive", [family.ethertype.to_bytes(2)])
    yield (
        uapi.NFT_MSG_NEWOBJ,
        uapi.NLM_F_CREATE,
        attribute(uapi.NFTA_OBJ_NAME, UNREAD)
        + number(uapi.NFTA_OBJ_TYPE, uapi.NFT_OBJECT_COUNTER)
        + nl.nested(uapi.NFTA_OBJ_DATA),
    )
    yield base_chain("forward", "filter", uapi.NF_INET_FORWARD, _PRIORITY)
    yield base_chain("output", "filter", uapi.NF_INET_LOCAL_OUT, _PRIORITY)
    yield from map(nl.chain, ("responses", "names", "hold"))

    to_pod = daddr + nl.lookup("pods")
    original_daddr = nl.original_destination(family)
    with_port = nl.transport(0, 2, register=uapi.NFT_REG32_00 + length // 4)
    resolver, service = (
        each + with_port + nl.lookup("resolvers") for each in (saddr, original_daddr)
    )
    anybody = nl.transport(0, 2) + nl.lookup("ports")
    udp, tcp = map(nl.protocol_is, (socket.IPPROTO_UDP, socket.IPPROTO_TCP))
    for source in (resolver, service, anybody):
        yield rule("forward", to_pod, nl.IS_REPLY, source, nl.verdict(uapi.NFT_GOTO, "responses"))
    for source in (resolver, anybody):
        yield rule("output", to_pod, source, nl.verdict(uapi.NFT_GOTO, "responses"))
    loopback = nl.meta(uapi.NFT_META_OIF) + nl.compare((1).to_bytes(4, sys.byteorder))
    heartbeat = nl.port_is(socket.IPPROTO_UDP, DESTINATION, heartbeat_port)
    yield rule("output", loopback, heartbeat, nl.meta(uapi.NFT_META_PROTOCOL), nl.update("alive"))

    is_abandoned = nl.meta(uapi.NFT_META_PROTOCOL) + nl.lookup("alive", inverted=True)
    yield rule("responses", is_abandoned, nl.ACCEPT)
    # Most responses have no answer records, and need not be read: those to a name with a search
    # domain appended, and those for an address family that the name lacks.
    has_answers = nl.match(8 + 6, bytes(2), equal=False)
    yield rule("responses", udp, has_answers, nl.verdict(uapi.NFT_GOTO, "names"))
    yield rule("responses", tcp, nl.verdict(uapi.NFT_GOTO, "hold"))

    packets = nl.update("packet-rate", _limit(PACKETS_PER_S, PACKETS_BURST, of_bytes=False))
    volume = nl.update("byte-rate", _limit(BYTES_PER_S, BYTES_BURST - BYTES_PER_S, of_bytes=True))
    yield rule("hold", daddr, packets, daddr, volume, to_queue)
    counter = (
        number(uapi.NFTA_OBJREF_IMM_TYPE, uapi.NFT_OBJECT_COUNTER),
        attribute(uapi.NFTA_OBJREF_IMM_NAME, UNREAD),
    )
    yield rule("hold", nl.expression("objref", *counter), nl.DROP)


def _elements(family: Family, wanted: Diverted) -> Iterator[Message]:
    """Yield the messages that replace the elements of the named sets."""
    sources = (
        pack(ip) + port.to_bytes(2, "big") + bytes(2)
        for ip, port in wanted.resolvers
        if Family.of(ip) is family
    )
    yield from _fill("pods", map(pack, of_family(wanted.pods, family)))
    yield from _fill("resolvers", sources)
    yield from _fill("ports", (each.to_bytes(2, "big") for each in wanted.ports))


def _names(patterns: Collection[str]) -> Iterator[Message]:
    """Yield the messages that replace the rules of the chain "names"."""
    yield uapi.NFT_MSG_DELRULE, 0, attribute(uapi.NFTA_RULE_CHAIN, "names")
    groups = [
        (keys, b"".join(map(nl.element, keys)), nl.bitwise(bytes([MASK]) * len(keys[0])))
        for keys in keys_of(patterns)
    ]
    set_ids = count(1)
    for at in range(_QUESTION_AT, _QUESTION_AT + NAME_LEN_MAX):
        for keys, elements, folded in groups:
            length, is_key = len(keys[0]), nl.compare(keys[0])
            if len(keys) > 1:
                set_id = next(set_ids)
                yield from _anonymous_set(set_id, keys, elements)
                is_key = nl.expression(
                    "lookup",
                    attribute(uapi.NFTA_LOOKUP_SET, _ANONYMOUS),
                    number(uapi.NFTA_LOOKUP_SET_ID, set_id),
                    number(uapi.NFTA_LOOKUP_SREG, uapi.NFT_REG_1),
                )
            yield rule(
                "names",
                nl.transport(at, length),
                folded,
                is_key,
                nl.verdict(uapi.NFT_GOTO, "hold"),
            )
        yield rule(
            "names",
            nl.match(at, b"\0"),
            nl.ACCEPT,
        )
    yield rule("names", nl.verdict(uapi.NFT_GOTO, "hold"))


def _anonymous_set(set_id: int, keys: list[bytes], elements: bytes) -> Iterator[Message]:
    """Yield the messages that add a constant set; ``elements`` is the encoding of ``keys``."""
    definition = (
        attribute(uapi.NFTA_SET_NAME, _ANONYMOUS)
        + number(uapi.NFTA_SET_FLAGS, uapi.NFT_SET_ANONYMOUS | uapi.NFT_SET_CONSTANT)
        + number(uapi.NFTA_SET_KEY_TYPE, nl.TYPE_INTEGER)
        + number(uapi.NFTA_SET_KEY_LEN, len(keys[0]))
        + nl.nested(uapi.NFTA_SET_DESC, number(uapi.NFTA_SET_DESC_SIZE, len(keys)))
        + number(uapi.NFTA_SET_ID, set_id)
    )
    yield uapi.NFT_MSG_NEWSET, uapi.NLM_F_CREATE, definition
    content = attribute(uapi.NFTA_SET_ELEM_LIST_SET, _ANONYMOUS)
    content += nl.nested(uapi.NFTA_SET_ELEM_LIST_ELEMENTS, elements)
    yield (
        uapi.NFT_MSG_NEWSETELEM,
        uapi.NLM_F_CREATE,
        content + number(uapi.NFTA_SET_ELEM_LIST_SET_ID, set_id),
    )


def _fill(name: str, keys: Iterable[bytes]) -> Iterator[Message]:
    yield nl.flush_set(name)
    yield from nl.set_elements(name, map(nl.element, keys))


def _limit(per_s: int, burst: int, *, of_bytes: bool) -> bytes:
    rate = number(uapi.NFTA_LIMIT_RATE, per_s, 8) + number(uapi.NFTA_LIMIT_UNIT, 1, 8)
    return nl.expression(
        "limit",
        rate,
        number(uapi.NFTA_LIMIT_BURST, burst),
        number(uapi.NFTA_LIMIT_TYPE, uapi.NFT_LIMIT_PKT_BYTES if of_bytes else uapi.NFT_LIMIT_PKTS),
        kind=uapi.NFTA_DYNSET_EXPR,
    )
