"""The configuration of host-local. Sans-IO, except for the resolv.conf that it may name.

Source of truth: docs/protocol/cni.md#host-local.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

import msgspec

from weftnet.base.errors import CniError
from weftnet.base.resolv_conf import parse_resolver
from weftnet.base.text import without_mark
from weftnet.cni import fields
from weftnet.cni.codes import Code, invalid
from weftnet.cni.config import BaseConfig, requested_ips
from weftnet.cni.fields import Address
from weftnet.cni.hostlocal.ranges import RangeSet, parse_set
from weftnet.cni.result import Route, at_least, parse_routes

DEFAULT_DIRECTORY: Final = "/var/lib/cni/networks"
_RESOLV_LEN_MAX: Final = 65536
_ONE_RANGE: Final = ("subnet", "rangeStart", "rangeEnd", "gateway")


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
        CniError: code 7, the configuration is invalid; code 4, CNI_ARGS are.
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
            content = without_mark(file.read(_RESOLV_LEN_MAX))
        return parse_resolver(content.decode(errors="replace"))
    except (OSError, ValueError) as err:
        raise CniError(Code.IO_FAILURE, "cannot read ipam.resolvConf", f"{path}: {err}") from err
