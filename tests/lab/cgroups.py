"""The cgroups of test hosts that run containers: lab hosts and booted hosts.

Shell scripts run ``python3 -m tests.lab.cgroups NAME DISK``, which calls :func:`mount`. Their
Python has no third-party packages, so this module must not import any.

Ref: Documentation/admin-guide/cgroup-v2.rst, "Namespace".
"""

from __future__ import annotations

import sys
from collections.abc import Iterable
from pathlib import Path
from typing import TYPE_CHECKING, Final

from weftnet.lab import syscalls
from weftnet.lab.cgroups import LEAF, ROOT, delegate, is_v2

if TYPE_CHECKING:
    from weftnet.lab.host import Host

_NAMESPACE: Final = "cgroup.ns"


async def prepare_for_runtime(host: Host, script: Path, timeout_s: float) -> None:
    """Give a host its own files and cgroups, and run all its later programs in them.

    The bash ``script`` does the set-up. Its arguments are the names of the host and its cgroup.
    It must call :func:`mount` with a directory that then appears as /run/disk.

    Raises:
        CommandError: the script fails.
        OSError: this machine's cgroups cannot be changed.
    """
    delegate()
    await host.run("bash", str(script), host.name, host.control_group, timeout_s=timeout_s)
    host.namespaces.set_prefix(host.namespace, entering(Path("/run/disk")))


def confine(name: str, controller: str, pids: Iterable[int]) -> Path:
    """Move processes into the group ``name``; return the directory with ``controller``'s files.

    Raises:
        OSError: the hierarchy is read-only, or a process has ended.
    """
    group = ROOT if is_v2() else ROOT / controller
    for part in Path(name).parts:
        delegate(group)
        (group := group / part).mkdir(exist_ok=True)
    for pid in pids:
        (group / "cgroup.procs").write_text(str(pid))
    return group


def mount(name: str, disk: Path) -> None:
    """Mount the cgroups of a lab host. Call this in a new process in the host's mount namespace.

    With cgroup v1, the host sees the machine's hierarchies. With v2, it sees the new group ``name``
    as its root. The cgroup namespace is bind-mounted on a file in the directory ``disk``, where
    :func:`entering` finds it. Mounting the group somewhere below /sys/fs/cgroup would not work,
    because runc opens the files of cgroup v2 with RESOLVE_NO_XDEV.
    """
    syscalls.unmount("/sys")  # The lab's /sys hides the machine's /sys, which has the cgroups.
    group = ROOT
    if is_v2():
        for part in Path(name).parts:
            delegate(group)
            group /= part
            group.mkdir(exist_ok=True)
        (group / "cgroup.procs").write_text("0")
        syscalls.unshare(syscalls.CLONE_NEWCGROUP)
        (disk / _NAMESPACE).touch()
        _bind(Path("/proc/self/ns/cgroup"), disk / _NAMESPACE)
        delegate(group)
    kept = disk / "cgroup"
    kept.mkdir()
    _bind(group, kept)
    syscalls.mount("sysfs", "/sys", "sysfs")
    _bind(kept, ROOT)


def _bind(source: Path, target: Path) -> None:
    syscalls.mount(str(source), str(target), "", syscalls.MS_BIND | syscalls.MS_REC)


def joining(name: str) -> list[str]:
    """Return a command prefix that runs a command in the v2 group ``name``; empty with v1."""
    script = 'echo 0 >"$0/cgroup.procs" && exec "$@"'
    return ["/bin/sh", "-c", script, str(ROOT / name)] if is_v2() else []


def entering(disk: Path) -> list[str]:
    """Return a command prefix that enters the cgroup namespace which :func:`mount` created.

    The path in the command's /proc/self/cgroup is then relative to the mounted root. kubelet,
    containerd and runc need that, because they append this path to the mount point.
    """
    return [*joining(LEAF), "nsenter", f"--cgroup={disk / _NAMESPACE}", "--"] if is_v2() else []


if __name__ == "__main__":
    mount(sys.argv[1], Path(sys.argv[2]))
