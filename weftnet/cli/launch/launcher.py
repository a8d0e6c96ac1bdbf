"""Starts a node as a background process, on a host without systemd."""

from __future__ import annotations

import errno
import os
import select
import signal
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO, Final

from weftnet.base.errors import ConfigError
from weftnet.base.importing import with_our_code
from weftnet.base.sdnotify import NotifyReceiver
from weftnet.cli.launch import service
from weftnet.cli.terminal import notify
from weftnet.linux.syscalls import pidfd_open, pidfd_send_signal

#: The log of a node without systemd.
LOG: Final = Path("/var/log/weft.log")
#: The log file, in memory, that is used if the disk is full, read-only or broken.
_VOLATILE_LOG: Final = Path("/run/weft.log")
_QUIET_S: Final = 3.0
_END_S: Final = 20.0


def start(arguments: Sequence[str], environ: Mapping[str, str]) -> str:
    """Start ``weft launch``, wait until it is ready, and return the path of its log.

    Raises:
        ConfigError: the node has ended. The message is the reason that it has logged.
    """
    with open_log() as log, NotifyReceiver() as receiver:
        environ = {**environ, "NOTIFY_SOCKET": receiver.address}
        with launched(arguments, environ, log) as (pid, pidfd):
            quiet_s: float | None = _QUIET_S
            watched = [pidfd, receiver.fileno()]
            while pidfd not in (events := select.select(watched, [], [], quiet_s)[0]):
                if not events:
                    notify(f"waiting for the node to become ready; see {log.name}")
                    quiet_s = None
                elif (sent := receiver.receive()) and sent[0] == pid and "READY" in sent[1]:
                    return str(log.name)
            raise NodeEndedError


class NodeEndedError(Exception):
    """The end of a node in the block of :func:`launched`."""


@contextmanager
def launched(
    arguments: Sequence[str], environ: Mapping[str, str], log: IO[bytes] | None
) -> Iterator[tuple[int, int]]:
    """Start ``weft launch``, and yield its pid and a pidfd. If the block fails, stop it again.

    Without a ``log``, the node shares the output of this process.

    Raises:
        ConfigError: the node cannot be started, or the block has raised NodeEndedError.
    """
    argv = [sys.executable, "-P", "-m", "weftnet.cli", "launch", *arguments]
    begin = 0 if log is None else log.tell()
    try:
        # The shell exits at once, so that init becomes the node's parent. systemd can wait for a
        # unit's main process only if that process is its own child.
        printed = subprocess.check_output(
            ["/bin/sh", "-c", '"$@" >&2 & echo $!', "sh", *argv],
            env=with_our_code(environ),
            stdin=subprocess.DEVNULL,
            stderr=log,
            cwd="/",
            start_new_session=True,
        )
        pidfd = pidfd_open(pid := int(printed))
    except (OSError, subprocess.CalledProcessError) as err:
        raise ConfigError(
            "cannot start the node's process; the host may lack memory or pids"
        ) from err
    try:
        yield pid, pidfd
    except NodeEndedError:
        if log is None:
            raise SystemExit(1) from None  # the node's own last line is the reason
        log.seek(begin)
        reason = service.find_reason(log.read().decode(errors="replace"))
        raise ConfigError(reason or f"the node did not start; see {log.name}") from None
    except BaseException:
        with suppress(ProcessLookupError):
            pidfd_send_signal(pidfd, signal.SIGTERM)
            select.select([pidfd], [], [], _END_S)
        raise
    finally:
        os.close(pidfd)


def open_log() -> IO[bytes]:
    """Open the log of a background node, for appending and reading."""
    try:
        return LOG.open("a+b")
    except OSError as err:
        if err.errno not in (errno.EROFS, errno.ENOSPC, errno.EDQUOT, errno.EIO):
            raise
        notify(f"{service.WARNING}cannot write {LOG}: {err.strerror}")
    return _VOLATILE_LOG.open("a+b")
