"""The decision which network a request gets: one that exists, a new one, or none. Sans-IO.

Source of truth: docs/protocol/networks.md#requests.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import Final

from weftnet.base.errors import ConfigError
from weftnet.contract.networks import DEFAULT_NETWORK, NetworkRequest
from weftnet.ipam.address import Cidr
from weftnet.ipam.rangeset import RangeSet
from weftnet.networks.catalogue import Catalogue
from weftnet.networks.subnets import cidr_of
from weftnet.networks.wire import NAME_LEN_MAX, Settings, is_name

#: Most networks of one host.
NETWORKS_MAX: Final = 4096
#: The smallest subnet has addresses for a host and a container, but not for a gateway too.
_PREFIX_LEN_MAX: Final = 30


def applied(request: NetworkRequest, network: Settings) -> Settings:
    """Return a network with the settings that a request gives."""
    return Settings(
        network.name,
        network.subnet if request.subnet is None else cidr_of(request.subnet),
        network.gateway if request.gateway is None else int(request.gateway),
        network.internal if request.internal is None else request.internal,
        network.isolated,
    )


def admit(
    request: NetworkRequest,
    catalogue: Catalogue,
    own: Collection[Settings],
    choose: Callable[[str, RangeSet], Cidr | None],
) -> Settings:
    """Return the network for a request on the host that has the networks ``own``.

    ``choose`` finds a subnet for a name, given the addresses of other networks.

    Raises:
        ConfigError: the request is invalid, or contradicts a network of any host.
    """
    name = request.name
    as_open = applied(request, Settings(name, catalogue.space.default, isolated=False))
    named = catalogue.by_name.get(name, [])
    if not request.isolated:
        had = next((one for one in named if one in own and one.subnet == as_open.subnet), as_open)
        return had if had.isolated else applied(request, had)
    if not is_name(name):
        raise ConfigError(
            f"{name[:64]!r} cannot name a network; give 1 to {NAME_LEN_MAX} printable characters"
        )
    found = _existing(request, catalogue, own)
    is_default = as_open.subnet.range.covers(catalogue.space.default.range)
    if found is None and request.subnet is not None and is_default:
        return as_open
    network = found or _new(request, catalogue, choose)
    if network.isolated:
        _check_addresses(request, network.subnet)
        if network not in own:
            _check_host(network, catalogue, own)
    return network


def remedy(catalogue: Catalogue, loser: Settings) -> str:
    """Say how to end a conflict."""
    return f'remove "{loser.name}" on {catalogue.hosts(loser)}, and create it again'


def _existing(
    request: NetworkRequest, catalogue: Catalogue, own: Collection[Settings]
) -> Settings | None:
    named = catalogue.by_name.get(request.name, [])
    candidates = sorted(named, key=lambda one: (one in catalogue.lost_to, one not in own))
    if not any(one.isolated or one in own for one in named):
        candidates += sorted(one for one in catalogue.remembered if one.name == request.name)
    for one in candidates:
        wanted = applied(request, one)
        if wanted == one and (conflict := catalogue.conflict(one)):
            raise ConfigError(f"{conflict}; {remedy(catalogue, one)}")
        if wanted == one:
            return one
        if wanted.subnet == one.subnet and not one.isolated:
            return wanted  # the hosts of an open network never had to agree
        if wanted.subnet == one.subnet and one in own:
            named = [one]
            break
    if not named:
        return None
    difference = catalogue.difference(applied(request, named[0]), named[0])
    raise ConfigError(f"{difference}; give the same settings, or another name")


def _new(
    request: NetworkRequest, catalogue: Catalogue, choose: Callable[[str, RangeSet], Cidr | None]
) -> Settings:
    name, space = request.name, catalogue.space
    others = [one for one in catalogue.claims if space.is_own(one.subnet)]
    spare = space.spare(RangeSet(one.subnet.range for one in others if one.isolated))
    if request.subnet is None:
        if request.gateway is not None or request.ip_range is not None:
            raise ConfigError(f'the network "{name}" has a gateway or IP range; give a subnet too')
        others += [one for one in catalogue.remembered if space.is_own(one.subnet)]
        if (subnet := choose(name, RangeSet(one.subnet.range for one in others))) is None:
            instead = ", or give a small subnet" if spare > 0 else ""
            raise ConfigError(
                f'no subnet of {space.universe} is left for the network "{name}"; remove '
                f"networks that are not in use (see 'weft network ls'){instead}"
            )
        return applied(request, Settings(name, subnet))
    network = applied(request, Settings(name, space.default))
    where = network.subnet.range
    if not space.universe.range.covers(where):
        raise ConfigError(
            f'the subnet {network.subnet} of the network "{name}" is outside the address range, '
            f"and cannot be isolated; give a part of {space.universe}, or no subnet"
        )
    if network.subnet.prefix_len > (longest := _PREFIX_LEN_MAX - bool(network.gateway)):
        raise ConfigError(
            f"the subnet {network.subnet} is too small, since each host needs an address in it; "
            f"give a /{longest} or a larger one"
        )
    if first := min((one for one in others if one.subnet.range.overlaps(where)), default=None):
        raise ConfigError(f"{catalogue.overlap(network, first)}; give another subnet, or none")
    if where.overlaps(space.default.range) and where.size > spare:
        raise ConfigError(
            f"the subnet {network.subnet} leaves too few addresses for the network "
            f'"{DEFAULT_NETWORK}"; give a smaller one, or remove networks that are not in use'
        )
    return network


def _check_addresses(request: NetworkRequest, subnet: Cidr) -> None:
    where = f'{subnet}, the subnet of the network "{request.name}"'
    if request.gateway is not None and not subnet.host_range.contains(int(request.gateway)):
        raise ConfigError(f"the gateway {request.gateway} is not a host address in {where}")
    if request.ip_range is not None and not subnet.range.covers(cidr_of(request.ip_range).range):
        raise ConfigError(f"the IP range {request.ip_range} is not in {where}")


def _check_host(network: Settings, catalogue: Catalogue, own: Collection[Settings]) -> None:
    """Check that the host can have one more network; it tells them apart by their subnets."""
    if len(own) >= NETWORKS_MAX:
        raise ConfigError(f"this host has {NETWORKS_MAX} networks; remove those not in use")
    for loser in catalogue.lost_to:
        if loser in own and loser.subnet.range.overlaps(network.subnet.range):
            raise ConfigError(f"{catalogue.conflict(loser)}; {remedy(catalogue, loser)}")
