"""Harness that starts real ``weft`` processes, sends them signals, and always stops them."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from types import TracebackType
from typing import Self

import httpx

from tests.http_clients import unix_transport
from tests.mesh.loopback import free_port
from tests.waiting import until_sync

ROOT = Path(__file__).parents[2]

PEERS = """\
[[peer]]
name = "ce:01:00:00:00:01"
nickname = "host1"
address = "127.0.0.1"

[[peer]]
name = "ce:02:00:00:00:02"
nickname = "host2"
address = "127.0.0.2"
"""
HOSTS = "127.0.0.{}"
ALONE = PEERS.partition("\n\n")[0] + "\n"

PEER_3 = """
[[peer]]
name = "ce:03:00:00:00:03"
nickname = "host3"
address = "127.0.0.3:7000"
"""


def weft(
    *arguments: str, cwd: Path | None = None, apart: bool = False
) -> subprocess.CompletedProcess[str]:
    """Run a short command to its end; ``apart``: in a network namespace of its own (needs root)."""
    return subprocess.run(
        [
            *(("unshare", "--net") if apart else ()),
            *(sys.executable, "-m", "weftnet.cli", *arguments),
        ],
        env=os.environ | {"PYTHONPATH": str(ROOT), "COLUMNS": "100"},
        cwd=cwd or ROOT,
        capture_output=True,
        text=True,
        timeout=30,
        check=False,
    )


class Running:
    """A long-lived process with its standard error in a file and a service manager listening."""

    def __init__(self, directory: Path, argv: Sequence[str], **environ: str) -> None:
        self.stderr_path = directory / f"stderr-{time.monotonic_ns()}"
        self.manager = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self.manager.bind(str(directory / f"notify-{time.monotonic_ns()}"))
        self.manager.setblocking(False)
        self.notifications: list[str] = []
        with self.stderr_path.open("wb") as stderr:
            self.process = subprocess.Popen(
                self.command([*argv]),
                env=os.environ
                | {"PYTHONPATH": str(ROOT), "NOTIFY_SOCKET": self.manager.getsockname()}
                | {"WEFT_NO_DOCKER_PLUGIN": "1"}  # this machine's Docker is not the test's
                | environ,
                stderr=stderr,
                stdin=subprocess.DEVNULL,
            )

    def command(self, argv: list[str]) -> list[str]:
        """Return the command that runs Python with these arguments, in the same process."""
        return [sys.executable, *argv]

    @property
    def pid(self) -> int:
        return self.process.pid

    @property
    def stderr(self) -> str:
        return self.stderr_path.read_text(encoding="utf-8")

    def until_logged(self, text: str) -> int:
        """Wait until the log, which lags behind events, has a text; return how often it does."""
        until_sync(lambda: text in self.stderr, f"the log has {text!r}")
        return self.stderr.count(text)

    def notified(self, text: str) -> int:
        """Count how often the service manager has received ``text``."""
        while True:
            try:
                self.notifications.append(self.manager.recv(4096).decode())
            except BlockingIOError:
                return sum(text in each.splitlines() for each in self.notifications)

    def until_notified(self, text: str, times: int = 1) -> None:
        def done() -> bool:
            if self.notified(text) >= times:
                return True
            assert self.process.poll() is None, f"it ended early: {self.stderr}"
            return False

        until_sync(done, f"notification {text!r}; stderr: {self.stderr}")

    def signal(self, signum: int) -> None:
        self.process.send_signal(signum)

    def wait(self, timeout_s: float = 15) -> int:
        return self.process.wait(timeout_s)

    def close(self) -> None:
        if self.process.poll() is None:
            self.process.send_signal(signal.SIGTERM)
            try:
                self.process.wait(12)
            except subprocess.TimeoutExpired:
                self.process.kill()
                self.process.wait()
        self.manager.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self.close()


def control_arguments(directory: Path, number: int = 1, port: int = 0) -> list[str]:
    """Return the arguments of a control process that is hostN, and leaves this machine alone."""
    arguments = ["control", "--nickname", f"host{number}", "--host", f"127.0.0.{number}"]
    arguments += ["--port", str(port or free_port(HOSTS)), "--db-prefix", f"{directory}/weft-"]
    arguments += ["--no-packet-filter", "--no-fastdp", "--weave-bridge", "weft-absent"]
    return [*arguments, "--no-password"]


class Control(Running):
    """``weft control`` as hostN of a peers file in ``directory``."""

    def __init__(self, directory: Path, *more: str, number: int = 1, port: int = 0) -> None:
        self.peers = directory / "peers.toml"
        self.link = directory / "run" / "router.sock"
        self.api = directory / "run" / "weave.sock"
        if not self.peers.exists():
            self.peers.write_text(ALONE)
        argv = ["-m", "weftnet.cli", *control_arguments(directory, number, port)]
        argv += ["--static", str(self.peers)]
        argv += ["--control-socket", str(self.link), "--http-addr", str(self.api)]
        super().__init__(directory, [*argv, *more])

    def get(self, path: str, **headers: str) -> httpx.Response:
        transport = unix_transport(self.api)
        with httpx.Client(transport=transport, base_url="http://weft", timeout=10) as client:
            return client.get(path, headers=headers)
