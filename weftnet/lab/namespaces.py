"""Unnamed network namespaces for a lab, and processes in them. All end when this process ends.

A :class:`Namespaces` owns one worker thread and one *guardian*, which is the init process of the
lab's PID namespace (see guardian.py). The worker starts its child processes in that PID namespace,
so they are killed when the guardian exits. For each call, the worker enters a network namespace,
and a mount namespace if needed, and leaves them afterwards. No other thread changes namespaces.

A :class:`Namespace` consists of two descriptors. :meth:`Namespaces.close` may be called more than
once. If it is never called, the end of this process has the same effect.
"""

from __future__ import annotations

import os
import socket
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

from weftnet.base.errors import PlatformError
from weftnet.lab import syscalls

_GUARDIAN_TIMEOUT_S = 30.0
_TOOL_TIMEOUT_S = 20.0


@dataclass(slots=True, frozen=True)
class Namespace:
    """The namespaces of one host or container, as descriptors."""

    name: str
    net_fd: int
    mount_fd: int

    @property
    def net_path(self) -> str:
        """Path of the network namespace for ``ip ... netns PATH`` outside the lab."""
        return f"/proc/{os.getpid()}/fd/{self.net_fd}"

    @property
    def mount_path(self) -> str:
        """Path of the mount namespace for ``nsenter --mount=PATH`` outside the lab."""
        return f"/proc/{os.getpid()}/fd/{self.mount_fd}"


