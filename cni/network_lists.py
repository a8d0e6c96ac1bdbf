"""This module reads a runtime's CNI configuration files to find out which plugins it calls.

A *network list* is such a file (conflist). The functions block.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

import msgspec

NETWORKS: Final = Path("/etc/cni/net.d")
SUFFIXES: Final = (".conf", ".conflist", ".json")
_FILE_LEN_MAX: Final = 1 << 20
#: Plugins that are known to add no qdisc to the host end of a veth pair.
_WITHOUT_QDISC: Final = frozenset(
    {"weave-net", "portmap", "firewall", "tuning", "sbr", "vrf", "istio-cni", "linkerd-cni"}
)


class NetworkList(msgspec.Struct, rename="camel"):
    """The keys of a network list or of one plugin that say which plugins run."""

    name: str = ""
    type: str = ""
    plugins: list[NetworkList] | None = None
    delegates: list[NetworkList] | None = None
    cluster_network: str = ""

    @property
    def chain(self) -> list[NetworkList]:
        """The plugins in their order."""
        return self.plugins or [self]


def first_file(directory: Path) -> Path | None:
    """Return the file that runtimes use for pods, which is the first by name."""
    try:
        paths = [path for path in directory.iterdir() if path.suffix in SUFFIXES]
        return min((path for path in paths if not path.is_dir()), default=None)
    except OSError:
        return None


def read_list(path: Path) -> NetworkList:
    """Read a network's file. If the file cannot be read, return a list without plugins."""
    try:
        with path.open("rb") as file:
            return msgspec.json.decode(file.read(_FILE_LEN_MAX), type=NetworkList)
    except OSError, ValueError, RecursionError, msgspec.DecodeError:
        return NetworkList()


def may_add_qdisc(directory: Path, network: str) -> bool:
    """Return whether a plugin such as ``bandwidth`` may follow ours; True if that is unknown.

    CNI gives a plugin only its own entry of the list. Since libcni 1.3, a directory with the
    network's name holds further entries.
    """
    if (path := first_file(directory)) is None or (found := read_list(path)).name != network:
        return True
    types = {each.type for each in found.chain}
    return not types <= _WITHOUT_QDISC or (directory / network).is_dir()
