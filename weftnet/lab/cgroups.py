"""Delegation of this machine's cgroup controllers to containers, and removal of a lab's cgroups.

With cgroup v2, a group has only the controllers that its parent enables, and a parent cannot enable
them while it has processes. The machine's root group is exempt from that rule; the root group of a
container is not.

The build of the image runs ``python3 -m weftnet.lab.cgroups``, which calls :func:`delegate`. That
Python and the lab's init process (guardian.py) have no third-party packages, so this module must
not import any.

Ref: Documentation/admin-guide/cgroup-v2.rst, "No Internal Process Constraint".
"""

from __future__ import annotations

import errno
import os
import time
from contextlib import suppress
from pathlib import Path
from typing import Final

ROOT: Final = Path("/sys/fs/cgroup")
#: The child group into which a group's processes are moved, so that it can enable controllers.
LEAF: Final = "init"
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


def remove(name: str) -> None:
    """Remove a group and its descendants from every hierarchy. Groups with processes stay."""
    for top in [ROOT / name] if is_v2() else ROOT.glob(f"*/{name}"):
        for directory, _, _ in os.walk(top, topdown=False):
            with suppress(OSError):
                Path(directory).rmdir()


if __name__ == "__main__":
    delegate()
