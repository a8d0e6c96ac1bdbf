"""Reads and checks the settings of a Docker network.

The driver either honours a setting, or refuses it with a message that names it. The option that
names a bridge is an exception: the driver accepts it and ignores it. For the terms *placeholder*,
*token* and *custom subnet*, see :mod:`weftnet.docker.subnets`.

Ref: docs/reference/runtimes.md#docker-options.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Container, Iterable, Iterator, Mapping
from ipaddress import IPv4Address, IPv4Network, IPv6Network, ip_interface, ip_network
from typing import Final

import msgspec
from msgspec.structs import replace

from weftnet.base import ip
from weftnet.base.address_plan import AddressPlan
from weftnet.base.custom_subnets import may_be_custom
from weftnet.base.errors import ConfigError
from weftnet.contract import networks as contract
from weftnet.docker.engine import NetworkInfo
from weftnet.docker.messages import DRIVERS, NetworkRequest, PoolData, parsed
from weftnet.docker.subnets import (
    SPACES,
    SPARE_PLACEHOLDER,
    is_custom,
    is_placeholder,
    is_served,
    require_ipv6,
    ring_subnet_of,
)
from weftnet.ipam.service import IpamService
from weftnet.linux.interface_names import DEFAULT_IFNAME

_DOCKER: Final = "com.docker.network."
MULTICAST: Final = "works.weave.multicast"
MTU: Final = f"{_DOCKER}driver.mtu"
PREFIX: Final = f"{_DOCKER}container_iface_prefix"
#: The address space of Docker's own IPAM.
DOCKERS_SPACE: Final = "LocalDefault"
_BOOLEANS: Final = {"1": "true", "t": "true", "0": "false", "f": "false"}
_MASQUERADE: Final = f"{_DOCKER}bridge.enable_ip_masquerade"
#: This option is accepted but has no effect, because the driver's networks share one bridge.
_BRIDGE_NAME: Final = f"{_DOCKER}bridge.name"
#: The options that may have any value. Docker itself applies the last two.
_HONOURED: Final = frozenset(
    {MULTICAST, MTU, PREFIX, f"{_DOCKER}advertise_addr_nmsgs", f"{_DOCKER}advertise_addr_ms"}
)
#: Options of Docker's bridge driver. Each is accepted only with the value that matches the
#: behaviour of this driver.
_FIXED: Final = {
    _MASQUERADE: "true",
    f"{_DOCKER}bridge.enable_icc": "true",
    f"{_DOCKER}bridge.host_binding_ipv4": str(IPv4Address(0)),
    f"{_DOCKER}bridge.gateway_mode_ipv4": "nat",
    f"{_DOCKER}bridge.gateway_mode_ipv6": "nat",
    f"{_DOCKER}bridge.inhibit_ipv4": "false",
    f"{_DOCKER}bridge.default_bridge": "false",
}
#: The accepted endpoint options: those that Docker itself adds or applies, and the interface name.
_OF_ENDPOINTS: Final = frozenset(
    f"{_DOCKER}endpoint.{each}" for each in ("macaddress", "sysctls", "ifname")
)


class Network(msgspec.Struct, frozen=True):
    """The stored settings of a network. A stored record may have only the first five fields.

    - ``gateways``, ``gateways6``: the gateways that the user gave, with their prefix lengths.
    - ``ipv6``: the network has ``--ipv6``, so Docker itself requests IPv6 addresses.
    - ``name``: "" until the node has asked Docker's API.
    - ``subnet``, ``ip_range``: the options ``--subnet`` and ``--ip-range``, converted to IPv4 if
      they were given as IPv6; "" lets the nodes choose.
    - ``subnet6``: a custom IPv6 subnet.
    - ``replicas``: the network's label allows other hosts to have containers of the same names.
    - ``tokens``: the gateways of its placeholder pools.
    - ``inherited``: the network is older than the host's named networks, so no setting is refused.
    - ``dockers_ipam``: the network uses Docker's own IPAM.
    - ``prefix``: the prefix of its interface names in containers. "" means "eth" on an isolated
      network, and "ethwe" on any other.
    """

    multicast: bool = True
    mtu: int | None = None
    gateways: tuple[str, ...] = ()
    gateways6: tuple[str, ...] = ()
    ipv6: bool = False
    name: str = ""
    subnet: str = ""
    ip_range: str = ""
    tokens: tuple[str, ...] = ()
    internal: bool = False
    inherited: bool = True
    dockers_ipam: bool = False
    prefix: str = DEFAULT_IFNAME
    subnet6: str = ""
    replicas: bool = False

    @property
    def fits_ipv6(self) -> bool:
        """False if the kernel would remove IPv6 from an interface with this MTU."""
        return self.mtu is None or self.mtu >= ip.IPV6_MTU_MIN

    @property
    def awaits_replacement(self) -> bool:
        """True if the node has to create the network again, with its own IPAM."""
        return self.dockers_ipam and not self.inherited

    def ring_gateways(self, plan: AddressPlan) -> list[IPv4Address]:
        """List the gateways in their IPv4 form."""
        found = (
            plan.ring_address(ip_interface(each).ip) for each in (*self.gateways, *self.gateways6)
        )
        return [*dict.fromkeys(filter(None, found))]

    def request(self, plan: AddressPlan) -> contract.NetworkRequest:
        """Return the request that creates or joins the overlay's network of the same name."""
        subnet = IPv4Network(self.subnet) if self.subnet else None
        gateways = (each for each in self.ring_gateways(plan) if subnet and each in subnet)
        within = IPv4Network(self.ip_range) if self.ip_range else None
        return contract.NetworkRequest(
            self.name,
            subnet,
            within,
            next(gateways, None),
            self.internal,
            not self.inherited,
            IPv6Network(self.subnet6) if self.subnet6 else None,
            allows_custom=True,
        )


