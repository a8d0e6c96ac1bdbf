"""The networks that the node asks Docker to create, and whether one that exists can serve."""

from __future__ import annotations

import contextlib
from ipaddress import IPv4Network, ip_network
from typing import Final

from msgspec.structs import replace

from weftnet.base.ip import Family, Network
from weftnet.docker.engine import Ipam, NetworkInfo, NetworkSpec, Subnet
from weftnet.docker.messages import DRIVERS
from weftnet.docker.networks import MULTICAST, is_dockers_choice
from weftnet.ipam.addresses import Addresses

DEFAULT_NETWORK: Final = "weave"


def default_spec(addresses: Addresses, *, needs_ipv4: bool) -> NetworkSpec:
    """Return the network "weave". ``needs_ipv4``: this Docker has no networks without it."""
    plan, numbers = addresses.plan, addresses.default_subnet
    subnets = dict.fromkeys((*([numbers] if needs_ipv4 else ()), *plan.networks(numbers)))
    return NetworkSpec(
        DEFAULT_NETWORK,
        DRIVERS[1],
        Ipam(DRIVERS[1], [Subnet(str(each)) for each in subnets]),
        options={MULTICAST: "true"},
        ipv4=numbers in subnets,
        ipv6=Family.IPV6 in plan.families,
    )


def with_our_ipam(found: NetworkInfo, addresses: Addresses) -> NetworkSpec:
    """Return a network that has Docker's IPAM as it would be with ours."""
    config = {
        # the first address is what Docker makes up if the user names no gateway
        subnet: replace(each, gateway="") if each.gateway == str(subnet[1]) else each
        for subnet, each in _subnets(found).items()
        if _is_ours(subnet, addresses) or not is_dockers_choice(subnet)
    }
    numbers = [each for each in map(addresses.plan.number, config) if each is not None]
    numbers = numbers or [addresses.default_subnet]
    versions = {each.version for each in config}
    if found.ipv4 and 4 not in versions:
        config |= {each: Subnet(str(each)) for each in numbers}
    if found.ipv6 and 6 not in versions:
        config |= {mapped: Subnet(str(mapped)) for mapped in map(addresses.plan.mapped, numbers)}
    kept = (found.internal, found.attachable, found.options, found.labels, found.ipv4, found.ipv6)
    return NetworkSpec(found.name, found.driver, Ipam(found.driver, [*config.values()]), *kept)


def defect(found: NetworkInfo, addresses: Addresses) -> str:
    """Return why a network cannot serve as the network "weave"; "" if it can."""
    if found.driver not in DRIVERS:
        return f'has the driver "{found.driver}"'
    subnets = _subnets(found)
    for each in subnets:
        if each.version == 6 and not _is_ours(each, addresses):
            return f"has the subnet {each}, in which the node has no addresses"
    if not any(_is_ours(each, addresses) for each in subnets):
        return f"is outside the address range {addresses.universe}"
    if not found.ipv4 and Family.IPV4 in addresses.plan.families:
        return "has no IPv4"
    return ""


def _is_ours(subnet: Network, addresses: Addresses) -> bool:
    plan = addresses.plan
    numbers = plan.number(subnet)
    is_served = isinstance(subnet, IPv4Network) or Family.IPV6 in plan.families
    return is_served and numbers is not None and numbers.overlaps(addresses.universe)


def _subnets(network: NetworkInfo) -> dict[Network, Subnet]:
    found = {}
    for each in network.ipam.config or ():
        with contextlib.suppress(ValueError):
            found[ip_network(each.subnet, strict=False)] = each
    return found
