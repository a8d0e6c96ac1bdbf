"""Harness that runs Debian's kernel as an ordinary program (user-mode Linux).

The guest has one core and no access to the outer network. It sees this machine's files read-only.
"""

from __future__ import annotations

import os
import shutil
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from tests.kernel.guest import RESULTS, GuestKernel, put_result
from weftnet.lab import syscalls

KERNEL: Final = "linux.uml"
#: Megabytes; the kernel takes only what it uses.
MEMORY_MB: Final = 1500
_PROJECT: Final = Path(__file__).resolve().parents[2]
#: Variables that the program inside gets, by the kernel's command line.
_VARIABLES: Final = ("BENCH_ROUNDS", "WEFT_ESP_S", "WEFT_FLOW_ROUNDS", "WEFT_FLOW_SEED")
_CONSOLE: Final = ("console=tty0", "con=null", "con0=null,fd:1", "ssl=null", "quiet")


def installed() -> bool:
    """Whether this machine has that kernel."""
    return shutil.which(KERNEL) is not None


class UserModeKernel(GuestKernel):
    """A kernel that runs ``python -m MODULE DIRECTORY ARGUMENT...``; see :class:`Results`."""

    def __init__(self, module: str, arguments: Sequence[str] = ()) -> None:
        init = Path(__file__).with_name("init.sh")
        argv = (
            # each system call wakes another process, which is far quicker on the same core
            *("taskset", "--cpu-list", str(max(os.sched_getaffinity(0)))),
            *(KERNEL, f"mem={MEMORY_MB}M", "uml_dir=/run/", *_CONSOLE),
            *("root=/dev/root", "rootfstype=hostfs", "rootflags=/", "ro"),
            *(f"{name}={os.environ[name]}" for name in _VARIABLES if name in os.environ),
            *(f"init={init}", "--", str(_PROJECT)),
            *(sys.executable, "-m", module, str(RESULTS), *arguments),
        )
        super().__init__(argv)


class Results:
    """The directory of results, for the program on that kernel."""

    def __init__(self, directory: str) -> None:
        self._directory = Path(directory)
        self._directory.mkdir()
        syscalls.mount("results", directory, "hostfs", data=directory)

    def put(self, name: str, text: str) -> None:
        """Give a result to the machine outside."""
        put_result(self._directory, name, text)
