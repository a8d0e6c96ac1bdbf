"""Checks of host settings that a node needs but does not change.

Source of truth: docs/protocol/node.md#bridge-settings, #kernel-facts.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Final

from weftnet.base.warnings import NodeWarning, WarningCode
from weftnet.host.kernel_tables import kernel_tables
from weftnet.linux.settings.sysctl import read

_SYS: Final = Path("/proc/sys")
_SEPARATORS: Final = str.maketrans("./", "/.")
_IP_FORWARD: Final = "net.ipv4.ip_forward"
#: The routes of the calling thread's network namespace, with addresses as hexadecimal numbers.
_ROUTES: Final = Path("/proc/thread-self/net/route")
_ANYWHERE: Final = "00000000"


def sysctl(name: str, root: Path = _SYS) -> str | None:
    """Read a setting by its dotted name; return None if the kernel lacks it.

    As in sysctl(8), a slash stands for a dot that is part of an interface's name.
    """
    try:
        return Path(root, name.translate(_SEPARATORS)).read_text(encoding="ascii").strip()
    except (OSError, UnicodeDecodeError):
        return None


def closed_forwarding(
    bridge: str, root: Path = _SYS, routes: Path = _ROUTES
) -> Iterator[tuple[str, str]]:
    """Yield settings that keep the host from forwarding, each with what it stops.

    A program may switch forwarding off for one interface: the bridge, or that of a default route.
    """
    if sysctl(_IP_FORWARD, root) == "0":
        yield _IP_FORWARD, "the host forwards nothing to and from the overlay"
        return
    lines = [line.split() for line in (read(routes) or "").splitlines()]
    outside = [line[0] for line in lines if line[1] == line[7] == _ANYWHERE]
    for interface in dict.fromkeys((bridge, *outside)):
        setting = f"net.ipv4.conf.{interface.replace('.', '/')}.forwarding"
        if sysctl(setting, root) == "0":
            yield setting, f"the host does not forward what arrives by {interface}"


def warnings_of(bridge: str, root: Path = _SYS, routes: Path = _ROUTES) -> list[NodeWarning]:
    """Return a warning with its remedy for each setting that is wrong."""
    found = [
        NodeWarning(
            WarningCode.FORWARDING_DISABLED,
            f"{setting} is 0: {effect}",
            f"run 'sysctl -w {setting}=1'",
            setting,
        )
        for setting, effect in closed_forwarding(bridge, root, routes)
    ]
    return found + [
        NodeWarning(
            WarningCode.KERNEL_TABLE_FULL,
            f"{table.detail}, and refuses new ones when it is full",
            table.remedy,
            table.settings[-1],
        )
        for table in kernel_tables(root / "net")
        if table.is_small
    ]
