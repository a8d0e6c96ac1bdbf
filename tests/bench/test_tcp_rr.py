"""Tests of the tool that measures TCP requests and new connections, against a loopback server."""

from __future__ import annotations

import socket
import socketserver
import subprocess
import threading
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import msgspec
import pytest

from bench.system import load


class FaultyEchoServer(socketserver.TCPServer):
    """A server that adds ``error`` to each byte, and counts before it responds."""

    connections = requests = error = 0

    def finish_request(self, request: object, client_address: object) -> None:
        assert isinstance(request, socket.socket)
        self.connections += 1
        with suppress(ConnectionError):
            while data := request.recv(1):
                self.requests += 1
                request.send(bytes([(data[0] + self.error) % 256]))


@pytest.fixture(scope="module")
def tool(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return load.build_tool("tcp_rr", tmp_path_factory.mktemp("tools"))


@pytest.fixture
def server() -> Iterator[FaultyEchoServer]:
    with FaultyEchoServer(("127.0.0.1", 0), socketserver.BaseRequestHandler) as running:
        thread = threading.Thread(target=running.serve_forever, args=(0.01,))
        thread.start()
        yield running
        running.shutdown()
        thread.join()


def client(
    tool: Path, server: FaultyEchoServer, mode: str, seconds: str = "0.1"
) -> subprocess.CompletedProcess[str]:
    argv = [str(tool), mode, "127.0.0.1", str(server.server_address[1]), seconds]
    return subprocess.run(argv, capture_output=True, text=True, check=False, timeout=20)


@pytest.mark.parametrize("mode", ["rr", "crr"])
def test_it_reports_what_the_server_saw(tool: Path, server: FaultyEchoServer, mode: str) -> None:
    found = msgspec.json.decode(client(tool, server, mode).stdout, type=load.Requests)
    assert found.requests == server.requests > 0
    assert server.connections == (1 if mode == "rr" else found.requests)
    assert found.seconds >= 0.1


def test_a_wrong_response_is_an_error(tool: Path, server: FaultyEchoServer) -> None:
    server.error = 1
    done = client(tool, server, "rr")
    assert (done.returncode, done.stdout) == (1, "")
    assert "the response differs" in done.stderr


@pytest.mark.parametrize(("mode", "seconds"), [("stream", "1"), ("rr", "0"), ("rr", "1s")])
def test_bad_arguments(tool: Path, server: FaultyEchoServer, mode: str, seconds: str) -> None:
    done = client(tool, server, mode, seconds)
    assert (done.returncode, server.connections) == (2, 0)
    assert done.stderr.startswith("usage:")
