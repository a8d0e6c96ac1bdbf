"""The networks and containers of all hosts, as records for the API and the web UI.

An *endpoint* is one container's membership of one network.

Ref: docs/reference/http-api.md#networks.
"""

from __future__ import annotations

import heapq
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from ipaddress import IPv4Interface, IPv4Network
from typing import TYPE_CHECKING, Any, Final

from weftnet.api.node_view import NodeView
from weftnet.api.views.printable import printable
from weftnet.base.names import PeerName
from weftnet.contract.networks import DEFAULT_NETWORK, NamedNetwork, NetworkEndpoint
from weftnet.ui.formatting import natural, short_id
from weftnet.ui.overview import EndpointRow, NetworkList, NetworkRow

if TYPE_CHECKING:
    from weftnet.ui.page import Query

#: Maximum number of rows in a table of the web UI, which is rendered every two seconds.
ROWS_MAX: Final = 200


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

    def networks(self) -> list[dict[str, Any]]:
        """Return the records of all networks, with the default network first."""
        return [self._network(one) for one in self._networks]

    def inspect(self, name: str) -> dict[str, Any] | None:
        """Return the record of a network with its endpoints; None if there is no such network."""
        if (found := next((one for one in self._networks if one.name == name), None)) is None:
            return None
        members = (each for each in self._endpoints if each[1].network == name)
        return self._network(found) | {"Endpoints": list(self._records(members))}

    def hosts(self, name: str) -> list[dict[str, Any]]:
        """Return the records of the hosts that have a network with this name."""
        return self._hosts(
            {peer for network in self._named.get(name, ()) for peer in network.hosts}
        )

    def endpoints(self) -> dict[str, Any]:
        """Return the records of all endpoints, and of the hosts whose endpoints are unknown."""
        found = list(self._records(self._endpoints))
        return {"Endpoints": found, "UnlistedHosts": self._hosts(self._unlisted)}

    def tables(self, query: Query) -> NetworkList:
        """Return the first rows for the web UI that match the search."""
        networks = (self._network_row(one) for one in self._networks)
        found = [
            (peer, one)
            for peer, one in self._endpoints
            if not query.find
            or query.matches(one.network, one.label, one.container, self._nick(peer), *one.names)
            or query.matches(*map(str, one.addresses))
        ]
        shown = [one for one in networks if query.matches(one.name, *one.subnets, *one.hosts)]
        return NetworkList(
            networks=tuple(shown[:ROWS_MAX]),
            networks_total=len(self._networks),
            endpoints=tuple(
                EndpointRow(
                    printable(one.container),
                    printable(one.label or short_id(one.container)),
                    printable(one.network),
                    str(peer),
                    printable(self._nick(peer)),
                    tuple(map(str, one.addresses)),
                )
                for peer, one in heapq.nsmallest(ROWS_MAX, found, key=self._by_container)
            ),
            endpoints_total=len(self._endpoints),
            containers_total=len({(peer, one.container) for peer, one in self._endpoints}),
            unlisted=tuple(sorted(printable(self._nick(one)) for one in self._unlisted)),
        )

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

    def _network(self, network: NamedNetwork) -> dict[str, Any]:
        gateway = network.gateway
        gateways = () if gateway is None else self._plan.addresses(IPv4Interface(gateway))
        return {
            "Name": network.name,
            "Kind": _kind(network),
            "Subnets": [str(one) for one in self._plan.networks(network.subnet)],
            "Gateways": [str(one.ip) for one in gateways],
            "Internal": network.internal,
            "Isolated": network.isolated,
            "Conflict": network.conflict,
            "Hosts": self._hosts(network.hosts),
            "Containers": self._counts[id(network)],
        }

    def _network_row(self, network: NamedNetwork) -> NetworkRow:
        return NetworkRow(
            printable(network.name),
            _kind(network),
            tuple(map(str, self._plan.networks(network.subnet))),
            tuple(sorted((printable(self._nick(one)) for one in network.hosts), key=natural)),
            self._counts[id(network)],
        )

    def _records(
        self, found: Iterable[tuple[PeerName, NetworkEndpoint]]
    ) -> Iterator[dict[str, Any]]:
        for peer, one in sorted(found, key=self._order):
            yield {
                "Network": one.network,
                "Container": one.container,
                "Label": one.label,
                "Host": self._nick(peer),
                "Peer": str(peer),
                "Addresses": [str(address) for address in one.addresses],
                "Names": one.names,
                "Ready": one.ready,
                "Unused": one.is_unused,
            }

    def _hosts(self, peers: Iterable[PeerName]) -> list[dict[str, Any]]:
        return [
            {"Host": self._nick(one), "Peer": str(one), "Reachable": one in self._reachable}
            for one in sorted(peers, key=lambda one: (natural(self._nick(one)), one))
        ]

    def _nick(self, peer: PeerName) -> str:
        return self._nicks.get(peer) or str(peer)

    def _by_container(self, found: tuple[PeerName, NetworkEndpoint]) -> tuple[str, str, str]:
        network, container, host = self._order(found)
        return container, host, network

    def _order(self, found: tuple[PeerName, NetworkEndpoint]) -> tuple[str, str, str]:
        peer, one = found
        return one.network, one.label or one.container, self._nick(peer)


def _kind(network: NamedNetwork) -> str:
    if network.conflict:
        return "conflict"
    if not network.isolated:
        return "open"
    return "internal" if network.internal else "isolated"
