"""Checks that NetworkManager and systemd-networkd do not manage the interfaces of a node.

NetworkManager manages every link that its configuration does not exclude. systemd-networkd tries
its files in the order of their names, and applies the first one whose [Match] section matches the
link. It does not manage a link that no file matches.

Ref: systemd.network(5), NetworkManager.conf(5); docs/protocol/packet-filter.md#kernel-facts.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from configparser import ConfigParser
from configparser import Error as ConfigParserError
from contextlib import suppress
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Final

import msgspec

from weftnet.doctor.check import OK, WARN, Check
from weftnet.host.files import HostFiles
from weftnet.linux.interface_names import HOST_PREFIX

_NETWORK_MANAGER: Final = "/run/NetworkManager"
_NETWORK_MANAGER_CONF: Final = [
    f"{at}/NetworkManager/conf.d" for at in ("/etc", "/run", "/usr/lib")
]
#: Written by systemd-networkd while it runs.
_NETWORKD: Final = "/run/systemd/netif/state"
_NETWORKD_CONF: Final = tuple(
    f"{each}/systemd/network" for each in ("/etc", "/run", "/usr/local/lib", "/usr/lib")
)
_BY_NAME: Final = "interface-name:"
_YES: Final = ("yes", "true", "on", "1")
_NO: Final = ("no", "false", "off", "0")


def examine_managers(files: HostFiles, bridge: str) -> list[Check]:
    """Check the network managers that run on this host. ``bridge`` names the node's bridge."""
    return [*_network_manager(files, bridge), *_networkd(files, bridge)]


def _network_manager(files: HostFiles, bridge: str) -> Iterator[Check]:
    name = "NetworkManager"
    if not Path(files.path(_NETWORK_MANAGER)).exists():
        return
    main = Path(files.path("/etc/NetworkManager/NetworkManager.conf"))
    settings = (main, *_drop_ins(files, _NETWORK_MANAGER_CONF, "*.conf"))
    unmanaged = [spec for file in settings for spec in _unmanaged(file)]
    for link, kind, what in _links(bridge):
        if not _is_listed(unmanaged, link, kind):
            yield Check(
                name,
                WARN,
                f"it runs here and may change {what}",
                f"write the lines '[device-weft]', 'match-device=interface-name:{bridge};"
                f"interface-name:vethwe*' and 'managed=0' into {_NETWORK_MANAGER_CONF[0]}/"
                "70-weft.conf, and run: nmcli general reload",
            )
            return
    yield Check(name, OK, "it leaves our links alone")


def _links(bridge: str) -> Iterator[tuple[str, str, str]]:
    """Yield the name, link kind and description of a sample container port and of the bridge."""
    yield f"{HOST_PREFIX}1234567", "veth", "the ports of containers"
    yield bridge, "bridge", "the bridge"


def _drop_ins(files: HostFiles, directories: Iterable[str], pattern: str) -> list[Path]:
    """List files by name. A file hides those of the same name in later directories."""
    found: dict[str, Path] = {}
    for directory in directories:
        for file in Path(files.path(directory)).glob(pattern):
            found.setdefault(file.name, file)
    return [file for _, file in sorted(found.items())]


def _unmanaged(file: Path) -> Iterator[str]:
    """Yield the device specifications that a NetworkManager file declares as unmanaged."""
    settings = ConfigParser(interpolation=None, strict=False, delimiters=("=",))
    try:
        settings.read_string(file.read_text(encoding="utf-8", errors="replace"))
    except OSError, ConfigParserError:  # NetworkManager cannot read it either
        return
    for section in settings.values():
        found = section.get("unmanaged-devices", "") if section.name == "keyfile" else ""
        if section.name.startswith("device") and section.get("managed", "1").lower() in _NO:
            found = section.get("match-device", "")
        yield from filter(None, (each.strip() for each in re.split("[;,]", found)))


def _is_listed(specs: list[str], link: str, kind: str) -> bool:
    """Return whether any of NetworkManager's device specifications ``specs`` matches the link."""
    names = (each.removeprefix(_BY_NAME) for each in specs if each.startswith(_BY_NAME))
    is_named = any(fnmatchcase(link, each.removeprefix("=")) for each in names)
    return is_named or "*" in specs or f"type:{kind}" in specs


def _networkd(files: HostFiles, bridge: str) -> Iterator[Check]:
    if not Path(files.path(_NETWORKD)).exists():
        return
    name = "systemd-networkd"
    networks: list[_Network] = []
    for file in _drop_ins(files, _NETWORKD_CONF, "*.network"):
        with suppress(OSError):  # such as a broken symbolic link, which it cannot read either
            networks.append(_read(file))
    for link, kind, what in _links(bridge):
        first = next((each for each in networks if each.matches(link, kind)), None)
        if first is not None and not first.unmanaged:
            yield Check(
                name,
                WARN,
                f"by {first.file} it manages {what}, and may take them off or set them down",
                f"write the lines '[Match]', 'Name={bridge} vethwe*', '[Link]' and 'Unmanaged=yes'"
                f" into a .network file in {_NETWORKD_CONF[0]} whose name sorts before"
                f" {first.file.name}, and run: networkctl reload",
            )
            return
    yield Check(name, OK, "it leaves our links alone")


class _Network(msgspec.Struct):
    """A ``.network`` file: the keys of its [Match], and its setting Unmanaged."""

    file: Path
    match: dict[str, list[str]] = msgspec.field(default_factory=dict)
    unmanaged: bool = False

    def matches(self, link: str, kind: str) -> bool:
        """Return whether the file applies to one of the node's links.

        Only Name, Type, Kind and Driver are evaluated. A [Match] section with any other key counts
        as not matching, because the node's links have no such property.
        """
        known = {"Name": link, "Type": "ether", "Kind": kind, "Driver": kind}
        return bool(self.match) and all(
            key in known and _fits(known[key], patterns) for key, patterns in self.match.items()
        )


def _fits(value: str, patterns: list[str]) -> bool:
    """Return whether any pattern matches ``value``. A leading ``!`` inverts the result."""
    inverted = bool(patterns) and patterns[0].startswith("!")
    plain = [patterns[0][1:], *patterns[1:]] if inverted else patterns
    return any(fnmatchcase(value, each) for each in plain) != inverted


def _read(file: Path) -> _Network:
    network, section = _Network(file), ""
    for line in file.read_text(encoding="utf-8", errors="replace").splitlines():
        text = line.strip()
        if text.startswith("["):
            section = text
        elif text and text[0] not in "#;":
            key, _, value = (part.strip() for part in text.partition("="))
            if section == "[Match]":
                network.match.setdefault(key, []).extend(value.split())
            elif (section, key) == ("[Link]", "Unmanaged"):
                network.unmanaged = value.lower() in _YES
    return network
