"""This module parses the network configuration that a CNI plugin reads from stdin. Sans-IO.

:func:`parse_base` parses the part that every plugin and command needs. :func:`parse_weave_net`
parses the keys of ``weave-net``, and :func:`parse_weave_ipam` the keys of Weave's own IPAM. Unknown
keys are ignored.

Ref: docs/reference/cni.md#configuration, docs/protocol/cni.md#weaves-ipam,
#other-commands.
"""

from __future__ import annotations

import codecs
from collections.abc import Mapping
from ipaddress import IPv4Interface, IPv4Network, IPv6Interface, ip_interface
from typing import Any, Final

import msgspec

from weftnet.base.errors import CniError, ConfigError
from weftnet.cni import fields
from weftnet.cni.codes import CniCode, invalid, unsupported
from weftnet.cni.environment import (
    NAME_PATTERN,
)
from weftnet.cni.fields import Address, Interface, Network
from weftnet.cni.result import Result, Route, decode, parse_routes, version_of
from weftnet.contract.networks import DEFAULT_NETWORK
from weftnet.host.address_spec import is_host_address
from weftnet.ipam.mapping import AddressMapping
from weftnet.options.common import DEFAULT_BRIDGE

CONFIG_LEN_MAX: Final = 1 << 20
DEFAULT_TIMEOUT_S: Final = 25.0
_TIMEOUT_MAX_S: Final = 3600
DEFAULT_GRACE_S: Final = 60
_GRACE_MAX_S: Final = 86_400
_ALLOCATION_SHARE: Final = 0.9
_MTU_MAX: Final = 65535
#: Values of ``ipam.type`` that mean Weave's own IPAM.
BUILT_IN_IPAM: Final = ("", "weave-ipam")
_ATTACHMENTS_MAX: Final = 100_000
#: Keys of the list of attachments that GC must keep. The second key is from an earlier text of the
#: specification. libcni sends both.
_VALID_KEYS: Final = ("cni.dev/valid-attachments", "cni.dev/attachments")


class BaseConfig(msgspec.Struct, frozen=True):
    """The part of a configuration that all plugins need.

    ``raw`` is the whole JSON object, ``given`` the bytes that it was read from.
    """

    version: str
    name: str
    type: str
    ipam_type: str
    raw: Mapping[str, Any]
    given: bytes


class WeaveIpamConfig(msgspec.Struct, frozen=True):
    """The configuration of Weave's own IPAM.

    ``routes`` is None if the key is absent, and empty if the configuration asks for no routes.
    """

    subnet: Network | None
    gateway: Address | None
    routes: tuple[Route, ...] | None
    static: tuple[Address | Interface, ...]
    timeout_s: float


class WeaveNetConfig(msgspec.Struct, frozen=True):
    """The configuration of ``weave-net``.

    An ``mtu`` of 0 means the bridge's MTU. An empty ``mac`` means that any MAC address will do.
    """

    base: BaseConfig
    bridge: str
    mtu: int
    hairpin: bool
    multicast_route: bool
    mac: str
    dns: Mapping[str, Any]
    timeout_s: float
    previous: Result | None
    network: str = ""
    internal: bool | None = None

    @property
    def needs_network(self) -> bool:
        """Whether the configuration sets ``internal`` or names a network other than the default."""
        return bool(self.internal) or self.network not in ("", DEFAULT_NETWORK)


def decode_object(given: bytes) -> dict[str, Any]:
    """Decode standard input as a JSON object.

    Raises:
        CniError: code 6, it is too long, or not a JSON object.
    """
    if len(given) > CONFIG_LEN_MAX:
        raise CniError(CniCode.UNDECODABLE, "configuration is too long", f"{len(given)} bytes")
    try:
        found = msgspec.json.decode(given.decode("utf-8-sig"))
    except (msgspec.DecodeError, RecursionError, UnicodeDecodeError) as err:
        raise CniError(CniCode.UNDECODABLE, "configuration is not valid JSON", str(err)) from err
    if not isinstance(found, dict):
        raise CniError(CniCode.UNDECODABLE, "configuration is not a JSON object")
    return found


