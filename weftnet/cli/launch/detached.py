"""``weft launch --detach``: a node that runs in the background.

Under systemd the node becomes the service ``weft``, which also starts at every boot. Elsewhere it
is a plain background process.
"""

from __future__ import annotations

import errno
import os
import select
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import fields
from pathlib import Path
from typing import Final

from weftnet.base.errors import ConfigError
from weftnet.base.sdnotify import NotifyReceiver
from weftnet.cli.launch import service
from weftnet.cli.launch.env_file import SECRETS, WITHOUT_OPTION
from weftnet.cli.launch.stored import Launch, command_line, given
from weftnet.cli.terminal import notify
from weftnet.contract.warnings import WarningCode
from weftnet.control.password import VARIABLE, find_password
from weftnet.control.run_lock import RunLock, already_running
from weftnet.linux.syscalls import pidfd_open
from weftnet.options.node import LaunchOptions, RouterOptions
from weftnet.state.key_files import KeyFiles
from weftnet.state.password_record import PasswordRecord

#: The log of a node without systemd.
LOG: Final = Path("/var/log/weft.log")
#: Its substitute, in memory, on a disk that refuses the file.
_VOLATILE_LOG: Final = Path("/run/weft.log")
_QUIET_S: Final = 3.0


def detach(options: LaunchOptions, launch: Launch | None = None) -> None:
    """Start a node, and return when it is ready. An additional node has no ``launch`` to store.

    Raises:
        ConfigError: a node runs already, or this one does not start; the message has its reason.
    """
    if options.standby:
        raise ConfigError("--detach: cannot be combined with --standby; omit one of them")
    options = options if launch is None else launch.options()
    if (pid := RunLock(options.control_socket).holder()) is not None:
        raise already_running(pid)
    units = () if launch is None else service.units()
    variables = {} if launch is None else launch.stored.file.variables
    environ = os.environ | {k: v for k, v in variables.items() if not os.environ.get(k)}
    once = ["--no-password"] if options.no_password else []
    record, files = PasswordRecord(options.db_prefix), KeyFiles(options.db_prefix)
    log = LOG if units else _choose_log()
    with ExitStack() as undo:
        had_password = record.exists()  # it has to fit the options that stay
        undo.callback(lambda: record.save(had_password or files.members.exists()))
        if launch is None:
            _start([*once, *command_line(given(options))], environ, log)
        else:
            _announce(launch, units)
            if launch.stored.file.has_password():  # older releases have left no record
                with suppress(ConfigError):  # the node tries again
                    record.save(True)
            undo.callback(launch.stored.restore)
            undo.callback(_announce_failure, launch)
            _start_stored(launch, units, once, environ, log)
        undo.pop_all()
    with suppress(ConfigError):  # the node may see other files
        for each in find_password(options.password_file, environ).warnings:
            if each.code is not WarningCode.NO_PASSWORD:
                notify(f"{service.WARNING}{each}")
    if units:
        service.enable(units)
        notify("the node is running, and starts at every boot; see weft status")
    else:
        notify(
            f"the node runs until weft stop or the next boot, and logs to {log}; see weft status"
        )


def _choose_log() -> Path:
    """Return the log file of a node without systemd."""
    try:
        LOG.open("ab").close()
    except OSError as err:
        if err.errno in (errno.EROFS, errno.ENOSPC, errno.EDQUOT, errno.EIO):
            notify(f"{service.WARNING}cannot write {LOG}: {err.strerror}")
            return _VOLATILE_LOG
    return LOG


def _announce(launch: Launch, units: Sequence[str]) -> None:
    """Print what changes and what is not stored. Raises ConfigError if the units would lack it."""
    path, variables = launch.stored.path, launch.stored.file.variables
    unstored = [
        name
        for name in (*SECRETS, *WITHOUT_OPTION)
        if os.environ.get(name, "") not in ("", variables.get(name))
    ]
    if units and VARIABLE in unstored:
        raise ConfigError(
            "--detach: the service needs the password at every boot; write it into a file and "
            "give --password-file"
        )
    of_router = {each.name for each in fields(RouterOptions)} - {"log_level", "log_format"}
    if units == service.SPLIT_UNITS and of_router.intersection(launch.changed()):
        raise ConfigError(
            "--detach: weft-router.service takes no options, such as --mtu or --port; set their "
            f"variables in {path}, or run systemctl disable weft-control weft-router"
        )
    for message in launch.describe(is_stored=True):
        notify(*message)
    for name in unstored:
        effect = "does not reach the service" if units else "counts only for this launch"
        notify(f"{service.WARNING}{name} {effect}; set it in {path}")


def _announce_failure(launch: Launch) -> None:
    if launch.stored.file.arguments and launch.changed():
        notify(f"the node did not start, so {launch.stored.path} stays as it was")


def _start_stored(
    launch: Launch, units: Sequence[str], once: list[str], environ: Mapping[str, str], log: Path
) -> None:
    """Start the node and store its options, but for those that count ``once``."""
    words = [*once, *launch.arguments]
    if units:
        launch.stored.save(words)
        # the node renames Weave Net's file, and its units may write only to its own directories
        adopted = launch.options().adopt_db
        with service.writing_to(Path(adopted).parent if adopted else None, units):
            service.start(units)
    else:
        _start(["--no-stored-options", *words], environ, log)
    try:
        launch.stored.save(launch.arguments)
    except ConfigError as err:  # as in a container with a read-only root
        notify(f"{service.WARNING}{err}; give the options again at the next launch")


@contextmanager
def _unwinding_on_signals() -> Iterator[None]:
    """Treat SIGTERM and SIGHUP as Ctrl-C, or the node would run on with options never stored."""
    gets_signals = threading.current_thread() is threading.main_thread()
    with ExitStack() as handlers:
        for each in (signal.SIGTERM, signal.SIGHUP):
            if gets_signals and signal.getsignal(each) == signal.SIG_DFL:  # nohup ignores SIGHUP
                signal.signal(each, lambda number, _: sys.exit(128 + number))
                handlers.callback(signal.signal, each, signal.SIG_DFL)
        yield


def _start(words: Sequence[str], environ: Mapping[str, str], path: Path) -> None:
    with _unwinding_on_signals(), NotifyReceiver() as manager, path.open("a+b") as log:
        begin = log.tell()
        process = subprocess.Popen(
            [sys.executable, "-P", "-m", "weftnet.cli", "launch", *words],
            env={**environ, "NOTIFY_SOCKET": manager.address},
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            cwd="/",
            start_new_session=True,
        )
        try:
            ready = _await_ready(process, manager, path)
        except BaseException:
            process.terminate()
            raise
        if ready:
            process.returncode = 0  # else Popen complains that nobody waits for the process
            return
        log.seek(begin)
        raise ConfigError(service.find_reason(log.read().decode(errors="replace")) or f"see {path}")


def _await_ready(process: subprocess.Popen[bytes], manager: NotifyReceiver, log: Path) -> bool:
    """Wait until the node is ready, or its process has ended; return whether it is ready."""
    notified = False
    ended = pidfd_open(process.pid)
    try:
        while process.poll() is None:
            timeout_s = None if notified else _QUIET_S
            if not select.select([manager.fileno(), ended], [], [], timeout_s)[0]:
                notify(f"waiting for the node to become ready; see {log}")
                notified = True
            while (message := manager.receive()) is not None:
                if message[1].get("READY") == "1":
                    return True
        return False
    finally:
        os.close(ended)
