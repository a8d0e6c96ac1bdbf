"""The guardian: the init process of a lab, whose exit removes everything that the lab created.

:class:`weftnet.lab.namespaces.Namespaces` starts it as ``python -I -S guardian.py FD``. FD is one
end of a SOCK_SEQPACKET pair, and only the lab's process holds the other end. The guardian forks.
The inner process is PID 1 of a new PID namespace, in which all programs of the lab run. The outer
process stays outside that namespace.

When the lab's process ends, even by SIGKILL, the inner process reads end-of-file from the socket
and exits. The kernel then kills all other processes in the PID namespace. It removes each network
namespace and its devices once no process or descriptor refers to it. The lab's files are on a tmpfs
that only the lab's mount namespaces see, and disappear with them. Cgroups do not disappear by
themselves, so the outer process removes ``weft-lab-N``, where N is the PID of the inner process.

Three other designs would not clean up reliably. ``ip netns add`` leaves files in /run/netns.
Grandchildren do not inherit a parent-death signal. A cgroup needs a surviving process to kill it.

On the socket, the lab first receives ``ready`` and ``pid N``, where N is the PID of the inner
process as the lab sees it. Each request ``new`` then gets one reply. The reply is either ``ok``
with the descriptors of a new network namespace and a new mount namespace, or ``error TEXT``.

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
        # /sys/class/net shows the network namespace that mounted /sys, so each host mounts its own.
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
    # select() would not work: the socket keeps the lab's descriptor number, which may exceed
    # FD_SETSIZE.
    sources = select.poll()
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
    """Fork the inner process into a new PID namespace, wait for its exit, and remove cgroups."""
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
