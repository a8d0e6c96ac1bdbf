"""This module parses and builds the messages of netavark's plugin API 1.0.0. Sans-IO.

Podman stores the network definition that :func:`create` returns, and passes it to later calls. We
keep our own settings, called *marks*, in that definition's ``ipam_options``.

Every function raises CniError for invalid input. The message names podman's option and the remedy.

Ref: docs/protocol/cni.md#netavark; netavark's plugin-API.md and src/network/types.rs.
"""

from __future__ import annotations

from collections.abc import Mapping
from ipaddress import (
    IPv4Address,
    IPv4Network,
    IPv6Address,
    IPv6Network,
    ip_address,
    summarize_address_range,
)
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from weftnet.base.address_plan import PREFIX_BITS
from weftnet.base.custom_subnets import may_be_custom
from weftnet.base.errors import ConfigError
from weftnet.base.ip import IPV6_MTU_MIN, Family
from weftnet.cni import fields
from weftnet.cni.cni_record import PROTOCOLS, PortMapping
from weftnet.cni.codes import invalid
from weftnet.cni.config import timeout_of
from weftnet.cni.result import Result, Route
from weftnet.contract.networks import NamedNetwork, is_replica
from weftnet.host.address_spec import PREFIX_LEN_MAX
from weftnet.ipam.mapping import AddressMapping

#: The plugin's file name, which podman calls the driver.
DRIVER: Final = "weave"
#: The accepted options of a network. The stub (cni/stub) also reads the last three.
_OPTIONS: Final = ("mtu", "isolate", "no_default_route", "timeout", "routerSocket", "pendingDir")
_BOOLEANS: Final = {"1": True, "true": True, "0": False, "false": False}
_ISOLATE: Final = _BOOLEANS | {"strict": True}
#: This option asks for a separate bridge. It is ignored, since all our networks share one bridge.
_BRIDGE_NAME: Final = "com.docker.network.bridge.name"
_COMPOSE_LABEL: Final = "com.docker.compose.network"
_PORTS: Final = range(1, 1 << 16)
_MTUS: Final = range(68, 1 << 16)
_NO_IPV6: Final = "this node gives containers no IPv6"


class _LeaseRange(msgspec.Struct):
    start_ip: str | None = None
    end_ip: str | None = None


class _Subnet(msgspec.Struct):
    subnet: str
    gateway: str | None = None
    lease_range: _LeaseRange | None = None


class _Route(msgspec.Struct):
    destination: str
    gateway: str | None = None
    metric: int | None = None
    route_type: str | None = None


class _Network(msgspec.Struct):
    name: str
    network_interface: str | None = None
    subnets: list[_Subnet] | None = None
    routes: list[_Route] | None = None
    ipv6_enabled: bool = False
    internal: bool = False
    dns_enabled: bool = False
    network_dns_servers: list[str] | None = None
    options: dict[str, str] | None = None
    labels: dict[str, str] | None = None
    ipam_options: dict[str, str] | None = None


class _NetworkOptions(msgspec.Struct):
    interface_name: str
    aliases: list[str] | None = None
    static_ips: list[str] | None = None
    static_mac: str | None = None


class _Setup(msgspec.Struct):
    container_id: str
    container_name: str
    network: _Network
    network_options: _NetworkOptions
    port_mappings: list[PortMapping] | None = None


class Network(msgspec.Struct, frozen=True, kw_only=True):
    """A network of podman.

    Subnets and addresses are in the IPv4 form that the IPAM ring records, even if they were given
    as IPv6. This module calls them *ring subnets* and *ring addresses*.

    Attributes:
        subnet: None means the node's default subnet.
        pool: The part of the subnet that ``--ip-range`` names.
        gateway: None means that each host's bridge is the gateway of that host's containers.
        mtu: 0 means the bridge's MTU.
        isolated: Whether the network is isolated from other networks. :func:`as_named` sets this
            mark, and a stored network without it is open.
        automatic: Whether the nodes chose the subnet.
        isolate: The value of ``--opt isolate``, or None if it was not given.
        subnet6: A custom IPv6 subnet, which lies outside the nodes' prefix.
        replicas: Whether other hosts may run containers with the same names.
    """

    name: str
    subnet: IPv4Network | None
    pool: IPv4Network | None
    gateway: IPv4Address | None
    routes: tuple[Route, ...]
    default_route: bool
    internal: bool
    dns: bool
    upstream: tuple[str, ...]
    mtu: int
    timeout_s: float
    isolated: bool
    automatic: bool
    isolate: bool | None
    subnet6: IPv6Network | None = None
    replicas: bool = False