def read_request(
    request: NetworkRequest, addresses: IpamService, chosen: Container[ip.Network] = ()
) -> tuple[Network, list[str]]:
    """Return the settings of a new network, and a message for each setting that is refused.

    ``chosen`` has the subnets that Docker itself has chosen. They are ignored, unless they are in
    the allocation range.
    """
    problems: list[str] = []
    outer = request.options or {}
    given = outer.get(f"{_DOCKER}generic")
    options = {key: str(value) for key, value in given.items()} if isinstance(given, dict) else {}
    network = Network(
        ipv6=bool(request.ipv6),
        internal=outer.get(f"{_DOCKER}internal") is True,
        inherited=False,
        dockers_ipam=any(each.address_space == DOCKERS_SPACE for each in request.pools),
    )
    if len(request.ipv4 or ()) > 1 or len(request.ipv6 or ()) > 1:
        problems.append("--subnet: a network has one subnet of each family; give a larger one")
    for pool in (*(request.ipv4 or ())[:1], *(request.ipv6 or ())[:1]):
        if pool.aux_addresses:
            problems.append("--aux-address is not supported; leave addresses out with --ip-range")
        with noted(problems):
            network = _with_pool(network, pool, addresses, chosen)
    with noted(problems):
        network = replace(network, multicast=_multicast(options))
    with noted(problems):
        network = replace(network, mtu=_mtu(options))
    with noted(problems):
        network = replace(network, prefix=_prefix(options))
    problems += _unsupported(options, request, internal=network.internal)
    if (request.ipv6 or ip.Family.IPV4 not in addresses.plan.families) and not network.fits_ipv6:
        problems.append(f"{MTU}: IPv6 needs at least {ip.IPV6_MTU_MIN}, not {network.mtu}")
    if len(gateways := network.ring_gateways(addresses.plan)) > 1:
        problems.append(
            f"--gateway: {network.gateways6[0]} does not match the IPv4 gateway; leave it out, or "
            f"give {addresses.plan.mapped(gateways[0])}"
        )
    return network, problems


@contextlib.contextmanager
def noted(problems: list[str]) -> Iterator[None]:
    """Append the block's ConfigError to ``problems``, so that the user sees all errors at once."""
    try:
        yield
    except ConfigError as err:
        problems.append(str(err))


