"""The cgroups of hosts that run containers: those of a lab, booted ones, and this machine itself.

With cgroup v2, a group has only the controllers that its parent enables, and a parent cannot enable
them while it has processes. The machine's root is exempt from that rule; a container's root is not.

Scripts run ``python3 -m weftnet.lab.cgroups`` for :func:`delegate`, and add the arguments of
:func:`mount` for that. They and the guardian have only the standard library.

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
#: The child that takes the processes of a group with controllers.
LEAF: Final = "init"
_NAMESPACE: Final = "cgroup.ns"
_MOVE_TIMEOUT_S: Final = 10.0


def is_v2() -> bool:
    """Return whether this machine has cgroup v2 alone."""
    return (ROOT / "cgroup.controllers").exists()


def delegate(group: Path = ROOT) -> None:
    """Enable all controllers for the children of a group; with cgroup v1, do nothing.

    The group's processes move to its leaf only if the kernel refuses otherwise, so never on the
    machine's root. Call it for the root outside the lab, whose PID namespace hides those processes.

    Raises:
        OSError: the hierarchy is read-only, or processes stay in the group.
    """
    if not is_v2():
        return
    # In one write: cpu or pids alone would succeed, and turn a group with processes into a threaded
    # domain.
    wanted = " ".join(f"+{each}" for each in (group / "cgroup.controllers").read_text().split())
    limit = time.monotonic() + _MOVE_TIMEOUT_S
    while True:  # processes may fork while others are moved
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
    """Move processes into the group ``name``; return its directory, with a controller's files.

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
    """Mount the cgroups of a lab host, from a process of its own in the host's mount namespace.

    With v1 the host sees the machine's hierarchies. With v2 it sees the new group ``name`` as the
    root, and a file in the directory ``disk`` holds the cgroup namespace for :func:`entering`. A
    mount further down would not do: runc opens the files of v2 with RESOLVE_NO_XDEV.
    """
    syscalls.unmount("/sys")  # the lab's covers this machine's, which has the cgroups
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
    """Return the beginning of a command line that runs in a group of v2; with v1, nothing."""
    script = 'echo 0 >"$0/cgroup.procs" && exec "$@"'
    return ["/bin/sh", "-c", script, str(ROOT / name)] if is_v2() else []


def entering(disk: Path) -> list[str]:
    """Return the beginning of a command line on a lab host, after :func:`mount`.

    The command's /proc/self/cgroup then agrees with the mount: kubelet, containerd and runc append
    the one to the other.
    """
    return [*joining(LEAF), "nsenter", f"--cgroup={disk / _NAMESPACE}", "--"] if is_v2() else []


def remove(name: str) -> None:
    """Remove a group and those below it in every hierarchy, as far as they are empty."""
    for top in [ROOT / name] if is_v2() else ROOT.glob(f"*/{name}"):
        for directory, _, _ in os.walk(top, topdown=False):
            with suppress(OSError):
                Path(directory).rmdir()


if __name__ == "__main__":
    if sys.argv[1:]:
        mount(sys.argv[1], Path(sys.argv[2]))
    else:
        delegate()
