"""The names that say on which host something runs. Sans-IO.

They are derived from the hosts' nicknames when they are queried, and are in no table:

    host.weave.local             all hosts, except clients such as an administrator's machine
    HOST.host.weave.local        one host
    NAME.HOST.host.weave.local   the containers of that host that have the name NAME

Ref: docs/protocol/dns.md#names-of-hosts-and-replicas.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Container, Iterable, Iterator
from ipaddress import ip_address
from typing import Final, NamedTuple

from weftnet.base.ip import Family
from weftnet.base.names import PeerName
from weftnet.mesh.gossip.dns_wire import Name
from weftnet.mesh.interface import Mesh

#: The label below the domain. Docker reserves this name, so no network of Docker has it.
ZONE: Final = "host"
_INVALID: Final = re.compile(r"[^a-z0-9_.-]")


class NamedHost(NamedTuple):
    """A peer, with its name without the domain, and its first underlay address of each family."""

    origin: int
    name: str
    addresses: tuple[int, ...] = ()
    is_client: bool = False


def hosts_of(mesh: Mesh, clients: Container[PeerName]) -> Iterator[NamedHost]:
    """Yield the hosts of the mesh, including this one."""
    for peer in mesh.peers:
        info = mesh.own_info() if peer.name == mesh.options.name else mesh.peer_info(peer.name)
        first = {Family.of(ip): int(ip_address(ip)) for ip in reversed(info.ips if info else ())}
        label = _INVALID.sub("-", (peer.nick or str(peer.name)).lower()).strip(".")
        yield NamedHost(
            int(peer.name), f"{label}.{ZONE}", tuple(first.values()), peer.name in clients
        )


def lookup(
    name: str, hosts: Iterable[NamedHost], containers: Callable[[str], Iterable[Name]]
) -> Iterator[Name]:
    """Yield the entries for a name in the zone. ``containers`` returns those for any other name."""
    for host in hosts:
        if name == host.name or (name == ZONE and not host.is_client):
            yield from (Name(name, host.origin, ZONE, address) for address in host.addresses)
        elif (bare := name.removesuffix(f".{host.name}")) != name:
            yield from (entry for entry in containers(bare) if entry.origin == host.origin)
