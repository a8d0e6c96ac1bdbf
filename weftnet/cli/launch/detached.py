"""``weft launch --detach``: a node that runs in the background.

Under systemd the node becomes the service ``weft``, which also starts at every boot. Elsewhere it
is a plain background process.
"""

from __future__ import annotations

import os
import select
import socket
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from weftnet.base.errors import ConfigError
from weftnet.base.sdnotify import NotifyReceiver
from weftnet.cli.dataclass_options import arguments
from weftnet.cli.launch import service
from weftnet.control.options.common import DEFAULT_CONTROL_SOCKET
from weftnet.control.options.node import LaunchOptions
from weftnet.control.run_lock import RunLock
from weftnet.linux.syscalls import pidfd_open

#: The log of a node without systemd.
LOG: Final = Path("/var/log/weft.log")
_QUIET_S: Final = 3.0


def detach(options: LaunchOptions) -> None:
    """Start a node with these options, and return when it is ready.

    Raises:
        ConfigError: a node runs already, or this one does not start; the message has its reason.
    """
    if options.standby:
        raise ConfigError("--detach: cannot be combined with --standby; omit one of them")
    if (pid := RunLock(options.control_socket).holder()) is not None:
        raise ConfigError(f"already running (pid {pid}); stop it with weft stop")
    # an additional node on this host has its own socket, and is not the service
    if options.control_socket == DEFAULT_CONTROL_SOCKET and service.is_installed():
        if os.environ.get("WEAVE_PASSWORD"):
            raise ConfigError(
                "--detach: the service needs the password at every boot; write it into a file and "
                "give --password-file"
            )
        service.start(given(options))
        _notify("the node is running, and starts at every boot; see weft status")
        return
    _start([sys.executable, "-P", "-m", "weftnet.cli", "launch", *given(options)])
    _notify(f"the node runs until weft stop or the next boot, and logs to {LOG}; see weft status")


def given(options: LaunchOptions) -> list[str]:
    """Return the command line for these options, without the password and default values.

    Paths become absolute, since a service has another working directory.
    """
    paths: dict[str, Any] = {
        name: value.absolute() for name, value in vars(options).items() if isinstance(value, Path)
    }
    wanted = replace(options, detach=False, password=None, **paths)
    defaults = LaunchOptions(log_level="info", nickname=socket.gethostname())
    left_out = set(arguments(defaults, LaunchOptions))
    return [word for word in arguments(wanted, LaunchOptions) if word not in left_out]


def _start(argv: Sequence[str]) -> None:
    with NotifyReceiver() as manager, LOG.open("a+b") as log:
        begin = log.tell()
        process = subprocess.Popen(
            argv,
            env=os.environ | {"NOTIFY_SOCKET": manager.address},
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            cwd="/",
            start_new_session=True,
        )
        try:
            ready = _await_ready(process, manager)
        except BaseException:
            process.terminate()
            raise
        if ready:
            process.returncode = 0  # else Popen complains that nobody waits for the process
            return
        log.seek(begin)
        lines = log.read().decode(errors="replace").splitlines()
        reason = next((line for line in lines if line.startswith("weft: ")), f"see {LOG}")
        raise ConfigError(reason.removeprefix("weft: "))


def _await_ready(process: subprocess.Popen[bytes], manager: NotifyReceiver) -> bool:
    """Wait until the node is ready, or its process has ended; return whether it is ready."""
    notified = False
    ended = pidfd_open(process.pid)
    try:
        while process.poll() is None:
            timeout_s = None if notified else _QUIET_S
            if not select.select([manager.fileno(), ended], [], [], timeout_s)[0]:
                _notify(f"waiting for the node to become ready; see {LOG}")
                notified = True
            while (message := manager.receive()) is not None:
                if message[1].get("READY") == "1":
                    return True
        return False
    finally:
        os.close(ended)


def _notify(text: str) -> None:
    print(f"weft: {text}", file=sys.stderr)
