"""This module reads and writes the results of CNI plugins in every CNI version. Sans-IO.

:class:`Result` holds a result in the newest format. The versions differ as follows:

    0.1.0, 0.2.0   ip4, ip6: {ip, gateway, routes}; no interfaces; one address of each family
    0.3.0–0.4.0    ips[] with "version" "4" or "6"
    1.0.0          ips[] without "version"
    1.1.0          interfaces with mtu, socketPath, pciID; routes with mtu, advmss, priority, table,
                   scope

If a result from a runtime or another plugin cannot be read, CniError with code 7 is raised.

Ref: docs/protocol/cni.md#results, #versions; the CNI specifications 0.1.0 to 1.1.0.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from weftnet.base.errors import CniError
from weftnet.cni import fields
from weftnet.cni.codes import CniCode, invalid
from weftnet.cni.fields import Address, Interface, Network

#: The CNI versions that we support, oldest first.
SUPPORTED: Final = ("0.1.0", "0.2.0", "0.3.0", "0.3.1", "0.4.0", "1.0.0", "1.1.0")
NEWEST: Final = SUPPORTED[-1]
#: The version of a configuration without ``cniVersion``.
DEFAULT_VERSION: Final = SUPPORTED[0]

#: Command → first version of a configuration that allows it.
SINCE: Final = {"CHECK": "0.4.0", "GC": "1.1.0", "STATUS": "1.1.0"}
_ROUTE_NUMBERS: Final = ("mtu", "advmss", "priority", "table", "scope")
_LIST_MAX: Final = 10_000


def at_least(version: str, other: str) -> bool:
    """Return whether ``version`` is ``other`` or newer; both have to be supported."""
    return SUPPORTED.index(version) >= SUPPORTED.index(other)


def version_of(config: dict[str, Any]) -> str:
    """Return the version that a configuration is written in.

    Raises:
        CniError: code 7, the version is not a string; code 1, it is not supported.
    """
    version = config.get("cniVersion")
    if not isinstance(version, str | None):
        raise invalid("cniVersion is not a string")
    version = version or DEFAULT_VERSION
    if version not in SUPPORTED:
        raise CniError(
            CniCode.INCOMPATIBLE_VERSION,
            "incompatible CNI versions",
            f'config is "{version}", plugin supports {" ".join(SUPPORTED)}',
        )
    return version


def require(command: str, version: str) -> None:
    """Check that ``command`` exists in ``version``.

    Raises:
        CniError: code 1, the command came with a later version.
    """
    since = SINCE.get(command)
    if since is not None and not at_least(version, since):
        raise CniError(
            CniCode.INCOMPATIBLE_VERSION,
            f"{command} needs cniVersion {since} or newer",
            f'config is "{version}"',
        )


def version_result(given: object) -> dict[str, Any]:
    """Return the result of VERSION; ``given`` is the configuration's cniVersion, if it has one."""
    requested = given if isinstance(given, str) and given else NEWEST
    return {"cniVersion": requested, "supportedVersions": list(SUPPORTED)}


# Shapes -------------------------------------------------------------------------------------------


class Link(msgspec.Struct, frozen=True):
    """An interface; an empty ``sandbox`` means that it is on the host."""

    name: str
    mac: str = ""
    sandbox: str = ""
    mtu: int | None = None
    socket_path: str = ""
    pci_id: str = ""


class Ip(msgspec.Struct, frozen=True):
    """An IP address; ``link`` is the index of its interface in the result."""

    address: Interface
    gateway: Address | None = None
    link: int | None = None


class Route(msgspec.Struct, frozen=True):
    """A route. If ``gateway`` is None, the gateway of the interface's address applies.

    ``numbers`` holds further properties, such as ``mtu``, by their names in version 1.1.0.
    """

    destination: Network
    gateway: Address | None = None
    numbers: Mapping[str, int] = msgspec.field(default_factory=dict)


class Result(msgspec.Struct, frozen=True):
    """The result of a plugin. ``dns`` is passed on unchanged."""

    links: tuple[Link, ...] = ()
    ips: tuple[Ip, ...] = ()
    routes: tuple[Route, ...] = ()
    dns: Mapping[str, Any] = msgspec.field(default_factory=dict)


# Reading ----------------------------------------------------------------------------------------


def parse_routes(found: Iterable[Any] | None, where: str) -> tuple[Route, ...]:
    """Read the routes of a configuration or of a result."""
    routes = []
    for item in found or ():
        one = fields.entry(item, where)
        destination = fields.network(one.get("dst"), where, "dst", strict=False)
        gateway = fields.optional_address(one, "gw", where)
        if gateway is not None and gateway.version != destination.version:
            raise fields.wrong(where, "gw", f"IPv{destination.version} address", str(gateway))
        numbers = {
            name: value
            for name in _ROUTE_NUMBERS
            if (value := fields.number(one, name, where)) is not None
        }
        routes.append(Route(destination, gateway, numbers))
    return tuple(routes)


