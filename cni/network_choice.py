"""This module decides which named network a CNI configuration gets. Sans-IO.

A named network is a subnet of the overlay that has the same name on all hosts.

A configuration that does not fit an isolated network makes the ADD fail. But Weave Net
ignores the configuration's name, so a name that it may have used stays an *open* (not isolated)
network, unless the configuration demands a named network by the key ``network`` or ``internal``.

:mod:`weftnet.cni.cni_networks` carries out the decision. To *acquire* a network is to record in the
replicated table of networks that this host uses it.

Ref: docs/protocol/cni.md#named-networks.
"""

from __future__ import annotations

import enum
from collections.abc import Iterable, Sequence
from ipaddress import IPv4Address, IPv4Interface, IPv4Network, IPv6Interface
from typing import NamedTuple

from msgspec.structs import replace

from weftnet.cni.codes import invalid
from weftnet.cni.config import WeaveIpamConfig, subnet_of
from weftnet.contract.networks import DEFAULT_NETWORK, NamedNetwork, NetworkRequest
from weftnet.ipam.mapping import AddressMapping, ring_address_of, ring_addresses_of


class Configuration(NamedTuple):
    """What an ADD says about its network.

    ``needs_network`` is true if the configuration requires a named network by the key ``network``
    or ``internal``. ``is_pod`` is true if the ADD is for a Kubernetes pod.
    """

    name: str
    ipam: WeaveIpamConfig
    mapping: AddressMapping
    internal: bool | None = None
    needs_network: bool = False
    is_pod: bool = False

    @property
    def subnet(self) -> IPv4Network:
        """The subnet that the configuration uses without a named network. Raises CniError."""
        return subnet_of(self.ipam, self.mapping)

    @property
    def as_isolated(self) -> NetworkRequest:
        """The request for an isolated network, with the settings that the configuration has."""
        gateway = self.ipam.gateway
        return NetworkRequest(
            self.name,
            subnet=None if self.ipam.subnet is None else self.subnet,
            gateway=None if gateway is None else self.mapping.plan.ring_address(gateway),
            internal=self.internal,
        )

    @property
    def as_open(self) -> NetworkRequest:
        """The request for an open network on the configuration's own subnet."""
        return NetworkRequest(self.name, self.subnet, isolated=False)


class Known(NamedTuple):
    """What the node knows of networks.

    - ``named``: the network that the configuration's name means on this host, if any.
    - ``networks``: the networks of all hosts.
    - ``enforced``: the networks that this host isolates.
    - ``is_inherited``: the name was in use on this host before the host had named networks.
    - ``may_be_in_use``: some peers, such as Weave Net's routers, do not announce their networks.
      They may be using the name without this node's knowledge.
    """

    named: NamedNetwork | None = None
    networks: Sequence[NamedNetwork] = ()
    enforced: Sequence[NamedNetwork] = ()
    is_inherited: bool = False
    may_be_in_use: bool = False


class Mode(enum.Enum):
    """What a configuration's name means."""

    #: The name has no effect, because it is the default network's name or the ADD is for a pod.
    IGNORED = enum.auto()
    #: The name means an open network, because it was in use before the host had named networks.
    INHERITED = enum.auto()
    #: The name means an isolated network, unless Weave Net may have used it.
    PREFERRED = enum.auto()
    #: The container must get the network of this name, or the ADD fails.
    REQUIRED = enum.auto()


class Action(enum.Enum):
    """What the node does with the request of a :class:`Decision`."""

    #: Acquire nothing. The configuration alone decides the addresses.
    SKIP = enum.auto()
    #: Acquire the network only to inform other hosts. The configuration decides the addresses.
    RECORD = enum.auto()
    #: Acquire the network, and take the addresses from it.
    JOIN = enum.auto()


class Decision(NamedTuple):
    """The chosen action and its request.

    If the user expects isolation and the container gets none, ``warning`` has the reason.
    """

    action: Action
    request: NetworkRequest
    warning: str = ""


def mode_of(config: Configuration, known: Known) -> Mode:
    """Decide what the name means. The mode is not revised when the peers' networks arrive."""
    if config.needs_network:
        return Mode.REQUIRED
    if _is_in_own_subnet(config, known):
        return Mode.PREFERRED
    if config.name == DEFAULT_NETWORK or config.is_pod:
        return Mode.IGNORED
    return Mode.INHERITED if known.is_inherited else Mode.PREFERRED


def decide(mode: Mode, config: Configuration, known: Known) -> Decision:
    """Decide which network a configuration gets.

    Raises:
        CniError: the configuration does not fit its isolated network, or its subnet lies in the
            isolated network of another name.
    """
    if mode is Mode.IGNORED:
        return Decision(Action.SKIP, config.as_open)
    if mode is Mode.INHERITED:
        return Decision(Action.RECORD, config.as_open)
    request = config.as_isolated
    if mode is Mode.REQUIRED:
        return Decision(Action.JOIN, request)
    if (network := known.named) is None:
        if known.may_be_in_use:
            return _without_isolation(config, known)
        _check_fit(config, request.subnet)
        return Decision(Action.JOIN, request)
    if network.isolated:
        _check_fit(config, network.subnet)
    elif _is_recorded_as_open(config, known):
        return Decision(Action.JOIN, config.as_open)
    elif _misfit(config, network.subnet):
        return Decision(Action.SKIP, config.as_open)
    # Each host may name its own gateway. That gateway affects only the container's routes, and is
    # not a setting of the network.
    return Decision(Action.JOIN, replace(request, gateway=None))