class Setup(msgspec.Struct, frozen=True, kw_only=True):
    """A request to attach a container. ``warnings`` describe the parts that are not carried out.

    ``ports`` are published by IPv4, ``ports6`` by IPv6. ``addresses6`` are the requested addresses
    in the network's ``subnet6``.
    """

    network: Network
    container: str
    name: str
    ifname: str
    aliases: tuple[str, ...]
    addresses: tuple[IPv4Address, ...]
    addresses6: tuple[IPv6Address, ...] = ()
    mac: str
    ports: tuple[PortMapping, ...]
    ports6: tuple[PortMapping, ...]
    warnings: tuple[str, ...]


def create(
    given: Mapping[str, Any], mapping: AddressMapping, bridge: str, pending: str
) -> dict[str, Any]:
    """Validate a new network, and return the definition that podman has to store.

    ``pending`` is the node's directory of pending releases.
    """
    shape = _convert(given, _Network)
    # With an IPAM driver of its own, podman would choose addresses that other hosts use, too.
    if (shape.ipam_options or {}).get("driver", DRIVER) not in ("", DRIVER):
        raise invalid("--ipam-driver: the node allocates the addresses", "leave it out")
    # podman fills in a missing gateway after this call, so the user's choice is kept separately
    shape.ipam_options = {"driver": DRIVER}
    if is_replica(shape.labels or {}):  # store this now: netavark passes no labels to later calls
        shape.ipam_options["replicas"] = "true"
    mapped = (one for one in shape.subnets or () if not _custom6(one, mapping))
    if chosen := {
        _ring_address(one.gateway, "--gateway", mapping) for one in mapped if one.gateway
    }:
        if len(chosen) > 1:
            raise invalid("--gateway: the two do not correspond", "give only one of them")
        shape.ipam_options["gateway"] = str(chosen.pop())
    network, universe = _network(shape, mapping), mapping.universe
    for option, part in (("--subnet", network.subnet), ("--ip-range", network.pool)):
        if part is not None and not (part.overlaps(universe) or may_be_custom(part)):
            raise invalid(
                f"{option}: {part} is outside the allocation range {universe}",
                "choose a part of that range, or a private subnet",
            )
    options = dict(shape.options or {})
    options.pop(_BRIDGE_NAME, None)
    if "routerSocket" in options:
        options.setdefault("pendingDir", pending)
    return {
        **given,
        "network_interface": bridge,
        # Compose uses podman's Docker API, which has no option for DNS and turns DNS off for all
        # drivers except bridge.
        "dns_enabled": shape.dns_enabled or _COMPOSE_LABEL in (shape.labels or {}),
        "options": options,
        "ipam_options": shape.ipam_options,
    }


def as_named(
    created: dict[str, Any],
    named: NamedNetwork,
    mapping: AddressMapping,
    gateway: IPv4Address | None,
) -> dict[str, Any]:
    """Complete the result of :func:`create` with the settings that the network has on all hosts.

    ``gateway`` is the gateway of this host's containers, if it is known.
    """
    plan, marks = mapping.plan, dict(created["ipam_options"])
    subnets = [dict(one) for one in created.get("subnets") or ()]
    is_given = parse_network(created, mapping).subnet is not None
    if named.isolated:
        marks |= {"isolated": "true"} if is_given else {"isolated": "true", "subnet": "automatic"}
    elif not is_given and named.subnet == mapping.default_subnet:
        marks["subnet"] = "default"  # the stored subnet is only for display; the node decides
    families = {Family.of(one["subnet"]) for one in subnets}
    shown = plan.networks(named.subnet)[: None if created.get("ipv6_enabled") else 1]
    subnets += ({"subnet": str(one)} for one in shown if Family.of(one) not in families)
    if named.gateway is not None:
        marks.setdefault("gateway", str(named.gateway))
    # podman's Docker API shows a missing gateway as "<nil>", which breaks every client's listing.
    # Show the subnet's network address instead, which no container can have.
    ring_gateway = gateway or named.subnet[0]
    for one in subnets:
        shown_gateway = plan.mapped(ring_gateway) if ":" in one["subnet"] else ring_gateway
        one["gateway"] = one.get("gateway") or str(shown_gateway)
    return created | {"ipam_options": marks, "subnets": subnets}


