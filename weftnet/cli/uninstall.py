"""Implements ``weft host-uninstall``, which stops the node of this installation and no other.

An installation is one copy of Weftnet, identified by its Python environment. Packages, archives,
pip, containers and pods all use the same state and sockets. The command therefore first finds out
which installation the host's node belongs to. It deletes no state, and no container's link.

Ref: docs/operate/remove-node.md#uninstall-from-a-host.
"""

from __future__ import annotations

import os
import re
import subprocess
from contextlib import suppress
from pathlib import Path
from typing import Final

from weftnet.base.errors import ConfigError
from weftnet.base.node_container import in_container
from weftnet.cli import pod
from weftnet.cli.commands.cni import DEFAULT_CONFIG_DIR
from weftnet.cli.commands.stop import control_pid, node_pid, stop
from weftnet.cli.launch import service
from weftnet.cli.launch.arguments import options_of, parse
from weftnet.cli.launch.stored import Stored
from weftnet.cli.removal import Removal
from weftnet.cli.terminal import notify
from weftnet.cni import install
from weftnet.control.reset import Keep
from weftnet.control.run_lock import STANDBY_NAME, RunLock
from weftnet.linux.devices import PORT
from weftnet.options.node import LaunchOptions
from weftnet.state.installation import CONTAINER, own_installation, stored_installation
from weftnet.state.snapshot import snapshot

#: The programs of the installations whose units systemd finds by itself.
_PROGRAMS: Final = (Path("/usr/local/lib/weftnet/bin/weft"), Path("/usr/lib/weftnet/bin/weft"))
#: Matches the path of the interpreter at the beginning of a script or command line, and captures
#: the directory of its Python environment.
_PYTHON: Final = re.compile(rb"""(/[^\0\n"']*)/bin/python""")
_HEAD_LEN: Final = 1024
_TAP: Final = Path("/sys/class/net", PORT, "tun_flags")
_UNKNOWN: Final = "unknown"
_OWNERS: Final = {CONTAINER: "a container or pod", _UNKNOWN: "an unknown installation"}


def uninstall() -> bool:
    """Stop the node of this installation, and keep it from starting at the next boot.

    Returns:
        False if the host keeps another node, or another installation that can run one.

    Raises:
        WeftError: the node cannot be stopped.
    """
    if not _has_our_root(1):
        notify("this is a chroot, so the network of its host stays as it is")
        return True
    options, own = _stored_options(), own_installation()
    node = Removal("host-uninstall", options.db_prefix, options.control_socket)
    last, has_served = _read_state(node)
    owners = _running_installations(node.control_socket) or last
    of_units = _unit_installations()
    if successors := {*of_units, *map(_installation_named_in, _PROGRAMS)} - {own, None}:
        if owners:
            notify(f"the node stays on the network, with the installation in {successors.pop()}")
        return False
    if own in of_units:
        service.disable()
    if others := owners - {own}:
        other = others.pop()
        owner = _OWNERS.get(other, f"the installation in {other}")
        notify(f"the node's key, state and options stay, since it belongs to {owner}")
        return False
    stop(node.control_socket, notify)
    RunLock(node.control_socket).forget()
    if node.has_state() and not has_served and not _TAP.exists():
        # A failed launch has left its rules, perhaps around the bridge of Weave Net.
        node.clean_host(options.bridge, Keep.WEAVE_NET | Keep.LINKS | Keep.ZONE)
    if owners:
        notify(
            "the node is stopped, and its key, state and options stay; after a new installation, "
            "'weft launch --detach' starts it again",
            "The host stays a member. Only if it is to leave, run 'weft reset' before the removal.",
        )
    else:
        _remove_cni_files()
    return True


def _stored_options() -> LaunchOptions:
    """Return the options of the host's service, which may name other paths than the usual ones."""
    try:
        return options_of(parse(Stored().file.arguments))
    except ConfigError:
        return LaunchOptions()


def _running_installations(path: Path) -> set[str]:
    """Return the installations of the supervisor, control and a standby with this socket."""
    pids = (node_pid(path), control_pid(path), RunLock(path, STANDBY_NAME).holder())
    return {_installation_of_process(pid) for pid in pids if pid is not None}


def _read_state(node: Removal) -> tuple[set[str], bool]:
    """Return the installation that ran the node last, if any, and whether the node has served."""
    if not node.has_state():
        return set(), False
    with suppress(ConfigError, OSError), snapshot(node.db_prefix) as state:
        found, has_served = stored_installation(state), state.has_served()
        if found or not has_served:
            return {found} if found else set(), has_served
    return {_UNKNOWN}, True


def _unit_installations() -> set[str | None]:
    """Return the installations from which systemd would start the node."""
    argv = ["systemctl", "show", "--property=ExecStart", service.UNIT]
    try:
        shown = subprocess.run(argv, capture_output=True, check=False).stdout
    except OSError:  # a host without systemd
        return set()
    programs = re.findall(rb"path=(\S+/weft) ", shown)
    return {_installation_named_in(Path(os.fsdecode(each))) for each in programs}


def _has_our_root(pid: int) -> bool:
    with suppress(OSError):
        return Path(f"/proc/{pid}/root").samefile("/")
    return False


def _installation_of_process(pid: int) -> str:
    """Return a process's installation. The PID 0 stands for another pid namespace."""
    if not _has_our_root(pid) or in_container(pid) or pod.is_in_pod(pid):
        return CONTAINER
    return _installation_named_in(Path(f"/proc/{pid}/cmdline")) or _UNKNOWN


def _installation_named_in(path: Path) -> str | None:
    """Return the environment of the Python that a script or a command line begins with."""
    with suppress(OSError), path.open("rb") as file:
        if found := _PYTHON.search(file.read(_HEAD_LEN)):
            return os.path.realpath(os.fsdecode(found[1]))
    return None


def _remove_cni_files() -> None:
    into = install.Installed()
    install.uninstall(install.plugin_directory(None), DEFAULT_CONFIG_DIR, into)
    install.uninstall_podman_plugin(install.PODMAN_DIRECTORIES[0], into)
    for line in into.done:
        notify(line)
