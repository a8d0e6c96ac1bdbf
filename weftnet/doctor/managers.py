"""Checks that NetworkManager and systemd-networkd do not manage the interfaces of a node.

NetworkManager manages every link that its configuration does not exclude. systemd-networkd tries
its files in the order of their names, and applies the first one whose [Match] section matches the
link. It does not manage a link that no file matches.

Ref: systemd.network(5), NetworkManager.conf(5); docs/protocol/packet-filter.md#kernel-facts.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from configparser import ConfigParser
from configparser import Error as ConfigParserError
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Final

import msgspec

from weftnet.doctor.check import OK, WARN, Check
from weftnet.host.files import HostFiles
from weftnet.linux.interface_names import HOST_PREFIX

_NETWORK_MANAGER: Final = "/run/NetworkManager"
_NETWORK_MANAGER_CONF: Final = tuple(
    Path(each, "NetworkManager", "conf.d") for each in ("/etc", "/run", "/usr/lib")
)
#: Written by systemd-networkd while it runs.
_NETWORKD: Final = "/run/systemd/netif/state"
#: A file in an earlier directory replaces one of the same name in a later one.
_NETWORKD_CONF: Final = tuple(
    f"{each}/systemd/network" for each in ("/etc", "/run", "/usr/local/lib", "/usr/lib")
)
_YES: Final = ("yes", "true", "on", "1")
_NO: Final = ("no", "false", "off", "0")


def examine_managers(files: HostFiles, bridge: str) -> list[Check]:
    """Check the network managers that run on this host. ``bridge`` names the node's bridge."""
    return [*_network_manager(files, bridge), *_networkd(files, bridge)]


def _network_manager(files: HostFiles, bridge: str) -> Iterator[Check]:
    name = "NetworkManager"
    if not Path(files.path(_NETWORK_MANAGER)).exists():
        return
    unmanaged = [spec for file in _settings(files) for spec in _unmanaged(file)]
    for link, kind in _links(bridge):
        if not _is_listed(unmanaged, link, kind):
            what = "the bridge" if link == bridge else "the ports of containers"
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


def _links(bridge: str) -> tuple[tuple[str, str], ...]:
    """Return the name and the link kind of a sample container port and of the bridge."""
    return ((f"{HOST_PREFIX}1234567", "veth"), (bridge, "bridge"))


def _settings(files: HostFiles) -> Iterator[Path]:
    """Yield NetworkManager's configuration files.

    A file in an earlier directory hides files of the same name in later directories.
    """
    yield Path(files.path(f"{_NETWORK_MANAGER_CONF[0].parent}/NetworkManager.conf"))
    found: dict[str, Path] = {}
    for directory in (Path(files.path(str(each))) for each in _NETWORK_MANAGER_CONF):
        for file in directory.glob("*.conf") if directory.is_dir() else ():
            found.setdefault(file.name, file)
    yield from (file for _, file in sorted(found.items()))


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
    for spec in specs:
        key, _, value = spec.rpartition(":")
        pattern = value.removeprefix("=")
        if (key == "interface-name" and fnmatchcase(link, pattern)) or spec in (
            "*",
            f"type:{kind}",
        ):
            return True
    return False


def _networkd(files: HostFiles, bridge: str) -> Iterator[Check]:
    if not Path(files.path(_NETWORKD)).exists():
        return
    name = "systemd-networkd"
    networks = list(_networks(files))
    for link, kind in _links(bridge):
        first = next((each for each in networks if each.matches(link, kind)), None)
        if first is not None and not first.unmanaged:
            what = "the bridge" if link == bridge else "the ports of containers"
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


def _networks(files: HostFiles) -> Iterator[_Network]:
    """Yield all ``.network`` files in the order in which systemd-networkd tries them."""
    found: dict[str, Path] = {}
    for directory in (Path(files.path(each)) for each in _NETWORKD_CONF):
        for file in directory.glob("*.network") if directory.is_dir() else ():
            found.setdefault(file.name, file)
    for _, file in sorted(found.items()):
        try:
            yield _read(file)
        except OSError:
            continue  # such as a broken symbolic link, which systemd-networkd cannot read either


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
