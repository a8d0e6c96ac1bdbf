"""Simulated hosts that each run a real NetworkCore, and do the work of its service."""

from __future__ import annotations

import math
from ipaddress import IPv4Interface, IPv4Network

from tests.sim.mesh.net import SimulatedMesh, name_of
from weftnet.base.ip import Family
from weftnet.base.names import PeerName
from weftnet.contract.networks import NamedNetwork, NetworkEndpoint, NetworkRequest
from weftnet.ipam.address import Cidr
from weftnet.ipam.store import RingEntry
from weftnet.mesh import events
from weftnet.networks import status
from weftnet.networks.core import NetworkCore, Stored
from weftnet.networks.subnets import Space

RANGE = Cidr.parse("10.32.0.0/12")
SPACE = Space(RANGE, RANGE)


def ring_of(owners: dict[str, int]) -> list[RingEntry]:
    """Make a ring from the first address and the host of each range."""
    return [
        RingEntry(int(IPv4Interface(ip)), int(name_of(host)), 0, 0) for ip, host in owners.items()
    ]


def endpoint(number: int) -> NetworkEndpoint:
    address = IPv4Interface((RANGE.addr + number, 12))
    return NetworkEndpoint("weave", f"{number:08x}" * 8, f"web-{number}", (address,), ("web",))


class SimulatedNetworksNode:
    """One run of a node. ``before`` is the run whose state file it has."""

    def __init__(
        self, net: SimulatedMesh, number: int, *peers, before=None, space=SPACE, skew_s=0, **options
    ):
        self.net, self.name = net, name_of(number)
        self.host = net.add(number, families=[Family.IPV4], **options)
        self.own_claims = before.own_claims if before else {}
        self.records = before.records if before else {}
        self.polls = 0
        #: The peers that frames reach even if they have left the topology.
        self.paths: set[PeerName] = set()
        self._wake_at = math.inf
        stored = Stored(
            list(filter(None, self.own_claims.values())),
            list(filter(None, self.records.values())),
            before.core.unaware if before else {},
        )
        self.core = NetworkCore(
            self.host.mesh,
            space,
            stored,
            lambda: net.now + skew_s,
            self._wake,
            self.paths.__contains__,
        )
        self.core.refresh()
        self.host.on_event = self._on_event
        self.host.connect(*peers)

    def acquire(self, name: str, subnet: str = "", user: str = "cni", **more) -> NamedNetwork:
        request = NetworkRequest(name, IPv4Network(subnet) if subnet else None, **more)
        network, changes = self.core.acquire(request, user)
        self._commit(changes)
        return self.core.networks[network]

    def drop(self, name: str, user: str = "cni") -> None:
        self._commit(self.core.drop(name, user))

    def attach(self, address: str) -> None:
        self.core.set_interface(address, [Cidr.parse(address)])

    def is_member(self, name: str, ip) -> bool:
        """Return whether the packet filter would let a member exchange packets with an address."""
        network, ip = self.core.get(name), IPv4Interface(ip).ip
        is_foreign = any(first <= ip <= last for first, last in network.foreign_ranges)
        return ip in network.subnet and ip not in network.foreign_addresses and not is_foreign

    def warnings(self) -> str:
        return "\n".join(
            each.line for each in status.warnings(self.core.catalogue, self.core.unaware)
        )

    def _commit(self, changes) -> None:
        self.own_claims |= changes
        if changes:
            self.core.apply(changes)

    def _on_event(self, event: events.Event) -> None:
        if isinstance(event, events.RoutesChanged | events.PeersGone | events.DirectoryChanged):
            self.core.replication.peers_changed()

    def _wake(self, at: float = 0.0) -> None:
        if (at := max(at, self.net.now)) < self._wake_at:
            self._wake_at = at
            self.net.later(at - self.net.now + 1e-6, self._poll, at)

    def _poll(self, at: float) -> None:
        if self.host.alive and at == self._wake_at:
            self._wake_at = math.inf
            self.polls += 1
            self._wake(self.core.poll())
            self._commit(self.core.obsolete())
            self.records |= self.core.table.unsaved
            self.core.table.unsaved.clear()


def start(
    net: SimulatedMesh, count: int, ring=(), *, connected: bool = True, **options
) -> list[SimulatedNetworksNode]:
    """Start hosts 1 to ``count``."""
    nodes = [
        SimulatedNetworksNode(net, number, *({1} - {number} if connected else ()), **options)
        for number in range(1, count + 1)
    ]
    for node in nodes:
        node.core.set_ring(ring)
    net.run(5)
    return nodes


def agree(nodes) -> bool:
    """Return whether each node has exactly the networks and endpoints that the nodes say."""
    claims = {(one, node.name) for node in nodes for one in node.core.own}
    own = {(node.name, one) for node in nodes for one in node.core.endpoints.get(node.name, ())}
    return all(
        {(one, host) for one, known in core.networks.items() for host in known.hosts} == claims
        and {(peer, one) for peer, some in core.endpoints.items() for one in some} == own
        and core.catalogue.lost_to == nodes[0].core.catalogue.lost_to
        and core.catalogue.usages == nodes[0].core.catalogue.usages
        for core in (node.core for node in nodes)
    )
