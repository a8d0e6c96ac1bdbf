"""Checks of host settings that a node needs but does not change.

Two kinds of the kernel's tables grow with the number of containers. For each address family the
whole machine, containers included, has one table of neighbours; when it is full, further containers
cannot be reached. Conntrack entries are counted per network namespace, bridged ones for the host;
when that table is full, packets of new connections are dropped.

Source of truth: docs/reference/host.md#bridge-settings,
docs/protocol/packet-filter.md#kernel-facts.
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
#: Family → file with the counters of the table, which covers the whole machine and exists only in
#: the first network namespace, and file with the neighbours of one namespace.
_NEIGHBOURS: Final = {"ipv4": ("stat/arp_cache", "arp"), "ipv6": ("stat/ndisc_cache", "")}
_CONNECTIONS: Final = "netfilter/nf_conntrack"
#: Fraction of the limit above which a table is too small.
_FULL: Final = 0.8
_LIMIT_MIN: Final = 8192


class KernelTable(msgspec.Struct, frozen=True):
    """A table of the kernel.

    ``what`` names its content; it holds ``entries`` of at most ``limit`` entries. The last of
    ``settings`` is the sysctl with the limit; the others should be half as large.
    """

    what: str
    entries: int
    limit: int
    settings: tuple[str, ...]

    @property
    def is_small(self) -> bool:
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
        limit = _number(settings / family / "neigh/default/gc_thresh3")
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
    count = _number(settings / f"{_CONNECTIONS}_count")
    limit = _number(settings / f"{_CONNECTIONS}_max")
    if count is not None and limit:  # 0: no limit
        yield KernelTable("connections", count, limit, ("net.netfilter.nf_conntrack_max",))


def _number(path: Path) -> int | None:
    text = read(path)
    return int(text) if text is not None and text.isdigit() else None


def sysctl(name: str, settings: Path = NET) -> str | None:
    """Read a setting by its dotted name; return None if the kernel lacks it."""
    return read(forwarding.path_of(name, settings))


def closed_forwarding(
    bridge: str, families: Collection[Family], settings: Path = NET, proc: Path = forwarding.PROC
) -> Iterator[tuple[str, str, str]]:
    """Yield settings that keep the host from forwarding, with what each stops and its remedy.

    A program may switch IPv4 forwarding off for one interface: the bridge, or that of a default
    route.
    """
    for family in families:
        if changes := forwarding.forwarding_changes(family, bridge, settings, proc):
            what = "nothing" if family is Family.IPV4 else "no IPv6"
            effect = f"the host forwards {what} to and from the overlay"
            yield forwarding.FORWARDING[family], effect, forwarding.sysctl_command(changes)
        elif family is Family.IPV4:
            for interface in dict.fromkeys((bridge, *forwarding.ipv4_uplinks(proc))):
                setting = setting_name(family, interface, "forwarding")
                if sysctl(setting, settings) == "0":
                    effect = f"the host does not forward what arrives by {interface}"
                    yield setting, effect, forwarding.sysctl_command({setting: "1"})


def warnings_of(
    bridge: str,
    families: Collection[Family],
    settings: Path = NET,
    proc: Path = forwarding.PROC,
    *,
    routes: bool = True,
) -> list[NodeWarning]:
    """Return a warning with its remedy for each setting that is wrong for the families in use.

    Forwarding matters only if the host ``routes`` for containers; frames are bridged without it.
    """
    closed = closed_forwarding(bridge, families if routes else (), settings, proc)
    found = [
        NodeWarning(
            WarningCode.FORWARDING_DISABLED, f"{setting} is 0: {effect}", f"run '{remedy}'", setting
        )
        for setting, effect, remedy in closed
    ]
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
        if table.is_small
    ]
