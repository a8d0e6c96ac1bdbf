"""This module models the effect of a filter rule on the packets that the flow cache forwards.

The model is the same for nftables, iptables and ebtables, and is Sans-IO.

The packets are divided into *classes*, such as "established TCP in the forward hook". Each class is
one bit of a mask. Some fields of a class are known, such as its protocol. A condition on any other
field may be true or false. So each rule has two masks: the classes that it may match, and the
classes that it is sure to match.
"""

from __future__ import annotations

import socket
import struct
from collections import defaultdict
from collections.abc import Callable, Iterable
from enum import Enum, IntEnum, auto
from typing import Final

import msgspec

from weftnet.base.ip import Family
from weftnet.linux import uapi

#: The bits of the conntrack states, as the nftables expression ``ct state`` loads them.
ESTABLISHED: Final = 1 << (uapi.IP_CT_ESTABLISHED + 1)
NEW: Final = 1 << (uapi.IP_CT_NEW + 1)
UNTRACKED: Final = uapi.NF_CT_STATE_UNTRACKED_BIT
_ACK, _PSH = 0x10, 0x08


class Stage(IntEnum):
    """The point in the packet path where a chain runs. ``BEFORE_CONNTRACK`` is in prerouting."""

    LINK_LAYER = 0
    BEFORE_CONNTRACK = 1
    PREROUTING = 2
    FORWARD = 3
    POSTROUTING = 4


def _flows(stage: Stage) -> int:
    """Return the classes of established TCP and UDP flows between containers at this stage."""
    return 0b11 << 2 * stage


_TCP: Final = sum(1 << 2 * stage for stage in Stage)
_UDP: Final = _TCP << 1
_EARLY_VXLAN: Final = 1 << 2 * len(Stage)
_VXLAN: Final = _EARLY_VXLAN << 1
_ALL: Final = (_VXLAN << 1) - 1
#: The classes that chains of the families bridge and netdev see.
AT_LINK_LAYER: Final = _flows(Stage.LINK_LAYER) | _EARLY_VXLAN


def at_ip_hook(hook: int, *, before_conntrack: bool) -> int:
    """Return the classes that pass an IP hook. ``hook`` is an ``NF_INET_*`` number."""
    vxlan = (
        _EARLY_VXLAN
        if before_conntrack and hook in (uapi.NF_INET_PRE_ROUTING, uapi.NF_INET_LOCAL_OUT)
        else _VXLAN
    )
    prerouting = Stage.BEFORE_CONNTRACK if before_conntrack else Stage.PREROUTING
    return {
        uapi.NF_INET_PRE_ROUTING: _flows(prerouting) | vxlan,
        uapi.NF_INET_LOCAL_IN: vxlan,
        uapi.NF_INET_FORWARD: _flows(Stage.FORWARD),
        uapi.NF_INET_LOCAL_OUT: vxlan,
        uapi.NF_INET_POST_ROUTING: _flows(Stage.POSTROUTING) | vxlan,
    }.get(hook, AT_LINK_LAYER)  # The only other hook is ingress.


class Field(Enum):
    """A field whose value is known for some classes. Values are bytes, as nftables loads them."""

    FAMILY = auto()
    ETHERTYPE = auto()
    PACKET_TYPE = auto()
    IN = auto()
    OUT = auto()
    PROTOCOL = auto()
    FRAGMENT = auto()
    DESTINATION_PORT = auto()
    TCP_FLAGS = auto()
    STATE = auto()


class Traffic(msgspec.Struct, frozen=True):
    """The cached packets of one family.

    ``fields`` maps each field to its possible values, and each value to the classes that have it.
    """

    family: Family
    fields: dict[Field, dict[bytes, int]]


