"""Checks the host settings that a node needs but does not change: forwarding, IPv6, table sizes.

Two kinds of kernel table grow with the number of containers. There is one neighbour table for each
address family, shared by the host and all its containers. When that table is full, further
containers cannot be reached. Conntrack entries are counted per network namespace, and those of
bridged traffic count for the host. When that table is full, packets of new connections are dropped.

Ref: docs/reference/host.md#bridge-settings, docs/protocol/packet-filter.md#kernel-facts.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from pathlib import Path
from typing import Final

import msgspec

from weftnet.base.ip import Family
from weftnet.contract.warnings import NodeWarning, WarningCode
from weftnet.linux.settings import forwarding
from weftnet.linux.settings.ipv6 import ipv6_problem, setting_name
from weftnet.linux.settings.sysctl import NET, read

_PROC: Final = Path("/proc/thread-self/net")
#: The files that show the size of each family's neighbour table. The first has the counters for the
#: whole machine, but exists only in the initial network namespace. The second is a fallback that
#: lists the neighbours of this namespace only. IPv6 has no such fallback.
_NEIGHBOURS: Final = {"ipv4": ("stat/arp_cache", "arp"), "ipv6": ("stat/ndisc_cache", "")}
_CONNECTIONS: Final = "netfilter/nf_conntrack"
#: Fraction of the limit above which a table is too small.
_FULL: Final = 0.8
_LIMIT_MIN: Final = 8192


class KernelTable(msgspec.Struct, frozen=True):
    """A table of the kernel.

    ``what`` names its content. It has ``entries`` entries, and may have ``limit``. The last item of
    ``settings`` is the sysctl for the limit. The other items are sysctls for a lower threshold,
    which should be half of the limit.
    """

    what: str
    entries: int
    limit: int
    settings: tuple[str, ...]

    @property
    def is_nearly_full(self) -> bool:
        """True if the table is nearly full."""
        return self.entries >= self.limit * _FULL

    @property
    def detail(self) -> str:
        """The table's size and limit, as part of a sentence."""
        return f"the kernel's table of {self.what} holds {self.entries} of {self.limit}"

    @property
    def remedy(self) -> str:
        """The command that makes the table large enough for some time."""
        limit = max(_LIMIT_MIN, 1 << (self.entries * 3).bit_length())
        *halves, whole = self.settings
        words = [f"{setting}={limit // 2}" for setting in halves] + [f"{whole}={limit}"]
        return f"run 'sysctl -w {' '.join(words)}', and keep it in /etc/sysctl.d"


def kernel_tables(settings: Path = NET, proc: Path = _PROC) -> Iterator[KernelTable]:
    """Read all tables whose size and limit this kernel shows."""
    for family, (counters, listing) in _NEIGHBOURS.items():
        limit = _read_int(settings / family / "neigh/default/gc_thresh3")
        lines = (read(proc / counters) or "").splitlines()
        if len(lines) > 1:
            entries = int(lines[1].split()[0], 16)
        elif listing:
            entries = max(0, len((read(proc / listing) or "").splitlines()) - 1)
        else:
            continue
        if limit is not None:
            setting = f"net.{family}.neigh.default.gc_thresh"
            name = f"IP{family.removeprefix('ip')} neighbours"
            yield KernelTable(name, entries, limit, (f"{setting}2", f"{setting}3"))
    count = _read_int(settings / f"{_CONNECTIONS}_count")
    limit = _read_int(settings / f"{_CONNECTIONS}_max")
    if count is not None and limit:  # 0: no limit
        yield KernelTable("connections", count, limit, ("net.netfilter.nf_conntrack_max",))


def _read_int(path: Path) -> int | None:
    text = read(path)
    return int(text) if text is not None and text.isdigit() else None


def sysctl(name: str, settings: Path = NET) -> str | None:
    """Read a setting by its dotted name; return None if the kernel lacks it."""
    return read(forwarding.path_of(name, settings))


def _forwarding(bridge: str, family: Family, settings: Path, proc: Path) -> Iterator[NodeWarning]:
    """Warn of each sysctl that keeps the host from forwarding.

    IPv4 forwarding can also be switched off for a single interface, so the bridge and the
    interfaces of the default routes are checked too.
    """

    def warning(setting: str, effect: str, changes: dict[str, str]) -> NodeWarning:
        text = f"{setting} is 0: the host {effect}"
        remedy = f"run '{forwarding.sysctl_command(changes)}'"
        return NodeWarning(WarningCode.FORWARDING_DISABLED, text, remedy, setting)

    if changes := forwarding.forwarding_changes(family, bridge, settings, proc):
        what = "nothing" if family is Family.IPV4 else "no IPv6"
        effect = f"forwards {what} to and from the overlay"
        yield warning(forwarding.FORWARDING[family], effect, changes)
    elif family is Family.IPV4:
        for name in dict.fromkeys((bridge, *forwarding.ipv4_uplinks(proc))):
            if sysctl(setting := setting_name(family, name, "forwarding"), settings) == "0":
                yield warning(setting, f"does not forward what arrives by {name}", {setting: "1"})


def warnings_of(
    bridge: str,
    families: Collection[Family],
    settings: Path = NET,
    proc: Path = forwarding.PROC,
    *,
    routes: bool = True,
) -> list[NodeWarning]:
    """Return a warning with its remedy for each setting that is wrong for the families in use.

    Forwarding is checked only if ``routes`` is true, which means that the host routes for its
    containers. Bridging works without forwarding.
    """
    routed = families if routes else ()
    found = [each for family in routed for each in _forwarding(bridge, family, settings, proc)]
    if Family.IPV6 in families and (problem := ipv6_problem(bridge, settings)):
        found.append(NodeWarning(WarningCode.IPV6_DISABLED, problem.detail, problem.remedy))
    return found + [
        NodeWarning(
            WarningCode.KERNEL_TABLE_FULL,
            f"{table.detail}, and refuses new ones when it is full",
            table.remedy,
            table.settings[-1],
        )
        for table in kernel_tables(settings)
        if table.is_nearly_full
    ]
