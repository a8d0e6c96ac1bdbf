"""This module is ``weft kube-spare``, a sidecar that runs the node if its container is killed.

A kubelet takes seconds to restart a container, and up to five minutes in CrashLoopBackOff. The
sidecar, called the *spare*, bridges that time. Once the node is ready, its supervisor connects to
the spare and sends its command line and environment. If the connection ends without
:data:`GOODBYE`, the spare runs that command. When the node's own container has restarted and waits
to take over, the spare stops its node, which hands over as in an update.

The spare has no settings of its own, so its node has those of the original. It imports few
modules to save memory, because it waits on every host for months.
"""

from __future__ import annotations

import json
import os
import select
import signal
import socket
import sys
import time
from contextlib import suppress
from typing import Final

from weftnet.linux.syscalls import pidfd_open

#: Variable with the path of the spare's socket, in a directory shared only within the pod.
VARIABLE: Final = "WEFT_SPARE_SOCKET"
#: Variable that is set for a node which the spare starts.
STANDS_IN: Final = "WEFT_STANDS_IN"
GOODBYE: Final = b"bye\n"
#: Delay before the spare restarts its node, if that has exited by itself.
_RESTART_S: Final = 1.0
#: Maximum time for which a restarted container waits for the spare's node.
_HEAD_START_S: Final = 20.0
_POLL_S: Final = 0.1
#: Suffixes of two files next to the socket. The mtime of the first says when the spare started its
#: node, and the second is that node's ready file.
_BEGUN, _READY = ".begun", ".ready"


def hello_message() -> bytes:
    """Return this process's command line and environment, for a spare to restart it."""
    environment = {name: value for name, value in os.environ.items() if name != VARIABLE}
    return json.dumps([[sys.executable, *sys.orig_argv[1:]], environment]).encode() + b"\n"


def give_head_start() -> None:
    """Wait while the spare starts its node.

    After a first crash the kubelet restarts the container at once. The spare requests no CPU, so
    on a busy host its node would stand still until this container's node had started as well.
    """
    if (path := os.environ.get(VARIABLE)) and _is_starting(path):
        _log("the spare is starting the node; this container follows in a moment")
        while _is_starting(path):
            time.sleep(_POLL_S)


def _is_starting(path: str) -> bool:
    """Return whether the spare at this socket has just started a node that is not ready yet."""
    try:
        age_s = time.time() - os.stat(path + _BEGUN).st_mtime  # noqa: PTH116
    except OSError:
        return False
    return 0 <= age_s < _HEAD_START_S and not os.access(path + _READY, os.F_OK)


def main() -> int:
    """Serve as the spare until SIGTERM; return the exit code."""
    path = os.environ.get(VARIABLE, "")
    if not path:
        _log(f"{VARIABLE} is not set; give the same path to this container and the node's")
        return 1
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
    with socket.socket(socket.AF_UNIX) as listener:
        try:
            with suppress(FileNotFoundError):
                os.unlink(path)  # noqa: PTH108
            os.fchmod(listener.fileno(), 0o600)  # the mode of the file that bind makes
            listener.bind(path)
        except OSError as err:
            _log(f"{VARIABLE}: cannot listen at {path}: {err}; mount an emptyDir there")
            return 1
        listener.listen()
        _log("waiting; this container runs the node only while the node's container is down")
        while True:
            with listener.accept()[0] as link, link.makefile("rb") as lines:
                first = lines.readline()
                _log("the node is ready in its own container")
                remainder = lines.read()
            if first.endswith(b"\n") and remainder != GOODBYE:
                _stand_in(listener, *json.loads(first))


def _stand_in(listener: socket.socket, argv: list[str], environment: dict[str, str]) -> None:
    """Keep a node running here until the supervisor in the node's own container connects."""
    path = listener.getsockname()
    # The last option wins. Unlike the node's usual ready file, both containers see this one.
    argv = [*argv, f"--ready-file={path}{_READY}"]
    with suppress(OSError):
        os.close(os.open(path + _BEGUN, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600))
    _log("the node's container was killed; starting the node here")
    while True:
        try:
            pid = os.posix_spawn(argv[0], argv, environment | {STANDS_IN: "1"})
        except OSError as err:
            _log(f"cannot start the node: {err.strerror}; trying again")
        else:
            ended = pidfd_open(pid)
            try:
                select.select([listener.fileno(), ended], [], [])
            finally:
                os.kill(pid, signal.SIGTERM)
                os.waitpid(pid, 0)
                os.close(ended)
        with suppress(OSError):  # nobody should wait for a node that has failed or handed over
            os.unlink(path + _BEGUN)  # noqa: PTH108
        if select.select([listener], [], [], _RESTART_S)[0]:
            return


def _log(text: str) -> None:
    with suppress(OSError):  # the log may be a file on a full disk
        print(f"weft: kube-spare: {text}", file=sys.stderr, flush=True)
