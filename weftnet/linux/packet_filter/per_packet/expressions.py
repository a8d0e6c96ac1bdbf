"""This module decodes the expressions of an nftables rule into the model of ``rules.py``. Sans-IO.

An expression that is not listed here makes its rule a per-packet rule (see ``__init__.py``). The
decoder tracks only the most recently loaded register. So it treats a comparison with a
concatenation of fields as an unknown condition.

Ref: Linux include/uapi/linux/netfilter/nf_tables.h.
"""

from __future__ import annotations

import operator
from collections.abc import Callable, Iterable, Iterator
from typing import Final, Protocol

import msgspec

from weftnet.base.ip import Family
from weftnet.linux import uapi
from weftnet.linux.netlink import each_attribute, read_attributes, text_of
from weftnet.linux.packet_filter.per_packet.extensions import add_match, add_target
from weftnet.linux.packet_filter.per_packet.rules import Field, Rule, RuleBuilder, Traffic, Verdict

Attributes = dict[int, bytes]

_ANY_PAYLOAD: Final = {
    (uapi.NFT_PAYLOAD_LL_HEADER, 12, 2): Field.ETHERTYPE,
    (uapi.NFT_PAYLOAD_TRANSPORT_HEADER, 2, 2): Field.DESTINATION_PORT,
    (uapi.NFT_PAYLOAD_TRANSPORT_HEADER, 13, 1): Field.TCP_FLAGS,
}
#: For each family, the field that a load of (header, offset, length) reads.
_PAYLOAD: Final = {
    Family.IPV4: _ANY_PAYLOAD
    | {
        (uapi.NFT_PAYLOAD_NETWORK_HEADER, 6, 2): Field.FRAGMENT,
        (uapi.NFT_PAYLOAD_NETWORK_HEADER, 9, 1): Field.PROTOCOL,
    },
    Family.IPV6: _ANY_PAYLOAD | {(uapi.NFT_PAYLOAD_NETWORK_HEADER, 6, 1): Field.PROTOCOL},
}
_ANY_CONSTANT: Final = {
    uapi.NFT_PAYLOAD_LL_HEADER: frozenset(range(18)),
    uapi.NFT_PAYLOAD_TRANSPORT_HEADER: frozenset(range(4)),
}
#: For each family and header, the offsets of the bytes that are the same in all packets of a flow.
_CONSTANT: Final = {
    Family.IPV4: _ANY_CONSTANT
    | {uapi.NFT_PAYLOAD_NETWORK_HEADER: frozenset({0, 1, 6, 7, 8, 9, *range(12, 20)})},
    Family.IPV6: _ANY_CONSTANT
    | {uapi.NFT_PAYLOAD_NETWORK_HEADER: frozenset({*range(4), *range(6, 40)})},
}
_META: Final = {
    uapi.NFT_META_PROTOCOL: Field.ETHERTYPE,
    uapi.NFT_META_IIFNAME: Field.IN,
    uapi.NFT_META_OIFNAME: Field.OUT,
    uapi.NFT_META_NFPROTO: Field.FAMILY,
    uapi.NFT_META_L4PROTO: Field.PROTOCOL,
    uapi.NFT_META_PKTTYPE: Field.PACKET_TYPE,
}
_META_VARYING: Final = {
    uapi.NFT_META_LEN: "meta length",
    uapi.NFT_META_CPU: "meta cpu",
    uapi.NFT_META_PRANDOM: "meta random",
}
_CT_VARYING: Final = {
    uapi.NFT_CT_EXPIRATION: "ct expiration",
    uapi.NFT_CT_PKTS: "ct packets",
    uapi.NFT_CT_BYTES: "ct bytes",
    uapi.NFT_CT_AVGPKT: "ct avgpkt",
}
#: The name of the equivalent expression for each type of named object.
_OBJECTS: Final = {
    uapi.NFT_OBJECT_COUNTER: "counter",
    uapi.NFT_OBJECT_QUOTA: "quota",
    uapi.NFT_OBJECT_LIMIT: "limit",
    uapi.NFT_OBJECT_CONNLIMIT: "connlimit",
    uapi.NFT_OBJECT_SYNPROXY: "synproxy",
}
_INERT: Final = frozenset({"counter", "last"})
_PER_FLOW: Final = frozenset(
    {"byteorder", "connlimit", "fib", "hash", "osf", "rt", "socket", "tunnel", "xfrm"}
)
_MODIFYING: Final = frozenset({"flow_offload", "notrack", "tproxy", "object"})
_COMPARISONS: Final = {
    uapi.NFT_CMP_EQ: operator.eq,
    uapi.NFT_CMP_NEQ: operator.ne,
    uapi.NFT_CMP_LT: operator.lt,
    uapi.NFT_CMP_LTE: operator.le,
    uapi.NFT_CMP_GT: operator.gt,
    uapi.NFT_CMP_GTE: operator.ge,
}
_VERDICTS: Final = {
    uapi.NF_DROP: Verdict.DROP,
    uapi.NF_ACCEPT: Verdict.ACCEPT,
    uapi.NFT_JUMP: Verdict.JUMP,
    uapi.NFT_GOTO: Verdict.GOTO,
    uapi.NFT_RETURN: Verdict.RETURN,
}
_VERDICT_REGISTER: Final = uapi.NFT_REG_VERDICT.to_bytes(4)