class Namespaces:
    """The namespaces of a lab, and the processes inside them.

    Raises:
        PlatformError: the user lacks the privilege, or the kernel lacks a kind of namespace.
    """

    def __init__(self) -> None:
        self._fds: list[int] = []
        self._children: list[subprocess.Popen[bytes]] = []
        self._prefixes: dict[Namespace, Sequence[str]] = {}
        #: Called by :meth:`close` once all processes have ended.
        self.at_close: set[Callable[[], None]] = set()
        self._closed = False
        self._link, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._link.settimeout(_GUARDIAN_TIMEOUT_S)
        with theirs:
            self._guardian = subprocess.Popen(
                [
                    sys.executable,
                    "-I",
                    "-S",
                    str(Path(__file__).with_name("guardian.py")),
                    str(theirs.fileno()),
                ],
                pass_fds=(theirs.fileno(),),
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                start_new_session=True,
            )
        self._worker = ThreadPoolExecutor(max_workers=1, thread_name_prefix="lab-namespaces")
        try:
            # The guardian's two processes report in either order.
            replies = {self._receive(), self._receive()}
            self.init_pid = int(next(a for a in replies if a.startswith("pid")).split()[1])
            self._own_net = self._open("/proc/self/ns/net")
            self._own_mount = self._open("/proc/self/ns/mnt")
            self._worker.submit(self._enter_pid_namespace).result()
        except BaseException:
            self.close()
            raise

    def _open(self, path: str) -> int:
        fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
        self._fds.append(fd)
        return fd

    def _receive(self) -> str:
        text = self._link.recv(1024).decode()
        if text.startswith("error") or not text:
            reason = text.removeprefix("error ") or "the guardian exited"
            raise PlatformError("create", "lab namespaces", reason)
        return text

    def _enter_pid_namespace(self) -> None:
        syscalls.unshare(syscalls.CLONE_FS)
        fd = self._open(f"/proc/{self.init_pid}/ns/pid")
        syscalls.setns(fd, syscalls.CLONE_NEWPID)

    @property
    def run_path(self) -> Path:
        """Path by which this process reaches the lab's private /run."""
        return Path(f"/proc/{self.init_pid}/root/run")

    @property
    def control_group(self) -> str:
        """Name of the lab's control group, which the guardian removes at the end if it exists."""
        return f"weft-lab-{self.init_pid}"

    def create(self, name: str) -> Namespace:
        """Create an empty namespace. ``name`` is only for messages."""
        self._link.send(b"new")
        message, fds, _, _ = socket.recv_fds(self._link, 1024, 2)
        self._fds.extend(fds)
        for fd in fds:
            os.set_inheritable(fd, False)
        if len(fds) != 2:
            raise PlatformError("create", f"namespace {name}", message.decode() or "no reply")
        return Namespace(name, fds[0], fds[1])

    def drop(self, namespace: Namespace) -> None:
        """Close the descriptors of a namespace, which then ends with its last process."""
        self._prefixes.pop(namespace, None)
        for fd in (namespace.net_fd, namespace.mount_fd):
            self._fds.remove(fd)
            os.close(fd)

    def call[T](
        self, namespace: Namespace, function: Callable[[], T], *, mounts: bool = False
    ) -> T:
        """Run ``function`` on the worker thread inside ``namespace`` and return its result.

        The function must be short and must not start threads. With ``mounts`` it also sees the
        namespace's own /proc, /sys and /run.
        """
        return self._worker.submit(self._call_inside, namespace, function, mounts).result()

    def _call_inside[T](self, namespace: Namespace, function: Callable[[], T], mounts: bool) -> T:
        syscalls.setns(namespace.net_fd, syscalls.CLONE_NEWNET)
        try:
            if mounts:
                syscalls.setns(namespace.mount_fd, syscalls.CLONE_NEWNS)
            return function()
        finally:
            if mounts:
                syscalls.setns(self._own_mount, syscalls.CLONE_NEWNS)
            syscalls.setns(self._own_net, syscalls.CLONE_NEWNET)

    def set_prefix(self, namespace: Namespace, prefix: Sequence[str]) -> None:
        """Make :meth:`popen` put ``prefix``, such as nsenter, before commands in ``namespace``."""
        self._prefixes[namespace] = prefix

    def popen(
        self,
        namespace: Namespace,
        argv: Sequence[str],
        *,
        stdin: int,
        stdout: int,
        stderr: int,
        env: Mapping[str, str] | None = None,
    ) -> subprocess.Popen[bytes]:
        """Start ``argv`` in ``namespace``, with its own session and in the lab's PID namespace.

        Raises:
            PlatformError: the program cannot be started.
        """
        cwd = Path.cwd()

        def start() -> subprocess.Popen[bytes]:
            return subprocess.Popen(
                [*self._prefixes.get(namespace, ()), *argv],
                stdin=stdin,
                stdout=stdout,
                stderr=stderr,
                env=None if env is None else dict(env),
                cwd=cwd,
                start_new_session=True,
            )

        try:
            child = self.call(namespace, start, mounts=True)
        except OSError as err:
            reason = err.strerror or str(err)
            raise PlatformError("start", argv[0], reason, err.errno or 0) from err
        self._children = [known for known in self._children if known.returncode is None]
        self._children.append(child)
        return child

    def ip(self, namespace: Namespace, lines: Sequence[str]) -> None:
        """Run ``ip`` commands in one process, each a line without the leading "ip".

        Raises:
            PlatformError: a command failed; the message names its line.
        """
        done = self._tool(namespace, ["ip", "-batch", "-"], "\n".join(lines) + "\n")
        if done.returncode != 0:
            reason = " ".join(done.stderr.split())
            number = reason.rpartition("Command failed -:")[2]
            line = lines[int(number) - 1] if number.isdigit() else lines[0]
            raise PlatformError("ip", f"{line} (in {namespace.name})", reason)

    def tool(self, namespace: Namespace, argv: Sequence[str], stdin: str = "") -> str:
        """Run a short set-up tool (tc, nft) in ``namespace`` and return its output.

        Raises:
            PlatformError: the tool fails.
        """
        done = self._tool(namespace, argv, stdin)
        if done.returncode != 0:
            reason = " ".join((done.stderr or done.stdout).split())
            raise PlatformError(argv[0], f"{' '.join(argv[1:])} (in {namespace.name})", reason)
        return done.stdout

    def _tool(
        self, namespace: Namespace, argv: Sequence[str], stdin: str
    ) -> subprocess.CompletedProcess[str]:
        def run() -> subprocess.CompletedProcess[str]:
            return subprocess.run(
                list(argv),
                input=stdin,
                capture_output=True,
                text=True,
                check=False,
                timeout=_TOOL_TIMEOUT_S,
                start_new_session=True,
            )

        try:
            return self.call(namespace, run)
        except (OSError, subprocess.TimeoutExpired) as err:
            raise PlatformError("run", argv[0], str(err)) from err

    def sysctl(self, namespace: Namespace, values: Mapping[str, str | int]) -> None:
        """Write /proc/sys entries (dots or slashes as separator); absent ones are skipped."""

        def write() -> None:
            for key, value in values.items():
                path = Path("/proc/sys", key if "/" in key else key.replace(".", "/"))
                if path.exists():
                    path.write_text(str(value))

        self.call(namespace, write)

    def read(self, namespace: Namespace, path: str) -> str:
        """Return the text of a file inside the namespace, in its /sys, /proc/sys or /proc/net.

        Raises:
            OSError: the file cannot be read.
        """

        def read() -> str:
            return Path(path.replace("/proc/net", "/proc/thread-self/net")).read_text()

        return self.call(namespace, read, mounts=not path.startswith("/proc/"))

    def close(self) -> None:
        """End all processes and namespaces, and wait until they are gone."""
        if self._closed:
            return
        self._closed = True
        self._link.close()
        # Wait for the children first. The guardian's inner process ends only when all processes in
        # its PID namespace are reaped, and only this process can reap its own children.
        ending = [*self._children, self._guardian]
        try:
            for process in ending:
                process.wait(_GUARDIAN_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            self._guardian.kill()  # The guardian's inner process dies with the outer process.
            for process in ending:
                process.wait()
        self._worker.shutdown()
        while self.at_close:
            self.at_close.pop()()
        for fd in self._fds:
            os.close(fd)
        self._fds.clear()
