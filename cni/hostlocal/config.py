"""This module parses the configuration of the IPAM host-local.

A *range* is a part of a subnet, with a gateway. A *set* is a list of ranges of one family.
A container gets one address from each set. The module is Sans-IO, except that
:func:`read_resolver` reads the resolv.conf that a configuration may name.

Ref: docs/protocol/cni.md#host-local.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping
from ipaddress import ip_address
from pathlib import Path
from typing import Any, Final

import msgspec

from weftnet.base.errors import CniError
from weftnet.base.resolv_conf import parse_resolver
from weftnet.cni import fields
from weftnet.cni.codes import CniCode, invalid
from weftnet.cni.config import BaseConfig, requested_ips
from weftnet.cni.fields import Address, Network
from weftnet.cni.result import Route, at_least, parse_routes

#: Minimum number of host bits of a subnet that has room for both a gateway and a container.
_HOST_BITS_MIN = 2
DEFAULT_DIRECTORY: Final = "/var/lib/cni/networks"
_RESOLV_LEN_MAX: Final = 65536
_ONE_RANGE: Final = ("subnet", "rangeStart", "rangeEnd", "gateway")


class Range(msgspec.Struct, frozen=True):
    """The addresses from ``start`` to ``end``, both included; the gateway may lie outside."""

    subnet: Network
    start: Address
    end: Address
    gateway: Address

    def contains(self, address: Address) -> bool:
        """Return whether the range contains the address."""
        return address.version == self.start.version and (
            int(self.start) <= int(address) <= int(self.end)
        )

    def overlaps(self, other: Range) -> bool:
        """Return whether the two ranges have an address in common."""
        return self.start.version == other.start.version and not (
            int(self.end) < int(other.start) or int(other.end) < int(self.start)
        )

    def __str__(self) -> str:
        return f"{self.start}-{self.end}"


def parse_range(found: Mapping[str, Any]) -> Range:
    """Read a range, and fill in the defaults of what the configuration leaves out.

    Raises:
        CniError: code 7, the range is invalid.
    """
    where = "ipam range "
    subnet = fields.network(found.get("subnet"), where, "subnet")
    if subnet.max_prefixlen - subnet.prefixlen < _HOST_BITS_MIN:
        raise invalid(f"ipam range {subnet} is too small to allocate from")
    first = subnet.network_address + 1
    # an IPv6 subnet has no broadcast address
    last = subnet.broadcast_address - (1 if subnet.version == 4 else 0)
    gateway = fields.optional_address(found, "gateway", where) or first
    start = fields.optional_address(found, "rangeStart", where) or first
    end = fields.optional_address(found, "rangeEnd", where) or last
    for key, address in (("gateway", gateway), ("rangeStart", start), ("rangeEnd", end)):
        if address.version != subnet.version:
            raise fields.wrong(where, key, f"IPv{subnet.version} address", str(address))
    for key, address in (("rangeStart", start), ("rangeEnd", end)):
        if address not in subnet:
            raise invalid(f"ipam range {key} {address} is not in {subnet}")
    # no interface can have the network's own address, nor IPv4's broadcast address
    start, end = max(start, first, key=int), min(end, last, key=int)
    if int(start) > int(end):
        raise invalid(f"ipam range of {subnet} is empty", f"{start}-{end}")
    return Range(subnet, start, end, gateway)


class RangeSet(msgspec.Struct, frozen=True):
    """Ranges that together give a container one address.

    ``index`` is the position of the set in the configuration.
    """

    index: int
    ranges: tuple[Range, ...]

    @property
    def version(self) -> int:
        """The IP version of the set's addresses: 4 or 6."""
        return self.ranges[0].subnet.version

    def range_of(self, address: Address) -> Range | None:
        """Return the range that contains the address, or None."""
        return next((one for one in self.ranges if one.contains(address)), None)

    def is_gateway(self, address: Address) -> bool:
        """Return whether the address is the gateway of one of the ranges."""
        return any(one.gateway == address for one in self.ranges)

    def overlaps(self, other: RangeSet) -> bool:
        """Return whether the two sets have an address in common."""
        return any(mine.overlaps(theirs) for mine in self.ranges for theirs in other.ranges)

    def size(self) -> int:
        """Return the number of addresses that can be allocated, which excludes gateways."""
        total = sum(int(one.end) - int(one.start) + 1 for one in self.ranges)
        gateways = {one.gateway for one in self.ranges}
        return total - sum(self.range_of(gateway) is not None for gateway in gateways)

    def candidates(self, last: Address | None) -> Iterator[tuple[Address, Range]]:
        """Yield every address once, except gateways; begin after ``last`` if it is in a range."""
        begin = self.range_of(last) if last is not None else None
        first = 0
        offset = 0
        if begin is not None and last is not None:
            first = self.ranges.index(begin)
            offset = int(last) - int(begin.start) + 1
        for step in range(len(self.ranges) + 1):
            one = self.ranges[(first + step) % len(self.ranges)]
            length = int(one.end) - int(one.start) + 1
            low = offset if step == 0 else 0
            high = offset if step == len(self.ranges) else length
            for number in range(low, high):
                address = one.start + number
                if not self.is_gateway(address):
                    yield address, one

    def __str__(self) -> str:
        return ",".join(str(one) for one in self.ranges)


