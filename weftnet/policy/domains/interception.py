"""The tables ``ip weave_npc`` and ``ip6 weave_npc``, which divert DNS responses to a packet queue.

A family's table is added for the first pod that needs it. If this process hangs or dies, its
heartbeat on the loopback interface stops, and the element of ``alive`` expires, so DNS works
without it. The heartbeat is a packet, since a transaction would make all programs reread their
rules. The tables have no owner, since a saved ruleset would not load while the owner runs.

    forward    ip daddr @pods ct direction reply RESOLVER goto responses
    output     ip daddr @pods RESOLVER goto responses
               oif lo udp dport HEARTBEAT update @alive { meta protocol }
    responses  udp, with answer records: goto hold
               tcp, ip daddr != @lost: goto hold
    hold       within the pod's limits: queue
               counter name unread
               tcp flags syn: update @lost { ip daddr }

RESOLVER is ``ip saddr . th sport @resolvers meta protocol @alive``. In these hooks the source is
still the server's own, not that of its Service; port security keeps pods from using it. The hook
``output`` does not ask conntrack, which node-local DNS turns off.

A connection whose SYN went unread could be taken for an earlier one with the same ports, and be
read from the middle of a message. So ``lost`` hides a pod's TCP until the reader has forgotten all.
"""

from __future__ import annotations

import logging
import socket
import sys
import threading
from collections.abc import Collection, Iterable, Iterator
from contextlib import ExitStack, suppress
from typing import Final

from weftnet.base.ip import Family, pack
from weftnet.host.firewall.ruleset import POLICY_TABLE
from weftnet.linux.netlink import CREATE, NETFILTER, NetlinkSocket, attribute
from weftnet.linux.packet_filter.nft_chains import read_handles
from weftnet.linux.packet_filter.nft_events import DELETE_TABLE, NEW_TABLE
from weftnet.linux.packet_filter.nft_netlink import (
    EQUAL,
    HOOK_FORWARD,
    HOOK_OUTPUT,
    NETWORK_HEADER,
    NOT_EQUAL,
    TRANSPORT_HEADER,
    Message,
    base_chain,
    chain,
    change_table,
    compare,
    data,
    expression,
    load,
    match,
    nested,
    number,
    rule,
)
from weftnet.linux.packet_filter.packet_queue import NfqueueSocket, queue_statement, queue_target
from weftnet.policy.domains.transport import IDLE_S
from weftnet.policy.rules.addresses import of_family

log = logging.getLogger(__name__)

QUEUE: Final = 6783
#: The counter of the packets that were beyond a pod's limits.
UNREAD: Final = "unread"
HEARTBEAT_S: Final = 0.5
ALIVE_S: Final = 3
#: The limits of each address of a pod.
PACKETS_PER_S, PACKETS_BURST = 100, 400
BYTES_PER_S, BYTES_BURST = 64 << 10, 128 << 10
#: Room for the bursts of 80 pods at once.
_QUEUE_PACKETS, _QUEUE_BYTES = 32768, 64 << 20
#: After the table "security" (50), and before IPVS (99) and NAT restore the Service's address.
_PRIORITY: Final = 51
_PODS_MAX: Final = 4096
_NEW_SET, _NEW_ELEMENTS, _DELETE_ELEMENTS, _NEW_OBJECT = 9, 12, 14, 18
#: The types of keys as nft lists them, with their lengths.
_ADDRESS: Final = {Family.IPV4: (7, 4), Family.IPV6: (8, 16)}
_PORT, _ETHER_TYPE = (13, 4), (10, 2)
_META_OIF, _META_PROTOCOL, _META_L4PROTO = 5, 1, 16
_FIRST_REGISTER: Final = 8
_LOOPBACK: Final = {Family.IPV4: "127.0.0.1", Family.IPV6: "::1"}


