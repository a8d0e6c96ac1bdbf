"""Implements ``weft host-uninstall``, which resets the node of this installation and no other.

An installation is one copy of Weftnet, identified by its Python environment. Packages, archives,
pip, containers and pods all use the same state and sockets, and Weave Net uses the same bridge and
ports. The command therefore first finds out which installation the host's node belongs to.

Ref: docs/operate/remove-node.md#uninstall-from-a-host.
"""

from __future__ import annotations

import os
import re
import subprocess
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from weftnet.base.errors import ConfigError
from weftnet.base.node_container import in_container
from weftnet.cli import pod
from weftnet.cli.commands.cni import DEFAULT_CONFIG_DIR
from weftnet.cli.commands.leave import reset
from weftnet.cli.commands.stop import control_pid, node_pid
from weftnet.cli.container.installation import has_driver_specs
from weftnet.cli.launch import service
from weftnet.cli.launch.stored import Stored
from weftnet.cli.removal import Removal
from weftnet.cli.terminal import notify
from weftnet.cni import install
from weftnet.control.reset import Keep
from weftnet.control.run_lock import STANDBY_NAME, RunLock
from weftnet.kube_pod.state_guard import OWNER_SETTING
from weftnet.linux.devices import PORT, index_of
from weftnet.migration.conflicts import check_devices
from weftnet.options.node import LaunchOptions
from weftnet.options.parsing import parse_options
from weftnet.policy.knowledge import snapshot
from weftnet.state.installation import CONTAINER, own_installation, stored_installation
from weftnet.state.own_bridge import stored_bridge

#: The prefixes in which systemd finds the units by itself.
_PREFIXES: Final = (Path("/usr/local"), Path("/usr"))
#: Where a package or ``install.sh`` puts the Python environment, below its prefix.
_HOME: Final = "lib/weftnet"
_UNITS: Final = (service.UNIT, *service.SPLIT_UNITS)
_ENABLED_UNITS: Final = Path("/etc/systemd/system/multi-user.target.wants")
#: Matches the path of the interpreter at the beginning of a script or command line, and captures
#: the directory of its Python environment.
_PYTHON: Final = re.compile(rb"""(/[^\0\n"']*)/bin/python""")
_HEAD_LEN: Final = 1024
_NET: Final = Path("/sys/class/net")


class _LastRun(NamedTuple):
    """What the state file says about the node."""

    installation: str | None = None
    bridge: str | None = None
    has_served: bool = False
    has_cluster: bool = False


def uninstall() -> bool:
    """Reset the node of this installation, and remove its CNI files.

    Returns:
        False if the host keeps a node, or another installation that can run one.

    Raises:
        WeftError: a part of the node cannot be removed.
    """
    if not _has_our_root(1):
        notify("this is a chroot, so the network of its host stays as it is")
        return True
    options = _stored_options()
    node = Removal("host-uninstall", options.db_prefix, options.control_socket)
    last_run = _read_last_run(node)
    owners = {_installation_of_process(pid) for pid in _processes(node)}
    is_running = bool(owners)
    if not is_running and node.has_state():
        owners = {_installation_of_state(node, last_run)}
    if others := owners - {own_installation()}:
        other = others.pop()
        owner = "a container or pod" if other == CONTAINER else f"the installation in {other}"
        notify(f"the node stays on the network, since it belongs to {owner}")
        return False
    if successor := _successor():
        if owners:
            notify(f"the node stays on the network, with the installation in {successor}")
        return False
    return _remove_own(node, options, last_run, is_running=is_running)


def _remove_own(
    node: Removal, options: LaunchOptions, last_run: _LastRun, *, is_running: bool
) -> bool:
    """Remove what this installation has put on the host; return False if another router stays."""
    has_state = node.has_state()
    bridge = last_run.bridge or options.bridge
    port = node.port_of_another_router(bridge, options.http_addr)
    has_other_router = bool(port) or (not is_running and _has_weave_nets_devices(options))
    # A state file alone does not show that the bridge is ours. A failed launch leaves a state file
    # too, next to a bridge that may be Weave Net's.
    has_devices = (has_state or options.static) and (index_of(PORT) or not index_of(bridge))
    if has_other_router:
        router = f"the router on TCP port {port}" if port else "Weave Net"
        notify(f"{router} is no part of this installation, so the host's network stays as it is")
    else:
        _remove_cni_files()
        if is_running or last_run.has_served or has_devices:
            _reset(node, options.http_addr)
            return True

    _stop(node)
    # Weave Net has no TAP. If the TAP exists, the rules belong to another Weftnet node, and stay.
    if has_state and not (_NET / PORT / "tun_flags").exists():
        node.clean_host(bridge, Keep.WEAVE_NET | Keep.LINKS | Keep.ZONE)
    if last_run.has_served:
        notify(f"the state of an earlier node stays in {node.directory}")
    else:
        node.remove_state(bridge)
    return not has_other_router