def parse_base(given: bytes) -> BaseConfig:
    """Parse and validate the part of a configuration that every plugin needs.

    Raises:
        CniError: code 6, it is not a JSON object; 1, its version is not supported; 7, the name of
            the network or another value is invalid.
    """
    raw = decode_object(given)
    version = version_of(raw)
    name = fields.text(raw, "name")
    if NAME_PATTERN.fullmatch(name) is None:
        raise invalid(
            "name is missing" if not name else "name is not a valid network name",
            f'"{name[:64]}"; letters, digits, "_", "." and "-", beginning with a letter or digit',
        )
    ipam_type = fields.text(fields.table(raw, "ipam"), "type")
    if "/" in ipam_type:
        raise invalid("ipam.type has a slash", f'"{ipam_type[:64]}"')
    # other plugins get these bytes too, and not all of them accept a byte order mark
    plain = given.removeprefix(codecs.BOM_UTF8)
    return BaseConfig(version, name, fields.text(raw, "type"), ipam_type, raw, plain)


def allocation_timeout(timeout_s: float) -> float:
    """Return how long to wait for an address, so that there is time left to report a failure."""
    return timeout_s * _ALLOCATION_SHARE


def timeout_of(raw: Mapping[str, Any]) -> float:
    """Return the configured timeout of a call in seconds."""
    value = raw.get("timeout")
    if value is None:
        return DEFAULT_TIMEOUT_S
    fields.refuse_quoted_number("", "timeout", value)
    if isinstance(value, bool) or not isinstance(value, int | float):
        raise fields.wrong("", "timeout", "number of seconds", value)
    if not 0 < value <= _TIMEOUT_MAX_S:
        raise fields.wrong("", "timeout", f"number from above 0 to {_TIMEOUT_MAX_S}", value)
    return float(value)


def status_grace_of(raw: Mapping[str, Any]) -> float:
    """Return for how many seconds STATUS keeps succeeding after the node was last ready."""
    found = fields.number(raw, "statusGrace", high=_GRACE_MAX_S)
    return DEFAULT_GRACE_S if found is None else found


def previous_result(base: BaseConfig) -> Result | None:
    """Return the previous plugin's result, ``prevResult``; None if there is none.

    Raises:
        CniError: code 7, the result is invalid.
    """
    shape = base.raw.get("prevResult")
    return None if shape is None else decode(fields.entry(shape, "prevResult "), base.version)


def requested_ips(raw: Mapping[str, Any], args: Mapping[str, str]) -> list[Address | Interface]:
    """Return the requested addresses without duplicates.

    The addresses come from CNI_ARGS, args.cni.ips and runtimeConfig.ips, in that order.

    Raises:
        CniError: code 4 (CNI_ARGS) or 7, a value is not a valid address.
    """
    found: dict[str, Address | Interface] = {}
    for word in filter(None, args.get("IP", "").split(",")):
        try:
            found.setdefault(word, _loose(word, "", "IP"))
        except CniError as err:
            raise CniError(
                CniCode.BAD_ENVIRONMENT, "environment variable CNI_ARGS has a bad IP", word
            ) from err
    cni_args = fields.table(fields.table(raw, "args"), "cni", "args.")
    runtime = fields.table(raw, "runtimeConfig")
    for where, source in (("args.cni.", cni_args), ("runtimeConfig.", runtime)):
        for word in fields.rows(source, "ips", where) or ():
            value = _loose(word, where, "ips entry")
            found.setdefault(str(value), value)
    return list(found.values())


def _loose(value: object, where: str, key: str) -> Address | Interface:
    if isinstance(value, str) and "/" in value:
        return fields.interface(value, where, key)
    return fields.address(value, where, key)