class Interception:
    """The tables, their queue and heartbeats, until :meth:`close`. All but :meth:`beat` blocks.

    Raises:
        OSError: the kernel lacks a feature, or another program has the queue.
    """

    def __init__(self) -> None:
        self._stack = ExitStack()
        self.queue = self._stack.enter_context(NfqueueSocket(QUEUE, _QUEUE_PACKETS, _QUEUE_BYTES))
        self._stack.callback(delete_tables)
        #: The handles in each table, and its heart. Replaced as a whole, for other threads.
        self._tables: dict[Family, tuple[list[int], socket.socket]] = {}
        self._lock = threading.Lock()
        #: What fills the sets of each table.
        self._elements: dict[Family, list[Message]] = {}

    @property
    def families(self) -> Collection[Family]:
        """The families that have a table."""
        return self._tables.keys()

    def close(self) -> None:
        """Delete the tables, and drop the packets that still wait."""
        with self._lock:
            self._tables = {}
            self._stack.close()

    def beat(self) -> None:
        """Keep the diversion active for ALIVE_S."""
        for _, heart in self._tables.values():
            with suppress(OSError):  # the table has seen the packet, whatever drops it later
                heart.send(b"")
                heart.recv(1)

    def divert(self, pods: Collection[str], resolvers: Collection[tuple[str, int]]) -> None:
        """Divert the responses to these addresses from these addresses and ports, and no others.

        Raises:
            OSError: the kernel refused.
        """
        with self._lock:
            for family in Family:
                ours = of_family(pods, family)
                sources = (
                    pack(ip) + port.to_bytes(2, "big") + bytes(2)
                    for ip, port in resolvers
                    if Family.of(ip) is family
                )
                elements = [*_fill("pods", map(pack, ours)), *_fill("resolvers", sources)]
                self._elements[family] = elements
                if family in self._tables:
                    with suppress(FileNotFoundError):  # the next repair has the elements
                        _change(family, elements)
                elif ours:
                    self._add_table(family)

    def repair(self) -> bool:
        """Replace tables that another program has changed; return whether there were any.

        Raises:
            OSError: the kernel refused.
        """
        with self._lock:
            before = self._tables
            for family, (handles, heart) in before.items():
                if not handles or read_handles(family.nft, POLICY_TABLE) != handles:
                    self._install(family, heart)
            return self._tables is not before

    def _add_table(self, family: Family) -> None:
        with ExitStack() as stack:
            heart = stack.enter_context(socket.socket(family.af, socket.SOCK_DGRAM))
            heart.setblocking(False)
            heart.bind((_LOOPBACK[family], 0))
            heart.connect(heart.getsockname())
            self._install(family, heart)
            self._stack.enter_context(stack.pop_all())

    def _install(self, family: Family, heart: socket.socket) -> None:
        port, elements = heart.getsockname()[1], self._elements[family]
        try:
            _change(family, [*_content(family, port, queue_statement(QUEUE)), *elements])
        except FileNotFoundError:
            _change(family, [*_content(family, port, queue_target(QUEUE)), *elements])
            log.warning("the kernel lacks nft_queue, so 'nft list ruleset' prints what cannot load")
        self._tables = {**self._tables, family: (read_handles(family.nft, POLICY_TABLE), heart)}
        self.beat()


def delete_tables() -> None:
    """Delete the tables, also those of a killed process or a saved ruleset. Blocks."""
    for family in Family:
        with suppress(OSError):  # without a heartbeat they divert nothing
            if read_handles(family.nft, POLICY_TABLE):
                _change(family, [(DELETE_TABLE, 0, b"")])


def _change(family: Family, messages: Iterable[Message]) -> None:
    with NetlinkSocket(NETFILTER) as kernel:
        change_table(kernel, POLICY_TABLE, messages, family)