def recovered(info: NetworkInfo, addresses: IpamService, *, is_lost: bool) -> Network:
    """Return the settings of a network that has no record in the state file.

    If the record ``is_lost``, rebuild the settings from Docker's description, as for a new network.
    A network with a placeholder must have had a record, so it always counts as lost. Any other
    network gets the default settings, which suit Weave Net's networks.
    """
    subnets = info.subnets()
    signs = (
        is_placeholder(each) or (is_lost and (is_served(each, addresses) or may_be_custom(each)))
        for each in subnets
    )
    if info.has_dockers_ipam or not any(signs):
        return Network()
    options = info.options or {}
    network = Network(ipv6=info.ipv6, inherited=False, prefix="")
    with contextlib.suppress(ConfigError):  # Weave Net accepted any value
        network = replace(network, multicast=_multicast(options), mtu=_mtu(options))
        network = replace(network, prefix=_prefix(options))
    for subnet, config in subnets.items() if info.ipam.driver in DRIVERS else ():
        if subnet.version == 6 and is_custom(subnet, addresses):
            network = replace(network, subnet6=str(subnet))
        else:
            network = _with_gateway(network, subnet, config.gateway)
    # Take the subnet from a running container, so that the nodes need not choose one again.
    for member in (info.containers or {}).values():
        with contextlib.suppress(ValueError, ConfigError):
            # on a node with IPv6 alone, the IPv4 address is a /32
            has_ipv4 = ip.Family.IPV4 in addresses.plan.families and member.address
            used = ip_interface(member.address if has_ipv4 else member.address6).network
            return replace(network, subnet=str(ring_subnet_of(used, addresses)))
    return network


def described(network: Network, info: NetworkInfo, addresses: IpamService) -> Network:
    """Return the settings of a network, completed from Docker's description of it."""
    network = replace(
        network,
        name=info.name,
        internal=info.internal,
        dockers_ipam=info.has_dockers_ipam,
        replicas=contract.is_replica(info.labels or {}),
    )
    for subnet, config in info.subnets().items():
        is_ours = not (network.inherited or network.dockers_ipam) and subnet.version == 4
        if is_served(subnet, addresses) or (is_ours and may_be_custom(subnet)):
            within = None
            with contextlib.suppress(ValueError):
                within = addresses.plan.ring_subnet(ip_network(config.ip_range))
            ring_subnet = addresses.plan.ring_subnet(subnet)
            return replace(network, subnet=str(ring_subnet), ip_range=str(within or ""))
    return network


def check_against(
    request: contract.NetworkRequest, others: Iterable[contract.NamedNetwork]
) -> None:
    """Raise ConfigError if a new network, under any name, would contradict an isolated network."""
    for other in others:
        if not (other.isolated and request.subnet and request.subnet.overlaps(other.subnet)):
            continue
        first = f'the network "{other.name}" has the subnet {other.subnet}'
        remedy = "give the same to join that network, or choose another subnet"
        if request.subnet != other.subnet:
            raise ConfigError(f"--subnet: {first}, which overlaps {request.subnet}; {remedy}")
        if request.gateway not in (None, other.gateway):
            gateway = f"the gateway {other.gateway}" if other.gateway else "no given gateway"
            raise ConfigError(f"--gateway: {first} and {gateway}; {remedy}")
        if request.internal != other.internal:
            kind = "internal" if other.internal else "not internal"
            raise ConfigError(f"--internal: {first} and is {kind}; {remedy}")


def check_endpoint_options(options: Mapping[str, object]) -> None:
    """Raise ConfigError for a ``--driver-opt`` that would have no effect."""
    for key, value in options.items():
        # the user's options are strings, unlike the ports and resolvers that Docker adds
        if isinstance(value, str) and value and key not in _OF_ENDPOINTS:
            raise ConfigError(f"the endpoint option {key} is not supported; leave it out")


