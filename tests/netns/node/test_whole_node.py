"""Tests of ``weft launch`` on its own host: what it makes, repairs and removes."""

from __future__ import annotations

import json
import os
import signal
import socket
from pathlib import Path

import pytest

from tests.control.processes import Running, weft
from tests.host.netns_host import sh
from tests.native.namespace import in_new_netns
from tests.waiting import until_sync


class _LaunchedNode(Running):
    """A node without peers, started by ``weft launch`` with its state in ``directory``."""

    def __init__(self, directory: Path, *more: str) -> None:
        self.api = directory / "weave.sock"
        self.state = ["--db-prefix", f"{directory}/weft-"]
        self.state += ["--control-socket", str(directory / "router.sock")]
        self.address = ["--http-addr", str(self.api)]
        argv = ["-P", "-m", "weftnet.cli", "launch", "--nickname", "host1"]
        argv += ["--ipalloc-init", "consensus=1", *self.state, *self.address, *more]
        super().__init__(directory, argv)

    def ready(self) -> bool:
        with socket.socket(socket.AF_UNIX) as client:
            client.settimeout(10)
            try:
                client.connect(str(self.api))
                client.sendall(b"GET /status HTTP/1.0\r\n\r\n")
                return client.recv(4096).startswith(b"HTTP/1.1 200 ")
            except OSError:
                return False

    def does(self, *words: str) -> str:
        """Run a command that has to succeed, and return its output."""
        done = weft(*words, *self.address)
        assert (done.returncode, done.stderr) == (0, ""), done
        return done.stdout

    def control_pid(self) -> int:
        return int(json.loads(self.does("report", "--json"))["Pids"]["Control"])


def _tables() -> str:
    return sh("nft list tables")


@in_new_netns
@pytest.mark.timeout(180)
@pytest.mark.smoke
def test_launch_expose_crash_reset(tmp_path: Path) -> None:
    with _LaunchedNode(tmp_path, "--no-masq-local") as node:
        until_sync(node.ready, f"ready: {node.stderr}")
        assert node.does("prime") == ""
        assert node.does("expose") == "10.32.0.1\n"
        assert "10.32.0.1/12" in sh("ip -4 -br addr show weave")
        assert "(1 active)" in node.does("status", "ipam")
        assert "@local-containers" in sh("nft list chain ip weave postrouting")
        sh("nft delete table ip weave")
        until_sync(lambda: "exposed 10.32.0.0/12" in sh("nft list ruleset"), "the rules again")

        control = node.control_pid()
        os.kill(control, signal.SIGKILL)
        until_sync(lambda: node.ready() and node.control_pid() != control, "another control")
        assert node.does("expose") == "10.32.0.1\n"
        assert "(1 active)" in node.does("status", "ipam")

        done = weft("reset", *node.state, *node.address)
        assert (done.returncode, done.stdout) == (0, "")
        assert done.stderr in ("", f"weft: waiting for process {node.pid} to end\n")
        assert node.wait() == 0
    assert _tables() == ""
    assert "weave" not in sh("ip -br link")
    assert list(tmp_path.glob("weft-*")) == []


@pytest.mark.daily
@in_new_netns
@pytest.mark.timeout(120)
def test_a_host_whose_packet_filter_is_left_alone(tmp_path: Path) -> None:
    with _LaunchedNode(tmp_path, "--no-packet-filter") as node:
        until_sync(node.ready, f"ready: {node.stderr}")
        assert _tables() == ""
        assert node.does("expose") == "10.32.0.1\n"
        assert "10.32.0.1/12" in sh("ip -4 -br addr show weave")
        assert _tables() == ""
