"""This module switches on IP forwarding in the calling thread's network namespace.

A host that forwards IPv6 ignores router advertisements, and drops the default routes that it has
learnt from them. The exception is an interface whose ``accept_ra`` is 2. So this module first sets
``accept_ra`` to 2, but only on uplinks. On a bridge of containers, that value would let any
container give the host a route.

Ref: Linux Documentation/networking/ip-sysctl.rst.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Final

from weftnet.base.ip import Family
from weftnet.linux import uapi
from weftnet.linux.settings.ipv6 import setting_name
from weftnet.linux.settings.sysctl import NET, read

#: The sysctl that switches on forwarding for the whole host.
FORWARDING: Final = {
    Family.IPV4: "net.ipv4.ip_forward",
    Family.IPV6: "net.ipv6.conf.all.forwarding",
}
PROC: Final = Path("/proc/thread-self/net")
_SEPARATORS: Final = str.maketrans("./", "/.")


def path_of(setting: str, settings: Path = NET) -> Path:
    """Return the path of a sysctl whose name begins with ``net.``."""
    return settings / setting.removeprefix("net.").translate(_SEPARATORS)


def forwarding_changes(
    family: Family, bridge: str, settings: Path = NET, proc: Path = PROC
) -> dict[str, str]:
    """Return the sysctls and values that switch forwarding on, in the order to write them.

    The result is empty if forwarding is already on, or if the kernel lacks the family. ``bridge``
    is never treated as an uplink.
    """
    if read(path_of(FORWARDING[family], settings)) != "0":
        return {}
    uplinks = (*_ipv6_uplinks(proc), *ipv4_uplinks(proc)) if family is Family.IPV6 else ()
    accepting = (setting_name(family, name, "accept_ra") for name in uplinks if name != bridge)
    raised = {each: "2" for each in accepting if read(path_of(each, settings)) == "1"}
    return raised | {FORWARDING[family]: "1"}


def enable_forwarding(family: Family, bridge: str) -> list[str]:
    """Switch on forwarding for a family without losing routes, and describe each change.

    Raises:
        OSError: a setting cannot be written; forwarding is then still off.
    """
    changes = forwarding_changes(family, bridge)
    for setting, value in changes.items():
        path_of(setting).write_text(value, encoding="ascii")
    return [f"{setting} set to {value}" for setting, value in changes.items()]


def enable_if_safe(family: Family, bridge: str) -> list[str]:
    """Call :func:`enable_forwarding`, unless the host may await its first router advertisement.

    That is the case if the host has neither a default route nor a global IPv6 address. Its uplink
    is then unknown, so ``accept_ra`` cannot be set to 2 there, and a forwarding host would ignore
    the advertisement.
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
    # Split bytes, because an interface name may contain characters that str treats as white space.
    for line in (read(table) or "").encode().splitlines():
        yield [column.decode() for column in line.split()]


def _ipv6_uplinks(proc: Path) -> Iterator[str]:
    """Yield the interfaces that have an IPv6 default route or a route from an advertisement."""
    for row in _rows(proc / "ipv6_route"):
        _, length, *_, flags, name = row
        if name != "lo" and (length == "00" or int(flags, 16) & uapi.RTF_ADDRCONF):
            yield name
