"""What the node adds to the ports that Docker publishes. Without I/O.

Docker takes no port mappings from a remote driver. So it reserves, lists and forwards a container's
ports on its own bridge ``docker_gwbridge``. Where the host routes for the container, the host
translates them to the overlay address first. Elsewhere a table in the container does.

Source of truth: docs/protocol/docker.md#published-ports.
"""

from __future__ import annotations

import socket
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from ipaddress import IPv4Address, IPv6Address, ip_address
from typing import Final

import msgspec
from msgspec.structs import replace

from weftnet.base.ip import Address
from weftnet.containers.runtimes.description import HostPort
from weftnet.docker.messages import PortBinding
from weftnet.host.firewall.expressions import ACCEPT, TO_HOST, daddr, dport, match
from weftnet.host.firewall.ruleset import delete_table, empty_table
from weftnet.linux.packet_filter.nft import Command

_TABLE: Final = "weave_ports"
_NAMES: Final[dict[int, str]] = {socket.IPPROTO_TCP: "tcp", socket.IPPROTO_UDP: "udp"}
_ANY4: Final = str(IPv4Address(0))
#: After the container's own translations.
_PRIORITY: Final = -90

#: IP protocol, first and last port.
PortRange = tuple[int, int, int]


class Forward(msgspec.Struct, frozen=True, order=True):
    """``count`` consecutive ports of the host, and their first target."""

    protocol: str
    host_ip: str
    host_port: int
    port: int
    count: int = 1

    def __post_init__(self) -> None:
        ip_address(self.host_ip)  # a stored record may be damaged


def container_ports(bindings: Iterable[PortBinding]) -> tuple[PortRange, ...]:
    """Return the container's ports that are published, as few ranges."""
    ranges: list[PortRange] = []
    for protocol, port in sorted({(each.proto, each.port) for each in bindings}):
        extends = ranges and (ranges[-1][0], ranges[-1][2]) == (protocol, port - 1)
        ranges.append((protocol, ranges.pop()[1] if extends else port, port))
    return tuple(ranges)


def ipv4_forwards(reserved: Mapping[str, list[HostPort]]) -> tuple[Forward, ...]:
    """Return the ports to forward by IPv4: those that Docker lists."""
    found = set()
    for key, listed in reserved.items():
        port, _, protocol = key.partition("/")
        for each in listed:
            with suppress(ValueError):
                host_ip = str(IPv4Address(each.host_ip))
                found.add(Forward(protocol, host_ip, int(each.host_port), int(port)))
    return _merged(found)


def proxy_forwards(bindings: Iterable[PortBinding], target: IPv4Address) -> Iterator[Forward]:
    """Yield the ports at ``target`` to which Docker's proxy connects."""
    for protocol, first, last in container_ports(bindings):
        if protocol in _NAMES:
            yield Forward(_NAMES[protocol], str(target), first, first, last - first + 1)


def ipv6_forwards(
    bindings: Sequence[PortBinding], reserved: Mapping[str, list[HostPort]]
) -> tuple[Forward, ...]:
    """Return the ports to forward by IPv6, of a container whose start has succeeded.

    Without its userland proxy, Docker reserves and lists only the ports of IPv4.
    """
    found = set()
    restricted = {(each.proto, each.host_port) for each in bindings if each.host_ip}
    for binding in bindings:
        try:
            name, host_ip = _NAMES[binding.proto], IPv6Address(binding.host_ip or "::")
        except (KeyError, ValueError):
            continue
        listed = reserved.get(f"{binding.port}/{name}") or ()
        numbers = _reserved(binding, listed, str(host_ip))
        if not numbers and not binding.host_ip:
            numbers = _reserved(binding, listed, _ANY4)
            numbers = [each for each in numbers if (binding.proto, each) not in restricted]
        elif not numbers and binding.host_port and binding.host_port_end <= binding.host_port:
            numbers = [binding.host_port]
        found |= {Forward(name, str(host_ip), each, binding.port) for each in numbers}
    return _merged(found)


def _merged(found: Iterable[Forward]) -> tuple[Forward, ...]:
    merged: list[Forward] = []
    for each in sorted(found):
        if merged and each == _next(merged[-1]):
            merged[-1] = replace(merged[-1], count=merged[-1].count + 1)
        else:
            merged.append(each)
    return tuple(merged)


def fixed_ports(
    bindings: Iterable[PortBinding], *, binds_everywhere: bool
) -> dict[str, list[HostPort]]:
    """Return what Docker will list for the given host ports.

    Those without an address are known only if Docker ``binds_everywhere`` by default.
    """
    found: dict[str, list[HostPort]] = {}
    default = (_ANY4, "::") if binds_everywhere else ()
    for each in filter(is_fixed, bindings):
        addresses = (each.host_ip,) if each.host_ip else default
        listed = found.setdefault(f"{each.port}/{_NAMES[each.proto]}", [])
        listed += (HostPort(one, str(each.host_port)) for one in addresses)
    return found


def is_fixed(binding: PortBinding) -> bool:
    """Return whether a binding names one host port of TCP or UDP."""
    is_one = binding.host_port > 0 and binding.host_port_end <= binding.host_port
    return is_one and binding.proto in _NAMES


def _reserved(binding: PortBinding, listed: Iterable[HostPort], host_ip: str) -> list[int]:
    first = binding.host_port
    last = max(first, binding.host_port_end) if first else 0xFFFF
    texts = (each.host_port for each in listed if each.host_ip == host_ip)
    return [int(each) for each in texts if each.isdecimal() and first <= int(each) <= last]


def _next(one: Forward) -> Forward:
    return Forward(one.protocol, one.host_ip, one.host_port + one.count, one.port + one.count)


def redirect_table(ports: Sequence[PortRange], addresses: Sequence[Address]) -> list[Command]:
    """Return the container's table, which leads published ports to the first of its addresses.

    A packet that finds a socket is left alone: a UDP server on all addresses replies from the
    address of ``docker_gwbridge``, whichever one the request was translated to.
    """
    if not ports or not addresses:
        return delete_table("ip", _TABLE)
    has_socket = match({"socket": {"key": "transparent"}}, 1, "<=")
    rules = [[has_socket, ACCEPT], *([daddr(each), ACCEPT] for each in addresses)]
    for number, name in _NAMES.items():
        spans = [a if a == b else {"range": [a, b]} for kind, a, b in ports if kind == number]
        if spans:
            target = {"dnat": {"addr": str(addresses[0])}}
            rules.append([dport(name, {"set": spans}), TO_HOST, target])
    where = {"family": "ip", "table": _TABLE}
    hook = {"name": "published", "type": "nat", "hook": "prerouting", "prio": _PRIORITY}
    return [
        *empty_table("ip", _TABLE),
        {"add": {"chain": where | hook}},
        *({"add": {"rule": where | {"chain": "published", "expr": each}}} for each in rules),
    ]