class Sets(Protocol):
    """Access to the sets in a rule's table, by set name."""

    def definition(self, name: str) -> Attributes:
        """Return the attributes of a set."""

    def elements(self, name: str) -> Iterable[Attributes]:
        """Return the attributes of each element."""


class _Load(msgspec.Struct, frozen=True):
    """A register that holds a known field. ``convert`` applies the bit masks that followed."""

    register: bytes
    field: Field
    convert: Callable[[bytes], bytes] = bytes


def number(attributes: Attributes, kind: int) -> int:
    """Return the value of a big-endian attribute, or 0 if the attribute is missing."""
    return int.from_bytes(attributes.get(kind, b""), "big", signed=True)


def decode_rule(expressions: bytes, traffic: Traffic, sets: Sets) -> list[Rule]:
    """Decode the expressions of one rule. A verdict map yields one ``Rule`` for each verdict."""
    decoder = _Decoder(RuleBuilder(traffic), sets)
    for _, expression in each_attribute(expressions):
        decoder.add(*_split(expression))
        if not decoder.rule.may:
            break
    decoder.rule.finish()
    return decoder.rule.rules


def _split(expression: bytes) -> tuple[str, Attributes]:
    parts = read_attributes(expression)
    return text_of(parts.get(uapi.NFTA_EXPR_NAME, b"")), read_attributes(
        parts.get(uapi.NFTA_EXPR_DATA, b"")
    )


def _constant(attributes: Attributes, kind: int) -> bytes:
    return read_attributes(attributes.get(kind, b"")).get(uapi.NFTA_DATA_VALUE, b"")


def _verdict(data: bytes) -> tuple[Verdict, str]:
    parts = read_attributes(read_attributes(data).get(uapi.NFTA_DATA_VERDICT, b""))
    verdict = _VERDICTS.get(number(parts, uapi.NFTA_VERDICT_CODE), Verdict.CONTINUE)
    return verdict, text_of(parts.get(uapi.NFTA_VERDICT_CHAIN, b""))


def _stateful(attributes: Attributes, one: int, several: int) -> Iterator[str]:
    """Yield the names of the expressions that a set evaluates for its elements."""
    if one in attributes:
        yield _split(attributes[one])[0]
    for _, expression in each_attribute(attributes.get(several, b"")):
        yield _split(expression)[0]