def decode(shape: Mapping[str, Any], fallback_version: str) -> Result:
    """Read a result, whose version is ``fallback_version`` if it names none.

    Raises:
        CniError: code 1, the version is not supported; code 7, the result is invalid.
    """
    declared = shape.get("cniVersion")
    version = version_of({"cniVersion": declared}) if declared else fallback_version
    dns = fields.table(shape, "dns", "result ")
    if not at_least(version, "0.3.0"):
        return _decode_old(shape, dns)
    links = tuple(
        _decode_link(fields.entry(item, "interfaces "))
        for item in _bounded(fields.rows(shape, "interfaces", "result "))
    )
    ips = []
    for item in _bounded(fields.rows(shape, "ips", "result ")):
        one = fields.entry(item, "ips ")
        ips.append(
            Ip(
                fields.interface(one.get("address"), "ips ", "address"),
                fields.optional_address(one, "gateway", "ips "),
                fields.number(one, "interface", "ips "),
            )
        )
    routes = parse_routes(_bounded(fields.rows(shape, "routes", "result ")), "routes ")
    for ip in ips:
        if links and ip.link is not None and ip.link >= len(links):
            raise invalid("ips interface is not an index of interfaces", str(ip.link))
    return Result(links, tuple(ips), routes, dns)


def _bounded(found: list[Any] | None) -> list[Any]:
    if found is not None and len(found) > _LIST_MAX:
        raise invalid("a list of the result is too long", f"{len(found)} entries")
    return found or []


def _decode_link(one: Mapping[str, Any]) -> Link:
    return Link(
        name=fields.text(one, "name"),
        mac=fields.text(one, "mac"),
        sandbox=fields.text(one, "sandbox"),
        mtu=fields.number(one, "mtu", "interfaces "),
        socket_path=fields.text(one, "socketPath"),
        pci_id=fields.text(one, "pciID"),
    )


def _decode_old(shape: Mapping[str, Any], dns: Mapping[str, Any]) -> Result:
    ips: list[Ip] = []
    routes: tuple[Route, ...] = ()
    for key in ("ip4", "ip6"):
        one = fields.table(shape, key, "result ")
        if one:
            where = f"{key} "
            gateway = fields.optional_address(one, "gateway", where)
            ips.append(Ip(fields.interface(one.get("ip"), where, "ip"), gateway))
            routes += parse_routes(_bounded(fields.rows(one, "routes", where)), where)
    return Result((), tuple(ips), routes, dns)


# Writing ----------------------------------------------------------------------------------------


def encode(result: Result, version: str) -> dict[str, Any]:
    """Return the JSON object of ``result`` in the format of ``version``."""
    shape: dict[str, Any] = {"cniVersion": version}
    if not at_least(version, "0.3.0"):
        _encode_old(shape, result)
    else:
        if result.links:
            shape["interfaces"] = [_encode_link(link, version) for link in result.links]
        if result.ips:
            shape["ips"] = [_encode_ip(ip, version) for ip in result.ips]
        if result.routes:
            shape["routes"] = [_encode_route(route, version) for route in result.routes]
    shape["dns"] = dict(result.dns)
    return shape


def _encode_link(link: Link, version: str) -> dict[str, Any]:
    shape: dict[str, Any] = {"name": link.name}
    shape |= {key: value for key, value in (("mac", link.mac), ("sandbox", link.sandbox)) if value}
    if at_least(version, "1.1.0"):
        new = (("mtu", link.mtu), ("socketPath", link.socket_path), ("pciID", link.pci_id))
        shape |= {key: value for key, value in new if value}
    return shape


def _encode_ip(ip: Ip, version: str) -> dict[str, Any]:
    shape: dict[str, Any] = {}
    if not at_least(version, "1.0.0"):
        shape["version"] = str(ip.address.version)
    if ip.link is not None:
        shape["interface"] = ip.link
    shape["address"] = str(ip.address)
    if ip.gateway is not None:
        shape["gateway"] = str(ip.gateway)
    return shape


def _encode_route(route: Route, version: str) -> dict[str, Any]:
    shape: dict[str, Any] = {"dst": str(route.destination)}
    if route.gateway is not None:
        shape["gw"] = str(route.gateway)
    if at_least(version, "1.1.0"):
        shape |= route.numbers
    return shape


def _encode_old(shape: dict[str, Any], result: Result) -> None:
    for family, key in ((4, "ip4"), (6, "ip6")):
        found = next((ip for ip in result.ips if ip.address.version == family), None)
        if found is None:
            continue
        one: dict[str, Any] = {"ip": str(found.address)}
        if found.gateway is not None:
            one["gateway"] = str(found.gateway)
        routes = [route for route in result.routes if route.destination.version == family]
        if routes:
            one["routes"] = [_encode_route(route, "0.2.0") for route in routes]
        shape[key] = one


# Chaining ---------------------------------------------------------------------------------------


def merge(previous: Result, ours: Result) -> Result:
    """Add our result to that of the previous plugin.

    An interface that is in both results (same name and sandbox) keeps its position and gets our
    properties. Addresses and routes that are in both results are listed once.
    """
    links = list(previous.links)
    places: list[int] = []
    for link in ours.links:
        same = [
            index
            for index, known in enumerate(links)
            if (known.name, known.sandbox) == (link.name, link.sandbox)
        ]
        if same:
            links[same[0]] = link
            places.append(same[0])
        else:
            links.append(link)
            places.append(len(links) - 1)
    moved = [
        replace(ip, link=places[ip.link] if ip.link is not None and places else ip.link)
        for ip in ours.ips
    ]
    ips = [*previous.ips, *(ip for ip in moved if ip not in previous.ips)]
    routes = [*previous.routes, *(one for one in ours.routes if one not in previous.routes)]
    return Result(tuple(links), tuple(ips), tuple(routes), {**previous.dns, **ours.dns})