def _requested_mac(raw: Mapping[str, Any], args: Mapping[str, str]) -> str:
    """Return the requested MAC address, "" for none.

    As in the reference plugin ``bridge``, runtimeConfig overrides args.cni, which overrides
    CNI_ARGS.

    Raises:
        CniError: code 4 (CNI_ARGS) or 7, the value is not the MAC address of an interface.
    """
    runtime = fields.table(raw, "runtimeConfig")
    cni_args = fields.table(fields.table(raw, "args"), "cni", "args.")
    for where, found in (("runtimeConfig.", runtime), ("args.cni.", cni_args)):
        if text := fields.text(found, "mac"):
            return fields.mac(text, where, "mac")
    try:
        return fields.mac(args["MAC"], "", "MAC") if args.get("MAC") else ""
    except CniError as err:
        raise CniError(
            CniCode.BAD_ENVIRONMENT, "environment variable CNI_ARGS has a bad MAC", err.details
        ) from err


def parse_weave_net(
    base: BaseConfig, args: Mapping[str, str], own_bridge: str = DEFAULT_BRIDGE
) -> WeaveNetConfig:
    """Parse and validate the configuration of ``weave-net``.

    ``args`` holds the pairs of CNI_ARGS. A network that names no bridge gets ``own_bridge``, which
    is the node's bridge.

    Raises:
        CniError: code 7 for an invalid value, 4 for invalid CNI_ARGS, 2 for an unsupported setting.
    """
    raw = base.raw
    if fields.flag(raw, "isGateway", default=False):
        raise unsupported("isGateway", raw["isGateway"], "the bridge is the gateway by default")
    if fields.flag(raw, "ipMasq", default=False):
        raise unsupported("ipMasq", raw["ipMasq"], "the node masquerades by default")
    runtime = fields.table(raw, "runtimeConfig")
    if any(fields.table(runtime, "bandwidth", "runtimeConfig.").values()):
        raise unsupported(
            "runtimeConfig.bandwidth",
            runtime["bandwidth"],
            "put the bandwidth plugin after weave-net in the list of plugins",
        )
    if fields.rows(runtime, "ipRanges", "runtimeConfig.") and base.ipam_type in BUILT_IN_IPAM:
        raise unsupported(
            "runtimeConfig.ipRanges",
            runtime["ipRanges"],
            'only the host-local IPAM has ranges: set ipam.type to "host-local", or leave them out',
        )
    bridge = fields.text(raw, "bridge") or own_bridge
    if len(bridge.encode()) > 15 or "/" in bridge:
        raise fields.wrong("", "bridge", "interface name", bridge)
    return WeaveNetConfig(
        base=base,
        bridge=bridge,
        mtu=fields.number(raw, "mtu", high=_MTU_MAX) or 0,
        hairpin=fields.flag(raw, "hairpinMode", default=True),
        multicast_route=fields.flag(raw, "multicastRoute", default=False),
        mac=_requested_mac(raw, args),
        dns=fields.table(raw, "dns"),
        timeout_s=timeout_of(raw),
        previous=previous_result(base),
        network=fields.text(raw, "network"),
        internal=None
        if raw.get("internal") is None
        else fields.flag(raw, "internal", default=False),
    )


def parse_weave_ipam(base: BaseConfig, args: Mapping[str, str]) -> WeaveIpamConfig:
    """Parse and validate the configuration of Weave's own IPAM.

    Raises:
        CniError: code 7 for an invalid value, code 4 for invalid CNI_ARGS.
    """
    ipam = fields.table(base.raw, "ipam")
    subnet: Network | None = None
    if ipam.get("subnet") not in (None, ""):
        subnet = fields.network(ipam["subnet"], "ipam.", "subnet")
    gateway = fields.optional_address(ipam, "gateway", "ipam.")
    routes = fields.rows(ipam, "routes", "ipam.")
    return WeaveIpamConfig(
        subnet,
        gateway,
        None if routes is None else parse_routes(routes, "ipam.routes "),
        tuple(requested_ips(base.raw, args)),
        timeout_of(base.raw),
    )


