"""The hosts as DNS sees them, and the names that say on which host something runs. Sans-IO.

These names are derived from the hosts' nicknames when they are queried, and are in no table:

    host.weave.local             all hosts, except clients such as an administrator's machine
    HOST.host.weave.local        one host
    NAME.HOST.host.weave.local   the containers of that host that have the name NAME
    NAME.host.weave.local        those of all hosts

Ref: docs/protocol/dns.md#names-of-hosts-and-replicas.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator
from ipaddress import ip_address
from typing import Final, NamedTuple

from weftnet.base.ip import Family
from weftnet.base.names import PeerName
from weftnet.contract.networks import EXPOSE_USER
from weftnet.mesh.gossip.dns_wire import Name
from weftnet.mesh.interface import Mesh
from weftnet.nameserver.channel import HasPath
from weftnet.networks.service import NetworkService

#: The label below the domain. Docker reserves this name, so no network of Docker has it.
ZONE: Final = "host"
_INVALID: Final = re.compile(r"[^a-z0-9_.-]")


class NamedHost(NamedTuple):
    """A peer, with its name without the domain, and its first underlay address of each family."""

    origin: int
    name: str
    addresses: tuple[int, ...] = ()
    is_client: bool = False


class Hosts:
    """The hosts of the mesh. ``has_path`` returns whether frames reach a peer without a route."""

    def __init__(
        self, mesh: Mesh, networks: NetworkService | None, has_path: HasPath | None
    ) -> None:
        self._mesh = mesh
        self._networks = networks
        self._has_path = has_path

    def named(self) -> Iterator[NamedHost]:
        """Yield all hosts, including this one."""
        mesh, clients = self._mesh, () if self._networks is None else self._networks.clients()
        for peer in mesh.peers:
            info = mesh.own_info() if peer.name == mesh.options.name else mesh.peer_info(peer.name)
            first = {
                Family.of(ip): int(ip_address(ip)) for ip in reversed(info.ips if info else ())
            }
            label = _INVALID.sub("-", (peer.nick or str(peer.name)).lower()).strip(".")
            yield NamedHost(
                int(peer.name), f"{label}.{ZONE}", (*first.values(),), peer.name in clients
            )

    def reaches(self, origin: int) -> bool:
        """Return whether frames reach a host."""
        peer = PeerName.from_int(origin)
        if peer == self._mesh.options.name or self._mesh.routes.frame_hop(peer) is not None:
            return True
        return self._has_path is not None and self._has_path(peer)

    def is_on(self, origin: int, network: str) -> bool:
        """Return whether frames reach a host that has a network. Every host has the default one."""
        named = None if self._networks is None else self._networks.get(network)
        return self.reaches(origin) and (named is None or PeerName.from_int(origin) in named.hosts)

    def is_visiting_alone(self, network: str) -> bool:
        """Return whether this host is exposed in a network, and has no route to any peer."""
        users = () if self._networks is None else self._networks.users().get(network, ())
        return EXPOSE_USER in users and len(self._mesh.routes.frame_routes()) <= 1


def lookup(
    name: str, hosts: Iterable[NamedHost], containers: Callable[[str], Iterable[Name]]
) -> Iterator[Name]:
    """Yield the entries for a name in the zone. ``containers`` returns those for any other name."""
    for host in hosts:
        if name == host.name or (name == ZONE and not host.is_client):
            yield from (Name(name, host.origin, ZONE, address) for address in host.addresses)
        elif (bare := name.removesuffix(f".{host.name}")) != name:
            yield from (entry for entry in containers(bare) if entry.origin == host.origin)
