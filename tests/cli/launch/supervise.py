"""This program runs a Supervisor with any two commands as its children.

supervise.py '["argv"...]' '["argv"...]' [--ready-file=PATH]
"""

from __future__ import annotations

import json
import os
import sys
from pathlib import Path

import anyio

from weftnet.base import log
from weftnet.base.importing import with_our_code
from weftnet.cli.launch.supervisor import Commands, Supervisor
from weftnet.control.restarts import RestartLog


class _TakenLock:
    """The lock of another node that never ends."""

    async def wait(self) -> None:
        await anyio.sleep_forever()

    def is_taken(self) -> bool:
        return True

    def is_held(self) -> bool:
        return True

    def is_wanted(self) -> bool:
        return False

    def leave(self) -> None:
        raise AssertionError("this node does not hold the lock")


if __name__ == "__main__":
    log.setup("debug")
    ready_file = "".join(sys.argv[3:]).removeprefix("--ready-file=") or os.environ.get("READY_FILE")
    supervisor = Supervisor(
        Commands(json.loads(sys.argv[1]), json.loads(sys.argv[2]), with_our_code(os.environ)),
        lock=_TakenLock() if "STANDS_BY" in os.environ else None,
        ready_file=Path(ready_file) if ready_file else None,
        hang_s=float(os.environ.get("HANG_S", "30")),
        restarts=RestartLog(Path(ready_file)) if ready_file else None,
    )
    sys.exit(anyio.run(supervisor.run))