def parse_set(index: int, found: object) -> RangeSet:
    """Read a set of ranges.

    Raises:
        CniError: code 7, the set or one of its ranges is invalid.
    """
    if not isinstance(found, list) or not found:
        raise invalid(f"ipam range set {index} is not a list of ranges, or is empty")
    ranges = tuple(parse_range(fields.entry(item, f"ipam range set {index} ")) for item in found)
    if len({one.subnet.version for one in ranges}) > 1:
        raise invalid(f"ipam range set {index} mixes IPv4 and IPv6")
    for position, one in enumerate(ranges):
        for other in ranges[:position]:
            if one.overlaps(other):
                raise invalid(f"ipam range set {index} has ranges that overlap", f"{other}, {one}")
    return RangeSet(index, ranges)


def parse_address(text: str) -> Address | None:
    """Return the address that a file is named after; None for other files."""
    try:
        return ip_address(text)
    except ValueError:
        return None


class HostLocalConfig(msgspec.Struct, frozen=True):
    """A validated configuration of host-local.

    ``directory`` holds the addresses of this network only. An empty ``resolv_conf`` means that the
    result has no DNS settings.
    """

    directory: Path
    sets: tuple[RangeSet, ...]
    routes: tuple[Route, ...]
    requested: tuple[Address, ...]
    resolv_conf: str


def directory_of(base: BaseConfig) -> Path:
    """Return the directory of the network's addresses, which is all that DEL needs to know.

    Raises:
        CniError: code 7, ``ipam.dataDir`` is not an absolute path.
    """
    directory = fields.text(fields.table(base.raw, "ipam"), "dataDir") or DEFAULT_DIRECTORY
    if not directory.startswith("/") or "\0" in directory:
        raise fields.wrong("ipam.", "dataDir", "absolute path", directory)
    return Path(directory, base.name)


def parse_host_local(base: BaseConfig, args: Mapping[str, str]) -> HostLocalConfig:
    """Read and check the whole configuration.

    Raises:
        CniError: code 7 for an invalid configuration, code 4 for invalid CNI_ARGS.
    """
    ipam = fields.table(base.raw, "ipam")
    runtime = fields.table(base.raw, "runtimeConfig")
    found: list[object] = list(fields.rows(runtime, "ipRanges", "runtimeConfig.") or ())
    if ipam.get("subnet") not in (None, ""):
        found.append([{key: ipam[key] for key in _ONE_RANGE if key in ipam}])
    found += fields.rows(ipam, "ranges", "ipam.") or ()
    if not found:
        raise invalid("ipam has no address ranges", "give ipam.subnet or ipam.ranges")
    sets = tuple(parse_set(index, item) for index, item in enumerate(found))
    for one in sets:
        for other in sets[: one.index]:
            if one.overlaps(other):
                raise invalid(f"ipam range set {one.index} overlaps with {other.index}")
    families = Counter(one.version for one in sets)
    if max(families.values()) > 1 and not at_least(base.version, "0.3.0"):
        raise invalid(
            f"cniVersion {base.version} does not support more than one address per family"
        )
    return HostLocalConfig(
        directory=directory_of(base),
        sets=sets,
        routes=parse_routes(fields.rows(ipam, "routes", "ipam."), "ipam.routes "),
        # the prefix length is the range's, whatever was requested
        requested=tuple(getattr(one, "ip", one) for one in requested_ips(base.raw, args)),
        resolv_conf=fields.text(ipam, "resolvConf"),
    )


def read_resolver(path: str) -> dict[str, Any]:
    """Return the ``dns`` of a result from the resolv.conf at ``path``; empty without a path.

    Raises:
        CniError: code 5, the file cannot be read.
    """
    if not path:
        return {}
    try:
        with Path(path).open("rb") as file:
            return parse_resolver(file.read(_RESOLV_LEN_MAX))
    except (OSError, ValueError) as err:
        raise CniError(CniCode.IO_FAILURE, "cannot read ipam.resolvConf", f"{path}: {err}") from err
