"""The specifications of the networks that the node creates in Docker, and checks of existing ones.

The node creates the network "weave". It also replaces each new network that uses Docker's own IPAM.

Ref: docs/protocol/docker.md#networks.
"""

from __future__ import annotations

from msgspec.structs import replace

from weftnet.base.ip import Family
from weftnet.contract.networks import DEFAULT_NETWORK
from weftnet.contract.warnings import NodeWarning, WarningCode
from weftnet.docker.engine import Ipam, NetworkInfo, NetworkSpec, Subnet
from weftnet.docker.messages import DRIVERS
from weftnet.docker.settings import MULTICAST, Network
from weftnet.docker.subnets import contains_clients, is_custom, is_placeholder, is_served
from weftnet.ipam.service import IpamService


def default_spec(addresses: IpamService, *, needs_ipv4: bool) -> NetworkSpec:
    """Return the specification of the network "weave".

    ``needs_ipv4`` is true if this version of Docker requires IPv4 on every network.
    """
    plan, ring_subnet = addresses.plan, addresses.default_subnet
    subnets = dict.fromkeys((*([ring_subnet] if needs_ipv4 else ()), *plan.networks(ring_subnet)))
    return NetworkSpec(
        DEFAULT_NETWORK,
        DRIVERS[1],
        Ipam(DRIVERS[1], [Subnet(str(each)) for each in subnets]),
        options={MULTICAST: "true"},
        ipv4=ring_subnet in subnets,
        ipv6=Family.IPV6 in plan.families,
    )


def with_our_ipam(found: NetworkInfo, known: Network, addresses: IpamService) -> NetworkSpec:
    """Return the specification that replaces a network's default IPAM by the driver's IPAM.

    The result keeps the subnets that the node serves, and those that the user has given. A subnet
    counts as given by the user in three cases: ``known`` has it, it has an ``--ip-range``, or its
    gateway differs from Docker's own choice, which is the subnet's first address.
    """
    config = {}
    for subnet, each in found.subnets().items():
        is_first = each.gateway.partition("/")[0] == str(subnet[0] + 1)
        if is_served(subnet, addresses):
            config[subnet] = replace(each, gateway="") if is_first else each
        elif str(subnet) in (known.subnet, known.subnet6) or each.ip_range or not is_first:
            config[subnet] = each
    has_subnet6 = any(each.version == 6 for each in config)
    mapped = (each for each in config if each.version == 4 or not is_custom(each, addresses))
    for ring_subnet in filter(None, list(map(addresses.plan.ring_subnet, mapped))):
        if found.ipv4:
            config.setdefault(ring_subnet, Subnet(str(ring_subnet)))
        if found.ipv6 and not has_subnet6:
            subnet6 = addresses.plan.mapped(ring_subnet)
            config[subnet6] = Subnet(str(subnet6))
    kept = (found.internal, found.attachable, found.options, found.labels, found.ipv4, found.ipv6)
    return NetworkSpec(found.name, found.driver, Ipam(found.driver, [*config.values()]), *kept)


def defect(found: NetworkInfo, addresses: IpamService) -> str:
    """Return why a network cannot serve as the network "weave"; "" if it can."""
    if found.driver not in DRIVERS:
        return f'has the driver "{found.driver}"'
    served = {each: is_placeholder(each) or is_served(each, addresses) for each in found.subnets()}
    for each, is_ours in served.items():
        if each.version == 6 and not is_ours:
            return f"has the subnet {each}, in which the node has no addresses"
    if not any(served.values()):
        return f"is outside the address range {addresses.universe}"
    if not found.ipv4 and Family.IPV4 in addresses.plan.families:
        return "has no IPv4"
    return ""


def wide_placeholder(found: NetworkInfo) -> NodeWarning | None:
    """Return a warning if a network's placeholder subnet contains real addresses.

    Docker may have stored 0.0.0.0/0 as the placeholder for a subnet that was not chosen yet. See
    :mod:`weftnet.docker.subnets`.
    """
    if (shown := next(filter(contains_clients, found.subnets()), None)) is None:
        return None
    text = (
        f'Docker shows the subnet of its network "{found.name}" as {shown}, so a firewall or proxy '
        "that trusts Docker's subnets trusts every client"
    )
    remedy = (
        "remove its containers and the network, and create both again; in a Compose project, run "
        "'docker compose down' and 'docker compose up -d'"
    )
    return NodeWarning(WarningCode.DOCKER_NETWORK, text, remedy, found.name)
