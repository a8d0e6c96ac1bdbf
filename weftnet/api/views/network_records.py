"""The networks and containers of all hosts, as records for the API and the web UI.

An *endpoint* is one container's membership of one network.

Ref: docs/reference/http-api.md#networks.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from ipaddress import IPv4Interface, IPv4Network
from typing import Any

import msgspec

from weftnet.api.node_view import NodeView
from weftnet.base.names import PeerName
from weftnet.contract.networks import (
    DEFAULT_NETWORK,
    EndpointRecord,
    HostRecord,
    NamedNetwork,
    NetworkEndpoint,
    NetworkList,
    NetworkRecord,
)
from weftnet.ui.formatting import natural


class NetworksView:
    """The networks and endpoints of all hosts, as far as this node knows them.

    ``unlisted`` are the peers that announce neither networks nor endpoints, such as Weave Net's.
    """

    def __init__(
        self,
        view: NodeView,
        networks: Iterable[NamedNetwork],
        endpoints: Mapping[PeerName, Sequence[NetworkEndpoint]],
        unlisted: Iterable[PeerName],
    ) -> None:
        peers = {each.peer: each.nick for each in view.membership.peers}
        self._plan = view.plan
        self._reachable = frozenset(peers)
        self._nicks = peers
        self._networks = sorted(networks, key=lambda one: (natural(one.name), bool(one.conflict)))
        if view.ipam is not None:
            status = view.ipam.status
            self._nicks = {share.peer: share.nick for share in status.shares} | peers
            subnet = IPv4Network(tuple(status.default_subnet))
            default = NamedNetwork(DEFAULT_NETWORK, subnet, isolated=False, hosts=self._reachable)
            self._networks.insert(0, default)
        self._endpoints = [
            (peer, endpoint) for peer, of_peer in endpoints.items() for endpoint in of_peer
        ]
        self._named: dict[str, list[NamedNetwork]] = {}
        for network in self._networks:
            self._named.setdefault(network.name, []).append(network)
        members = {
            (id(self._network_of(peer, one)), peer, one.container) for peer, one in self._endpoints
        }
        self._counts = Counter(network for network, _, _ in members)
        self._unlisted = unlisted

    def networks(self) -> list[NetworkRecord]:
        """Return the records of all networks, with the default network first."""
        return [self._network(one) for one in self._networks]

    def inspect(self, name: str) -> dict[str, Any] | None:
        """Return the record of a network with its endpoints; None if there is no such network."""
        if (found := next((one for one in self._networks if one.name == name), None)) is None:
            return None
        members = (each for each in self._endpoints if each[1].network == name)
        return {**msgspec.to_builtins(self._network(found)), "Endpoints": self._sorted(members)}

    def hosts(self, name: str) -> list[HostRecord]:
        """Return the records of the hosts that have a network with this name."""
        return self._hosts(
            {peer for network in self._named.get(name, ()) for peer in network.hosts}
        )

    def endpoints(self) -> dict[str, Any]:
        """Return the records of all endpoints, and of the hosts whose endpoints are unknown."""
        found = self._sorted(self._endpoints)
        return {"Endpoints": found, "UnlistedHosts": self._hosts(self._unlisted)}

    def listed(self) -> NetworkList:
        """Return all records for the web UI, which sorts the endpoints itself."""
        endpoints = [self._endpoint(*each) for each in self._endpoints]
        return NetworkList(self.networks(), endpoints, self._hosts(self._unlisted))

    def _network_of(self, peer: PeerName, endpoint: NetworkEndpoint) -> NamedNetwork | None:
        """Return the network of an endpoint.

        Hosts may have created networks with the same name and different settings. The endpoint's
        subnet and host then decide which of them it belongs to.
        """
        named = self._named.get(endpoint.network, ())
        if len(named) < 2:
            return next(iter(named), None)
        subnets = {self._plan.ring_subnet(each.network) for each in endpoint.addresses}
        return max(named, key=lambda one: (one.subnet in subnets, peer in one.hosts))

    def _network(self, network: NamedNetwork) -> NetworkRecord:
        gateway = network.gateway
        gateways = () if gateway is None else self._plan.addresses(IPv4Interface(gateway))
        return NetworkRecord(
            name=network.name,
            kind=_kind(network),
            subnets=[str(one) for one in self._plan.networks(network.subnet)],
            gateways=[str(one.ip) for one in gateways],
            internal=network.internal,
            isolated=network.isolated,
            conflict=network.conflict,
            hosts=self._hosts(network.hosts),
            containers=self._counts[id(network)],
        )

    def _endpoint(self, peer: PeerName, one: NetworkEndpoint) -> EndpointRecord:
        return EndpointRecord(
            *(one.network, one.container, one.label, self._nick(peer), str(peer)),
            [str(address) for address in one.addresses],
            *(one.names, one.ready, one.is_unused),
        )

    def _sorted(self, found: Iterable[tuple[PeerName, NetworkEndpoint]]) -> list[EndpointRecord]:
        return sorted(
            (self._endpoint(*each) for each in found),
            key=lambda one: tuple(
                map(natural, (one.network, one.label or one.container, one.host))
            ),
        )

    def _hosts(self, peers: Iterable[PeerName]) -> list[HostRecord]:
        return [
            HostRecord(self._nick(one), str(one), one in self._reachable)
            for one in sorted(peers, key=lambda one: (natural(self._nick(one)), one))
        ]

    def _nick(self, peer: PeerName) -> str:
        return self._nicks.get(peer) or str(peer)


def _kind(network: NamedNetwork) -> str:
    if network.conflict:
        return "conflict"
    if not network.isolated:
        return "open"
    return "internal" if network.internal else "isolated"
