"""This module decodes the binary tables of legacy iptables, ip6tables and ebtables. Sans-IO.

It then searches them for per-packet rules (see ``__init__.py``). The kernel returns a table as one
block of entries, and the target of a jump is an offset in that block.

Ref: Linux include/uapi/linux/netfilter_ipv4/ip_tables.h, netfilter_ipv6/ip6_tables.h,
netfilter_bridge/ebtables.h.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterable, Iterator
from functools import cache
from typing import Final, NamedTuple

from weftnet.base.ip import Family
from weftnet.linux import uapi
from weftnet.linux.netlink import text_of
from weftnet.linux.packet_filter.per_packet.extensions import (
    add_match,
    add_target,
    require_protocol,
)
from weftnet.linux.packet_filter.per_packet.reach import BaseChain, Finding, search
from weftnet.linux.packet_filter.per_packet.rules import (
    AT_LINK_LAYER,
    Field,
    Rule,
    RuleBuilder,
    Traffic,
    Verdict,
    at_ip_hook,
    condense,
)

_HOOKS: Final = ("PREROUTING", "INPUT", "FORWARD", "OUTPUT", "POSTROUTING")
_VERDICT: Final = struct.Struct("=i")

#: ipt_getinfo: name, mask of hooks, offsets of their chains and policies, entries, size.
IP_INFO: Final = struct.Struct("=32sI5I5III")


class _Layout(NamedTuple):
    """The layout of an ipt_entry or an ip6t_entry. Both structs end with their counters.

    ``entry`` reads the address masks, the interfaces and their masks, the protocol, the flags and
    the inversions. ``offsets`` reads the offsets of the entry's target and of the next entry.
    ``fragments`` and ``goto`` are the bits in the flags for the options ``-f`` and ``-g``.
    """

    entry: struct.Struct
    offsets: struct.Struct
    fragments: int
    goto: int


_LAYOUTS: Final = {
    Family.IPV4: _Layout(
        struct.Struct("=8x8s16s16s16s16sHBB28x"),
        struct.Struct("=88xHH"),
        uapi.IPT_F_FRAG,
        uapi.IPT_F_GOTO,
    ),
    Family.IPV6: _Layout(
        struct.Struct("=32x32s16s16s16s16sHxBB35x"), struct.Struct("=140xHH"), 0, uapi.IP6T_F_GOTO
    ),
}
_COUNTERS_LEN: Final = 16
#: xt_entry_match and xt_entry_target: size, name, revision.
_IP_EXTENSION: Final = struct.Struct("=H29sB")
_IP_VERDICTS: Final = {
    -uapi.NF_DROP - 1: Verdict.DROP,
    -uapi.NF_ACCEPT - 1: Verdict.ACCEPT,
    uapi.XT_RETURN: Verdict.RETURN,
}

#: ebt_entries, the head of a chain: 0, name, policy, number of entries.
_BRIDGE_CHAIN: Final = struct.Struct("=4x32s4xiI")
#: ebt_entry: flags, inversions, EtherType, interfaces, offsets of watchers, target and next entry.
_BRIDGE_ENTRY: Final = struct.Struct("=II2s64s26xIII")
#: ebt_entry_match, ebt_entry_watcher and ebt_entry_target: name, revision, size of the data.
_BRIDGE_EXTENSION: Final = struct.Struct("@31sBI0P")
_BRIDGE_VERDICTS: Final = {
    uapi.EBT_ACCEPT: Verdict.ACCEPT,
    uapi.EBT_DROP: Verdict.DROP,
    uapi.EBT_RETURN: Verdict.RETURN,
}


def clear_counters(entries: bytearray, family: Family) -> None:
    """Zero the counters in a table of iptables, so that two copies can be compared."""
    size = _LAYOUTS[family].entry.size
    for start, _, _ in _ip_entries(entries, family):
        entries[start + size - _COUNTERS_LEN : start + size] = bytes(_COUNTERS_LEN)


def search_iptables(info: bytes, entries: bytes, traffic: Traffic) -> Finding | None:
    """Return a per-packet rule in a table of iptables, or None if there is none."""
    name, hooks, *offsets = IP_INFO.unpack(info)
    used = [hook for hook in range(len(_HOOKS)) if hooks & 1 << hook]
    names = {offsets[hook]: _HOOKS[hook] for hook in used}
    policies = {offsets[len(_HOOKS) + hook]: hook for hook in used}
    chains: dict[str, list[tuple[int, int, int]]] = {}
    bases, chain = [], ""
    for start, target, end in _ip_entries(entries, traffic.family):
        chain = names.get(start, chain)
        data = target + _IP_EXTENSION.size
        if start in policies:
            classes = at_ip_hook(policies[start], before_conntrack=text_of(name) == "raw")
            policy = _IP_VERDICTS.get(*_VERDICT.unpack_from(entries, data))
            bases.append(BaseChain(chain, classes, policy is not Verdict.DROP))
        elif entries.startswith(b"ERROR\0", target + 2):
            # An ERROR target starts a user-defined chain, and holds the chain's name.
            names[end] = text_of(entries[data:end])
        else:
            chains.setdefault(chain, []).append((start, target, end))

    def decode(chain: str) -> Iterator[Rule]:
        for start, target, end in chains.get(chain, ()):
            rule = RuleBuilder(traffic)
            _decode_ip_entry(rule, entries[start:end], target - start, names)
            yield from rule.rules

    return _search(bases, decode)


def _search(bases: list[BaseChain], decode: Callable[[str], Iterable[Rule]]) -> Finding | None:
    return search(bases, cache(lambda chain: condense(decode(chain))))


def _ip_entries(entries: bytes | bytearray, family: Family) -> Iterator[tuple[int, int, int]]:
    """Yield three offsets for each entry: its start, its target and its end."""
    start, layout = 0, _LAYOUTS[family]
    while start < len(entries):
        target, length = layout.offsets.unpack_from(entries, start)
        yield start, start + target, start + length
        start += max(length, layout.entry.size)


def _decode_ip_entry(rule: RuleBuilder, entry: bytes, target: int, names: dict[int, str]) -> None:
    layout = _LAYOUTS[rule.traffic.family]
    masks, *interfaces, protocol, flags, inversions = layout.entry.unpack_from(entry)
    into, out, in_mask, out_mask = interfaces
    if flags & layout.fragments and not inversions & uapi.IPT_INV_FRAG:
        return
    if any(masks) or inversions & (uapi.IPT_INV_SRCIP | uapi.IPT_INV_DSTIP):
        rule.require_unknown()
    if protocol:
        require_protocol(rule, protocol, inverted=bool(inversions & uapi.IPT_INV_PROTO))
    _require_interface(
        rule, Field.IN, into, in_mask, inverted=bool(inversions & uapi.IPT_INV_VIA_IN)
    )
    _require_interface(
        rule, Field.OUT, out, out_mask, inverted=bool(inversions & uapi.IPT_INV_VIA_OUT)
    )
    at = layout.entry.size
    while at < target and rule.may:
        size, name, revision = _IP_EXTENSION.unpack_from(entry, at)
        add_match(rule, text_of(name), revision, entry[at + _IP_EXTENSION.size : at + size])
        at += max(size, _IP_EXTENSION.size)
    if extension := text_of(_IP_EXTENSION.unpack_from(entry, target)[1]):
        add_target(rule, extension)
    else:
        (verdict,) = _VERDICT.unpack_from(entry, target + _IP_EXTENSION.size)
        if verdict in _IP_VERDICTS:
            rule.finish(_IP_VERDICTS[verdict])
        elif verdict < 0:
            add_target(rule, "QUEUE")
        elif verdict in names:
            # Only an offset in ``names`` is a jump to a chain. A rule without a target also has an
            # offset, that of the next rule.
            rule.finish(Verdict.GOTO if flags & layout.goto else Verdict.JUMP, names[verdict])
    rule.finish()


def _require_interface(
    rule: RuleBuilder, field: Field, name: bytes, mask: bytes, *, inverted: bool
) -> None:
    length = len(mask.rstrip(b"\0"))
    if length or inverted:
        rule.require(field, lambda value: (value[:length] == name[:length]) != inverted)


def search_ebtables(entries: bytes, traffic: Traffic) -> Finding | None:
    """Return a per-packet rule in a table of ebtables, or None if there is none."""
    names: dict[int, str] = {}
    chains: dict[str, tuple[list[bytes], Verdict]] = {}
    at = 0
    while at < len(entries):
        name, policy, count = _BRIDGE_CHAIN.unpack_from(entries, at)
        names[at] = text_of(name)
        rules: list[bytes] = []
        chains[names[at]] = rules, _BRIDGE_VERDICTS[policy]
        at += _BRIDGE_CHAIN.size
        for _ in range(count):
            length = _BRIDGE_ENTRY.unpack_from(entries, at)[-1]
            rules.append(entries[at : at + length])
            at += max(length, _BRIDGE_ENTRY.size)

    def decode(chain: str) -> Iterator[Rule]:
        rules, policy = chains[chain]
        for entry in rules:
            rule = RuleBuilder(traffic)
            _decode_bridge_entry(rule, entry, names)
            yield from rule.rules
        yield Rule(AT_LINK_LAYER, AT_LINK_LAYER, policy)

    hooked = [name for name in chains if name in (*_HOOKS, "BROUTING")]
    return _search([BaseChain(name, AT_LINK_LAYER, accepts=True) for name in hooked], decode)


def _decode_bridge_entry(rule: RuleBuilder, entry: bytes, names: dict[int, str]) -> None:
    flags, inversions, ethertype, interfaces, watchers, *_ = _BRIDGE_ENTRY.unpack_from(entry)
    # Test only the first byte of each interface name, because ebtables leaves arbitrary bytes after
    # the end of a name.
    if flags & (uapi.EBT_802_3 | uapi.EBT_SOURCEMAC | uapi.EBT_DESTMAC) or any(interfaces[::16]):
        rule.require_unknown()
    if not flags & (uapi.EBT_NOPROTO | uapi.EBT_802_3):
        inverted = bool(inversions & uapi.EBT_IPROTO)
        rule.require(Field.ETHERTYPE, lambda value: (value == ethertype) != inverted)
    at = _BRIDGE_ENTRY.size
    while at < len(entry):
        raw_name, revision, size = _BRIDGE_EXTENSION.unpack_from(entry, at)
        name, data = text_of(raw_name), entry[at + _BRIDGE_EXTENSION.size :][:size]
        if at < watchers:
            add_match(rule, name, revision, data)
        elif name != "standard":
            add_target(rule, name)
        elif (verdict := _VERDICT.unpack_from(data)[0]) >= 0:
            rule.finish(Verdict.JUMP, names[verdict])
        else:
            rule.finish(_BRIDGE_VERDICTS.get(verdict, Verdict.CONTINUE))
        at += _BRIDGE_EXTENSION.size + size
    rule.finish()
