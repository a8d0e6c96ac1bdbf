"""Tests of a real control process with a low limit of open files, whose clients stay connected."""

from __future__ import annotations

import socket
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.control.processes import Running
from tests.host.netns_host import sh
from tests.native.namespace import in_new_netns
from tests.waiting import until_sync
from weftnet.base.http_request import request
from weftnet.linux.open_files import Budget

FILES = 512
BUDGET = Budget.of(FILES)
API, STATUS, METRICS, MESH = 6784, 6782, 6781, 6783
GREEDY, OTHER = "192.0.2.2", "192.0.2.3"


class ProcessWithFileLimit(Running):
    def command(self, argv: list[str]) -> list[str]:
        return ["prlimit", f"--nofile={FILES}", sys.executable, *argv]


def connect(held: ExitStack, port: int, source: str = "127.0.0.1") -> socket.socket:
    sock = held.enter_context(socket.socket())
    sock.settimeout(30)
    sock.bind((source, 0))
    sock.connect(("127.0.0.1", port))
    return sock


def status(port: int, source: str = "127.0.0.1") -> int:
    with ExitStack() as held:
        sock = connect(held, port, source)
        sock.sendall(b"GET /metrics HTTP/1.0\r\n\r\n")
        try:
            return int(sock.recv(12)[9:] or 0)
        except ConnectionError:
            return 0


def root_status(api: Path) -> int:
    return request(api, "GET", "/metrics", timeout_s=30).status


def warned(api: Path) -> set[tuple[str, str]]:
    headers = {"Accept": "application/json"}
    report = request(api, "GET", "/report", headers=headers, timeout_s=30).json()
    return {(each["Code"], each["Subject"]) for each in report["WarningDetails"]}


@pytest.mark.slow
@in_new_netns
def test_greedy_clients_harm_nobody_else(tmp_path: Path) -> None:
    api = tmp_path / "api.sock"
    sh(f"ip addr add {GREEDY}/32 dev lo; ip addr add {OTHER}/32 dev lo")
    argv = [
        *("-m", "weftnet.cli", "control", "--no-dns", "--no-packet-filter", "--no-fastdp"),
        *(f"--db-prefix={tmp_path}/", f"--control-socket={tmp_path}/router.sock"),
        f"--http-addr={api},127.0.0.1:{API}",
        *(f"--status-addr=127.0.0.1:{STATUS}", f"--metrics-addr=127.0.0.1:{METRICS}"),
    ]
    with ProcessWithFileLimit(tmp_path, argv) as control:
        control.until_notified("READY=1")
        assert ("open-files-low", "") in warned(api)  # for the 200 of --conn-limit
        with ExitStack() as held:
            for number in range(150):  # a program cannot multiply its share by source addresses
                connect(held, API, f"127.0.1.{number + 1}")
                connect(held, STATUS, GREEDY)
                connect(held, METRICS, GREEDY)
                connect(held, MESH, "127.0.0.3")
            until_sync(lambda: status(API) == 429, "the refusal of this host")
            until_sync(lambda: status(STATUS, GREEDY) == 429, "the address's refusal")
            assert [root_status(api), status(API, OTHER), status(STATUS), status(METRICS)] == [
                200
            ] * 4
            limited = {
                ("http-client-limited", "localhost"),
                ("http-client-limited", GREEDY),
                ("mesh-client-limited", "127.0.0.3"),
            }
            until_sync(lambda: limited <= warned(api), "the warnings")
            assert len(list(Path(f"/proc/{control.pid}/fd").iterdir())) < FILES // 4
        until_sync(lambda: status(API) == 200, "the share of this host to be free")
        with ExitStack() as held:
            for _ in range(BUDGET.api_root):
                held.enter_context(socket.socket(socket.AF_UNIX)).connect(str(api))
            until_sync(lambda: root_status(api) == 429, "root's refusal")
            assert status(API) == 200
        until_sync(lambda: root_status(api) == 200, "root's part to be free")
        assert "Traceback" not in control.stderr
