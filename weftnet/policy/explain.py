"""Policy queries: may this pod connect to that one, on which ports, and why? Without I/O.

An end of a connection is a pod (``shop/web``, or ``web`` in the namespace ``default``), an IPv4
address, or any pod with certain labels (``shop/app=web,tier=front``). A port is ``5432``,
``53/udp``, a name that the receiving pod gives it, or a protocol (``udp``, ``icmp``).
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from ipaddress import IPv4Address
from typing import Final

import msgspec
from msgspec.structs import replace

from weftnet.base.errors import ConfigError
from weftnet.policy.rules.describe import (
    describe_pods,
    describe_range,
    describe_rule,
    describe_verdict,
)
from weftnet.policy.rules.evaluator import Connection, End, Rules, Verdict, decide
from weftnet.policy.rules.fields import is_port, merged
from weftnet.policy.rules.model import (
    PORT_MAX,
    PROTOCOLS,
    TCP,
    Direction,
    Pod,
    Policy,
    PortRange,
    Tier,
)

_ICMP: Final = "ICMP"
_EVERYTHING: Final = "everything"
_NOTHING: Final = "nothing"
#: Results for which one reason is enough.
_PLAIN: Final = (_EVERYTHING, _NOTHING)
_DEFAULT: Final = "default"


class SelectingPolicy(msgspec.Struct, rename="pascal", frozen=True):
    """A policy that selects one end, with its rules as text."""

    policy: str
    pods: str
    rules: list[str]


class Side(msgspec.Struct, rename="pascal", frozen=True):
    """The decision about one end of a connection, or what is known about one direction of a pod.

    ``policies`` is empty if ``reason`` says everything.
    """

    name: str
    direction: str
    allowed: bool
    reason: str
    policies: list[SelectingPolicy]


class Explanation(msgspec.Struct, rename="pascal", frozen=True):
    """The result of a query; ``subject`` repeats the query."""

    subject: str
    allowed: bool
    result: str
    sides: list[Side]

    def text(self) -> str:
        """Return the result as human-readable text."""
        lines = [f"{self.subject}: {self.result}"]
        for side in self.sides:
            verdict = "allowed" if side.allowed else "denied"
            lines.append(f"  {side.direction} of {side.name}: {verdict}; {side.reason}")
            for each in side.policies:
                lines.append(f"    {each.policy}, for {each.pods}")
                lines += (f"      {rule}" for rule in each.rules or ["no rules"])
        return "\n".join(lines)


class Explainer(msgspec.Struct, frozen=True):
    """The state of a cluster that queries refer to; ``origin`` says where it comes from."""

    rules: Rules
    pods: Mapping[str, Pod]
    origin: str

    def explain(self, source: str, destination: str = "", port: str = "") -> Explanation:
        """Explain whether ``source`` reaches ``destination``, or which policies select it.

        Raises:
            ConfigError: an end or the port is not known.
        """
        name, end = self._find(source)
        if not destination:
            return self._describe(name, end)
        other_name, other = self._find(destination)
        subject = f"{name} → {other_name}"
        if not port:
            return self._open_ports(subject, (name, other_name), Connection(end, other))
        connection = _connection(end, other, port)
        decision = decide(self.rules, connection)
        ends = ((name, decision.egress), (other_name, decision.ingress))
        return Explanation(
            f"{subject}, {connection.protocol} {connection.port or ''}".rstrip(),
            decision.allowed,
            "allowed" if decision.allowed else "denied",
            [_side(who, verdict, describe_verdict(verdict)) for who, verdict in ends],
        )

    def _find(self, text: str) -> tuple[str, End]:
        """Return an end of a connection, with its name.

        Raises:
            ConfigError: there is no such pod.
        """
        if _is_address(text):
            found = next((pod for pod in self.pods.values() if text in pod.addresses), None)
            return (text, End(text)) if found is None else (found.key, End(text, found))
        namespace, slash, name = text.rpartition("/")
        namespace = namespace if slash else _DEFAULT
        if "=" in name:
            pairs = (pair.partition("=") for pair in name.split(","))
            labels = {key.strip(): value.strip() for key, _, value in pairs}
            return f"{namespace}/{name}", End(pod=Pod(namespace, f"with {name}", labels))
        pod = self.pods.get(f"{namespace}/{name}")
        if pod is None:
            raise ConfigError(
                f"{text}: there is no pod {namespace}/{name} in {self.origin}; labels work, too: "
                f"{namespace}/app={name or 'NAME'}"
            )
        return pod.key, End(next(iter(pod.addresses), ""), pod)

    def _describe(self, name: str, end: End) -> Explanation:
        if end.pod is None:
            raise ConfigError(f"{name}: no pod has this address, so no policy selects it")
        sides = []
        for direction in Direction:
            policies = self.rules.selecting(end.pod, direction)
            isolated = any(policy.tier is Tier.NETWORK for policy in policies)
            reason = "except what a rule allows" if isolated else "except what a rule denies"
            if not policies:
                reason = "no policy selects it"
            considered = [_describe_policy(policy, direction) for policy in policies]
            sides.append(Side(name, direction, not isolated, reason, considered))
        count = len({each.policy for side in sides for each in side.policies})
        result = f"{count} {'policy selects' if count == 1 else 'policies select'} it"
        return Explanation(name, allowed=True, result=result, sides=sides)

    def _open_ports(self, subject: str, names: tuple[str, str], query: Connection) -> Explanation:
        """Explain on which ports a connection is allowed."""
        found = [
            (ports, decide(self.rules, replace(query, protocol=ports.protocol, port=ports.first)))
            for ports in self._ranges(query)
        ]
        passing = _open([(ports, decision.allowed) for ports, decision in found])
        sides = []
        for name, end in zip(names, ("egress", "ingress"), strict=True):
            verdicts = [(ports, getattr(decision, end)) for ports, decision in found]
            text = _open([(ports, verdict.allowed) for ports, verdict in verdicts])
            allowed = any(verdict.allowed for _, verdict in verdicts)
            reason = describe_verdict(verdicts[0][1]) if text in _PLAIN else f"only {text}"
            sides.append(_side(name, verdicts[0][1], reason, allowed=allowed))
        result = "denied" if passing == _NOTHING else f"allowed: {passing}"
        return Explanation(subject, passing != _NOTHING, result, sides)

    def _ranges(self, query: Connection) -> Iterator[PortRange]:
        """Yield all ports as ranges, split wherever a policy's decision may change."""
        ends = ((query.source, Direction.EGRESS), (query.destination, Direction.INGRESS))
        policies = {
            id(policy): policy
            for end, direction in ends
            if end.pod is not None
            for policy in self.rules.selecting(end.pod, direction)
        }
        given = [
            port
            for policy in policies.values()
            for rules in policy.rules.values()
            for rule in rules
            for port in rule.ports or ()
            if isinstance(port, PortRange)
        ]
        named = () if query.destination.pod is None else query.destination.pod.ports
        given += [PortRange(each.protocol, each.number, each.number) for each in named]
        for protocol in PROTOCOLS:
            ours = [each for each in given if each.protocol == protocol]
            bounds = {1, *(each.first for each in ours), *(each.last + 1 for each in ours)}
            starts = sorted(bound for bound in bounds if is_port(bound))
            for first, following in zip(starts, [*starts[1:], PORT_MAX + 1], strict=True):
                yield PortRange(protocol, first, following - 1)
        yield PortRange(_ICMP)