def cached_traffic(bridge: str, vxlan_port: int, family: Family) -> Traffic:
    """Describe the flows and the VXLAN datagrams of a family that a node's flow cache handles."""
    vxlan = _VXLAN | _EARLY_VXLAN
    tracked = _flows(Stage.PREROUTING) | _flows(Stage.FORWARD) | _flows(Stage.POSTROUTING)
    entering = _flows(Stage.BEFORE_CONNTRACK) | _flows(Stage.PREROUTING) | _flows(Stage.FORWARD)
    name = bridge.encode().ljust(uapi.IFNAMSIZ, b"\0")
    unicast = (socket.PACKET_HOST, socket.PACKET_OTHERHOST)
    state = struct.Struct("=I").pack
    fields = {
        Field.FAMILY: {bytes([family.af]): _ALL & ~AT_LINK_LAYER},
        Field.ETHERTYPE: {family.ethertype.to_bytes(2, "big"): _ALL},
        Field.PACKET_TYPE: {bytes([each]): _ALL & ~AT_LINK_LAYER for each in unicast},
        Field.IN: {name: entering},
        Field.OUT: {name: _flows(Stage.FORWARD) | _flows(Stage.POSTROUTING)},
        Field.PROTOCOL: {
            bytes([socket.IPPROTO_TCP]): _TCP,
            bytes([socket.IPPROTO_UDP]): _UDP | vxlan,
        },
        Field.FRAGMENT: {b"\x00\x00": _ALL, b"\x40\x00": _ALL},
        Field.DESTINATION_PORT: {vxlan_port.to_bytes(2, "big"): vxlan},
        Field.TCP_FLAGS: {bytes([_ACK]): _TCP, bytes([_ACK | _PSH]): _TCP},
        # VXLAN datagrams get no replies, so their conntrack state usually stays "new".
        Field.STATE: {
            state(ESTABLISHED): tracked | _VXLAN,
            state(NEW): _VXLAN,
            state(UNTRACKED): _VXLAN,
        },
    }
    return Traffic(family, fields)


class Verdict(Enum):
    """What becomes of a packet that a rule has matched."""

    CONTINUE = auto()
    ACCEPT = auto()
    DROP = auto()
    RETURN = auto()
    JUMP = auto()
    GOTO = auto()


class Rule(msgspec.Struct, frozen=True, gc=False):
    """A rule, reduced to its effect.

    - ``may``, ``must``: the classes that the rule may match, and those that it is sure to match.
    - ``target``: the chain of a jump or goto.
    - ``varies``: the name of a condition that is true for only some packets of a flow, or "".
    - ``needs_all``: the name of a statement that has to see every packet, or "".
    - ``logs``: the name of a statement that logs the packet, or "".
    - ``modifies``: true if the rule changes the packet or its metadata.
    """

    may: int
    must: int
    verdict: Verdict = Verdict.CONTINUE
    target: str = ""
    varies: str = ""
    needs_all: str = ""
    logs: str = ""
    modifies: bool = False


def condense(rules: Iterable[Rule]) -> tuple[Rule, ...]:
    """Return the rules of a chain without redundant duplicates.

    A long list of rules that differ only in addresses or ports reduces to many equal rules here.
    """
    kept: list[Rule] = []
    since: set[Rule] = set()  # The last rule that may be per-packet, and all later rules.
    for rule in rules:
        if rule not in since:
            if rule.target or rule.varies or rule.needs_all or rule.logs:
                since.clear()
            since.add(rule)
            kept.append(rule)
    return tuple(kept)


class RuleBuilder:
    """Collects the conditions and statements of a rule in their order. ``rules`` is the result."""

    def __init__(self, traffic: Traffic) -> None:
        self.traffic = traffic
        self.rules: list[Rule] = []
        self.may = self._must = _ALL
        self.varies = self.logs = ""
        self.modifies = False

    def require(self, field: Field, holds: Callable[[bytes], bool]) -> None:
        """Add a condition on a field."""
        by_result: defaultdict[bool, int] = defaultdict(int)
        for value, classes in self.traffic.fields[field].items():
            by_result[holds(value)] |= classes
        true, false = by_result[True], by_result[False]
        self.may &= true | ~false
        self._must &= true & ~false
        if field is Field.TCP_FLAGS and self.may & true & false:
            self.vary("tcp flags")

    def require_unknown(self) -> None:
        """Add a condition whose result is unknown, but the same for all packets of a flow."""
        self._must = 0

    def exclude(self) -> None:
        """Add a condition that no cached packet meets."""
        self.may = self._must = 0

    def vary(self, name: str) -> None:
        """Add a condition whose result differs among the packets of a flow."""
        self._must = 0
        self.varies = self.varies or name

    def need_all(self, name: str) -> None:
        """Add a statement that has to see each packet, whatever conditions follow it."""
        self.rules.append(Rule(self.may, 0, needs_all=name))

    def branch(self) -> RuleBuilder:
        """Return a copy of this builder that appends to the same list ``rules``."""
        copy = RuleBuilder(self.traffic)
        vars(copy).update(vars(self))
        return copy

    def finish(self, verdict: Verdict = Verdict.CONTINUE, target: str = "") -> None:
        """End the rule with a verdict."""
        if self.may:
            must = self._must & self.may
            self.rules.append(
                Rule(self.may, must, verdict, target, self.varies, "", self.logs, self.modifies)
            )
        self.may = 0