def valid_attachments(base: BaseConfig) -> frozenset[tuple[str, str]]:
    """Return container id and interface name of each attachment that GC must keep.

    A runtime that is written in Go encodes an empty list as null. So null counts as an empty list,
    and the list is missing only if its key is absent.

    Raises:
        CniError: code 7, the list is missing or invalid.
    """
    present = [key for key in _VALID_KEYS if key in base.raw]
    key = next((key for key in present if base.raw[key]), present[0] if present else None)
    if key is None:
        raise invalid(f"{_VALID_KEYS[0]} is missing", "give an empty list to remove everything")
    found = fields.rows(base.raw, key) or []
    if len(found) > _ATTACHMENTS_MAX:
        raise invalid(f"{key} is too long", f"{len(found)} entries")
    pairs = set()
    for item in found:
        one = fields.entry(item, f"{key} ")
        container_id, ifname = fields.text(one, "containerID"), fields.text(one, "ifname")
        if not container_id or not ifname:
            raise invalid(f"{key} has an entry without containerID or ifname")
        pairs.add((container_id, ifname))
    return frozenset(pairs)


def subnet_of(config: WeaveIpamConfig, mapping: AddressMapping) -> IPv4Network:
    """Return the subnet from which a configuration allocates, in the IPv4 form that IPAM records.

    Raises:
        CniError: code 7, it names an IPv6 subnet from which this node gives no addresses.
    """
    if config.subnet is None:
        return mapping.default_subnet
    try:
        mapping.check_family(config.subnet)
        return mapping.subnet(config.subnet)
    except ConfigError as err:
        raise invalid("ipam.subnet cannot be used", str(err)) from err


def parse_static(config: WeaveIpamConfig, mapping: AddressMapping) -> list[Interface]:
    """Return the requested addresses; those without a prefix length get that of the subnet.

    Raises:
        CniError: code 7, an address without a prefix length is not in the subnet, or this node
            cannot give an address.
    """
    subnet = subnet_of(config, mapping)
    found: list[Interface] = []
    try:
        for one in config.static:
            if isinstance(one, IPv4Interface | IPv6Interface):
                address = one
            else:
                mapping.check_family(one)
                network = subnet if one.version == 4 else mapping.plan.mapped(subnet)
                if one not in network:
                    raise invalid(f"requested address {one} is not in {network}")
                address = ip_interface((one, network.prefixlen))
            if address.version == 6 and not is_host_address(address):
                raise invalid(f"requested address {one} is not an address of a host")
            mapping.addresses(address)
            found.append(address)
    except ConfigError as err:
        raise invalid("a requested address cannot be given", str(err)) from err
    return found


def gateways_of(config: WeaveIpamConfig, mapping: AddressMapping) -> dict[int, Address | None]:
    """Return the configured gateway by IP version.

    A gateway in the allocation range serves both families, because each address of that range has
    a corresponding (mapped) IPv6 address. With a gateway outside the range, the other family gets
    no gateway at all, because its traffic must not bypass the gateway that the user chose.
    """
    if (gateway := config.gateway) is None:
        return {}
    found: dict[int, Address | None] = {4: None, 6: None}
    ring_address = mapping.plan.ring_address(gateway)
    if (
        ring_address is not None
        and mapping.serves(ring_address)
        and mapping.plan.prefix is not None
    ):
        found = {4: ring_address, 6: mapping.plan.mapped(ring_address)}
    return found | {gateway.version: gateway}


def routes_of(config: WeaveIpamConfig, mapping: AddressMapping) -> tuple[Route, ...] | None:
    """Return the configured routes, without the IPv4 routes if the container gets no IPv4."""
    has_ipv4 = any(one.version == 4 for one in (*mapping.plan.families, *config.static))
    if config.routes is None or has_ipv4:
        return config.routes
    return tuple(one for one in config.routes if one.destination.version == 6)
