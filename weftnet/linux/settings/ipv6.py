"""This module checks whether the kernel and an interface support IPv6."""

from __future__ import annotations

from pathlib import Path

import msgspec

from weftnet.base.ip import IPV6_MTU_MIN, Family
from weftnet.linux.settings.sysctl import NET, read


class Problem(msgspec.Struct, frozen=True):
    """The reason why an interface cannot have an IPv6 address, and the remedy."""

    detail: str
    remedy: str

    def __str__(self) -> str:
        return f"{self.detail}; {self.remedy}"


def kernel_families(settings: Path = NET) -> tuple[Family, ...]:
    """Return the kernel's IP families. IPv6 is missing after a boot with ``ipv6.disable=1``."""
    return tuple(Family) if (settings / "ipv6/conf").is_dir() else (Family.IPV4,)


def ipv6_problem(interface: str, settings: Path = NET) -> Problem | None:
    """Return the reason why an interface cannot have IPv6, or None if it can.

    If the interface does not exist yet, the defaults for new interfaces are checked.
    """
    if Family.IPV6 not in kernel_families(settings):
        return Problem("this host's kernel has no IPv6", "boot it without ipv6.disable=1")
    for name in (interface, "default"):
        disabled = read(settings / "ipv6/conf" / name / "disable_ipv6")
        if disabled == "1":
            setting = setting_name(Family.IPV6, name, "disable_ipv6")
            remedy = f"run 'sysctl -w {setting}=0', and keep it in /etc/sysctl.d"
            return Problem(f"IPv6 is disabled on this host ({setting} is 1)", remedy)
        if disabled is not None:
            break
        if (settings / "ipv4/conf" / name).is_dir():
            detail = f"{name} has no IPv6, since its MTU is below {IPV6_MTU_MIN}"
            return Problem(detail, f"give the network an MTU of at least {IPV6_MTU_MIN}")
    return None


def setting_name(family: Family, interface: str, key: str) -> str:
    """Return the sysctl(8) name of an interface's setting.

    In such a name, each dot of the interface's name is written as a slash.
    """
    return f"net.ipv{family.version}.conf.{interface.replace('.', '/')}.{key}"
