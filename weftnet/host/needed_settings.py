"""Checks of host settings that a node needs but does not change.

Source of truth: docs/reference/host.md#bridge-settings, docs/protocol/bridge.md#kernel-facts.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from pathlib import Path

from weftnet.base.ip import Family
from weftnet.contract.warnings import NodeWarning, WarningCode
from weftnet.host.kernel_tables import kernel_tables
from weftnet.linux.settings import forwarding
from weftnet.linux.settings.ipv6 import ipv6_problem, setting_name
from weftnet.linux.settings.sysctl import NET, read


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
    bridge: str, families: Collection[Family], settings: Path = NET, proc: Path = forwarding.PROC
) -> list[NodeWarning]:
    """Return a warning with its remedy for each setting that is wrong for the families in use."""
    found = [
        NodeWarning(
            WarningCode.FORWARDING_DISABLED, f"{setting} is 0: {effect}", f"run '{remedy}'", setting
        )
        for setting, effect, remedy in closed_forwarding(bridge, families, settings, proc)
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