def _reset(node: Removal, http_addr: str) -> None:
    notify(
        "resetting this installation's node: the host leaves its network, and loses its state in "
        f"{node.directory}, its rules and its bridge"
    )
    reset(
        force=True,
        yes=True,
        db_prefix=node.db_prefix,
        control_socket=node.control_socket,
        http_addr=http_addr,
    )
    _stop(node)


def _stored_options() -> LaunchOptions:
    """Return the options of the host's service, which may name other paths than the usual ones."""
    try:
        return parse_options(LaunchOptions, "weft launch", Stored().file.arguments)
    except ConfigError:
        return LaunchOptions()


def _read_last_run(node: Removal) -> _LastRun:
    if not node.has_state():
        return _LastRun()
    try:
        with node.state_copy() as state:
            return _LastRun(
                stored_installation(state),
                stored_bridge(state),
                state.has_served(),
                state.setting(OWNER_SETTING) is not None,
            )
    except (ConfigError, OSError):
        return _LastRun(has_served=True)  # only a node that has run can have damaged its file


def _processes(node: Removal) -> set[int]:
    """Return the PIDs of the supervisor, control and a standby. 0 means another pid namespace."""
    path = node.control_socket
    found = (node_pid(path), control_pid(path), RunLock(path, STANDBY_NAME).holder())
    return {pid for pid in found if pid is not None}


def _has_our_root(pid: int) -> bool:
    with suppress(OSError):
        return Path(f"/proc/{pid}/root").samefile("/")
    return False


def _installation_of_process(pid: int) -> str:
    if not _has_our_root(pid) or in_container(pid) or pod.is_in_pod(pid):
        return CONTAINER
    return _installation_named_in(Path(f"/proc/{pid}/cmdline")) or f"use by process {pid}"


def _installation_of_state(node: Removal, last_run: _LastRun) -> str:
    """Return the installation of a stopped node."""
    if (stored := last_run.installation) is not None:
        # If the stored installation has been removed, this installation has inherited its node.
        is_removed = stored.endswith(f"/{_HOME}") and not Path(stored).exists()
        return own_installation() if is_removed else stored
    # Releases up to 0.5 did not store the installation, so infer it from other files.
    if any((_ENABLED_UNITS / unit).is_symlink() for unit in _UNITS):
        # uninstall() checks afterwards whether the unit runs another installation.
        return own_installation()
    if has_driver_specs() or last_run.has_cluster or (node.directory / snapshot.FILE).exists():
        return CONTAINER
    return _other_installation(prefix / "bin/weft" for prefix in _PREFIXES) or own_installation()


def _successor() -> str | None:
    """Return another installation from which systemd would start the node after this removal."""
    programs = [prefix / _HOME / "bin/weft" for prefix in _PREFIXES]
    with suppress(OSError):  # a host without systemd
        argv = ["systemctl", "show", "--property=ExecStart", *_UNITS]
        shown = subprocess.run(argv, capture_output=True, check=False).stdout
        programs += (Path(os.fsdecode(each)) for each in re.findall(rb"path=(\S+/weft) ", shown))
    return _other_installation(programs)


def _other_installation(programs: Iterable[Path]) -> str | None:
    found = map(_installation_named_in, programs)
    return next((each for each in found if each not in (None, own_installation())), None)


def _installation_named_in(path: Path) -> str | None:
    """Return the environment of the Python that a script or a command line begins with."""
    with suppress(OSError), path.open("rb") as file:
        if found := _PYTHON.search(file.read(_HEAD_LEN)):
            return os.path.realpath(os.fsdecode(found[1]))
    return None


def _has_weave_nets_devices(options: LaunchOptions) -> bool:
    try:
        check_devices(options.capture)
    except ConfigError:
        return True
    return False


def _stop(node: Removal) -> None:
    # The units belong to this installation, even if the node has another control socket.
    service.disable()
    node.stop()


def _remove_cni_files() -> None:
    into = install.Installed()
    install.uninstall(install.plugin_directory(None), DEFAULT_CONFIG_DIR, into)
    install.uninstall_podman_plugin(install.PODMAN_DIRECTORIES[0], into)
    for line in into.done:
        notify(line)