class _Decoder:
    def __init__(self, rule: RuleBuilder, sets: Sets) -> None:
        self.rule = rule
        self._sets = sets
        self._load: _Load | None = None

    def add(self, name: str, attributes: Attributes) -> None:
        if method := _METHODS.get(name):
            method(self, attributes)
        else:
            self._load = None
            self._add_by_name(name)

    def _add_by_name(self, name: str) -> None:
        if name == "reject":
            self.rule.finish(Verdict.DROP)
        elif name == "log":
            self.rule.logs = name
        elif name in _PER_FLOW:
            self.rule.require_unknown()
        elif name in _MODIFYING:
            self.rule.modifies = True
        elif name in ("limit", "numgen"):
            self.rule.vary(name)
        elif name not in _INERT:
            self.rule.need_all(name)
            # The unknown statement may accept the packet, as the reader of a queue can.
            accepting = self.rule.branch()
            accepting.require_unknown()
            accepting.finish(Verdict.ACCEPT)

    def _loaded(self, register: bytes | None, field: Field | None, varying: str = "") -> None:
        """Record a load into ``register``. If ``register`` is None, the expression is a store."""
        self._load = _Load(register, field) if register and field else None
        if register is None:
            self.rule.modifies = True
            if varying:
                self.rule.need_all(varying)
        elif varying:
            self.rule.vary(varying)

    def payload(self, attributes: Attributes) -> None:
        header, offset, length = (
            number(attributes, kind)
            for kind in (uapi.NFTA_PAYLOAD_BASE, uapi.NFTA_PAYLOAD_OFFSET, uapi.NFTA_PAYLOAD_LEN)
        )
        family = self.rule.traffic.family
        field = (
            _PAYLOAD[family].get((header, offset, length))
            if uapi.NFTA_PAYLOAD_DREG in attributes
            else None
        )
        constant = _CONSTANT[family].get(header, frozenset())
        is_constant = constant.issuperset(range(offset, offset + length))
        self._loaded(
            attributes.get(uapi.NFTA_PAYLOAD_DREG), field, "" if field or is_constant else "payload"
        )

    def meta(self, attributes: Attributes) -> None:
        key = number(attributes, uapi.NFTA_META_KEY)
        if key == uapi.NFT_META_NFTRACE and uapi.NFTA_META_DREG not in attributes:
            self.rule.logs = "nftrace"
        else:
            self._loaded(
                attributes.get(uapi.NFTA_META_DREG), _META.get(key), _META_VARYING.get(key, "")
            )

    def ct(self, attributes: Attributes) -> None:
        key = number(attributes, uapi.NFTA_CT_KEY)
        field = Field.STATE if key == uapi.NFT_CT_STATE else None
        self._loaded(attributes.get(uapi.NFTA_CT_DREG), field, _CT_VARYING.get(key, ""))

    def exthdr(self, attributes: Attributes) -> None:
        operation = number(attributes, uapi.NFTA_EXTHDR_OP)
        tests_presence = number(attributes, uapi.NFTA_EXTHDR_FLAGS) & uapi.NFT_EXTHDR_F_PRESENT
        if operation == uapi.NFT_EXTHDR_OP_IPV6 and not tests_presence:
            self.rule.exclude()  # The flow cache never forwards packets with an extension header.
        maximum_segment_size = b"\x02"  # This TCP option occurs only in SYN segments.
        varies = (
            operation == uapi.NFT_EXTHDR_OP_TCPOPT
            and attributes[uapi.NFTA_EXTHDR_TYPE] != maximum_segment_size
        )
        self.rule.require_unknown()
        self._loaded(attributes.get(uapi.NFTA_EXTHDR_DREG), None, "tcp option" if varies else "")

    def bitwise(self, attributes: Attributes) -> None:
        load, self._load = self._load, None
        mask = _constant(attributes, uapi.NFTA_BITWISE_MASK)
        xor = _constant(attributes, uapi.NFTA_BITWISE_XOR)
        if load and load.register == attributes[uapi.NFTA_BITWISE_SREG] and mask:

            def convert(value: bytes) -> bytes:
                parts = zip(load.convert(value), mask, xor, strict=False)
                return bytes(each & keep ^ flip for each, keep, flip in parts)

            self._load = _Load(attributes[uapi.NFTA_BITWISE_DREG], load.field, convert)

    def _require(self, rule: RuleBuilder, register: bytes, holds: Callable[[bytes], bool]) -> None:
        load = self._load
        if load and load.register == register:
            rule.require(load.field, lambda value: holds(load.convert(value)))
        else:
            rule.require_unknown()

    def cmp(self, attributes: Attributes) -> None:
        compare = _COMPARISONS[number(attributes, uapi.NFTA_CMP_OP)]
        other = _constant(attributes, uapi.NFTA_CMP_DATA)
        self._require(
            self.rule,
            attributes[uapi.NFTA_CMP_SREG],
            lambda value: compare(value[: len(other)], other),
        )

    def range(self, attributes: Attributes) -> None:
        low = _constant(attributes, uapi.NFTA_RANGE_FROM_DATA)
        high = _constant(attributes, uapi.NFTA_RANGE_TO_DATA)
        inverted = number(attributes, uapi.NFTA_RANGE_OP) != uapi.NFT_RANGE_EQ
        self._require(
            self.rule,
            attributes[uapi.NFTA_RANGE_SREG],
            lambda value: (low <= value[: len(low)] <= high) != inverted,
        )

    def lookup(self, attributes: Attributes) -> None:
        name = text_of(attributes[uapi.NFTA_LOOKUP_SET])
        register = attributes[uapi.NFTA_LOOKUP_SREG]
        definition = self._sets.definition(name)
        for each in _stateful(definition, uapi.NFTA_SET_EXPR, uapi.NFTA_SET_EXPRESSIONS):
            self._add_by_name(each)
        flags = number(definition, uapi.NFTA_SET_FLAGS)
        is_verdict_map = attributes.get(uapi.NFTA_LOOKUP_DREG) == _VERDICT_REGISTER
        # Packets and timeouts change a dynamic set without a notification, so treat its elements
        # as unknown.
        is_dynamic = flags & (uapi.NFT_SET_TIMEOUT | uapi.NFT_SET_EVAL)
        if is_dynamic or (self._load and self._load.register != register):
            self._load = None
        # If the key is not a known field, the elements cannot decide the result. Do not read them,
        # since a set can be huge.
        if self._load is None and not is_verdict_map:
            self.rule.require_unknown()
            return
        elements = _Elements(
            self._sets.elements(name), intervals=bool(flags & uapi.NFT_SET_INTERVAL)
        )
        for each in elements.stateful:
            self.rule.vary(each)
        if is_verdict_map:
            for data in elements.values():
                self._branch(register, elements, data)
            self.rule.finish()
        else:
            inverted = bool(number(attributes, uapi.NFTA_LOOKUP_FLAGS) & uapi.NFT_LOOKUP_F_INV)
            self._require(
                self.rule, register, lambda value: (elements.find(value) is None) == inverted
            )
            if uapi.NFTA_LOOKUP_DREG in attributes:
                self._load = None

    def _branch(self, register: bytes, elements: _Elements, data: bytes) -> None:
        branch = self.rule.branch()
        self._require(branch, register, lambda value: elements.find(value) == data)
        branch.finish(*_verdict(data))

    def dynset(self, attributes: Attributes) -> None:
        self.rule.require_unknown()
        definition = self._sets.definition(text_of(attributes[uapi.NFTA_DYNSET_SET_NAME]))
        names = {
            *_stateful(attributes, uapi.NFTA_DYNSET_EXPR, uapi.NFTA_DYNSET_EXPRESSIONS),
            *_stateful(definition, uapi.NFTA_SET_EXPR, uapi.NFTA_SET_EXPRESSIONS),
        }
        if names - _INERT - _PER_FLOW:
            self.rule.vary("meter")

    def objref(self, attributes: Attributes) -> None:
        kind = number(attributes, uapi.NFTA_OBJREF_IMM_TYPE)
        if uapi.NFTA_OBJREF_SET_NAME in attributes:  # The object is chosen by a map.
            self.rule.require_unknown()
            definition = self._sets.definition(text_of(attributes[uapi.NFTA_OBJREF_SET_NAME]))
            kind = number(definition, uapi.NFTA_SET_OBJ_TYPE)
        self._add_by_name(_OBJECTS.get(kind, "object"))

    def immediate(self, attributes: Attributes) -> None:
        self._load = None
        if attributes[uapi.NFTA_IMMEDIATE_DREG] == _VERDICT_REGISTER:
            self.rule.finish(*_verdict(attributes[uapi.NFTA_IMMEDIATE_DATA]))

    def match(self, attributes: Attributes) -> None:
        add_match(
            self.rule,
            text_of(attributes[uapi.NFTA_MATCH_NAME]),
            number(attributes, uapi.NFTA_MATCH_REV),
            attributes[uapi.NFTA_MATCH_INFO],
        )

    def target(self, attributes: Attributes) -> None:
        add_target(self.rule, text_of(attributes[uapi.NFTA_TARGET_NAME]))