def _with_pool(
    network: Network, pool: PoolData, addresses: IpamService, chosen: Container[ip.Network]
) -> Network:
    subnet = parsed(ip_network, pool.pool, "--subnet")
    if subnet.version == 6 and subnet != SPARE_PLACEHOLDER:
        require_ipv6(addresses)
    # A gateway with the full prefix length comes from RequestPool, not from the user.
    if (pool.gateway or "").endswith(f"/{subnet.max_prefixlen}"):
        pool = replace(pool, gateway=None)
    if subnet in chosen and not is_served(subnet, addresses):
        return network
    if subnet.version == 6 and is_custom(subnet, addresses):
        _check_subnet6(subnet, pool, addresses)
        return replace(network, subnet6=str(subnet))
    if pool.address_space in SPACES:  # another IPAM names a gateway even if the user gave none
        network = _with_gateway(network, subnet, pool.gateway or "")
        if is_placeholder(subnet):
            return network
    ring_subnet = str(ring_subnet_of(subnet, addresses))
    if network.subnet not in ("", ring_subnet):
        mapped = addresses.plan.mapped(IPv4Network(network.subnet))
        raise ConfigError(f"--subnet: {subnet} does not match the IPv4 subnet; give {mapped}")
    return replace(network, subnet=ring_subnet)


def _check_subnet6(subnet: ip.Network, pool: PoolData, addresses: IpamService) -> None:
    if ip.Family.IPV4 not in addresses.plan.families or not may_be_custom(subnet):
        whole = addresses.plan.mapped(addresses.universe)
        raise ConfigError(f"--subnet: the node cannot serve {subnet}; give a part of {whole}")
    gateway = parsed(ip_interface, pool.gateway or str(subnet), "--gateway").ip
    # Accept the request if it has no gateway, or if the gateway is the subnet's first address,
    # which a bridge network would give to the host.
    if int(gateway) - int(subnet.network_address) not in (0, 1):
        raise ConfigError(f"--gateway: IPv6 follows the IPv4 gateway; leave out {gateway}")


def _with_gateway(network: Network, subnet: ip.Network, text: str) -> Network:
    gateway = parsed(ip_interface, text or str(subnet), "--gateway").ip
    if gateway not in subnet:
        raise ConfigError(f"--gateway: {gateway} is outside the subnet {subnet}")
    if is_placeholder(subnet):
        return replace(network, tokens=(*network.tokens, str(gateway)))
    if gateway == subnet.network_address:
        return network
    given = (f"{gateway}/{subnet.prefixlen}",)
    if subnet.version == 4:
        return replace(network, gateways=network.gateways + given)
    return replace(network, gateways6=network.gateways6 + given)


def _unsupported(
    options: dict[str, str], request: NetworkRequest, *, internal: bool
) -> Iterator[str]:
    fixed = _FIXED | {
        f"{_DOCKER}enable_ipv4": str(bool(request.ipv4)).lower(),
        f"{_DOCKER}enable_ipv6": str(bool(request.ipv6)).lower(),
    }
    for key, value in options.items():
        if key in _HONOURED or key == _BRIDGE_NAME or (internal and key == _MASQUERADE):
            continue
        if key not in fixed:
            yield f"the option {key} is not supported; leave it out"
        elif _canonical(value) != fixed[key]:
            yield f"{key}={value} is not supported; leave it out, or give {fixed[key]}"


def _canonical(value: str) -> str:
    return _BOOLEANS.get(value.lower(), value.lower())


def _multicast(options: dict[str, str]) -> bool:
    text = options.get(MULTICAST) or "true"
    if _canonical(text) not in ("true", "false"):
        raise ConfigError(f'{MULTICAST}: "{text}" is neither true nor false')
    return _canonical(text) == "true"


def _prefix(options: dict[str, str]) -> str:
    if not re.fullmatch("[-.0-9A-Z_a-z]{0,13}", text := options.get(PREFIX, "")):
        raise ConfigError(
            f'{PREFIX}: "{text}" cannot begin an interface name; give up to 13 letters, digits, '
            "dots, hyphens or underscores"
        )
    return text


def _mtu(options: dict[str, str]) -> int | None:
    if (text := options.get(MTU, "0")) == "0":  # the default, as for a bridge
        return None
    if not (text.isascii() and text.isdecimal() and len(text) <= 5 and 68 <= int(text) < 1 << 16):
        raise ConfigError(f'{MTU}: "{text}" is not a number from 68 to 65535')
    return int(text)
