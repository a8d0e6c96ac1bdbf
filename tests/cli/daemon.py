"""Harness that runs a real control process with a bridge, and attaches containers to it."""

from __future__ import annotations

import contextlib
import io
import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import httpx

from tests.control.processes import Running
from tests.http_clients import unix_transport
from weftnet.cli.main import main
from weftnet.linux.netns import Netns

BRIDGE_ADDRESS = "10.32.1.254/16"
ALLOCATE = ("--ipalloc-init", "consensus=1", "--ipalloc-default-subnet", "10.32.1.0/24")


def weft(*words: str) -> tuple[int, str, str]:
    """Exit code, output and errors of a command, in this process: that saves half a second."""
    with (
        contextlib.redirect_stdout(io.StringIO()) as said,
        contextlib.redirect_stderr(io.StringIO()) as error,
    ):
        code = main(list(words))
    return code, said.getvalue(), error.getvalue()


class Daemon(Running):
    """``weft control`` with a state file in ``directory``."""

    def __init__(self, directory: Path, *more: str) -> None:
        self.api = directory / "weave.sock"
        argv = ["-m", "weftnet.cli", "control", "--name", "ce:01:00:00:00:01"]
        argv += ["--control-socket", str(directory / "router.sock")]
        argv += ["--http-addr", f"{self.api},127.0.0.1:6784"]
        argv += ["--db-prefix", str(directory / "weft-")]
        super().__init__(directory, [*argv, *(more or ALLOCATE)])
        try:
            self.until_notified("READY=1")
        except BaseException:
            self.close()
            raise

    def says(self, *words: str) -> str:
        """Output of a command that succeeds; it may have to wait."""
        code, said, error = weft(*words, "--http-addr", str(self.api))
        lines = error.splitlines(keepends=True)
        error = "".join(line for line in lines if not line.startswith("weft: waiting for "))
        assert (code, error) == (0, ""), error or said
        return said

    def hints(self, *words: str) -> tuple[str, str]:
        """Output and one line on standard error of a command that succeeds."""
        code, said, error = weft(*words, "--http-addr", str(self.api))
        (line,) = error.splitlines()
        assert code == 0, error
        return said, line

    def refuses(self, *words: str) -> str:
        """Run a command that has to fail, and return its only line of output."""
        code, said, error = weft(*words, "--http-addr", str(self.api))
        assert (code, said) == (1, "")
        (line,) = error.splitlines()
        return line

    @contextmanager
    def client(self, *, tcp: bool = False) -> Iterator[httpx.Client]:
        transport = None if tcp else unix_transport(self.api)
        base = "http://127.0.0.1:6784" if tcp else "http://weft"
        with httpx.Client(
            transport=transport, base_url=base, timeout=20, trust_env=False
        ) as client:
            yield client


def holder(netns_fd: int) -> subprocess.Popen[bytes]:
    """Start a process in the namespace, which makes that look like a container."""
    return subprocess.Popen(["sleep", "600"], pass_fds=[netns_fd])


def attach(node: Daemon, ident: str, netns: Netns, address: str, label: str) -> None:
    path = f"/proc/{os.getpid()}/fd/{netns.fileno()}"
    body = {"netns": path, "addresses": [address], "label": label}
    with node.client() as client:
        made = client.post(f"/attach/{ident}", json=body)
        assert made.status_code == 200, made.text