def _open(found: list[tuple[PortRange, bool]]) -> str:
    """Return the open ports as text."""
    if all(is_open for _, is_open in found):
        return _EVERYTHING
    texts = []
    for protocol in (*PROTOCOLS, _ICMP):
        ours = [ports for ports, is_open in found if is_open and ports.protocol == protocol]
        ranges = merged((ports.first, ports.last) for ports in ours)
        if ranges in ([(1, PORT_MAX)], [(0, PORT_MAX)]):
            texts.append(protocol)
        elif ranges:
            numbers = (describe_range(PortRange(protocol, *each)) for each in ranges)
            texts.append(f"{protocol} {', '.join(numbers)}")
    return " and ".join(texts) or _NOTHING


def _side(name: str, verdict: Verdict, reason: str, *, allowed: bool | None = None) -> Side:
    policies = verdict.policies if allowed is not None or not verdict.allowed else ()
    considered = [_describe_policy(policy, verdict.direction) for policy in policies]
    is_allowed = verdict.allowed if allowed is None else allowed
    return Side(name, verdict.direction, is_allowed, reason, considered)


def _describe_policy(policy: Policy, direction: Direction) -> SelectingPolicy:
    rules = [f"{rule.number}. {describe_rule(rule, direction)}" for rule in policy.rules[direction]]
    return SelectingPolicy(str(policy), describe_pods(policy.subject), rules)


def _connection(source: End, destination: End, text: str) -> Connection:
    """Return a connection to a port in the user's form.

    Raises:
        ConfigError: there is no such port.
    """
    number, _, protocol = text.partition("/")
    protocol = protocol.upper() or TCP
    if number.upper() in (*PROTOCOLS, _ICMP):
        return Connection(source, destination, number.upper())
    if protocol not in PROTOCOLS:
        raise ConfigError(f"{text}: the protocol is none of {', '.join(PROTOCOLS)}")
    if number.isdecimal():
        if not is_port(int(number)):
            raise ConfigError(f"{text}: ports are numbers from 1 to {PORT_MAX}")
        return Connection(source, destination, protocol, int(number))
    named = () if destination.pod is None else destination.pod.ports
    found = next((each for each in named if each.name == number), None)
    if found is None:
        names = ", ".join(each.name for each in named) or "no names"
        raise ConfigError(f"{text}: the receiving pod has no port of this name; it has {names}")
    return Connection(source, destination, found.protocol, found.number)


def _is_address(text: str) -> bool:
    try:
        IPv4Address(text)
    except ValueError:
        return False
    return True
