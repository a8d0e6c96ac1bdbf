"""The decision whether a request gets an existing network, a new one, or an error. Sans-IO.

:mod:`weftnet.networks.core` defines the terms.

Ref: docs/protocol/networks.md#requests.
"""

from __future__ import annotations

from collections.abc import Collection
from ipaddress import IPv4Address, IPv4Network
from typing import Final, Protocol

from msgspec.structs import replace

from weftnet.base.custom_subnets import may_be_custom
from weftnet.base.errors import ConfigError
from weftnet.contract.networks import DEFAULT_NETWORK, NetworkRequest
from weftnet.ipam.address import Cidr
from weftnet.ipam.mapping import cidr_of
from weftnet.ipam.rangeset import RangeSet
from weftnet.networks.catalogue import Catalogue
from weftnet.networks.subnets import subnet_of
from weftnet.networks.wire import NAME_LEN_MAX, NO_WINDOW, Settings, is_name

#: Maximum number of networks that one host has.
NETWORKS_MAX: Final = 4096
#: The prefix length of the smallest subnet. It has addresses for a host and a container, but none
#: for a gateway.
_PREFIX_LEN_MAX: Final = 30


class Choose(Protocol):
    """A function that finds a free subnet or slot in the address range."""

    def __call__(self, key: str, length: int, taken: RangeSet, *, is_slot: bool) -> Cidr | None:
        """Return a subnet of this prefix length outside ``taken``; None if there is none.

        The search begins at the hash of ``key``.
        """


def applied(request: NetworkRequest, network: Settings) -> Settings:
    """Return a copy of ``network`` in which the settings of a request replace its own."""
    subnet = network.subnet if request.subnet is None else cidr_of(request.subnet)
    if subnet != network.subnet:  # The slot belongs to the previous subnet.
        network = replace(network, subnet=subnet, slot=0, window=NO_WINDOW)
    return replace(
        network,
        gateway=network.gateway if request.gateway is None else int(request.gateway),
        internal=network.internal if request.internal is None else request.internal,
        subnet6=str(request.subnet6) if request.subnet6 and network.isolated else network.subnet6,
    )


