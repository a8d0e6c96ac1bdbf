"""The identity and the settings of this router in the mesh."""

from __future__ import annotations

import ipaddress
from dataclasses import dataclass, field
from typing import Final

from weftnet.base.names import PeerName
from weftnet.mesh.endpoints import split_addr
from weftnet.options.common import DEFAULT_PORT
from weftnet.options.node import MeshSettings

HANDSHAKES_MAX: Final = 64
DIALS_MAX: Final = 2048

Network = ipaddress.IPv4Network | ipaddress.IPv6Network


@dataclass(frozen=True)
class MeshOptions(MeshSettings):
    """The identity and the settings of this router. ``uid`` is random for each run, and not 0.

    A ``password`` of None means that there is no password. ``old_password`` is accepted too, while
    peers still have it.

    ``overlays`` are this node's data paths in order of preference. ``features`` are further keys
    for its introduction. Connections are numbered from ``first_conn`` on. ``short_id`` is the first
    short ID (the peer's number in VXLAN datagrams) to claim, or None for a random one.

    Besides ``conn_limit`` connections, there are at most ``handshakes_max`` inbound and
    ``dials_max`` outbound connections that are not admitted yet. With more than ``full_mesh_limit``
    peers the mesh is *thin*: each node connects to only a few. With a limit of 0 it is never thin.
    """

    name: PeerName
    nick: str
    uid: int
    port: int = DEFAULT_PORT
    password: bytes | None = field(default=None, repr=False)
    old_password: bytes | None = field(default=None, repr=False)
    handshakes_max: int = HANDSHAKES_MAX
    dials_max: int = DIALS_MAX
    discovery: bool = True
    trusted_subnets: tuple[Network, ...] = ()
    overlays: tuple[str, ...] = ("sleeve",)
    features: tuple[tuple[str, str], ...] = ()
    short_id: int | None = None
    first_conn: int = 1

    @property
    def may_be_thin(self) -> bool:
        """True if the node keeps only a few connections once there are many peers."""
        return self.discovery and self.full_mesh_limit > 0

    @property
    def passwords(self) -> tuple[bytes, ...]:
        """The accepted passwords, the new one first."""
        return tuple(each for each in (self.password, self.old_password) if each)

    def trusts(self, addr: str) -> bool:
        """Return whether ``IP:port`` lies in a trusted subnet."""
        split = split_addr(addr)
        return split is not None and self.trusts_ip(split[0])

    def trusts_ip(self, ip: str) -> bool:
        """Return whether an IP address lies in a trusted subnet."""
        return any(ipaddress.ip_address(ip) in network for network in self.trusted_subnets)
