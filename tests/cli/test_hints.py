"""Tests of the hints for commands that succeed but may not do what the user meant."""

from __future__ import annotations

import os
import pty
import subprocess
import sys
from pathlib import Path

import pytest

from tests.cli.daemon import BRIDGE_ADDRESS, Daemon, attach
from tests.containers.wires import make_bridge, new_netns
from tests.control.processes import ROOT
from tests.native.namespace import in_new_netns


@pytest.mark.slow
@in_new_netns
@pytest.mark.timeout(180)
def test_hints(tmp_path: Path) -> None:
    make_bridge("weave", BRIDGE_ADDRESS)
    with new_netns() as one, Daemon(tmp_path) as node:
        attach(node, "c1", one, "net:default", "")
        attach(node, "c1", one, "10.99.0.5/24", "")
        said, hint = node.hints("detach", "c1")
        assert said.startswith("10.32.")
        assert hint == "weft: c1 keeps 10.99.0.5/24: weft detach --all c1"
        assert node.hints("forget", "192.0.2.9")[1] == "weft: not among the targets: 192.0.2.9"
        assert "no peer h9 owns addresses" in node.hints("rmpeer", "h9")[1]
        assert "did you mean 'weft status'?" in node.refuses("stauts")

        code, screen = on_a_terminal("n", "reset", "--http-addr", str(node.api))
        assert (code, "c1" in screen, "nothing was done" in screen) == (1, True, True), screen
        assert node.says("ps", "c1")


def on_a_terminal(answer: str, *words: str) -> tuple[int, str]:
    """Run a command on a terminal, type one reply, and return exit code and screen."""
    screen, terminal = pty.openpty()
    command = [sys.executable, "-m", "weftnet.cli", *words]
    with subprocess.Popen(
        command, cwd=ROOT, stdin=terminal, stdout=terminal, stderr=terminal
    ) as process:
        os.close(terminal)
        os.write(screen, f"{answer}\n".encode())
        shown = b""
        try:
            while chunk := os.read(screen, 4096):
                shown += chunk
        except OSError:  # the last one has closed it
            pass
        code = process.wait(timeout=60)
    os.close(screen)
    return code, shown.decode()
