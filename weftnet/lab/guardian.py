"""The init process of a lab, whose exit removes everything that the lab has created.

:class:`weftnet.lab.namespaces.Namespaces` starts it as ``python -I -S guardian.py FD``.
FD is one end of a SOCK_SEQPACKET pair, and only the lab's process holds the other end. The guardian
is the first process of a PID namespace, in which all processes of the lab run.

When the lab's process ends, even by SIGKILL, the guardian reads end-of-file from the socket and
exits. Then the kernel kills all other processes in the PID namespace. With the last process and
descriptor it removes the network namespaces and their devices. Files are on a tmpfs that only these
mount namespaces see, and disappear with them. Control groups do not end by themselves: the
guardian's outer half removes those named ``weft-lab-N``, where N is the number in ``pid N``.

Rejected: ``ip netns add``, which leaves files in /run/netns; parent-death signals alone, which
grandchildren do not inherit; and a cgroup, which only a living process can kill.

Messages: the lab first gets ``pid N``, this process's id as the lab sees it. Each request ``new``
has one reply: ``ok`` with two descriptors, for the network and the mount namespace, or ``error
TEXT``.

The guardian uses only the standard library, cgroups.py and syscalls.py.
"""

from __future__ import annotations

import os
import select
import signal
import socket
import sys
from contextlib import suppress
from pathlib import Path

sys.path.insert(0, str(Path(__file__).absolute().parents[2]))

from weftnet.lab import cgroups, syscalls


def _new_namespace(link: socket.socket) -> None:
    """Create a network and a mount namespace, send both to the lab, and end this child process."""
    try:
        syscalls.unshare(syscalls.CLONE_NEWNET | syscalls.CLONE_NEWNS)
        syscalls.mount("none", "/", "", syscalls.MS_REC | syscalls.MS_PRIVATE)
        # /sys/class/net shows the network namespace that mounted it: every host needs its own.
        syscalls.mount("sysfs", "/sys", "sysfs")
        kinds = ("net", "mnt")
        descriptors = [os.open(f"/proc/self/ns/{kind}", os.O_RDONLY) for kind in kinds]
        socket.send_fds(link, [b"ok"], descriptors)
    except OSError as err:
        link.send(f"error {err}".encode())
    finally:
        os._exit(0)


def _serve(link: socket.socket) -> None:
    """Run as first process of the PID namespace: create namespaces on request, reap orphans."""
    for ignored in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(ignored, signal.SIG_IGN)
    wake_read, wake_write = os.pipe()
    os.set_blocking(wake_write, False)
    signal.set_wakeup_fd(wake_write)
    signal.signal(signal.SIGCHLD, lambda *_: None)
    try:
        syscalls.unshare(syscalls.CLONE_NEWNS)
        syscalls.mount("none", "/", "", syscalls.MS_REC | syscalls.MS_PRIVATE)
        syscalls.mount("proc", "/proc", "proc")
        syscalls.mount("tmpfs", "/run", "tmpfs", syscalls.MS_NOSUID | syscalls.MS_NODEV, "mode=755")
    except OSError as err:
        link.send(f"error {err}".encode())
        return
    link.send(b"ready")
    sources = select.poll()  # the link keeps the lab's descriptor number, which may pass FD_SETSIZE
    sources.register(link, select.POLLIN)
    sources.register(wake_read, select.POLLIN)
    os.chdir("/")
    while True:
        readable = dict(sources.poll())
        if wake_read in readable:
            os.read(wake_read, 4096)
            with suppress(ChildProcessError):
                while os.waitpid(-1, os.WNOHANG)[0] != 0:
                    pass
        if link.fileno() in readable:
            request = link.recv(64)
            if not request:
                return
            if os.fork() == 0:
                _new_namespace(link)


def main() -> None:
    """Start the inner half in a new PID namespace, wait for its end, and remove control groups."""
    link = socket.socket(fileno=int(sys.argv[1]))
    try:
        syscalls.unshare(syscalls.CLONE_NEWPID)
    except OSError as err:
        link.send(f"error {err}".encode())
        return
    inner = os.fork()
    if inner == 0:
        syscalls.die_with_parent(signal.SIGKILL)
        _serve(link)
        os._exit(0)
    link.send(f"pid {inner}".encode())
    link.close()
    os.waitpid(inner, 0)
    cgroups.remove(f"weft-lab-{inner}")


if __name__ == "__main__":
    main()
