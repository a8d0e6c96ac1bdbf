"""Computes the translations that the node adds for the ports that Docker publishes. Sans-IO.

Docker accepts no port mappings from a remote driver. Instead, it reserves, lists and forwards a
container's ports on its own bridge ``docker_gwbridge``. If the host is the container's router, the
host translates the ports to the overlay address before Docker's rules apply.

Ref: docs/protocol/docker.md#published-ports.
"""

from __future__ import annotations

import socket
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from ipaddress import IPv4Address, IPv6Address, ip_address
from typing import Final

import msgspec
from msgspec.structs import replace

from weftnet.containers.runtimes.description import HostPort
from weftnet.docker.messages import PortBinding

_NAMES: Final[dict[int, str]] = {socket.IPPROTO_TCP: "tcp", socket.IPPROTO_UDP: "udp"}
_ANY4: Final = str(IPv4Address(0))

#: IP protocol, first and last port.
PortRange = tuple[int, int, int]


class Forward(msgspec.Struct, frozen=True, order=True):
    """``count`` consecutive host ports from ``host_port``, forwarded to the ports from ``port``."""

    protocol: str
    host_ip: str
    host_port: int
    port: int
    count: int = 1

    def __post_init__(self) -> None:
        ip_address(self.host_ip)  # a stored record may be damaged


def container_ports(bindings: Iterable[PortBinding]) -> tuple[PortRange, ...]:
    """Return the container's published ports, merged into as few ranges as possible."""
    ranges: list[PortRange] = []
    for protocol, port in sorted({(each.proto, each.port) for each in bindings}):
        extends = ranges and (ranges[-1][0], ranges[-1][2]) == (protocol, port - 1)
        ranges.append((protocol, ranges.pop()[1] if extends else port, port))
    return tuple(ranges)


def ipv4_forwards(reserved: Mapping[str, list[HostPort]]) -> tuple[Forward, ...]:
    """Return the ports to forward over IPv4, which are the ports that Docker lists."""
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
    """Return the ports to forward over IPv6, for a container that has started successfully.

    Without its userland proxy, Docker reserves and lists only the ports of IPv4.
    """
    found = set()
    restricted = {(each.proto, each.host_port) for each in bindings if each.host_ip}
    for binding in bindings:
        try:
            name, host_ip = _NAMES[binding.proto], IPv6Address(binding.host_ip or "::")
        except KeyError, ValueError:
            continue
        listed = reserved.get(f"{binding.port}/{name}") or ()
        host_ports = _reserved(binding, listed, str(host_ip))
        if not host_ports and not binding.host_ip:
            host_ports = _reserved(binding, listed, _ANY4)
            host_ports = [each for each in host_ports if (binding.proto, each) not in restricted]
        elif not host_ports and binding.host_port and binding.host_port_end <= binding.host_port:
            host_ports = [binding.host_port]
        found |= {Forward(name, str(host_ip), each, binding.port) for each in host_ports}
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
    """Predict what Docker will list for the bindings that name one host port.

    A binding without a host address can be predicted only if ``binds_everywhere`` is true, which
    means that Docker binds such ports to all addresses.
    """
    found: dict[str, list[HostPort]] = {}
    default = (_ANY4, "::") if binds_everywhere else ()
    for binding in filter(is_fixed, bindings):
        addresses = (binding.host_ip,) if binding.host_ip else default
        listed = found.setdefault(f"{binding.port}/{_NAMES[binding.proto]}", [])
        listed += (HostPort(address, str(binding.host_port)) for address in addresses)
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


def _next(run: Forward) -> Forward:
    return Forward(run.protocol, run.host_ip, run.host_port + run.count, run.port + run.count)