def parse_network(given: Mapping[str, Any], mapping: AddressMapping) -> Network:
    """Parse and validate a network that :func:`create` has returned."""
    return _network(_convert(given, _Network), mapping)


def parse_setup(given: Mapping[str, Any], mapping: AddressMapping) -> Setup:
    """Parse and validate the input of ``setup``."""
    shape = _convert(given, _Setup)
    network, options = _network(shape.network, mapping), shape.network_options
    given6 = (fields.address(one, "", "--ip6") for one in options.static_ips or () if ":" in one)
    custom = [
        one for one in given6 if isinstance(one, IPv6Address) and one in (network.subnet6 or ())
    ]
    ports: dict[Family, list[PortMapping]] = {family: [] for family in mapping.plan.families}
    warnings = []
    for one in shape.port_mappings or ():
        if network.internal:
            warnings.append(
                f"port {one.host_port} is not published on internal network {network.name}"
            )
            continue
        families = [Family.of(one.host_ip)] if one.host_ip else list(ports)
        for family in families:
            if family in ports:
                ports[family] += _ports(one)
            else:
                reason = f"this node gives containers no {family}"
                warnings.append(f"port {one.host_port} is not published on {one.host_ip}: {reason}")
    static = (
        _ring_address(one, "--ip6" if ":" in one else "--ip", mapping)
        for one in options.static_ips or ()
        if ":" not in one or IPv6Address(one) not in custom
    )
    return Setup(
        network=network,
        container=shape.container_id,
        name=shape.container_name,
        ifname=options.interface_name,
        aliases=tuple(options.aliases or ()),
        addresses=tuple(dict.fromkeys(static)),
        addresses6=tuple(dict.fromkeys(custom)),
        mac=fields.mac(options.static_mac, "", "--mac-address") if options.static_mac else "",
        ports=tuple(ports.get(Family.IPV4, ())),
        ports6=tuple(ports.get(Family.IPV6, ())),
        warnings=tuple(warnings),
    )


def status_block(result: Result) -> dict[str, Any]:
    """Return the output of ``setup`` for the result of an attachment."""
    link = next(one for one in result.links if one.sandbox)
    subnets = [
        {"ipnet": str(ip.address), "gateway": None if ip.gateway is None else str(ip.gateway)}
        for ip in result.ips
    ]
    return {
        "dns_server_ips": result.dns.get("nameservers", []),
        # podman appends the host's search domains itself
        "dns_search_domains": result.dns.get("search", [])[:1],
        "interfaces": {link.name: {"mac_address": link.mac, "subnets": subnets}},
    }


def _resolver(text: str) -> str:
    try:
        return str(ip_address(text))
    except ValueError as err:
        raise invalid(f'--dns: "{text}" is not an IP address') from err


def _convert[T](given: Mapping[str, Any], kind: type[T]) -> T:
    try:
        return msgspec.convert(given, kind)
    except msgspec.ValidationError as err:
        raise invalid("the input is not of netavark's plugin API 1.0.0", str(err)) from err


