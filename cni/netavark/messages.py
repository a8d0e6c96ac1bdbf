"""The messages of netavark's plugin API 1.0.0, and their validation. Sans-IO.

Every function raises CniError for invalid input; the text names podman's option and the remedy.

Source of truth: docs/protocol/cni.md#netavark; netavark's plugin-API.md and src/network/types.rs.
"""

from __future__ import annotations

from collections.abc import Mapping
from ipaddress import IPv4Address, IPv4Network, summarize_address_range
from typing import Any, Final, TypeVar

import msgspec
from msgspec.structs import replace

from weftnet.base.errors import CniError
from weftnet.cni import fields
from weftnet.cni.codes import invalid
from weftnet.cni.config import timeout_of
from weftnet.cni.memo import PortMapping
from weftnet.cni.result import Result, Route
from weftnet.host.address_spec import PREFIX_LEN_MAX

_T = TypeVar("_T")

#: The plugin's file name, which podman calls the driver.
DRIVER: Final = "weave"
#: The stub reads the last three options, too.
_OPTIONS: Final = ("mtu", "no_default_route", "timeout", "routerSocket", "pendingDir")
_BOOLEANS: Final = {"1": True, "true": True, "0": False, "false": False}
_PROTOCOLS: Final = ("tcp", "udp", "sctp")
_PORTS: Final = range(1, 1 << 16)
_MTUS: Final = range(68, 1 << 16)
_NO_IPV6: Final = "the driver weave has no IPv6"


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

    ``subnet`` None means the node's default subnet, ``gateway`` None the bridge of each host, and
    ``mtu`` 0 that of the bridge. ``pool`` is the part of the subnet that ``--ip-range`` names.
    """

    name: str
    subnet: IPv4Network | None
    pool: IPv4Network | None
    gateway: IPv4Address | None
    routes: tuple[Route, ...]
    default_route: bool
    internal: bool
    dns: bool
    mtu: int
    timeout_s: float


class Setup(msgspec.Struct, frozen=True, kw_only=True):
    """A request to attach a container. ``warnings`` describe the parts that are left out."""

    network: Network
    container: str
    name: str
    ifname: str
    aliases: tuple[str, ...]
    addresses: tuple[IPv4Address, ...]
    mac: str
    ports: tuple[PortMapping, ...]
    warnings: tuple[str, ...]


def create(
    given: Mapping[str, Any], universe: IPv4Network, bridge: str, pending: str
) -> dict[str, Any]:
    """Validate a new network, and return the definition that podman has to store.

    ``universe`` is the node's allocation range, ``pending`` its directory of pending releases.
    """
    shape = _convert(given, _Network)
    if shape.network_interface not in (None, "", bridge):
        raise invalid(
            f"--interface-name: containers are on the node's bridge {bridge}", "leave it out"
        )
    # With an IPAM driver of its own, podman would choose addresses that other hosts use, too.
    if (shape.ipam_options or {}).get("driver", DRIVER) not in ("", DRIVER):
        raise invalid("--ipam-driver: the node allocates the addresses", "leave it out")
    if shape.network_dns_servers:
        raise invalid(
            "--dns: the node forwards queries to the host's resolvers",
            "leave it out, or use --disable-dns and give --dns to each container",
        )
    # podman fills in a missing gateway after this call, so the user's choice is kept separately
    shape.ipam_options = {"driver": DRIVER}
    if shape.subnets and (chosen := shape.subnets[0].gateway):
        shape.ipam_options["gateway"] = chosen
    network = _network(shape)
    for option, part in (("--subnet", network.subnet), ("--ip-range", network.pool)):
        if part is not None and not part.overlaps(universe):
            raise invalid(
                f"{option}: {part} is outside the allocation range {universe}",
                "choose a part of that range",
            )
    options = dict(shape.options or {})
    if "routerSocket" in options:
        options.setdefault("pendingDir", pending)
    return {
        **given,
        "network_interface": bridge,
        "options": options,
        "ipam_options": shape.ipam_options,
    }


def parse_setup(given: Mapping[str, Any]) -> Setup:
    """Parse and validate the input of ``setup``."""
    shape = _convert(given, _Setup)
    network, options = _network(shape.network), shape.network_options
    ports, warnings = [], []
    for one in shape.port_mappings or ():
        if network.internal:
            warnings.append(f"port {one.host_port} is not published: {network.name} is internal")
        elif ":" in one.host_ip:
            warnings.append(f"port {one.host_port} is not published on {one.host_ip}: {_NO_IPV6}")
        else:
            ports += _ports(one)
    return Setup(
        network=network,
        container=shape.container_id,
        name=shape.container_name,
        ifname=options.interface_name,
        aliases=tuple(options.aliases or ()),
        addresses=tuple(_address(one, "--ip") for one in options.static_ips or ()),
        mac=fields.mac(options.static_mac, "", "--mac-address") if options.static_mac else "",
        ports=tuple(ports),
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


def _convert(given: Mapping[str, Any], kind: type[_T]) -> _T:
    try:
        return msgspec.convert(given, kind)
    except msgspec.ValidationError as err:
        raise invalid("the input is not of netavark's plugin API 1.0.0", str(err)) from err


def _network(shape: _Network) -> Network:
    subnets, options = shape.subnets or [], shape.options or {}
    if shape.ipv6_enabled or any(":" in one.subnet for one in subnets):
        raise invalid(_NO_IPV6, "leave out --ipv6 and IPv6 subnets")
    if len(subnets) > 1:
        raise invalid("--subnet: a network has one subnet", "create a network for each")
    for key in sorted(options.keys() - _OPTIONS):
        raise invalid(f"--opt: unknown option {key[:64]!r}", f"use {', '.join(_OPTIONS)}")
    subnet = pool = gateway = None
    for one in subnets:
        subnet = _subnet(one.subnet, "--subnet")
        if subnet.prefixlen > PREFIX_LEN_MAX:
            raise invalid(f"--subnet: {subnet} has no usable addresses", "/30 is the smallest")
        pool = None if one.lease_range is None else _pool(one.lease_range, subnet)
        if chosen := (shape.ipam_options or {}).get("gateway"):
            gateway = _address(chosen, "--gateway")
            if not subnet.network_address < gateway < subnet.broadcast_address:
                raise invalid(f"--gateway: {gateway} is not a host address of {subnet}")
    no_default_route = _BOOLEANS.get(options.get("no_default_route", "false").lower())
    if no_default_route is None:
        raise invalid("--opt no_default_route: give true or false")
    mtu = _number(options, "mtu")
    if mtu and mtu not in _MTUS:
        raise invalid(f"--opt mtu: {mtu} is not between 68 and the MTU of the node's bridge")
    return Network(
        name=shape.name,
        subnet=subnet,
        pool=pool,
        gateway=gateway,
        routes=tuple(map(_route, shape.routes or ())),
        default_route=not shape.internal and not no_default_route,
        internal=shape.internal,
        dns=shape.dns_enabled,
        mtu=mtu,
        timeout_s=timeout_of({"timeout": _number(options, "timeout") or None}),
    )


def _number(options: Mapping[str, str], key: str) -> int:
    text = options.get(key, "0")
    if not (text.isascii() and text.isdigit() and len(text) < 10):
        raise invalid(f"--opt {key}: {text[:64]!r} is not a whole number")
    return int(text)


def _pool(lease: _LeaseRange, subnet: IPv4Network) -> IPv4Network:
    """Return the subnet that a range stands for; podman leaves out its first address."""
    first = _address(lease.start_ip or str(subnet.network_address), "--ip-range")
    last = _address(lease.end_ip or str(subnet.broadcast_address), "--ip-range")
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
    return Route(_subnet(shape.destination, "--route"), _address(shape.gateway, "--route"))


def _ports(given: PortMapping) -> list[PortMapping]:
    """Return a mapping for each protocol."""
    count = max(given.range, 1)
    for first in (given.host_port, given.container_port):
        if first not in _PORTS or first + count - 1 not in _PORTS:
            raise invalid("--publish: ports are from 1 to 65535")
    protocols = given.protocol.split(",")
    if not set(protocols) <= set(_PROTOCOLS):
        raise invalid(f"--publish: the protocol is not one of {', '.join(_PROTOCOLS)}")
    host_ip = _address(given.host_ip or "0.0.0.0", "--publish")
    text = "" if host_ip.is_unspecified else str(host_ip)
    return [replace(given, protocol=one, host_ip=text, range=count) for one in protocols]


def _address(text: str, option: str) -> IPv4Address:
    found = fields.address(text, "", option)
    if not isinstance(found, IPv4Address):
        raise _refused_ipv6(found)
    return found


def _subnet(text: str, option: str) -> IPv4Network:
    found = fields.network(text, "", option, strict=False)
    if not isinstance(found, IPv4Network):
        raise _refused_ipv6(found)
    return found


def _refused_ipv6(value: object) -> CniError:
    return invalid(_NO_IPV6, f"leave out {value}")
