"""The addresses of containers on *open* internal networks, which must get no outbound access.

A runtime may have stored an internal network that is open, that is, not isolated. Containers of the
default network ``weave`` may have addresses in the subnet of such a network, and must keep their
outbound access. So the packet filter cannot block the whole subnet, and blocks single addresses.
"""

from __future__ import annotations

from collections.abc import Iterable
from ipaddress import IPv4Address, IPv4Network

from weftnet.base.names import PeerName
from weftnet.base.signals import Signal
from weftnet.ipam.mapping import ring_address_of
from weftnet.networks.endpoints import EndpointChange
from weftnet.networks.service import NetworkService


class ClosedAddresses:
    """The addresses of these containers on all hosts, in the IPv4 form that the IPAM ring records.

    ``changed`` is emitted on a change.
    """

    def __init__(self, service: NetworkService, default_subnet: IPv4Network) -> None:
        self.addresses: frozenset[IPv4Address] = frozenset()
        self.changed = Signal[[]]()
        self._service = service
        self._default_subnet = default_subnet
        self._subnets: dict[str, list[IPv4Network]] = {}
        self._by_host: dict[PeerName, frozenset[IPv4Address]] = {}
        service.changed.connect(self._find_networks)
        service.endpoints_changed.connect(self._follow)
        self._find_networks()

    def _find_networks(self) -> None:
        before, self._subnets = self._subnets, {}
        for one in self._service.networks():
            if one.internal and not one.isolated and not self._default_subnet.subnet_of(one.subnet):
                self._subnets.setdefault(one.name, []).append(one.subnet)
        if self._subnets != before:
            self._find_addresses(self._service.endpoints())

    def _follow(self, change: EndpointChange) -> None:
        if any(each.network in self._subnets for each in (*change.gone, *change.new)):
            self._find_addresses([change.host])

    def _find_addresses(self, hosts: Iterable[PeerName]) -> None:
        has_changed = False
        for host in hosts:
            found = frozenset(
                ring_address
                for endpoint in self._service.endpoints().get(host, ())
                for subnet in self._subnets.get(endpoint.network, ())
                for ring_address in map(ring_address_of, endpoint.addresses)
                if ring_address in subnet
            )
            has_changed |= found != self._by_host.pop(host, frozenset())
            if found:
                self._by_host[host] = found
        if has_changed:
            self.addresses = frozenset().union(*self._by_host.values())
            self.changed.emit()
