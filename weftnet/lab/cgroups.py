"""Set-up of cgroups for test hosts that run containers: lab hosts, booted hosts, and this machine.

With cgroup v2, a group has only the controllers that its parent enables, and a parent cannot enable
them while it has processes. The machine's root group is exempt from that rule; the root group of a
container is not.

Shell scripts run this module as ``python3 -m weftnet.lab.cgroups``. Without arguments it calls
:func:`delegate`; with NAME and DISK it calls :func:`mount`. These scripts and the lab's init
process (guardian.py) have no third-party packages, so this module must not import any.

Ref: Documentation/admin-guide/cgroup-v2.rst, "No Internal Process Constraint" and "Namespace".
"""

from __future__ import annotations

import errno
import os
import sys
import time
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final

from weftnet.lab import syscalls

ROOT: Final = Path("/sys/fs/cgroup")
#: The child group into which a group's processes are moved, so that it can enable controllers.
LEAF: Final = "init"
_NAMESPACE: Final = "cgroup.ns"
_MOVE_TIMEOUT_S: Final = 10.0


def is_v2() -> bool:
    """Return whether this machine uses only cgroup v2 (the unified hierarchy)."""
    return (ROOT / "cgroup.controllers").exists()


def delegate(group: Path = ROOT) -> None:
    """Enable all controllers for the children of a group; with cgroup v1, do nothing.

    If the kernel refuses because the group has processes, they are moved to its child :data:`LEAF`.
    That never happens on the machine's root group. For the root group, call this function from
    outside the lab, because the lab's PID namespace hides the processes that must be moved.

    Raises:
        OSError: the hierarchy is read-only, or processes stay in the group.
    """
    if not is_v2():
        return
    # Enable all controllers in one write. Enabling only cpu or pids would succeed even while the
    # group has processes, and would turn the group into a threaded domain.
    wanted = " ".join(f"+{each}" for each in (group / "cgroup.controllers").read_text().split())
    limit = time.monotonic() + _MOVE_TIMEOUT_S
    while True:  # Repeat, because a process may fork while the others are being moved.
        try:
            (group / "cgroup.subtree_control").write_text(wanted)
        except OSError as err:
            if err.errno != errno.EBUSY or time.monotonic() > limit:
                reason = f"cannot enable the controllers of {group}: {err.strerror}"
                raise OSError(err.errno, reason) from err
        else:
            return
        (group / LEAF).mkdir(exist_ok=True)
        for pid in set((group / "cgroup.procs").read_text().split()) - {"0"}:  # 0: not visible
            with suppress(ProcessLookupError):
                (group / LEAF / "cgroup.procs").write_text(pid)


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


def remove(name: str) -> None:
    """Remove a group and its descendants from every hierarchy. Groups with processes stay."""
    for top in [ROOT / name] if is_v2() else ROOT.glob(f"*/{name}"):
        for directory, _, _ in os.walk(top, topdown=False):
            with suppress(OSError):
                Path(directory).rmdir()


if __name__ == "__main__":
    if sys.argv[1:]:
        mount(sys.argv[1], Path(sys.argv[2]))
    else:
        delegate()
