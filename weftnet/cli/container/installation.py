"""Connects a node's Docker container to its host, for ``weft docker-node``.

The functions check the container's access to the host, link the host's files and programs into the
container, and install files on the host for Docker and for network managers. All of them block.

Ref: docs/start/install.md#a-node-as-a-container.
"""

from __future__ import annotations

import os
import shlex
import sys
from contextlib import suppress
from pathlib import Path
from typing import Final

import anyio

from weftnet.base.errors import ConfigError
from weftnet.base.files import replace_file
from weftnet.base.node_container import HOST_ROOT, MARK, in_container
from weftnet.cli.launch.service import UNIT
from weftnet.cli.launch.split_units import SPLIT_UNITS
from weftnet.cli.terminal import notify
from weftnet.cni.install import Installed
from weftnet.containers.runtimes.names import DOCKER_SOCKET, NAMED
from weftnet.control.run_lock import RunLock
from weftnet.docker.engine import Engine
from weftnet.docker.messages import DRIVERS
from weftnet.host.files import HostFiles
from weftnet.kube_pod.prepare import install_drop_ins, remove_drop_ins
from weftnet.linux import capabilities
from weftnet.options.common import DEFAULT_CONTROL_SOCKET, DEFAULT_PREFIX

HOST: Final = HostFiles(HOST_ROOT)
#: ``weft reset`` creates this file in the container, so that a restarted container does not join
#: the network again.
RETIRED: Final = Path("/.weft-retired")
REMOVE: Final = "the node was removed from this host; its container can be removed now"

#: The directories to create on the host, with their modes. A packaged node has the same ones.
_DIRECTORIES: Final = {DEFAULT_CONTROL_SOCKET.parent: 0o755, Path(DEFAULT_PREFIX).parent: 0o700}
_LINKED: Final = (*_DIRECTORIES, DOCKER_SOCKET, NAMED, Path("/etc/weft"), Path("/run/xtables.lock"))
#: Programs that are run from the host, because they must match its daemons or kernel modules.
_PROGRAMS: Final = ("systemctl", "firewall-cmd", "modprobe")
#: The directories of the host in which those programs are searched.
_PATH: Final = ("/usr/sbin", "/usr/bin", "/sbin", "/bin", "/run/current-system/sw/bin")
#: The content of the spec file of Weftnet's Docker driver. While the driver's socket is missing,
#: dockerd reads the driver's address from this file. The address is deliberately too long for a
#: socket, so dockerd's call fails at once, and Docker's error message quotes this text. Without the
#: file, each look-up would take 15 s.
_SPEC: Final = (
    b"unix:///(the Weftnet node does not run; start its container, and it will start the "
    b"containers on its networks that have a restart policy)\n"
)
_SPECS: Final = tuple(f"/etc/docker/plugins/{name}.spec" for name in DRIVERS)
#: Within a snap, snapd mounts the host's root at /var/lib/snapd/hostfs. On the host itself, that
#: directory is empty, so this path exists only in a snap.
_SNAPS_HOST: Final = "/var/lib/snapd/hostfs/etc"
#: NET_ADMIN, NET_RAW, SYS_CHROOT, SYS_PTRACE, SYS_ADMIN
_CAPABILITIES: Final = sum(1 << bit for bit in (12, 13, 18, 19, 21))


def enter() -> None:
    """Check the container, and link the host's files and programs into it. Raises ConfigError."""
    if not Path("/.dockerenv").exists():
        raise ConfigError("this command is for a container of Docker; on a host, use weft launch")
    if Path(HOST.path(_SNAPS_HOST)).is_dir():
        raise ConfigError(
            f"Docker is a snap, so {HOST_ROOT} is the snap's root and not the host's; remove this "
            "container, install Weftnet's package on the host, and run 'weft launch --detach'"
        )
    if missing := _missing_options():
        raise ConfigError(f"the container lacks access to its host; create it with {missing}")
    if not Path(HOST.path(str(DOCKER_SOCKET))).is_socket():
        raise ConfigError(f"the host has no {DOCKER_SOCKET}; let root's dockerd listen there")
    try:
        for path, mode in _DIRECTORIES.items():
            Path(HOST.path(str(path))).mkdir(mode, exist_ok=True)
        for path in _LINKED:
            with suppress(FileExistsError):  # from an earlier start, or a mount of the user
                path.symlink_to(HOST.path(str(path)))
        for name in _PROGRAMS:
            _link_program(name)
        if not MARK.exists():
            MARK.touch()
    except OSError as err:
        raise ConfigError(
            f"cannot write {err.filename2 or err.filename}: {err.strerror}; neither the container "
            f"nor {HOST_ROOT} may be read-only"
        ) from err
    os.environ["HOST_ROOT"] = HOST_ROOT


