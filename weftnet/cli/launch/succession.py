"""Replaces a running node of release 0.6.0, whose supervisor cannot execute a new release.

A second supervisor starts as a standby, and owns the replacement from then on. It signals its
predecessor to step aside, takes over, names itself to systemd as the unit's main process, and ends
the predecessor. If it fails before that, the predecessor resumes.

Under systemd, the unit's ``ExecReload=`` starts the successor, which is therefore in the unit's
cgroup and has the unit's present sandbox.

Ref: sd_notify(3), MAINPID=.
"""

from __future__ import annotations

import os
import select
import signal
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Final

from weftnet.base.errors import ConfigError
from weftnet.base.sdnotify import Notifier
from weftnet.base.standby import REPLACES, STEP_ASIDE
from weftnet.cli.launch import launcher
from weftnet.cli.launch.request import UNSTORED
from weftnet.cli.launch.running import Node
from weftnet.cli.launch.supervisor import Supervisor
from weftnet.cli.tree import ENV_FILE_VARIABLE
from weftnet.control.password import VARIABLE, find_password
from weftnet.control.run_lock import RunLock
from weftnet.linux.syscalls import pidfd_open, pidfd_send_signal
from weftnet.options.env_file import ARGS

#: Maximum time for the successor. The predecessor gives up waiting for it after 130 s.
_SUCCEED_S: Final = 100.0


def replace(predecessor: Node, environ: dict[str, str], *, is_in_unit: bool) -> None:
    """Start the successor with ``environ``, and wait until it has replaced ``predecessor``.

    Raises:
        ConfigError: the successor has ended, and the predecessor goes on.
    """
    own, arguments = predecessor.environ(), predecessor.arguments()
    settings = predecessor.settings
    inherited = [ARGS, "WATCHDOG_USEC"] if is_in_unit else ["NOTIFY_SOCKET"]
    inherited += (name for name in UNSTORED if settings is None or name not in settings.values)
    environ = environ | {name: own[name] for name in inherited if name in own}
    environ[REPLACES] = "[]" if predecessor.note is None else predecessor.note.peers()
    if is_in_unit and (directory := own.get("CREDENTIALS_DIRECTORY")):
        # systemd gives ExecReload= no credentials, so the password goes into a variable.
        found = {"CREDENTIALS_DIRECTORY": f"/proc/{predecessor.pid}/root{directory}"}
        if password := find_password(None, found).value:
            environ.setdefault(VARIABLE, os.fsdecode(password))
    if not is_in_unit and settings is not None and settings.path:
        arguments, environ[ENV_FILE_VARIABLE] = [], settings.path
    with ExitStack() as held:
        held.callback(os.close, old := pidfd_open(predecessor.pid))
        log = None if is_in_unit else held.enter_context(launcher.open_log())
        words = ["--standby", *(word for word in arguments if word != "--standby")]
        _, new = held.enter_context(launcher.launched(words, environ, log))
        if new in (ended := select.select([old, new], [], [], _SUCCEED_S)[0]):
            raise launcher.NodeEndedError
        if not ended:
            pidfd_send_signal(new, signal.SIGKILL)  # SIGTERM would stop both nodes
            raise ConfigError(f"the new node was not ready within {_SUCCEED_S:g} s")


async def succeed(supervisor: Supervisor, control_socket: Path) -> None:
    """Take over from the holder of the node's lock, as a companion of the new ``supervisor``."""
    if not (predecessor := RunLock(control_socket).holder()):
        return
    with suppress(ProcessLookupError), ExitStack() as held:
        held.callback(os.close, pidfd := pidfd_open(predecessor))
        try:
            await supervisor.was_prepared.wait()
            pidfd_send_signal(pidfd, STEP_ASIDE)
            await supervisor.was_ready.wait()
            # systemd takes this message only from the present main process.
            Notifier().send_as(predecessor, MAINPID=os.getpid(), WATCHDOG=1)
        finally:
            if not supervisor.exit_code:  # this node is ready, or both are to stop
                with suppress(ProcessLookupError):
                    pidfd_send_signal(pidfd, signal.SIGTERM)
