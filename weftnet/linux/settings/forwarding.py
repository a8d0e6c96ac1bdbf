"""The kernel settings by which a host forwards packets, in the calling thread's network namespace.

A host that forwards IPv6 ignores router advertisements and drops the default routes that it has
from them, except on interfaces whose ``accept_ra`` is 2. So that setting is raised first, on
uplinks only: on a bridge of containers it would let any of them give the host a route.

Source of truth: Linux Documentation/networking/ip-sysctl.rst.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Final

from weftnet.base.ip import Family
from weftnet.linux import uapi
from weftnet.linux.settings.ipv6 import setting_name
from weftnet.linux.settings.sysctl import NET, read

#: The setting that makes the whole host forward.
FORWARDING: Final = {
    Family.IPV4: "net.ipv4.ip_forward",
    Family.IPV6: "net.ipv6.conf.all.forwarding",
}
PROC: Final = Path("/proc/thread-self/net")
_SEPARATORS: Final = str.maketrans("./", "/.")


def path_of(setting: str, settings: Path = NET) -> Path:
    """Return the file of a setting whose name begins with ``net.``."""
    return settings / setting.removeprefix("net.").translate(_SEPARATORS)


def forwarding_changes(
    family: Family, bridge: str, settings: Path = NET, proc: Path = PROC
) -> dict[str, str]:
    """Return the settings and values that switch forwarding on, in the order to write them.

    There are none if it is on, or if the kernel lacks the family. ``bridge`` is never an uplink.
    """
    if read(path_of(FORWARDING[family], settings)) != "0":
        return {}
    uplinks = (*_ipv6_uplinks(proc), *ipv4_uplinks(proc)) if family is Family.IPV6 else ()
    accepting = (setting_name(family, name, "accept_ra") for name in uplinks if name != bridge)
    raised = {each: "2" for each in accepting if read(path_of(each, settings)) == "1"}
    return raised | {FORWARDING[family]: "1"}


def enable_forwarding(family: Family, bridge: str) -> list[str]:
    """Make the host forward a family, and keep its routes; describe each change.

    Raises:
        OSError: a setting cannot be written; forwarding is then still off.
    """
    changes = forwarding_changes(family, bridge)
    for setting, value in changes.items():
        path_of(setting).write_text(value, encoding="ascii")
    return [f"{setting} set to {value}" for setting, value in changes.items()]


def enable_if_safe(family: Family, bridge: str) -> list[str]:
    """Do as :func:`enable_forwarding`, unless the host may be waiting for its first advertisement.

    That is a host without a default route and without a global IPv6 address: its uplink is unknown.
    """
    if family is Family.IPV6 and forwarding_changes(family, bridge) and not uplinks():
        configured = {name for *_, scope, _, name in _rows(PROC / "if_inet6") if scope == "00"}
        if configured <= {bridge}:
            return []
    return enable_forwarding(family, bridge)


def sysctl_command(changes: dict[str, str]) -> str:
    """Return the command that makes these changes."""
    return " ".join(["sysctl -w", *(f"{setting}={value}" for setting, value in changes.items())])


def uplinks(proc: Path = PROC) -> tuple[str, ...]:
    """Return the interfaces of the default routes of both families."""
    return tuple({*ipv4_uplinks(proc), *_ipv6_uplinks(proc)})


def ipv4_uplinks(proc: Path = PROC) -> Iterator[str]:
    """Yield the interfaces of IPv4 default routes."""
    for row in _rows(proc / "route"):
        name, destination, *_, mask = row[:8]
        if destination == mask == "00000000":
            yield name


def _rows(table: Path) -> Iterator[list[str]]:
    # as bytes, since an interface's name may have characters at which a str is split
    for line in (read(table) or "").encode().splitlines():
        yield [column.decode() for column in line.split()]


def _ipv6_uplinks(proc: Path) -> Iterator[str]:
    """Yield the interfaces of default routes, and of routes from advertisements."""
    for row in _rows(proc / "ipv6_route"):
        _, length, *_, flags, name = row
        if name != "lo" and (length == "00" or int(flags, 16) & uapi.RTF_ADDRCONF):
            yield name