def _content(family: Family, heartbeat_port: int, to_queue: bytes) -> Iterator[Message]:
    """Yield the messages that replace a table."""
    yield from ((NEW_TABLE, CREATE, b""), (DELETE_TABLE, 0, b""), (NEW_TABLE, CREATE, b""))
    address = kind, length = _ADDRESS[family]
    # the two addresses end the header
    saddr, daddr = (load(NETWORK_HEADER, family.header_len - at * length, length) for at in (2, 1))
    yield _set("pods", address)
    yield _set("resolvers", (kind << 6 | _PORT[0], length + _PORT[1]))
    yield _set("alive", _ETHER_TYPE, ALIVE_S)
    yield _set("packet-rate", address, 10)
    yield _set("byte-rate", address, 10)
    yield _set("lost", address, IDLE_S + 5)
    yield _NEW_OBJECT, CREATE, attribute(2, UNREAD) + number(3, 1) + nested(4)
    yield base_chain("forward", "filter", HOOK_FORWARD, _PRIORITY)
    yield base_chain("output", "filter", HOOK_OUTPUT, _PRIORITY)
    yield from map(chain, ("responses", "hold"))

    to_pod = daddr + _lookup("pods")
    is_reply = expression("ct", number(1, 1), number(2, 1)) + compare(EQUAL, b"\1")
    source = saddr + load(TRANSPORT_HEADER, 0, 2, register=_FIRST_REGISTER + length // 4)
    resolver = source + _lookup("resolvers") + _meta(_META_PROTOCOL) + _lookup("alive")
    udp, tcp = (_meta(_META_L4PROTO) + compare(EQUAL, bytes([each])) for each in (17, 6))
    yield rule("forward", to_pod, is_reply, resolver, _goto("responses"))
    yield rule("output", to_pod, resolver, _goto("responses"))
    loopback = _meta(_META_OIF) + compare(EQUAL, (1).to_bytes(4, sys.byteorder))
    heartbeat = udp + match(TRANSPORT_HEADER, 2, EQUAL, heartbeat_port.to_bytes(2, "big"))
    yield rule("output", loopback, heartbeat, _meta(_META_PROTOCOL), _update("alive"))

    # most responses have no answer: those for the search path, and for a missing family
    has_answers = match(TRANSPORT_HEADER, 8 + 6, NOT_EQUAL, bytes(2))
    yield rule("responses", udp, has_answers, _goto("hold"))
    yield rule("responses", tcp, daddr, _lookup("lost", inverted=True), _goto("hold"))

    packets = _update("packet-rate", _limit(PACKETS_PER_S, PACKETS_BURST, of_bytes=False))
    volume = _update("byte-rate", _limit(BYTES_PER_S, BYTES_BURST - BYTES_PER_S, of_bytes=True))
    yield rule("hold", daddr, packets, daddr, volume, to_queue)
    yield rule("hold", expression("objref", number(1, 1), attribute(2, UNREAD)))
    mask = (number(1, 1), number(2, 1), number(3, 1), data(4, b"\2"), data(5, b"\0"))
    is_syn = load(TRANSPORT_HEADER, 13, 1) + expression("bitwise", *mask) + compare(EQUAL, b"\2")
    yield rule("hold", tcp, is_syn, daddr, _update("lost"))


def _set(name: str, key: tuple[int, int], timeout_s: int = 0) -> Message:
    """Return the message that adds a set; one with a timeout is filled by rules."""
    body = attribute(2, name) + number(4, key[0]) + number(5, key[1]) + number(10, 0)
    if timeout_s:
        is_dynamic = number(3, 0x10 | 0x20)
        body += is_dynamic + number(11, timeout_s * 1000, 8) + nested(9, number(1, _PODS_MAX))
    return _NEW_SET, CREATE, body


def _fill(name: str, keys: Iterable[bytes]) -> Iterator[Message]:
    yield _DELETE_ELEMENTS, 0, attribute(2, name)
    elements = [nested(1, data(1, key)) for key in keys]
    for at in range(0, len(elements), 2048):  # an attribute holds 64 KiB
        yield _NEW_ELEMENTS, CREATE, attribute(2, name) + nested(3, *elements[at : at + 2048])


def _meta(key: int) -> bytes:
    return expression("meta", number(1, 1), number(2, key))


def _lookup(name: str, *, inverted: bool = False) -> bytes:
    return expression("lookup", attribute(1, name), number(2, 1), number(5, int(inverted)))


def _update(name: str, state: bytes = b"") -> bytes:
    return expression("dynset", attribute(1, name), number(3, 1), number(4, 1), state)


def _limit(per_s: int, burst: int, *, of_bytes: bool) -> bytes:
    rate = number(1, per_s, 8) + number(2, 1, 8)
    return expression("limit", rate, number(3, burst), number(4, int(of_bytes)), kind=7)


def _goto(name: str) -> bytes:
    verdict = nested(2, number(1, -4), attribute(2, name))
    return expression("immediate", number(1, 0), nested(2, verdict))
