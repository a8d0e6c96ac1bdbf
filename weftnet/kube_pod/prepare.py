"""This module prepares a host for a node that runs in a container. ``weft kube-init`` calls it.

It loads a kernel module and switches forwarding on. It also installs configuration files (drop-ins)
that keep other programs from changing the node's links. For a node outside a container, the
operator does the same by hand (docs/reference/host.md). The functions block.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final, Protocol

from weftnet.base.address_plan import IPV4_ONLY, AddressPlan
from weftnet.base.errors import ConfigError
from weftnet.base.files import replace_file
from weftnet.host.files import HostFiles
from weftnet.host.firewall.bridge_netfilter import MODULE, BridgeNetfilter, is_loadable
from weftnet.linux import capabilities
from weftnet.linux.settings import forwarding
from weftnet.options.common import DEFAULT_BRIDGE

DROP_INS: Final = Path(__file__).resolve().parents[1] / "host" / "dropins"
#: Drop-in → directory and name on the host, and the command that makes a running program read it.
_DESTINATIONS: Final = {
    "70-weft.link": ("/etc/systemd/network", "70-weft.link", ""),
    "70-weft.network": ("/etc/systemd/network", "70-weft.network", "networkctl reload"),
    "70-weft-networkmanager.conf": (
        *("/etc/NetworkManager/conf.d", "70-weft.conf"),
        "nmcli general reload",
    ),
}
#: The directory of an installation by ``make install``. If it exists, the NetworkManager drop-in
#: belongs to that installation too, and is not removed.
_INSTALLED: Final = "/usr/local/lib/weftnet"


class Report(Protocol):
    """The lists for descriptions of changes, and for warnings to the operator."""

    done: list[str]
    warnings: list[str]


def prepare(
    files: HostFiles, into: Report, plan: AddressPlan = IPV4_ONLY, bridge: str = DEFAULT_BRIDGE
) -> None:
    """Prepare the host for the plan's families; add a warning for each step that fails.

    A failure does not stop the start, since the running node warns of the same problems.
    """
    netfilter = BridgeNetfilter()
    netfilter.repair()
    if netfilter.problem:
        into.warnings.append(str(netfilter.problem))
    for family in plan.families:
        try:
            into.done += forwarding.enable_forwarding(family, bridge)
        except OSError as err:
            command = forwarding.sysctl_command(forwarding.forwarding_changes(family, bridge))
            setting = forwarding.FORWARDING[family]
            into.warnings.append(
                f"{setting} cannot be set ({err.strerror}); on the host: {command}"
            )
    if files.root:
        install_drop_ins(files, into)


def module_risk(modules: Path = Path("/sys/module")) -> str:
    """Return a warning if br_netfilter is loaded now, but this container could not load it."""
    if not (modules / MODULE / "initstate").exists():  # missing, or built into the kernel
        return ""
    if not capabilities.lacking("SYS_MODULE") and is_loadable():
        return ""
    return (
        f"this pod cannot load the kernel module {MODULE} after a reboot; list it in a file in the "
        "host's /etc/modules-load.d, or check the chart's value host.loadModules"
    )


def install_drop_ins(files: HostFiles, into: Report) -> None:
    """Install drop-ins for those programs whose configuration directory exists on the host."""
    for name, (directory, target, reload) in _DESTINATIONS.items():
        local_directory = Path(files.path(directory))
        source, path = DROP_INS / name, local_directory / target
        shown = f"{directory}/{target}"
        try:
            if not local_directory.is_dir() or (
                path.is_file() and path.read_bytes() == source.read_bytes()
            ):
                continue
            replace_file(path, source.read_bytes(), 0o644, writer="weft")
        except OSError as err:
            into.warnings.append(f"{shown} cannot be written: {err.strerror}")
            continue
        then = f"; now or at the next boot: {reload}" if reload else ""
        into.done.append(f"{shown} written{then}")


def remove_drop_ins(files: HostFiles) -> None:
    """Remove the drop-ins that :func:`prepare` wrote, unless they have been changed.

    Raises:
        ConfigError: a file cannot be removed.
    """
    for name, (directory, target, _) in _DESTINATIONS.items():
        path = Path(files.path(directory), target)
        if target.endswith(".conf") and Path(files.path(_INSTALLED)).exists():
            continue
        try:
            if path.is_file() and path.read_bytes() == (DROP_INS / name).read_bytes():
                path.unlink()
        except OSError as err:
            raise ConfigError(f"{directory}/{target} cannot be removed: {err.strerror}") from err
