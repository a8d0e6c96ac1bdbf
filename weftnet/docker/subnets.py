"""Classifies the subnets of Docker's networks, and defines the placeholder subnets.

If the user gives no ``--subnet``, a network's subnet depends on its name. But Docker passes the
name in no call, so the IPAM driver returns a *placeholder* subnet as the pool. The placeholder's
gateway is a random address, called its *token*. The token is also part of the pool's ID, and comes
back in CreateNetwork and in Docker's API. It thus links a pool to its network without any state.

Firewalls and proxies trust the subnets and gateways that Docker shows. For that reason, no
placeholder contains an address that a real client could have. The only exception is the placeholder
0.0.0.0/0, which Docker may still have stored for an existing network.

A *custom subnet* is a subnet that the user has given outside the node's allocation range, or
outside its IPv6 prefix.

Ref: docs/protocol/docker.md#addresses.
"""

from __future__ import annotations

import secrets
from ipaddress import IPv4Network, IPv6Network
from typing import Final

from weftnet.base.custom_subnets import may_be_custom
from weftnet.base.errors import ConfigError
from weftnet.base.ip import Address, Family, Network
from weftnet.ipam.service import IpamService

#: The address spaces by which the network driver recognises the pools of the IPAM driver. Only
#: inherited networks, such as Weave Net's, have "weaveglobal".
SPACES: Final = ("weavelocal", "weaveglobal")
#: The placeholders by IP version: "this network" of RFC 1122, and the discard prefix of RFC 6666.
PLACEHOLDERS: Final[dict[int, Network]] = {4: IPv4Network("0.0.0.0/8"), 6: IPv6Network("100::/64")}
#: The placeholder for the IPv4 pool if Docker would reject every IPv4 subnet. Docker before 27 does
#: so when a VPN's routes cover all addresses. Docker does not check the family of a pool, so the
#: driver can return this IPv6 subnet as the IPv4 pool.
SPARE_PLACEHOLDER: Final = IPv6Network("100::4:0:0/96")
_TOKENS: Final = (1 << 24) - 1


def new_token(placeholder: Network) -> Address:
    """Return a random address of a placeholder, to serve as its gateway and token."""
    return placeholder[1 + secrets.randbelow(_TOKENS)]


def is_placeholder(subnet: Network) -> bool:
    """Return whether a pool stands for the subnet that the nodes choose.

    That includes the 0.0.0.0/0 of stored networks, and Docker's 0.0.0.0/24 for "any /24".
    """
    return subnet[0].is_unspecified or subnet in (PLACEHOLDERS[6], SPARE_PLACEHOLDER)


def contains_clients(subnet: Network) -> bool:
    """Return whether a subnet is a stored placeholder that contains real addresses."""
    return is_placeholder(subnet) and subnet.prefixlen < PLACEHOLDERS[4].prefixlen


def is_served(subnet: Network, addresses: IpamService) -> bool:
    """Return whether a subnet overlaps the allocation range, or the corresponding IPv6 range.

    An address of the IPv6 range is the node's IPv6 prefix, followed by the 32 bits of an IPv4
    address of the allocation range.
    """
    if is_placeholder(subnet) or (ring_subnet := addresses.plan.ring_subnet(subnet)) is None:
        return False
    has_family = subnet.version == 4 or Family.IPV6 in addresses.plan.families
    return has_family and ring_subnet.overlaps(addresses.universe)


def is_custom(subnet: Network, addresses: IpamService) -> bool:
    """Return whether a subnet is outside the address range, or outside the IPv6 prefix."""
    whole = addresses.universe if subnet.version == 4 else addresses.plan.prefix
    return not is_placeholder(subnet) and (whole is None or not subnet.overlaps(whole))


def ring_subnet_of(subnet: Network, addresses: IpamService) -> IPv4Network:
    """Return the IPv4 subnet under which IPAM records a subnet's addresses (its ring subnet).

    A custom IPv6 subnet is paired with an IPv4 subnet only when this host creates or joins the
    overlay's network of that name. Until then, it has no ring subnet.

    Raises:
        ConfigError: the node has no addresses in the subnet.
    """
    universe: Network = addresses.universe
    if subnet.version == 6:
        require_ipv6(addresses)
        universe = addresses.plan.mapped(addresses.universe)
    ring_subnet = addresses.plan.ring_subnet(subnet)
    if ring_subnet is None or not (is_served(subnet, addresses) or may_be_custom(ring_subnet)):
        raise ConfigError(
            f"{subnet} is outside the network's address range; leave it out, or choose a subnet "
            f"of {universe} or a private one"
        )
    return ring_subnet


def require_ipv6(addresses: IpamService) -> None:
    """Raise ConfigError if containers get no IPv6 addresses."""
    if Family.IPV6 not in addresses.plan.families:
        raise ConfigError(
            "the node has no IPv6 addresses; add its option --ipalloc-range6, or create the "
            "network without --ipv6 (in Compose: without enable_ipv6, the IPv6 subnet and any "
            "ipv6_address)"
        )