def _without_isolation(config: Configuration, known: Known) -> Decision:
    """Decide what to do with a new network that peers without named networks may be using.

    The network is recorded as open, unless that record would conflict with an isolated subnet.

    Raises:
        CniError: the configuration's subnet lies in the isolated network of another name.
    """
    reason = "hosts without named networks may have containers on it"
    subnet = config.subnet
    if subnet != config.mapping.default_subnet:
        for other in known.enforced:
            if subnet.subnet_of(other.subnet):
                check_outside(config.name, [other.subnet], known.enforced)
            if subnet.overlaps(other.subnet):
                return Decision(Action.SKIP, config.as_open, reason)
    return Decision(Action.RECORD, config.as_open, reason)


def outdated(config: Configuration, known: Known) -> list[NamedNetwork]:
    """List the networks that an edited or renamed configuration contradicts."""
    request, found = config.as_isolated, []
    if (named := known.named) is not None:
        asked = (request.subnet, request.gateway if named.isolated else None, request.internal)
        pairs = zip(asked, (named.subnet, named.gateway, named.internal), strict=True)
        if not named.conflict and all(one in (None, other) for one, other in pairs):
            return []
        found.append(named)
    if request.subnet is not None:
        found += [one for one in known.enforced if request.subnet.subnet_of(one.subnet)]
    return found


def check_required(config: Configuration, network: NamedNetwork) -> None:
    """Raise CniError if a configuration does not fit the network that it requires."""
    if config.internal and not network.isolated:
        raise invalid(
            f'internal: the network "{network.name}" is not isolated',
            "give it a new name, and a part of the allocation range or no subnet",
        )
    if network.isolated:
        _check_fit(config, network.subnet)


def _check_fit(config: Configuration, subnet: IPv4Network | None) -> None:
    if reason := _misfit(config, subnet):
        raise invalid(f'the configuration does not fit the network "{config.name}"', reason)


def check_outside(
    name: str, subnets: Iterable[IPv4Network], enforced: Sequence[NamedNetwork]
) -> None:
    """Raise CniError if addresses of the network ``name`` would be in another, isolated one."""
    for subnet in subnets:
        for other in enforced:
            if other.subnet == subnet and other.name != name:
                raise invalid(
                    f'{subnet} is the subnet of the network "{other.name}"',
                    f'use that network, or give "{name}" another subnet',
                )


def with_gateway(ipam: WeaveIpamConfig, network: NamedNetwork, own: IPv4Address) -> WeaveIpamConfig:
    """Return ``ipam`` with an isolated network's gateway; ``own`` is the host's address in it."""
    gateway = ipam.gateway or network.gateway or own
    if ring_address_of(gateway) in ring_addresses_of(ipam.static):  # this container is the gateway
        gateway = own
    routes = ipam.routes
    if network.internal:
        routes = tuple(one for one in routes or () if one.gateway or one.destination.prefixlen)
    return replace(ipam, gateway=gateway, routes=routes)


def _is_in_own_subnet(config: Configuration, known: Known) -> bool:
    """Return whether the configuration's subnet is that of the isolated network of its name."""
    subnet = config.subnet
    return any(one.name == config.name and one.subnet == subnet for one in known.enforced)


def _is_recorded_as_open(config: Configuration, known: Known) -> bool:
    """Return whether any host has recorded this name and subnet as an open network.

    The subnet is compared too, because hosts may use one name for open networks on several subnets.
    """
    wanted = (config.name, config.subnet, False)
    return any((one.name, one.subnet, one.isolated) == wanted for one in known.networks)


def _misfit(config: Configuration, subnet: IPv4Network | None) -> str:
    """Describe the first address of a configuration that is outside ``subnet``; "" if all fit."""
    ipam, plan = config.ipam, config.mapping.plan
    if ipam.subnet is not None and config.subnet != subnet:
        return f"ipam.subnet is {ipam.subnet}, but the network has {subnet}; give that, or none"
    gateways = (ipam.gateway, *(one.gateway for one in ipam.routes or ()))
    for one in (*ipam.static, *filter(None, gateways)):
        if subnet is None:
            return f"the address {one} needs ipam.subnet"
        if isinstance(one, IPv4Interface | IPv6Interface):
            fits = plan.ring_subnet(one.network) == subnet
        else:
            fits = (ring_address := plan.ring_address(one)) is not None and ring_address in subnet
        if not fits:
            return f"{one} is not an address of its subnet {subnet}"
    return ""
