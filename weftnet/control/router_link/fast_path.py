"""Checks whether this host's kernel supports the fast path, before it is announced to peers."""

from __future__ import annotations

import socket
import subprocess
import sys
from contextlib import suppress
from pathlib import Path
from typing import Final

import anyio.to_thread

from weftnet.contract.overlays import VXLAN_PORT_STEP
from weftnet.linux.devices import VXLAN

#: A check that uses no CPU for so long hangs in the kernel. One that does is only slow, as on a
#: busy host, and giving it up would cost the fast path until the next start.
_STALL_S: Final = 5.0
#: Even a check that uses CPU is ended after so many times _STALL_S.
_WAITS_MAX: Final = 24


class FastPathCheck:
    """A check in a process of its own, which runs from construction on, while the node starts.

    With ``sealed`` the check includes IPsec. Without it there is nothing to check if a router
    already has its VXLAN device, and no process is started: neighbours are waiting for this node
    then.
    """

    def __init__(self, port: int, *, sealed: bool) -> None:
        self._process: subprocess.Popen[bytes] | None = None
        self._sealed = sealed
        if not sealed:
            with suppress(OSError):
                socket.if_nametoindex(VXLAN.format(port + VXLAN_PORT_STEP))
                return
        argv = [sys.executable, "-m", "weftnet.router.fast_path.check", str(port + VXLAN_PORT_STEP)]
        argv += ["ipsec"] if sealed else []
        self._process = subprocess.Popen(
            argv, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL
        )

    async def refusals(self) -> tuple[str, str]:
        """Return why the kernel has no fast path, and why it has no IPsec; "" if it has."""
        if self._process is None:
            return "", "there is no password"
        return await anyio.to_thread.run_sync(self._wait, self._process)

    def _wait(self, started: subprocess.Popen[bytes]) -> tuple[str, str]:
        with started as process:
            output = output_unless_stalled(process, _STALL_S)
        if output is None:
            return "the check of the kernel's fast path timed out", ""
        if process.returncode != 0:
            return "the check of the kernel's fast path failed", ""
        refused, _, unsealed = output.decode(errors="replace").partition("\n")
        return refused.strip(), unsealed.strip() if self._sealed else "there is no password"


def output_unless_stalled(process: subprocess.Popen[bytes], stall_s: float) -> bytes | None:
    """Return a process's output; kill it and return None if it stalls or never ends.

    It stalls if it uses no CPU for ``stall_s``.
    """
    used = -1
    for _ in range(_WAITS_MAX):
        with suppress(subprocess.TimeoutExpired):
            return process.communicate(timeout=stall_s)[0]
        before, used = used, _cpu_ticks(process.pid)
        if used == before:
            break
    process.kill()
    return None


def _cpu_ticks(pid: int) -> int:
    """Return a child's user and system time, as in proc_pid_stat(5); 0 without /proc."""
    with suppress(OSError):
        fields = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()
        return int(fields[11]) + int(fields[12])
    return 0