def refuse_other_node(*, standby: bool = False) -> None:
    """Raise ConfigError if the host has another node. With ``standby``, another node may run."""
    wanted = Path(HOST.path("/etc/systemd/system/multi-user.target.wants"))
    if units := " ".join(each for each in (UNIT, *SPLIT_UNITS) if (wanted / each).is_symlink()):
        raise ConfigError(
            f"this host has a packaged node; to replace it, run 'systemctl disable --now {units}'"
        )
    if not standby and (pid := RunLock(DEFAULT_CONTROL_SOCKET).holder()) is not None:
        remedy = (
            "remove its container" if in_container(pid) else "end it with weft stop on the host"
        )
        raise ConfigError(f"another node runs on this host (process {pid}); {remedy}")


def install() -> None:
    """Write the files for Docker and for network managers. A failure is only a warning."""
    into = Installed()
    install_drop_ins(HOST, into)
    for name in _SPECS:
        path = Path(HOST.path(name))
        try:
            if not path.exists():
                path.parent.mkdir(parents=True, exist_ok=True)
                replace_file(path, _SPEC, 0o644)
        except OSError as err:
            into.warnings.append(
                f"{name} cannot be written ({err.strerror}), so at each start dockerd will wait "
                "15 s for each network and endpoint of the driver"
            )
    for line in (*into.done, *(f"warning: {each}" for each in into.warnings)):
        notify(line)


def uninstall(*, for_weave_net: bool) -> None:
    """Undo :func:`install`, but keep the spec files while Docker has networks of the driver.

    With ``for_weave_net``, the spec files are always removed. Weave Net takes over the remaining
    networks, and relies on Docker waiting for its plugin, which the spec files would prevent.

    Raises:
        WeftError: a file cannot be removed, or Docker does not respond.
    """
    remove_drop_ins(HOST)
    has_networks = not for_weave_net and anyio.run(Engine(DOCKER_SOCKET).networks)
    for name in _SPECS:
        try:
            if HOST.read(name, len(_SPEC) + 1) != _SPEC:
                continue
            if has_networks:
                notify(f"{name} stays, since Docker still has networks of the driver")
            else:
                Path(HOST.path(name)).unlink()
        except OSError as err:
            raise ConfigError(f"{name} cannot be removed: {err.strerror}") from err


def _missing_options() -> str:
    """Return the options of ``docker run`` that the container is known to lack."""
    is_privileged = not _CAPABILITIES & ~capabilities.effective() and os.access(
        "/proc/sys/net/ipv4/ip_forward", os.W_OK
    )
    # Docker mounts /etc/hostname in the container. If PID 1 lacks that mount, it is the
    # host's init.
    shares_pids = _mounts("1").get("/etc/hostname") != _mounts("self").get("/etc/hostname")
    shares_network = True
    with suppress(OSError):  # this check works only with --privileged and --pid=host
        shares_network = Path("/proc/1/ns/net").samefile("/proc/self/ns/net")
    found = {
        "--privileged": is_privileged,
        "--net=host": shares_network,
        "--pid=host": shares_pids,
        f"-v /:{HOST_ROOT}:rslave": _receives_mounts(Path(HOST.path("/run/docker/netns"))),
    }
    return " ".join(option for option, is_given in found.items() if not is_given)


def _mounts(process: str) -> dict[str, str]:
    """Return the line of mountinfo for each mount point of a process."""
    lines = Path(f"/proc/{process}/mountinfo").read_text("utf-8", "replace").split("\n")
    return {line.split(" ")[4]: line for line in lines if line}


def _receives_mounts(directory: Path) -> bool:
    """Return whether the host's later mounts in a directory appear in the container."""
    mounts = _mounts("self")
    points = (str(each) for each in (directory, *directory.parents[:-1]))
    line = next((mounts[each] for each in points if each in mounts), "")
    return directory.parent.is_dir() and (" master:" in line or " shared:" in line)


def _link_program(name: str) -> None:
    """Put a script first on the image's PATH that runs the host's program, if there is one.

    When the container restarts, the script is rewritten only if the host has changed, since the
    disk may be full.
    """
    script = Path(sys.prefix, "bin", name)
    for path in (f"{directory}/{name}" for directory in _PATH):
        if os.access(HOST.path(path), os.X_OK):
            command = shlex.join(["nsenter", "--target=1", "--mount", path])
            text = f'#!/bin/sh\nunset PYTHONPATH\nexec {command} "$@"\n'.encode()
            if not script.exists() or script.read_bytes() != text:
                replace_file(script, text, 0o755)
            return
    if script.exists():
        script.unlink()