def _network(shape: _Network, mapping: AddressMapping) -> Network:
    marks, options = shape.ipam_options or {}, shape.options or {}
    subnets = [] if marks.get("subnet") == "default" else shape.subnets or []
    wants_ipv6 = shape.ipv6_enabled or any(":" in one.subnet for one in subnets)
    if wants_ipv6 and Family.IPV6 not in mapping.plan.families:
        raise invalid(
            _NO_IPV6, "leave out --ipv6 and IPv6 subnets, or add --ipalloc-range6 to its options"
        )
    _check_options(options)
    subnet, pool = _subnet_and_pool(subnets, mapping)
    subnet6 = next(filter(None, (_custom6(one, mapping) for one in subnets)), None)
    gateway = None
    if subnet is not None and (chosen := marks.get("gateway")):
        gateway = _ring_address(chosen, "--gateway", mapping)
        if not subnet.network_address < gateway < subnet.broadcast_address:
            raise invalid(f"--gateway: {gateway} is not a host address of {subnet}")
    no_default_route = _BOOLEANS.get(options.get("no_default_route", "false").lower())
    if no_default_route is None:
        raise invalid("--opt no_default_route: give true or false")
    mtu = _number(options, "mtu")
    if mtu and mtu not in _MTUS:
        raise invalid(f"--opt mtu: {mtu} is not between 68 and 65535")
    if mtu and mtu < IPV6_MTU_MIN and Family.IPV6 in mapping.plan.families:
        raise invalid(f"--opt mtu: {mtu} is too small for IPv6", f"give at least {IPV6_MTU_MIN}")
    routes = tuple(map(_route, shape.routes or ()))
    for route in routes:
        if (family := Family.of(route.destination)) not in mapping.plan.families:
            raise invalid(
                f"this node gives containers no {family}", f"leave out {route.destination}"
            )
    return Network(
        name=shape.name,
        subnet=subnet,
        pool=pool,
        gateway=gateway,
        routes=routes,
        default_route=not shape.internal and not no_default_route,
        internal=shape.internal,
        dns=shape.dns_enabled,
        upstream=tuple(map(_resolver, shape.network_dns_servers or ())),
        mtu=mtu,
        timeout_s=timeout_of({"timeout": _number(options, "timeout") or None}),
        isolated=marks.get("isolated") == "true",
        automatic=marks.get("subnet") == "automatic",
        isolate=_ISOLATE.get(options.get("isolate", "").lower()),
        subnet6=subnet6,
        replicas=marks.get("replicas") == "true",
    )


def _custom6(shape: _Subnet, mapping: AddressMapping) -> IPv6Network | None:
    """Return the subnet if it is an IPv6 subnet outside the nodes' prefix, and otherwise None."""
    subnet, prefix = fields.network(shape.subnet, "", "--subnet", strict=False), mapping.plan.prefix
    if not isinstance(subnet, IPv6Network) or prefix is None or subnet.overlaps(prefix):
        return None
    if Family.IPV4 not in mapping.plan.families:
        raise invalid(f"--subnet: with IPv6 alone, {subnet} has to be in {prefix}", "leave it out")
    if shape.lease_range is not None:
        raise invalid(f"--ip-range: {subnet} follows the IPv4 subnet", "give a range of that")
    return subnet


def _check_options(options: Mapping[str, str]) -> None:
    if "metric" in options:
        raise invalid(
            "--opt metric: a container has one default route on these networks",
            "give its other networks --opt no_default_route=true",
        )
    for key in sorted(options.keys() - {*_OPTIONS, _BRIDGE_NAME}):
        raise invalid(f"--opt: unknown option {key[:64]!r}", f"use {', '.join(_OPTIONS)}")
    if options.get("isolate", "true").lower() not in _ISOLATE:
        raise invalid("--opt isolate: give true, strict or false")


def _number(options: Mapping[str, str], key: str) -> int:
    text = options.get(key, "0")
    if not (text.isascii() and text.isdigit() and len(text) < 10):
        raise invalid(f"--opt {key}: {text[:64]!r} is not a whole number")
    return int(text)


