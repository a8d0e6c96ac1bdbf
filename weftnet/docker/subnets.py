"""The subnets that Docker may give, and the placeholders that it gets if it gives none.

A network's subnet depends on its name, which Docker passes in no call. So the pool of a network
without ``--subnet`` is a placeholder. Its random gateway is also in the pool's ID, and comes back
in CreateNetwork and in Docker's API. That ties a pool to its network without any state.

Source of truth: docs/protocol/docker.md#addresses.
"""

from __future__ import annotations

import secrets
from ipaddress import IPv4Network, IPv6Network
from typing import Final

from weftnet.base.custom_subnets import may_be_custom
from weftnet.base.errors import ConfigError
from weftnet.base.ip import Address, Family, Network
from weftnet.ipam.service import IpamService

#: The address spaces by which the network driver recognises the pools of the IPAM driver.
SPACES: Final = ("weavelocal", "weaveglobal")
#: By IP version. Docker asks again without end while a pool overlaps a route or a resolver of the
#: host. It exempts the first of these, and no resolver is in the second (RFC 6666, discard only).
PLACEHOLDERS: Final[dict[int, Network]] = {4: IPv4Network("0.0.0.0/0"), 6: IPv6Network("100::/64")}
#: Tokens of IPv4 stay in 0.0.0.0/8, where nobody takes them for the address of a host.
_TOKENS: Final = (1 << 24) - 1


def new_token(version: int) -> Address:
    """Return a gateway for a placeholder."""
    return PLACEHOLDERS[version][1 + secrets.randbelow(_TOKENS)]


def is_placeholder(subnet: Network) -> bool:
    """Return whether a pool stands for the subnet that the nodes choose."""
    return subnet == PLACEHOLDERS[subnet.version]


def is_served(subnet: Network, addresses: IpamService) -> bool:
    """Return whether a subnet has addresses of the range, or mapped ones."""
    if is_placeholder(subnet) or (numbers := addresses.plan.number(subnet)) is None:
        return False
    has_family = subnet.version == 4 or Family.IPV6 in addresses.plan.families
    return has_family and numbers.overlaps(addresses.universe)


def is_custom(subnet: Network, addresses: IpamService) -> bool:
    """Return whether a subnet is outside the address range, or outside the IPv6 prefix."""
    whole = addresses.universe if subnet.version == 4 else addresses.plan.prefix
    return not is_placeholder(subnet) and (whole is None or not subnet.overlaps(whole))


def numbers_of(subnet: Network, addresses: IpamService) -> IPv4Network:
    """Return the IPv4 form of a subnet; a custom IPv6 one has that once its network is acquired.

    Raises:
        ConfigError: the node has no addresses in it.
    """
    universe: Network = addresses.universe
    if subnet.version == 6:
        require_ipv6(addresses)
        universe = addresses.plan.mapped(addresses.universe)
    numbers = addresses.plan.number(subnet)
    if numbers is None or not (is_served(subnet, addresses) or may_be_custom(numbers)):
        raise ConfigError(
            f"{subnet} is outside the network's address range; leave it out, or choose a subnet "
            f"of {universe} or a private one"
        )
    return numbers


def require_ipv6(addresses: IpamService) -> None:
    """Raise ConfigError if containers get no IPv6 addresses."""
    if Family.IPV6 not in addresses.plan.families:
        raise ConfigError(
            "the node has no IPv6 addresses; add its option --ipalloc-range6, or create the "
            "network without --ipv6 (in Compose: without enable_ipv6, the IPv6 subnet and any "
            "ipv6_address)"
        )
