"""This program is ``weft launch`` with scripted children, or one of those children.

    scripted_node.py DIRECTORY [ROLE NICKNAME]

A child creates the file NICKNAME-ROLE-STEP with its pid when it reaches a step, and waits there
while NICKNAME-ROLE-STEP.hold exists. The router whose pid is in the file ``forwarder`` forwards.
"""

from __future__ import annotations

import os
import signal
import sys
import time
from pathlib import Path

from weftnet.base.sdnotify import Notifier
from weftnet.base.standby import WITHDRAW, wait_for_activation
from weftnet.linux.parent import die_with_parent

DIRECTORY = Path(sys.argv[1])
FORWARDER = DIRECTORY / "forwarder"
_POLL_S = 0.01


def _write_pid(path: Path) -> None:
    (fresh := DIRECTORY / f"{os.getpid()}.new").write_text(str(os.getpid()))
    fresh.rename(path)


def _reach(step: str) -> None:
    _write_pid(path := DIRECTORY / f"{sys.argv[3]}-{sys.argv[2]}-{step}")
    while path.with_suffix(".hold").exists():
        time.sleep(_POLL_S)


def _control() -> None:
    Notifier().ready("listening")
    _reach("serves")
    reported = ""
    while signal.sigtimedwait({signal.SIGTERM, WITHDRAW}, _POLL_S) is None:
        if FORWARDER.exists() and (pid := FORWARDER.read_text()) != reported:
            reported = pid
            Notifier().send(X_WEFT_ROUTER="ready", X_WEFT_ROUTER_PID=pid)
    _reach("stops")


def _router() -> None:
    signal.signal(WITHDRAW, signal.SIG_IGN)
    _write_pid(FORWARDER)
    _reach("serves")
    while FORWARDER.read_text() == str(os.getpid()):
        time.sleep(_POLL_S)
    _reach("stops")


def _child(role: str) -> None:
    die_with_parent()
    _reach("checks")
    wait_for_activation()
    _reach("begins")
    if role == "control":
        signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM, signal.SIGHUP, WITHDRAW})
        _control()
    else:
        _router()


def _launch() -> int:
    from weftnet.cli import processes
    from weftnet.cli.main import main

    child = [sys.executable, "-m", "tests.cli.launch.scripted_node", str(DIRECTORY)]
    processes.control_argv = lambda options: [*child, "control", options.nickname]
    processes.router_argv = lambda options: [*child, "router", options.nickname]
    return main(["launch"])


if __name__ == "__main__":
    sys.exit(_child(sys.argv[2]) if sys.argv[2:] else _launch())
