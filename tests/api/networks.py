"""Sample data for the API tests: a three-tier application on the hosts of ``tests.ui.network``."""

from __future__ import annotations

from ipaddress import IPv4Interface, IPv4Network

from tests.ui.network import name_of
from weftnet.api.networks import NetworkHost
from weftnet.api.views.network_records import NetworksView
from weftnet.base.errors import ConfigError
from weftnet.contract.networks import NamedNetwork, NetworkEndpoint


def endpoint(network, label, address, *names):
    return NetworkEndpoint(network, label.encode().hex(), label, (IPv4Interface(address),), names)


_HOSTS = frozenset({name_of(0), name_of(1)})
NETWORKS = (
    NamedNetwork("shop_front", IPv4Network("10.32.4.0/22"), hosts=_HOSTS),
    NamedNetwork(
        "shop_back", IPv4Network("10.32.8.0/22"), internal=True, hosts=_HOSTS | {name_of(4)}
    ),
)
ENDPOINTS = {
    name_of(0): (
        endpoint("shop_front", "shop-app-1", "10.32.4.1/22", "app"),
        endpoint("shop_back", "shop-app-1", "10.32.8.1/22", "app"),
    ),
    name_of(1): (
        endpoint("shop_back", "shop-db-1", "10.32.10.1/22", "db"),
        endpoint("shop_front", "shop-proxy-1", "10.32.6.1/22", "proxy"),
        endpoint("weave", "<b>job</b>\x1b", "10.32.128.0/16"),
    ),
}


async def _refuse(name):
    raise ConfigError(f"{name} is in use")


SHOP = NetworkHost(
    lambda node: NetworksView(node, NETWORKS, ENDPOINTS, {name_of(2)}), _refuse, _refuse
)