def _subnet_and_pool(
    subnets: list[_Subnet], mapping: AddressMapping
) -> tuple[IPv4Network | None, IPv4Network | None]:
    """Return the single ring subnet that podman's subnets correspond to, and its pool."""
    given = [(fields.network(one.subnet, "", "--subnet", strict=False), one) for one in subnets]
    if len({network.version for network, _ in given}) < len(given):
        raise invalid("--subnet: a network has one subnet", "create a network for each")
    subnet: IPv4Network | None = None
    pool: IPv4Network | None = None
    for network, shape in sorted(given, key=lambda pair: pair[0].version):
        if _custom6(shape, mapping):
            continue
        if subnet is None:
            try:
                subnet = mapping.subnet(network)
            except ConfigError as err:
                raise invalid(f"--subnet: {err}", "choose a part of that range") from err
        elif not _is_mapped(network, subnet, mapping):
            mapped = mapping.plan.mapped(subnet)
            raise invalid(
                f"--subnet: {network} does not correspond to {subnet}", f"give {mapped}, or none"
            )
        if subnet.prefixlen > PREFIX_LEN_MAX:
            raise invalid(f"--subnet: {network} has no usable addresses", "/30 is the smallest")
        if shape.lease_range is not None:
            before, pool = pool, _pool(shape.lease_range, subnet, mapping)
            if before not in (None, pool):
                raise invalid("--ip-range: the two do not correspond", "give only one of them")
    return subnet, pool


def _is_mapped(network: fields.Network, subnet: IPv4Network, mapping: AddressMapping) -> bool:
    """Return whether an IPv6 network corresponds to ``subnet``, or contains the whole prefix."""
    mapped = mapping.plan.mapped(subnet)
    return network == mapped or (
        network.prefixlen <= PREFIX_BITS and mapped.network_address in network
    )


def _pool(lease: _LeaseRange, subnet: IPv4Network, mapping: AddressMapping) -> IPv4Network:
    """Return the subnet of ``--ip-range``, given the range of addresses that podman made of it.

    Podman omits the subnet's first address from that range.
    """
    first = _ring_address(lease.start_ip or str(subnet.network_address), "--ip-range", mapping)
    last = _ring_address(lease.end_ip or str(subnet.broadcast_address), "--ip-range", mapping)
    if first <= last and first in subnet and last in subnet:
        edges = IPv4Address(int(first) & ~1), IPv4Address(int(last) | 1)
        pool, *others = summarize_address_range(*edges)
        if not others and pool.prefixlen <= PREFIX_LEN_MAX:
            return pool
    raise invalid(
        f"--ip-range: {first}-{last} is not a subnet of {subnet}",
        "write it as ADDRESS/LENGTH, with a length of at most 30",
    )


def _route(shape: _Route) -> Route:
    if shape.metric is not None or shape.route_type not in (None, "unicast") or not shape.gateway:
        raise invalid("--route: give only a destination and a gateway")
    destination = fields.network(shape.destination, "", "--route", strict=False)
    gateway = fields.address(shape.gateway, "", "--route")
    if gateway.version != destination.version:
        raise invalid(f"--route: {destination} and {gateway} are of different families")
    return Route(destination, gateway)


def _ports(given: PortMapping) -> list[PortMapping]:
    """Validate a port mapping, and split it into one mapping for each protocol."""
    count = max(given.range, 1)
    for first in (given.host_port, given.container_port):
        if first not in _PORTS or first + count - 1 not in _PORTS:
            raise invalid("--publish: ports are from 1 to 65535")
    protocols = given.protocol.split(",")
    if not set(protocols) <= set(PROTOCOLS):
        raise invalid(f"--publish: the protocol is not one of {', '.join(PROTOCOLS)}")
    host_ip = fields.address(given.host_ip or "0.0.0.0", "", "--publish")
    text = "" if host_ip.is_unspecified else str(host_ip)
    return [replace(given, protocol=one, host_ip=text, range=count) for one in protocols]


def _ring_address(text: str, option: str, mapping: AddressMapping) -> IPv4Address:
    """Parse an address of either family, and return its ring address."""
    found = fields.address(text, "", option)
    if found.version == 6 and Family.IPV6 not in mapping.plan.families:
        raise invalid(_NO_IPV6, f"leave out {found}")
    if (ring_address := mapping.plan.ring_address(found)) is None:
        mapped = mapping.plan.mapped(mapping.universe)
        raise invalid(f"{option}: {found} is outside the allocation range {mapped}")
    return ring_address
