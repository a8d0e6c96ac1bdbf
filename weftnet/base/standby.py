"""Support for a standby process, which starts early, imports its modules, and waits until needed.

The parent sets the variable :data:`STANDBY` and gives the process a pipe as standard input. When
the parent closes the pipe, the process continues. A node's control and router processes spend most
of their start-up time on imports, so a standby can take over much faster than a new process.
"""

from __future__ import annotations

import logging
import os
import select
import signal
from collections.abc import Callable
from pathlib import Path
from typing import Final

from weftnet.base.log import kv
from weftnet.base.sdnotify import BEATS, Notifier, watchdog_interval_s

STANDBY: Final = "WEFT_STANDBY"
#: The values of :data:`STANDBY`. A successor replaces the corresponding process of a running node.
#: An early process replaces nothing; it waits until its own node's control process is ready.
SUCCESSOR: Final = "1"
EARLY: Final = "early"
#: The variable that the process sends by sd_notify once its modules are imported.
PREPARED: Final = "X_WEFT_PREPARED"
#: The sd_notify variable by which a child says why the node is not ready. Empty means ready.
UNREADY: Final = "X_WEFT_UNREADY"
#: The environment variable for a planned replacement. Its value is the configured peers of the
#: control that is replaced, as JSON.
REPLACES: Final = "WEFT_REPLACES"
#: The signal by which a standby makes the running node hand over, between this release and 0.6.0.
#: The node does not exit at once (:mod:`weftnet.cli.launch.succession`).
STEP_ASIDE: Final = signal.SIGUSR1
#: The signal that withdraws a successor router. The successor dies of it while its predecessor can
#: still resume, and ignores it from then on. Either way, exactly one of the two routers goes on.
#: Control stops on this signal, and leaves the host ready for the control that follows.
WITHDRAW: Final = signal.SIGUSR2
_REASON_LEN_MAX: Final = 1000
_POLL_S: Final = 2.0

log = logging.getLogger(__name__)


def is_standby() -> bool:
    """Return whether this process is a successor that has not yet begun to wait for activation."""
    return os.environ.get(STANDBY) == SUCCESSOR


def is_held_back(process: Path) -> bool:
    """Return whether a process started as :data:`EARLY` and still waits for its control process.

    ``process`` is the process's directory in /proc.
    """
    is_early = f"{STANDBY}={EARLY}".encode() in (process / "environ").read_bytes().split(b"\0")
    return is_early and (process / "fd/0").is_fifo()


def report_unready(notifier: Notifier, reason: str) -> bool:
    """Report to the parent why the pod is not ready; return False if the caller should retry."""
    line = " ".join(reason.split())[:_REASON_LEN_MAX]
    return notifier.send(**{UNREADY: line}) or not notifier.enabled


def wait_for_activation(blocker: Callable[[], str] = str) -> bool:
    """Wait until the parent closes standard input; return whether this process is a successor.

    A process that was not started as a standby does not wait. ``blocker`` returns the reason why a
    successor cannot take over yet, or "". The successor reports :data:`PREPARED` only once
    ``blocker`` has returned "".
    """
    if (role := os.environ.pop(STANDBY, "")) == EARLY:
        _wait_until_closed()
        nothing = os.open(os.devnull, os.O_RDONLY)
        os.dup2(nothing, 0)
        os.close(nothing)
    if role != SUCCESSOR:
        return False
    logged = ""
    while reason := blocker():
        if reason != logged:
            log.info("not standing by yet", extra=kv(reason=reason))
            report_unready(Notifier(), reason)
        logged = reason
        if _is_closed(_POLL_S):
            return True
    Notifier().send(**{PREPARED: 1})
    _wait_until_closed()
    return True


def _wait_until_closed() -> None:
    timeout_s = watchdog_interval_s()
    while not _is_closed(timeout_s and timeout_s / BEATS):
        pass


def _is_closed(wait_s: float | None) -> bool:
    """Send a keep-alive, and return whether the parent closes standard input within ``wait_s``."""
    if watchdog_interval_s():
        Notifier().keep_alive()
    return bool(select.select([0], [], [], wait_s)[0])