_METHODS: Final[dict[str, Callable[[_Decoder, Attributes], None]]] = {
    name: method for name, method in vars(_Decoder).items() if name[0] != "_" and name != "add"
}


class _Elements:
    """The elements of a set or map. ``stateful`` names their per-packet expressions."""

    def __init__(self, elements: Iterable[Attributes], *, intervals: bool) -> None:
        self._intervals = intervals
        #: The data for each key. None marks the end of an interval.
        self._data: dict[bytes, bytes | None] = {}
        self._default: bytes | None = None
        self.stateful: set[str] = set()
        for each in elements:
            flags = number(each, uapi.NFTA_SET_ELEM_FLAGS)
            key = _constant(each, uapi.NFTA_SET_ELEM_KEY)
            self.stateful.update(
                _stateful(each, uapi.NFTA_SET_ELEM_EXPR, uapi.NFTA_SET_ELEM_EXPRESSIONS)
            )
            if flags & uapi.NFT_SET_ELEM_CATCHALL:
                self._default = each.get(uapi.NFTA_SET_ELEM_DATA, b"")
            elif flags & uapi.NFT_SET_ELEM_INTERVAL_END:
                self._data.setdefault(key, None)  # The next interval may start at the same key.
            else:
                self._data[key] = each.get(uapi.NFTA_SET_ELEM_DATA, b"")
        self.stateful -= _INERT | _PER_FLOW

    def values(self) -> list[bytes]:
        """Return the distinct data of all elements."""
        return sorted({each for each in (*self._data.values(), self._default) if each is not None})

    def find(self, key: bytes) -> bytes | None:
        """Return the data for a key (b"" in a plain set), or None if the set lacks the key."""
        if self._intervals:
            key = max((start for start in self._data if start <= key), default=b"")
        found = self._data.get(key)
        return self._default if found is None else found
