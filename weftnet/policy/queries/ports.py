"""Sets of ports, and the computation of the ports that one end of a connection allows. Sans-IO.

A set is an integer with one bit for each port of TCP, UDP and SCTP. One more bit stands for ICMP
and all other protocols without ports.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final

from weftnet.base.errors import ConfigError
from weftnet.policy.rules.describe import describe_range
from weftnet.policy.rules.evaluator import Connection, End, Rules, decide, narrowed
from weftnet.policy.rules.fields import is_port
from weftnet.policy.rules.model import (
    PORT_MAX,
    PROTOCOLS,
    TCP,
    Direction,
    Pod,
    Port,
    PortRange,
    Rule,
)
from weftnet.policy.rules.nodes import DNS_PORT

Ports = int

ICMP: Final = "ICMP"
EVERYTHING: Final = "everything"
NOTHING: Final = "nothing"
_NAMES: Final = (*PROTOCOLS, ICMP)
ALL_PORTS: Final[Ports] = (1 << len(PROTOCOLS) * PORT_MAX + 1) - 1
#: Maximum number of distinct port lists in the rules between two ends. Time grows with its square.
_LISTS_MAX: Final = 300


def port_range(protocol: str, first: int = 0, last: int = PORT_MAX) -> Ports:
    """Return the ports from ``first`` to ``last`` of a protocol."""
    if protocol not in PROTOCOLS:
        return 1 << len(PROTOCOLS) * PORT_MAX
    first = max(first, 1)
    count = max(min(last, PORT_MAX) - first + 1, 0)
    return (1 << count) - 1 << PROTOCOLS.index(protocol) * PORT_MAX + first - 1


#: Port 53. Address blocks match a pod's own node differently on this port than on all others.
_DNS: Final = sum(port_range(each, DNS_PORT, DNS_PORT) for each in PROTOCOLS)


def ports_of(ports: Iterable[Port] | None, receiver: Pod | None) -> Ports:
    """Return the ports of a rule, with names as the receiving pod defines them."""
    if ports is None:
        return ALL_PORTS
    found = 0
    for each in ports:
        if isinstance(each, PortRange):
            found |= port_range(each.protocol, each.first, each.last)
        elif receiver is not None:
            for named in receiver.ports:
                if each.is_one_of([named], named.protocol, named.number):
                    found |= port_range(named.protocol, named.number, named.number)
    return found


def describe_ports(ports: Ports) -> str:
    """Return a set as text, such as ``TCP 80, 8000-8010 and UDP``."""
    if ports == ALL_PORTS:
        return EVERYTHING
    texts = []
    for number, protocol in enumerate(_NAMES):
        ours = ports & port_range(protocol)
        if ours == port_range(protocol):
            texts.append(protocol)
        elif ours:
            runs = re.finditer("1+", f"{ours >> number * PORT_MAX:b}"[::-1])
            ranges = (PortRange(protocol, run.start() + 1, run.end()) for run in runs)
            texts.append(f"{protocol} {', '.join(map(describe_range, ranges))}")
    return " and ".join(texts) or NOTHING


def parse_port(text: str) -> tuple[str, int | str]:
    """Parse ``5432``, ``53/udp`` or ``http`` into a protocol and a port number or name.

    For a bare protocol such as ``icmp``, the port is 0.

    Raises:
        ConfigError: there is no such protocol or number.
    """
    port, _, protocol = text.partition("/")
    protocol = protocol.upper() or TCP
    if port.upper() == "ICMPV6":
        return ICMP, 0
    if port.upper() in _NAMES:
        return port.upper(), 0
    if protocol not in PROTOCOLS:
        raise ConfigError(f"{text}: the protocol is none of {', '.join(PROTOCOLS)}")
    if not port.isdecimal():
        return protocol, port
    if len(port) > 16 or not is_port(int(port)):
        raise ConfigError(f"{text[:32]}: ports are numbers from 1 to {PORT_MAX}")
    return protocol, int(port)


def open_ports(rules: Rules, direction: Direction, own: End, other: End) -> tuple[Ports, Ports]:
    """Return the ports that the policies of ``own`` allow, and the ports that actually pass.

    The second set also has the denied ports that audit mode lets through.

    Raises:
        ConfigError: the rules between these ends have too many different ports.
    """
    if own.pod is None:
        return ALL_PORTS, ALL_PORTS
    rules = narrowed(rules, own.pod, direction, other)
    source, destination = (own, other) if direction is Direction.EGRESS else (other, own)
    matching = (rule for policy in rules.policies for rule in policy.rules[direction])
    allowed = passing = 0
    parts = _split(matching, destination.pod, own.pod)
    if rules.is_unattributed(destination):  # on an unknown pod, a named port may be any port
        parts = _partition(parts, ports_of(tuple(map(PortRange, PROTOCOLS)), None))
    for ports in _partition(parts, _DNS) if other.is_node else parts:
        protocol, last = divmod(ports.bit_length() - 1, PORT_MAX)
        decision = decide(rules, Connection(source, destination, _NAMES[protocol], last + 1))
        verdict = decision.egress if direction is Direction.EGRESS else decision.ingress
        allowed |= ports if verdict.allowed else 0
        passing |= ports if verdict.allowed or verdict.audited else 0
    return allowed, passing


def _split(rules: Iterable[Rule], receiver: Pod | None, subject: Pod) -> list[Ports]:
    """Partition all ports into sets such that each rule treats all ports of a set alike."""
    lists = {rule.ports for rule in rules}
    if len(lists) > _LISTS_MAX:
        raise ConfigError(
            f"{subject.key}: its rules for one peer have more than {_LISTS_MAX} different lists "
            "of ports; ask 'weft policy explain' about one port"
        )
    found = [ALL_PORTS]
    for each in lists - {None}:
        found = _partition(found, ports_of(each, receiver))
    return found


def _partition(sets: Iterable[Ports], ports: Ports) -> list[Ports]:
    return [part for whole in sets for part in (whole & ports, whole ^ whole & ports) if part]
