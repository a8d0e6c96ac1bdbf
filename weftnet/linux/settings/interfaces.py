"""This module writes the sysctls of containers' interfaces, in the calling thread's namespace.

The settings have two purposes (docs/reference/host.md#bridge-settings). First, neighbours should
quickly notice that an address has moved to another MAC address. Second, neither the host nor other
containers may accept the router advertisements of a container (CVE-2020-11091).

The container's own /proc is not needed, because the host's /proc/sys/net shows whichever namespace
the thread has entered.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from weftnet.base.errors import NetlinkError
from weftnet.linux.settings.sysctl import NET, read

#: The settings with which an interface quickly notices that a neighbour has a new MAC address.
NEIGHBOUR_TIMING: Final = (
    ("base_reachable_time_ms", "5000"),
    ("delay_first_probe_time", "2"),
    ("ucast_solicit", "1"),
)


def guard_host_end(ifname: str) -> None:
    """Make the kernel ignore router advertisements on the host's end of a container's veth pair.

    Raises:
        NetlinkError: the setting cannot be written.
    """
    _set(NET / "ipv6/conf" / ifname / "accept_ra", "0")


def disable_ipv6(ifname: str) -> None:
    """Keep a bridge port from getting a link-local address and routes, which it never uses.

    They would lengthen every dump of the host's addresses and routes. They would also wake every
    program that watches addresses or routes.

    Raises:
        NetlinkError: the setting cannot be written.
    """
    _set(NET / "ipv6/conf" / ifname / "disable_ipv6", "1")


def guard_container_end(ifname: str, *, quiet: bool = False) -> None:
    """Write the settings of the container's end of a veth pair.

    The interface then ignores router advertisements, announces its IPv6 addresses, and quickly
    revalidates the MAC addresses of its neighbours. Its link-local address is derived from its MAC
    address, as port security expects.

    With ``quiet``, the interface announces nothing when it comes up.

    Raises:
        NetlinkError: a setting cannot be written.
    """
    _set(NET / "ipv6/conf" / ifname / "accept_ra", "0")
    _set(NET / "ipv6/conf" / ifname / "ndisc_notify", "0" if quiet else "1")
    _set(NET / "ipv6/conf" / ifname / "addr_gen_mode", "0")
    for family in ("ipv4", "ipv6"):
        for key, value in NEIGHBOUR_TIMING:
            _set(NET / family / "neigh" / ifname / key, value)


def enable_ipv6(ifname: str) -> None:
    """Enable IPv6 on a container's interface, and let it keep its addresses while it is down.

    If a container's first network has no IPv6, runtimes disable IPv6 in the whole container. So
    this function enables it on the loopback interface too.

    Raises:
        NetlinkError: a setting cannot be written.
    """
    for name in ("lo", ifname):
        _set(NET / "ipv6/conf" / name / "disable_ipv6", "0")
    _set(NET / "ipv6/conf" / ifname / "keep_addr_on_down", "1")


def set_all(ifname: str, settings: Iterable[str]) -> None:
    """Write sysctls of an interface, each given as in ``net.ipv4.conf.IFNAME.forwarding=1``.

    Raises:
        NetlinkError: a setting has another form, or cannot be written.
    """
    for each in settings:
        if (found := re.fullmatch(r"net\.(\w+)\.(\w+)\.\w+\.(\w+)=(.*)", each)) is None:
            raise NetlinkError("write", each, "not a setting of an interface")
        _set(NET / found[1] / found[2] / ifname / found[3], found[4])


def guard_problems(ifname: str) -> list[str]:
    """Return a phrase for each setting of a container's interface that has a wrong value."""
    wanted = [(NET / "ipv6/conf" / ifname / "accept_ra", "0")]
    wanted += [(NET / "ipv4/neigh" / ifname / key, value) for key, value in NEIGHBOUR_TIMING]
    return [
        f"{path.name} is {found}, not {value}"
        for path, value in wanted
        if (found := read(path)) not in (None, value)
    ]


def _set(path: Path, value: str) -> None:
    """Write a setting, unless the kernel lacks it.

    This function uses a raw descriptor, which is faster than a file object. Attaching a container
    takes a dozen such writes.
    """
    try:
        fd = os.open(path, os.O_WRONLY | os.O_CLOEXEC)
    except FileNotFoundError:
        return  # IPv6 is off, or this kernel lacks the setting.
    except OSError as err:
        raise _refusal(path, err) from err
    try:
        os.write(fd, value.encode())
    except OSError as err:
        raise _refusal(path, err) from err
    finally:
        os.close(fd)


def _refusal(path: Path, err: OSError) -> NetlinkError:
    return NetlinkError("write", str(path), err.strerror or str(err), err.errno or 0)
