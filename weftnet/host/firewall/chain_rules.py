"""Rules of third-party chains in one form, whichever tool has listed them. Without I/O.

nft lists rules as JSON, iptables and ebtables as words of their command lines. Here a rule is a set
of conditions and a verdict. An unknown condition has no key, so such a rule is never mistaken for
one that matches every packet.

Source of truth: ``man 5 libnftables-json``, iptables(8), ebtables-legacy(8).
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any, Final

import msgspec

from weftnet.linux.packet_filter import nft
from weftnet.linux.packet_filter.iptables import split_words

#: Keys of the conditions about ports and bridges, named as nft names them.
IN, OUT, BRIDGE_IN, BRIDGE_OUT = "iifname", "oifname", "ibrname", "obrname"
#: Key of the condition about the protocol, with the values ``ip``, ``ip6`` and ``arp``.
PROTOCOL: Final = "protocol"
#: Key of the condition about the state of the connection.
STATE: Final = "state"
NEW: Final = "new"
REPLIES: Final = ("established", "related")

_INTERFACES: Final = {"iif": IN, "oif": OUT} | {
    key: key for key in (IN, OUT, BRIDGE_IN, BRIDGE_OUT)
}
_PROTOCOLS: Final = {"ipv4": "ip", "ipv6": "ip6"}
_OPTIONS: Final = {
    "-i": IN,
    "-o": OUT,
    "--logical-in": BRIDGE_IN,
    "--logical-out": BRIDGE_OUT,
    "--ctstate": STATE,
    "--state": STATE,
}
_OPTION_OF: Final = {IN: "-i", OUT: "-o", BRIDGE_IN: "--logical-in", BRIDGE_OUT: "--logical-out"}
#: Statements of nft, and targets of iptables, that do not decide about a packet.
_PASSING: Final = frozenset({"counter", "log", "mangle"})
_PASSING_TARGETS: Final = frozenset({"log", "nflog", "mark", "connmark", "tcpmss", "trace", "ct"})
_HEAD: Final = re.compile(r"(?:-[PN]|Bridge chain:) ([^\s,]+)(?:.* (\S+))?$")

ACCEPT, DROP, REJECT, RETURN = "accept", "drop", "reject", "return"
REFUSALS: Final = (DROP, REJECT)


class Condition(msgspec.Struct, frozen=True):
    """A condition: the property ``key`` of a packet has one of ``values``, or none if ``negated``.

    A ``*`` at the end of a name stands for any text. ``key`` is "" if the condition is not known.
    """

    key: str = ""
    values: frozenset[str] = frozenset()
    negated: bool = False

    def __str__(self) -> str:
        return f"{self.key or '…'} {'!= ' if self.negated else ''}{','.join(sorted(self.values))}"


def condition(key: str, *values: str) -> Condition:
    """Return a condition that is not negated."""
    return Condition(key, frozenset(values))


class Rule(msgspec.Struct, frozen=True):
    """A rule of a chain.

    ``verdict`` is accept, drop, reject or return, or "" if the rule decides nothing; ``jump`` is
    then the chain that it calls, if any. ``handle`` is the value by which the tool deletes the
    rule from its ``chain``: nft's number, or the words of the rule.
    """

    chain: str
    conditions: tuple[Condition, ...]
    verdict: str
    jump: str
    comment: str
    handle: Any

    @property
    def refuses(self) -> bool:
        """True if the rule drops or rejects the packets that match it."""
        return self.verdict in REFUSALS

    def __str__(self) -> str:
        if isinstance(self.handle, tuple):
            return " ".join(self.handle)
        return " ".join([*map(str, self.conditions), self.verdict])


# Listings ----------------------------------------------------------------------------------------


def nft_rules(listing: nft.Listing) -> tuple[str, list[Rule]]:
    """Return policy and rules of a chain that nft has listed."""
    policy = next((each["chain"].get("policy", "") for each in listing if "chain" in each), "")
    return policy, [_nft_rule(each["rule"]) for each in listing if "rule" in each]


def _nft_rule(rule: dict[str, Any]) -> Rule:
    conditions: list[Condition] = []
    verdict = jump = ""
    for statement in rule["expr"]:
        (kind,) = statement
        match statement:
            case {"jump": {"target": str(target)}} | {"goto": {"target": str(target)}}:
                jump = target
            case {"match": {"op": "==" | "!=" | "in" as op, "left": left, "right": right}}:
                conditions.append(_nft_condition(left, right, negated=op == "!="))
            # extensions of iptables; nft 1.0.2 lists each as null
            case {"xt": {"type": "target", "name": str(name)}}:
                verdict = name.lower() if name.lower() in REFUSALS else verdict
            case {"xt": {"type": "match", "name": "comment"}}:
                pass
            case _ if kind in (ACCEPT, DROP, REJECT, RETURN):
                verdict = kind
            case _ if kind not in _PASSING:
                conditions.append(Condition())
    comment = rule.get("comment", "")
    return Rule(rule["chain"], tuple(conditions), verdict, jump, comment, rule["handle"])


def _nft_condition(left: Any, right: Any, *, negated: bool) -> Condition:
    key = ""
    match left:
        case {"meta": {"key": str(name)}} if name in _INTERFACES:
            key = _INTERFACES[name]
        case {"meta": {"key": "protocol" | "nfproto"}}:
            key = PROTOCOL
        case {"payload": {"protocol": "ether", "field": "type"}}:
            key = PROTOCOL
        case {"ct": {"key": "state"}}:
            key = STATE
    if isinstance(right, dict):
        right = right.get("set")
    values = right if isinstance(right, list) else [right]
    known = all(isinstance(each, str) and each[:1] != "@" for each in values)
    if not key or not known:
        return Condition()
    named = frozenset(_PROTOCOLS.get(str(each), str(each)) for each in values)
    return Condition(key, named, negated)


def listed_rules(text: str) -> tuple[str, list[Rule]]:
    """Return policy and rules from the output of ``iptables -S CHAIN`` or ``ebtables -L CHAIN``."""
    chain = policy = ""
    rules: list[Rule] = []
    for line in text.splitlines():
        if (found := _HEAD.match(line)) is not None:
            chain, policy = found[1], (found[2] or "").lower()
        elif line.startswith("-"):
            words = split_words(line)
            rules.append(_listed_rule(chain, tuple(words[2:] if words[0] == "-A" else words)))
    return policy, rules


def _listed_rule(chain: str, words: tuple[str, ...]) -> Rule:
    conditions: list[Condition] = []
    target = comment = ""
    for option, values, negated in _options(words):
        value = values[0] if values else ""
        if option in ("-j", "-g"):
            target = value
            break  # the options of the target follow
        if option == "--comment":
            comment = value
        elif option in _OPTIONS:
            names = value.lower().split(",") if _OPTIONS[option] == STATE else [value]
            named = frozenset(re.sub(r"\+$", "*", each) for each in names)
            conditions.append(Condition(_OPTIONS[option], named, negated))
        elif option == "-p" and value.lower() in ("ipv4", "ipv6", "arp"):  # of ebtables
            named = frozenset({_PROTOCOLS.get(value.lower(), value.lower())})
            conditions.append(Condition(PROTOCOL, named, negated))
        elif option != "-m":
            conditions.append(Condition())
    verdict = target.lower()
    if verdict in (ACCEPT, RETURN, *REFUSALS):
        return Rule(chain, tuple(conditions), verdict, "", comment, words)
    jump = "" if verdict in _PASSING_TARGETS or verdict == "continue" else target
    return Rule(chain, tuple(conditions), "", jump, comment, words)


def _options(words: tuple[str, ...]) -> Iterator[tuple[str, list[str], bool]]:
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
            values, at = list(words[at : at + 1]), at + 1
        while at < len(words) and not words[at].startswith("-"):
            if words[at] != "!":
                values.append(words[at])
            elif not values:
                negated = True
            else:  # it belongs to the next option
                break
            at += 1
        yield option, values, negated
        negated = False


# The node's own rules ----------------------------------------------------------------------------


def to_words(conditions: tuple[Condition, ...]) -> list[str]:
    """Return conditions about one interface each as words for iptables and ebtables."""
    return [
        word
        for each in conditions
        for word in (_OPTION_OF[each.key], re.sub(r"\*$", "+", min(each.values)))
    ]


def to_nft(conditions: tuple[Condition, ...]) -> list[dict[str, Any]]:
    """Return conditions about one interface each as statements for nft."""
    return [
        {"match": {"op": "==", "left": {"meta": {"key": each.key}}, "right": min(each.values)}}
        for each in conditions
    ]
