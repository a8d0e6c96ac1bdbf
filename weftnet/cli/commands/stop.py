"""Stops a running ``weft launch``, for ``weft stop`` and for the commands that remove a node."""

from __future__ import annotations

import os
import select
import signal
import socket
import struct
from collections.abc import Callable
from pathlib import Path
from typing import Final

from weftnet.base.errors import AccessDeniedError, ConfigError
from weftnet.base.node_container import in_container
from weftnet.cli import pod
from weftnet.control.run_lock import RunLock
from weftnet.linux.lock_holder import removed_lock_holder
from weftnet.linux.syscalls import pidfd_open, pidfd_send_signal
from weftnet.options.pod_refusals import UNINSTALL

QUIET_S: Final = 1.0
TIMEOUT_S: Final = 20.0
_CREDENTIALS: Final = struct.Struct("3i")  # struct ucred: pid, uid, gid


def stop(
    control_socket: Path,
    notify: Callable[[str], None],
    quiet_s: float = QUIET_S,
    timeout_s: float = TIMEOUT_S,
) -> bool:
    """Send SIGTERM to the holder of the lock next to ``control_socket`` and wait for its exit.

    ``notify`` is called with a message if the exit takes longer than ``quiet_s``. Returns False if
    no process holds the lock.

    Raises:
        ConfigError: the user may not stop the process, or it does not exit within ``timeout_s``.
    """
    while (pid := node_pid(control_socket)) is not None:
        if pid <= 0:
            raise ConfigError("stop: the node runs in another pid namespace; stop it from there")
        try:
            pidfd = pidfd_open(pid)
        except ProcessLookupError:
            continue  # it has just exited
        try:
            if node_pid(control_socket) != pid:
                continue  # the PID may have been reused
            _terminate(pid, pidfd, notify, quiet_s, timeout_s)
            return True
        finally:
            os.close(pidfd)
    return False


def require_stoppable(command: str, control_socket: Path, *, force: bool = False) -> None:
    """Check, before any change, that this process can stop the node and survives that stop.

    With ``force``, a node in a pod is accepted too, because its kubelet may have been stopped.

    Raises:
        ConfigError: the node runs in a container.
    """
    if (pid := node_pid(control_socket)) is None:
        return
    if pid <= 0:
        reason = "the node runs in another pid namespace; stop it from there first"
    elif pid == 1:
        reason = (
            "the node is the first process of this container, which would end with it; stop "
            "the container, and run this command in a new one"
        )
    elif in_container(pid) and not in_container():
        reason = "the node runs in a container; run this command there, by 'docker exec'"
    elif not force and pod.is_in_pod(pid):
        reason = f"the node runs in a pod, and the kubelet would start it again; {UNINSTALL}"
    else:
        return
    raise ConfigError(f"{command}: {reason}")


def refuse_if_container(control_socket: Path) -> None:
    """Raise ConfigError if the node runs in a container, which Docker would start again."""
    if in_container(node_pid(control_socket)):
        raise ConfigError("stop: the node runs in a container; stop that with 'docker stop'")


def refuse_if_unsupervised(control_socket: Path) -> None:
    """Refuse to stop a control process that ``weft launch`` did not start.

    Raises:
        ConfigError: such a process runs. Whatever has started it may start it again.
    """
    if (pid := control_pid(control_socket)) is not None:
        raise ConfigError(
            f"stop: weft launch did not start this node (control is process {pid}); stop control "
            "and the router where you have started them"
        )


def control_pid(control_socket: Path) -> int | None:
    """Return the PID that listens on the socket: None if none, 0 if in another pid namespace."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as probe:
        probe.setblocking(False)  # a control that hangs may have a full backlog
        try:
            probe.connect(str(control_socket))
        except OSError:
            return None
        credentials = probe.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
    return int(_CREDENTIALS.unpack(credentials)[0])


def node_pid(control_socket: Path) -> int | None:
    """Return the PID that holds the node's lock, even if somebody has removed the lock file."""
    lock = RunLock(control_socket)
    return removed_lock_holder(lock.path) if (pid := lock.holder()) is None else pid


def _terminate(
    pid: int, pidfd: int, notify: Callable[[str], None], quiet_s: float, timeout_s: float
) -> None:
    try:
        pidfd_send_signal(pidfd, signal.SIGTERM)
    except ProcessLookupError:
        return
    except PermissionError as err:
        raise AccessDeniedError(f"stop: not allowed to stop process {pid}; run as root") from err
    if _exited(pidfd, quiet_s):
        return
    notify(f"weft: waiting for process {pid} to end")
    if not _exited(pidfd, timeout_s - quiet_s):
        raise ConfigError(
            f"stop: process {pid} has not ended in {timeout_s:g} s; see its log, "
            f"or run kill -9 {pid}"
        )


def _exited(pidfd: int, timeout_s: float) -> bool:
    poll = select.poll()
    poll.register(pidfd, select.POLLIN)
    return bool(poll.poll(timeout_s * 1000))
