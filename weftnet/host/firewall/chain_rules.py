"""Parses other programs' firewall rules into one form, whichever tool has listed them. Sans-IO.

nft lists rules as JSON, and iptables and ebtables list them as command-line arguments. In the
common form, a rule is a set of conditions and a verdict. A condition that the parser does not
understand is kept, with an empty key, so that its rule is never mistaken for an unconditional one.
Likewise, a rule names each of its statements that is not known to be stateless.

Ref: ``man 5 libnftables-json``, iptables(8), ebtables-legacy(8).
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable, Iterator
from functools import lru_cache
from typing import Any, Final

import msgspec
from msgspec.structs import astuple, replace

from weftnet.base.ip import Family
from weftnet.host.firewall.expressions import NOT_DNATED, PACKET_MARK, match, meta, payload
from weftnet.host.firewall.stateless import EXPRESSIONS, EXTENSIONS, per_packet_names
from weftnet.linux.packet_filter import nft
from weftnet.linux.packet_filter.iptables import split_lines, split_words
from weftnet.linux.packet_filter.nft_chains import KernelRule

#: Keys of the conditions on interfaces and bridges, named as nft names them.
IN, OUT, BRIDGE_IN, BRIDGE_OUT = "iifname", "oifname", "ibrname", "obrname"
#: Keys of the conditions whose values are addresses, ``ADDRESS/LENGTH``, ``FIRST-LAST``, ``@SET``.
SOURCE, DESTINATION = "saddr", "daddr"
#: Key of the condition about the protocol, with the values ``ip``, ``ip6`` and ``arp``.
PROTOCOL: Final = "protocol"
#: Key of the conditions on transport protocols and ports. Their values are in ``Condition.parts``.
TRANSPORT: Final = "transport"
#: Key of the condition about the state of the connection.
STATE: Final = "state"
#: Keys of the simpler conditions in ``Condition.parts``, which are called *parts* below. These keys
#: are for a transport protocol by its name, and for ports as ``PORT``, ``FIRST-LAST`` or ``@SET``.
L4_PROTOCOL, DESTINATION_PORT = "l4proto", "dport"
#: Key of the part for TCP flags. Its values are the mask and the flags that must be set within it.
FLAGS: Final = "flags"
#: Keys of parts: the type of the frame (``host``, ``broadcast``), and whether the packet is a
#: fragment or has an IPv6 extension header (``yes``).
FRAME_TYPE, EXTRA_HEADER = "pkttype", "exthdr"

ACCEPT, DROP, REJECT, RETURN, JUMP, GOTO = "accept", "drop", "reject", "return", "jump", "goto"
#: Pseudo-verdicts. LOG means that the rule only logs or counts. UNKNOWN means that the rule's
#: verdict cannot be determined.
LOG, UNKNOWN = "log", "unknown"
REFUSALS: Final = (DROP, REJECT)
_VERDICTS: Final = (ACCEPT, RETURN, *REFUSALS)

_INTERFACES: Final = {"iif": IN, "oif": OUT} | {
    key: key for key in (IN, OUT, BRIDGE_IN, BRIDGE_OUT)
}
_PROTOCOLS: Final = {"ipv4": "ip", "ipv6": "ip6"}
#: Without /etc/protocols, the tools list numbers.
_L4_NUMBERS: Final = {"6": "tcp", "17": "udp"}
_L4_HEADERS: Final = ("tcp", "udp", "udplite", "sctp", "dccp", "icmp", "icmpv6", "igmp", "esp")
#: Option of iptables → key of its part.
_PARTS: Final = {
    "--dport": DESTINATION_PORT,
    "--dports": DESTINATION_PORT,
    "--pkt-type": FRAME_TYPE,
}
#: The options of stateless modules whose results differ among the packets of a flow.
_VARYING_OPTIONS: Final = ("--tcp-option", "--packets-", "--bytes-")
_SPELLINGS: Final = {
    IN: ("-i",),
    OUT: ("-o",),
    BRIDGE_IN: ("--logical-in",),
    BRIDGE_OUT: ("--logical-out",),
    STATE: ("--ctstate", "--state"),
    SOURCE: ("-s", "--src-range", "--ip-src", "--ip6-src"),
    DESTINATION: ("-d", "--dst-range", "--ip-dst", "--ip6-dst"),
    TRANSPORT: ("-p", "--dport", "--dports", "--sport", "--sports", "--icmp-type", "--icmpv6-type"),
}
_OPTIONS: Final = {option: key for key, options in _SPELLINGS.items() for option in options}
#: The verdict of each iptables target. Any other target changes a packet and lets it go on.
_TARGETS: Final = {each.upper(): each for each in _VERDICTS} | {
    "": LOG,
    "CONTINUE": LOG,
    "LOG": LOG,
    "NFLOG": LOG,
    "NFQUEUE": UNKNOWN,
    "QUEUE": UNKNOWN,
}
#: The statements of nft, and the targets of iptables, that translate a packet or divert it.
_NAT: Final = ("dnat", "masquerade", "netmap", "redirect", "snat", "tproxy")
_NAT_TARGET: Final = re.compile(rf"-j ({'|'.join(_NAT).upper()})\b")
#: iptables modules (``-m NAME``) that match nothing by themselves, but only by their options.
_MODULES: Final = frozenset(
    {"comment", "conntrack", "icmp", "icmp6", "iprange", "multiport", "sctp", "state", "tcp", "udp"}
    | {"addrtype", "connmark", "mark", "pkttype", "set"}
)
BUILT_IN: Final = ("BROUTING", "PREROUTING", "INPUT", "FORWARD", "OUTPUT", "POSTROUTING")
_HEAD: Final = re.compile(r"(?:-[PN]|Bridge chain:) (\S+?),?(?: (?:.* )?(\S+))?$")
_LINE: Final = re.compile(r"(?:-A (\S+) ?)?((?:(-[sd]) ([\d.:a-f/]+) )?(.*))", re.DOTALL)


class Condition(msgspec.Struct, frozen=True, gc=False):
    """A condition that the packet's property ``key`` has one of ``values``, or none if ``negated``.

    A ``*`` at the end of a name matches any text. ``key`` is "" if the condition cannot be
    evaluated for a whole flow of container traffic. It may still be possible to evaluate it for a
    narrower class of packets. ``parts`` then lists simpler conditions, all of which must be true.
    """

    key: str = ""
    values: tuple[str, ...] = ()
    negated: bool = False
    parts: tuple[Condition, ...] = ()


def condition(key: str, value: str, *, negated: bool = False) -> Condition:
    """Return a condition with one value."""
    return Condition(key, (value,), negated)


#: Conditions that the node adds to its accept rules on a host with Docker, to exclude published
#: ports. A new connection to such a port has DNAT, and a packet mark that the node's own table has
#: set. So it meets neither condition.
UNMARKED: Final = Condition(values=("unmarked",))
UNTRANSLATED: Final = condition(STATE, "dnat", negated=True)
#: The two conditions as iptables and nft write them.
_WORDS: Final = {UNMARKED: "-m mark --mark 0x0 ", UNTRANSLATED: "-m conntrack ! --ctstate DNAT "}
_STATEMENTS: Final = {UNMARKED: match(PACKET_MARK, 0), UNTRANSLATED: NOT_DNATED}
#: The form in which nft may list UNTRANSLATED: ``ct status ! dnat``.
_NO_DNAT_FLAG: Final = match({"ct": {"key": "status"}}, "dnat", "!")
_TCP_FLAGS: Final = payload("tcp", "flags")
_HAS_EXTRA_HEADER: Final = condition(EXTRA_HEADER, "yes")
#: The name of a statement, and the conditions of its rule that a packet must meet to reach it.
Statement = tuple[str, tuple[Condition, ...]]


class Rule(msgspec.Struct, frozen=True, gc=False):
    """A rule of a chain.

    ``verdict`` is "" if the rule changes a packet and evaluation continues. ``target`` is the chain
    of a jump or goto. ``handle`` is nft's handle, or the rule's number in another tool's listing.
    ``listed`` is the rule as it was listed: nft's statements, or the other tool's arguments.
    ``per_packet`` has the statements that are not in :mod:`weftnet.host.firewall.stateless`.
    """

    conditions: tuple[Condition, ...]
    verdict: str
    target: str = ""
    comment: str = ""
    chain: str = ""
    handle: int = 0
    listed: Any = ""
    per_packet: tuple[Statement, ...] = ()

    @property
    def refuses(self) -> bool:
        """True if the rule drops or rejects the packets that match it."""
        return self.verdict in REFUSALS

    @property
    def translates(self) -> bool:
        """True if the rule has a NAT or TPROXY statement."""
        if isinstance(self.listed, str):
            return _NAT_TARGET.search(self.listed) is not None
        return any(name in (each or ()) for each in self.listed for name in _NAT)

    def __str__(self) -> str:
        return "".join(each if each.isprintable() else "?" for each in _text(self.listed)).strip()


class Table(msgspec.Struct):
    """The rules of a table by chain name, and the policy of each chain that has one.

    ``listed_by_nft`` is true if the table was read with nft, and must therefore be edited with nft.
    """

    chains: dict[str, list[Rule]] = msgspec.field(default_factory=dict)
    policies: dict[str, str] = msgspec.field(default_factory=dict)
    listed_by_nft: bool = False

    def __iter__(self) -> Iterator[Rule]:
        for rules in self.chains.values():
            yield from rules


# nft ---------------------------------------------------------------------------------------------


def nft_table(listing: nft.Listing, kernel: Iterable[KernelRule] | None = None) -> Table:
    """Read a listing of nft. A verdict map becomes one rule for each element.

    nft's listing omits iptables' comments, and expressions that nft does not know or takes as
    implied. ``kernel`` has the same rules as read by netlink, and is used to fill in these gaps.
    """
    table = Table(listed_by_nft=True)
    listed = defaultdict[int, list[Rule]](list)
    for each in listing:
        if "chain" in each:
            table.chains[each["chain"]["name"]] = []
            table.policies[each["chain"]["name"]] = each["chain"].get("policy", "")
        elif "rule" in each:
            listed[each["rule"]["handle"]] += _nft_rules(each["rule"])
    if kernel is None:
        rules = (rule for each in listed.values() for rule in each)
    else:
        rules = (rule for each in kernel for rule in _completed(listed[each.handle], each))
    for rule in rules:
        table.chains.setdefault(rule.chain, []).append(rule)
    return table


def _completed(rules: list[Rule], kernel: KernelRule) -> Iterator[Rule]:
    unlisted = Rule((Condition(),), UNKNOWN, "", "", kernel.chain, kernel.handle, "", (("?", ()),))
    for listed in rules or [unlisted]:
        omitted = kernel.names() - EXPRESSIONS - {name for name, _ in listed.per_packet}
        more = ((name, ()) for name in sorted(omitted))
        rule = replace(listed, per_packet=(*listed.per_packet, *more)) if omitted else listed
        # A NAT rule with a map of ports applies to every destination, unlike one whose map has the
        # destination address in its key. The kernel shows a lookup for both.
        is_plain_nat = not rule.conditions and rule.translates and "daddr" not in str(rule)
        if not rule.conditions and not kernel.is_unconditional() and not is_plain_nat:
            verdict = UNKNOWN if rule.verdict == LOG else rule.verdict
            yield replace(rule, conditions=(Condition(),), verdict=verdict)
        elif rule.verdict in (ACCEPT, RETURN) and not rule.comment:
            yield replace(rule, comment=kernel.iptables_comment())
        else:
            yield rule


def _nft_rules(rule: dict[str, Any]) -> list[Rule]:
    conditions: list[Condition] = []
    per_packet: list[Statement] = []
    outcomes = [Rule((), LOG)]
    for statement in rule["expr"]:
        match statement:
            case _ if statement == _STATEMENTS[UNMARKED]:
                conditions.append(UNMARKED)
            case _ if statement in (NOT_DNATED, _NO_DNAT_FLAG):
                conditions.append(UNTRANSLATED)
            # These operators test whether any of the flags is set, or none.
            case {"match": {"op": "in" | "!" as op, "left": left, "right": flags}} if (
                left == _TCP_FLAGS
            ):
                conditions.append(_nft_condition({"&": [left, flags]}, [], negated=op == "in"))
            case {"match": {"op": "==" | "!=" | "in" as op, "left": left, "right": right}}:
                conditions.append(_nft_condition(left, right, negated=op == "!="))
            case {"counter": _} | {"log": _} | {"xt": {"name": "comment" | "log" | "nflog"}}:
                pass
            case {"match": _} | {"limit": _} | {"xt": {"type": "match"}}:
                conditions.append(Condition())
            # An iptables extension. nft 1.0.2 lists it as null instead, which the
            # last case handles.
            case {"xt": {"type": "target", "name": str(name)}}:
                outcomes = [Rule((), _TARGETS.get(name, ""))]
            case dict() if statement.keys() & {"mangle", *_NAT}:
                outcomes = [Rule((), "")]
            case {"vmap": {"key": key, "data": {"set": list(elements)}}}:
                outcomes = [_nft_element(key, each) for each in elements]
            case {"vmap": _}:  # a named map, which may lead to any chain
                outcomes = [Rule((Condition(),), JUMP)]
            case {"reject": {"type": "tcp reset"}}:
                is_tcp = Condition(TRANSPORT, parts=(condition(L4_PROTOCOL, "tcp"),))
                outcomes = [Rule((is_tcp,), REJECT)]
            case _:
                outcomes = [Rule((), *_nft_verdict(statement))]
                conditions += [Condition()] if outcomes[0].verdict == UNKNOWN else []
        steady = "tcp flags" if conditions and _ignores_push(conditions[-1]) else None
        names = per_packet_names(statement)
        per_packet += ((name, tuple(conditions)) for name in names if name != steady)
    rest = (rule.get("comment", ""), rule["chain"], rule["handle"], rule["expr"], tuple(per_packet))
    return [
        Rule((*conditions, *outcome.conditions), outcome.verdict, outcome.target, *rest)
        for outcome in outcomes
    ]


def _ignores_push(flags: Condition) -> bool:
    """Return whether a condition tests TCP flags without PSH, which alone varies in a flow."""
    return any(each.key == FLAGS and "psh" not in each.values[0] for each in flags.parts)


def _nft_element(key: Any, element: Any) -> Rule:
    match element:
        case [value, verdict]:
            return Rule((_nft_condition(key, value, negated=False),), *_nft_verdict(verdict))
    return Rule((Condition(),), UNKNOWN)


def _nft_verdict(statement: Any) -> tuple[str, str]:
    match statement:
        case {"jump": {"target": str(target)}}:
            return JUMP, target
        case {"goto": {"target": str(target)}}:
            return GOTO, target
        case dict():
            return next((each for each in _VERDICTS if each in statement), UNKNOWN), ""
    return UNKNOWN, ""


def _nft_condition(left: Any, right: Any, *, negated: bool) -> Condition:
    key, is_set = "", isinstance(right, dict) and "set" in right
    right = right["set"] if is_set else right
    values = [_text(each) for each in (right if isinstance(right, list) else [right])]
    match left:
        case {"meta": {"key": str(name)}} if name in _INTERFACES:
            key = _INTERFACES[name]
        case {"meta": {"key": "protocol" | "nfproto"}}:
            key = PROTOCOL
        case {"payload": {"protocol": "ether", "field": "type"}}:
            key = PROTOCOL
        case {"payload": {"protocol": "ip" | "ip6", "field": "saddr" | "daddr" as field}}:
            key = field
        case {"ct": {"key": "state"}}:
            key = STATE
        case (
            {"meta": {"key": "l4proto"}}
            | {"payload": {"field": "protocol" | "nexthdr" | "sport" | "dport"}}
            | {"payload": {"protocol": "icmp" | "icmpv6", "field": "type"}}
        ):
            key = TRANSPORT
    if key in ("", TRANSPORT):
        parts = _nft_parts(left, Condition("", tuple(values), negated), is_set=is_set)
        return Condition(key, parts=parts)
    if key not in (SOURCE, DESTINATION) and any(one[:1] == "@" for one in values):
        return Condition()
    return Condition(key, tuple(_PROTOCOLS.get(each, each) for each in values), negated)


def _nft_parts(left: Any, test: Condition, *, is_set: bool) -> tuple[Condition, ...]:
    """Return the parts of a match, with the protocols that it implies. ``test`` has its values."""
    names = tuple(_L4_NUMBERS.get(each, each) for each in test.values)
    protocols = Condition(L4_PROTOCOL, names, test.negated)
    parts: tuple[Condition, ...] = ()
    match left:
        case {"meta": {"key": "l4proto"}}:
            parts = (protocols,)
        case {"meta": {"key": "pkttype"}}:
            parts = (replace(test, key=FRAME_TYPE),)
        case {"payload": {"protocol": "ip" | "ip6" as header, "field": name}}:
            is_protocol = name in ("protocol", "nexthdr")
            parts = condition(PROTOCOL, header), protocols if is_protocol else Condition()
        case {"payload": {"protocol": header, "field": name}} if header in (*_L4_HEADERS, "th"):
            parts = (replace(test, key=name) if name == DESTINATION_PORT else Condition(),)
            parts += () if header == "th" else (condition(L4_PROTOCOL, header),)
        case {"&": [field, mask]} if field == _TCP_FLAGS and not is_set:
            flags = Condition(FLAGS, (_text(mask), " ".join(test.values)), test.negated)
            parts = condition(L4_PROTOCOL, "tcp"), flags
        case {"&": [{"payload": {"field": "frag-off"}}, 0x1FFF | 0x3FFF]}:
            parts = (_HAS_EXTRA_HEADER, Condition()) if test.negated and names == ("0",) else ()
        case {"exthdr": {"field": _}}:
            parts = _HAS_EXTRA_HEADER, Condition()
    return parts


def _text(part: Any) -> str:
    """Write a part of a JSON rule much as nft does, so that an operator recognises it."""
    match part:
        case list():
            text = " ".join(filter(None, map(_text, part)))
        case None | {"counter": _}:
            text = ""
        case {"match": {"op": op, "left": left, "right": right}}:
            text = _text([left, None if op in ("==", "in") else op, right])
        case {"payload": {"protocol": protocol, "field": field}}:
            text = f"{protocol} {field}"
        case {"meta": {"key": key}} | {"target": key}:
            text = str(key)
        case {"prefix": {"addr": address, "len": length}}:
            text = f"{address}/{length}"
        case {"range": [first, last]}:
            text = f"{first}-{last}"
        case {"set": list(elements)}:
            text = f"{{ {', '.join(map(_text, elements[:4]))}{', …' if elements[4:] else ''} }}"
        case dict():
            silent = ("key", "data", "expr", "type", "name")
            text = _text([each if key in silent else [key, each] for key, each in part.items()])
        case _:
            text = str(part)
    return text


# iptables and ebtables ---------------------------------------------------------------------------


def listed_table(text: str) -> Table:
    """Read the output of ``iptables -S`` or ``ebtables -L``."""
    table, chain = Table(), ""
    lines: list[tuple[str, re.Match[str]]] = []
    for line in split_lines(text):
        if (head := _HEAD.match(line)) is not None:
            chain = head[1]
            table.chains[chain], table.policies[chain] = [], (head[2] or "").lower()
        elif line.startswith("-") and (found := _LINE.match(line)):
            lines.append((found[1] or chain, found))
    for chain, found in lines:
        # the rules of a ban list differ only in their first address, so the rest is parsed once
        _, whole, option, address, arguments = found.groups()
        conditions, verdict, target, comment, *_, per_packet = astuple(_parse_arguments(arguments))
        if option:
            conditions = (Condition(_OPTIONS[option], (address,)), *conditions)
        if target not in table.chains:
            per_packet += ((target, conditions),) if target and target not in EXTENSIONS else ()
            verdict, target = _TARGETS.get(target, ""), ""
        rules = table.chains.setdefault(chain, [])
        origin = (comment, chain, len(rules) + 1, whole)
        rules.append(Rule(conditions, verdict, target, *origin, per_packet))
    for chain, policy in table.policies.items():
        # ebtables gives policies also to the user's chains
        if policy in (ACCEPT, DROP) and chain not in BUILT_IN:
            rules = table.chains[chain]
            rules.append(Rule((), policy, "", "", chain, len(rules) + 1, f"policy {policy}"))
    return table


@lru_cache(maxsize=64)
def _parse_arguments(text: str) -> Rule:
    """Return a rule whose verdict is a jump or goto to its target, which may be an extension."""
    conditions = [UNMARKED] if _WORDS[UNMARKED] in text else []
    verdict, target, comment, module = JUMP, "", "", ""
    per_packet: list[Statement] = []
    for option, values, negated in _options(split_words(text.replace(_WORDS[UNMARKED], ""))):
        value, key = values[0] if values else "", _OPTIONS.get(option, "")
        if option in ("-j", "-g"):  # the options of the target follow
            verdict, target = JUMP if option == "-j" else GOTO, value
            break
        if option == "--comment":
            comment = value
        elif option == "-p" and value in ("IPv4", "IPv6", "ARP"):  # ebtables' use of -p
            name = _PROTOCOLS.get(value.lower(), value.lower())
            conditions.append(condition(PROTOCOL, name, negated=negated))
        elif key == STATE:
            conditions.append(Condition(key, tuple(value.lower().split(",")), negated))
        elif key not in ("", TRANSPORT):
            conditions.append(condition(key, re.sub(r"\+$", "*", value), negated=negated))
        # a module such as "socket" is a condition even without options
        elif (option != "-m" or value not in _MODULES) and not option.startswith("--log"):
            conditions.append(Condition(key, parts=_parts(option, values, negated=negated)))
        module = value if option == "-m" else module
        # ebtables names no module, but its options begin with the module's name.
        name = module or option[2:].partition("-")[0]
        if option.startswith(_VARYING_OPTIONS) or (
            option == "--tcp-flags" and not _ignores_push(conditions[-1])
        ):
            name = option[2:].replace("-", " ")
        if name and name not in EXTENSIONS:
            per_packet.append((name, tuple(conditions)))
    return Rule(tuple(conditions), verdict, target, comment, per_packet=tuple(per_packet))


def _parts(option: str, words: list[str], *, negated: bool) -> tuple[Condition, ...]:
    """Return the parts of an option of iptables."""
    match option, words:
        case ("-f", []) | ("-m", ["dst" | "frag" | "hbh" | "rt"]) if not negated:
            return _HAS_EXTRA_HEADER, Condition()
        case "--tcp-flags", [_, _]:
            key, values = FLAGS, [each.lower().replace(",", " ") for each in words]
        case "-p", [word]:
            key, values = L4_PROTOCOL, [_L4_NUMBERS.get(word, word)]
        case _, [word] if option in _PARTS:
            key, values = _PARTS[option], word.lower().replace(":", "-").split(",")
        case _:
            return ()
    return (Condition(key, tuple(values), negated),)


def _options(words: list[str]) -> Iterator[tuple[str, list[str], bool]]:
    """Yield option, values and negation; ``!`` is before the option, or before its value."""
    at, negated = 0, False
    while at < len(words):
        option = words[at]
        at += 1
        if option == "!":
            negated = True
            continue
        values: list[str] = []
        if option == "--comment":  # may begin with "-"
            values, at = words[at : at + 1], at + 1
        while at < len(words) and not words[at].startswith("-"):
            if words[at] != "!":
                values.append(words[at])
            elif not values and not "".join(words[at + 1 : at + 2]).startswith("-"):
                negated = True
            else:  # This "!" belongs to the next option.
                break
            at += 1
        yield option, values, negated
        negated = False


# The node's own rules ----------------------------------------------------------------------------


def to_words(rule: Rule) -> list[str]:
    """Return a rule of the node as arguments for iptables or ebtables."""
    words = [word for each in rule.conditions for word in _words(each)]
    mark = ["-m", "comment", "--comment", rule.comment] if rule.comment else []
    return [*words, *mark, "-j", rule.verdict.upper()]


def _words(each: Condition) -> tuple[str, ...]:
    if each in _WORDS:
        return tuple(_WORDS[each].split())
    return _SPELLINGS[each.key][0], *each.values


def to_nft(rule: Rule) -> list[nft.Command]:
    """Return a rule of the node as statements for nft."""
    return [*map(_statement, rule.conditions), {"counter": None}, {rule.verdict: None}]


def _statement(each: Condition) -> nft.Command:
    if each in _STATEMENTS:
        return _STATEMENTS[each]
    (value,) = each.values
    if each.key != DESTINATION:
        return meta(each.key, value, "!=" if each.negated else "==")
    address, length = value.split("/")
    network = {"prefix": {"addr": address, "len": int(length)}}
    return match(payload(Family.of(address).nft, DESTINATION), network)