def admit(
    request: NetworkRequest,
    catalogue: Catalogue,
    own: Collection[Settings],
    choose: Choose,
) -> Settings:
    """Return the network that a request gets on a host that has the networks ``own``.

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
        found = as_open
    network = found or _new(request, catalogue, choose)
    if network.isolated:
        _check_addresses(request, network)
        if network not in own:
            _check_host(network, catalogue, own)
    elif request.subnet6 is not None:
        raise ConfigError(
            f'the network "{name}" is not isolated, so it cannot have the subnet '
            f"{request.subnet6}; leave that out"
        )
    return network


def default_gateway(custom: IPv4Network) -> IPv4Address | None:
    """Return the default gateway of a custom subnet; None if the subnet is too small for one.

    It is the first host address, as on a runtime's bridge network. Users' configuration files rely
    on that address.
    """
    return custom[1] if custom.prefixlen < _PREFIX_LEN_MAX else None


def remedy(catalogue: Catalogue, loser: Settings) -> str:
    """Return advice on how to end the conflict that the network ``loser`` has lost."""
    hosts, winner = catalogue.hosts(loser), catalogue.lost_to[loser]
    anew = f'remove "{loser.name}" on {hosts}, and create it again'
    lengths = {loser.subnet.prefix_len, winner.subnet.prefix_len, catalogue.space.prefix_len()}
    if winner.name != loser.name or winner.subnet == loser.subnet or len(lengths) > 1:
        return anew
    return (
        f"restart its containers on {hosts} ('docker compose restart'), which joins the two; if "
        f"you have given the subnet, {anew}"
    )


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
            return wanted  # The hosts of an open network may differ in their other settings.
        if wanted.subnet == one.subnet and one in own:
            named = [one]
            break
    if not named:
        return None
    difference = catalogue.difference(applied(request, named[0]), named[0])
    raise ConfigError(f"{difference}; give the same settings, or another name")


def _new(request: NetworkRequest, catalogue: Catalogue, choose: Choose) -> Settings:
    name, space = request.name, catalogue.space
    others = [one for one in catalogue.claims if not one.subnet.range.covers(space.default.range)]
    spare = space.spare(RangeSet(one.ring_subnet.range for one in others if one.isolated))
    every = (*others, *catalogue.remembered)
    taken = RangeSet(one.ring_subnet.range for one in every if space.is_own(one.ring_subnet))
    network = applied(request, Settings(name, space.default))
    if request.subnet is None:
        if request.gateway is not None or request.ip_range is not None:
            raise ConfigError(f'the network "{name}" has a gateway or IP range; give a subnet too')
        if (subnet := choose(name, space.prefix_len(), taken, is_slot=False)) is None:
            raise _exhausted(name, catalogue, ", or give a small subnet" if spare > 0 else "")
        network = replace(network, subnet=subnet)
    else:
        _check_subnet(request, catalogue, spare)
    if (ipv6 := network.ipv6) is not None:
        if not may_be_custom(ipv6):
            raise ConfigError(f"the subnet {ipv6} is not for hosts; give a part of fd00::/8")
        if ipv6.num_addresses < network.subnet.size:
            longest = ipv6.max_prefixlen - 32 + network.subnet.prefix_len
            raise ConfigError(
                f"the subnet {ipv6} is smaller than {network.subnet}; give a /{longest} or a "
                "larger one"
            )
    is_inside = space.universe.range.covers(network.subnet.range)
    # An open network may be wider than the address range. If it contains the default subnet or
    # reaches beyond the range, it does not block a subnet inside the range.
    rivals = (one for one in others if one.isolated or not is_inside or space.is_own(one.subnet))
    if first := min(filter(network.overlaps, rivals), default=None):
        raise ConfigError(f"{catalogue.overlap(network, first)}; give another subnet, or none")
    if is_inside:
        return network
    if not network.gateway and (gateway := default_gateway(IPv4Network(network.subnet))):
        network = replace(network, gateway=int(gateway))
    start = cidr_of(request.ip_range).addr if request.ip_range else network.subnet.addr
    for length in space.slot_lens(network.subnet):
        if (slot := choose(str(network.subnet), length, taken, is_slot=True)) is not None:
            within = start if network.subnet.range.contains(start) else network.subnet.addr
            return replace(network, slot=slot.addr, window=subnet_of(within, length))
    raise _exhausted(name, catalogue, "")


def _exhausted(name: str, catalogue: Catalogue, instead: str) -> ConfigError:
    return ConfigError(
        f'no subnet of {catalogue.space.universe} is left for the network "{name}"; remove '
        f"networks that are not in use (see 'weft network ls'){instead}"
    )


def _check_subnet(request: NetworkRequest, catalogue: Catalogue, spare: int) -> None:
    """Check the subnet that a request gives for a new network.

    ``spare`` is the number of addresses of the default subnet that networks may still take.
    """
    assert request.subnet is not None
    space, subnet = catalogue.space, cidr_of(request.subnet)
    if not (space.universe.range.covers(subnet.range)) and not (
        request.allows_custom and space.is_custom(subnet)
    ):
        other = "a private subnet outside of it, " if request.allows_custom else ""
        raise ConfigError(
            f'the subnet {subnet} of the network "{request.name}" is outside the address range, '
            f"and cannot be isolated; give a part of {space.universe}, {other}or no subnet"
        )
    if subnet.prefix_len > (longest := _PREFIX_LEN_MAX - bool(request.gateway)):
        raise ConfigError(
            f"the subnet {subnet} is too small, since each host needs an address in it; "
            f"give a /{longest} or a larger one"
        )
    is_taken = any(
        one.isolated and one.subnet.range.overlaps(subnet.range) for one in catalogue.claims
    )
    if subnet.range.overlaps(space.default.range) and subnet.size > spare and not is_taken:
        raise ConfigError(
            f"the subnet {subnet} leaves too few addresses for the network "
            f'"{DEFAULT_NETWORK}"; give a smaller one, or remove networks that are not in use'
        )


def _check_addresses(request: NetworkRequest, network: Settings) -> None:
    subnet = network.subnet
    where = f'{subnet}, the subnet of the network "{request.name}"'
    if request.gateway is not None and not subnet.host_range.contains(int(request.gateway)):
        raise ConfigError(f"the gateway {request.gateway} is not a host address in {where}")
    if request.ip_range is not None and not subnet.range.covers(cidr_of(request.ip_range).range):
        raise ConfigError(f"the IP range {request.ip_range} is not in {where}")
    window = network.window.range
    if network.slot and request.ip_range and not window.overlaps(cidr_of(request.ip_range).range):
        raise ConfigError(
            f'the network "{request.name}" allocates from {network.window}, not from the IP range '
            f"{request.ip_range}; give a part of that, or none"
        )


def _check_host(network: Settings, catalogue: Catalogue, own: Collection[Settings]) -> None:
    """Check that this host can have one more network.

    A host distinguishes its networks by their subnets, so these must not overlap.
    """
    if len(own) >= NETWORKS_MAX:
        raise ConfigError(f"this host has {NETWORKS_MAX} networks; remove those not in use")
    for loser in catalogue.lost_to:
        if loser in own and loser.overlaps(network):
            raise ConfigError(f"{catalogue.conflict(loser)}; {remedy(catalogue, loser)}")
