"""This module searches a table for a per-packet rule that cached packets would reach. Sans-IO.

``__init__.py`` defines such rules, and ``rules.py`` defines the classes of packets. *Cached*
packets are those that the flow cache forwards past the packet filter. The search reads only the
chains that these packets would otherwise reach. A rule counts only if a packet can still be
accepted after it, because a flow that is dropped anyway is never cached. So the usual log rule or
rate-limited reject at the end of a chain does not count.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Final

import msgspec

from weftnet.linux.packet_filter.per_packet.rules import Rule, Verdict

#: Maximum depth of nested jumps to follow. nftables allows 16, but legacy iptables has no limit.
_DEPTH_MAX: Final = 100


class BaseChain(msgspec.Struct, frozen=True):
    """A chain on a hook, the classes of packets that pass it, and whether its policy accepts."""

    name: str
    classes: int
    accepts: bool


class Finding(msgspec.Struct, frozen=True):
    """A per-packet rule: its chain, and the expression that has to see every packet."""

    chain: str
    expression: str

    def describe(self, table: str) -> str:
        """Return one line for the user, with "?" for each unprintable character in a name."""
        text = f"a rule in {table}, chain {self.chain} needs each packet ({self.expression})"
        return "".join(each if each.isprintable() else "?" for each in text)


@dataclass(slots=True)
class _Outcome:
    """The possible fates of a packet in a chain: it may be accepted, or return to the caller.

    ``before_accept`` and ``before_return`` each hold a per-packet rule on a path to that fate.
    """

    accepts: bool = False
    returns: bool = False
    #: True if the chain may do more to the packet than count and log it.
    acts: bool = False
    before_accept: Finding | None = None
    before_return: Finding | None = None

    def accept(self, finding: Finding | None) -> None:
        self.accepts = True
        self.before_accept = self.before_accept or finding

    def leave(self, finding: Finding | None) -> None:
        self.returns = True
        self.before_return = self.before_return or finding


def search(bases: Iterable[BaseChain], read: Callable[[str], Sequence[Rule]]) -> Finding | None:
    """Return a per-packet rule of a table, or None. ``read`` returns the rules of a chain."""
    for base in bases:
        for bit in range(base.classes.bit_length()):
            if packet := base.classes & 1 << bit:
                outcome = _Walk(packet, read).enter(base.name, 0, sampled=False)
                by_policy = outcome.before_return if base.accepts else None
                if finding := outcome.before_accept or by_policy:
                    return finding
    return None


class _Walk:
    """The paths of one class of packets through a table."""

    def __init__(self, packet: int, read: Callable[[str], Sequence[Rule]]) -> None:
        self._packet = packet
        self._read = read
        self._outcomes: dict[tuple[str, bool], _Outcome] = {}

    def enter(self, chain: str, depth: int, *, sampled: bool) -> _Outcome:
        """Return the outcome of a chain, following its jumps.

        ``sampled`` means that only some packets of a flow reach this chain, as behind a rate limit.
        A log rule in such a chain does not need to see every packet.
        """
        key = chain, sampled
        if key not in self._outcomes:
            if depth > _DEPTH_MAX:
                return _Outcome(accepts=True, before_accept=Finding(chain, "too many jumps"))
            # Store a placeholder first, because chains that were read at different times can
            # form a loop.
            self._outcomes[key] = _Outcome(returns=True)
            self._outcomes[key] = self._follow(chain, depth, sampled=sampled)
        return self._outcomes[key]

    def _follow(self, chain: str, depth: int, *, sampled: bool) -> _Outcome:
        outcome = _Outcome()
        passed: Finding | None = None
        for rule in self._read(chain):
            if not rule.may & self._packet:
                continue
            verdict = rule.verdict
            called = _Outcome(accepts=verdict is Verdict.ACCEPT, returns=verdict in _GOES_ON)
            if rule.target:
                called = self.enter(rule.target, depth + 1, sampled=sampled or bool(rule.varies))
            acts = called.acts or rule.modifies or verdict in (Verdict.ACCEPT, Verdict.DROP)
            outcome.acts |= acts
            leaves = verdict in (Verdict.RETURN, Verdict.GOTO)
            if rule.varies and (acts or leaves):
                passed = passed or Finding(chain, rule.varies)
            own = rule.needs_all or ("" if sampled or rule.varies else rule.logs)
            matched = passed or (Finding(chain, own) if own else None)
            if called.accepts:
                outcome.accept(matched or called.before_accept)
            if called.returns and leaves:
                outcome.leave(matched or called.before_return)
            elif called.returns:
                passed = matched or called.before_return
                continue
            if rule.must & self._packet:
                return outcome
        outcome.leave(passed)
        return outcome


_GOES_ON: Final = (Verdict.CONTINUE, Verdict.RETURN)
