"""Tests of the node's requests to a container runtime that systemd starts by socket activation.

tests/systemd covers the real runtimes.
"""

from __future__ import annotations

import socket
from concurrent.futures import ThreadPoolExecutor

import anyio
import pytest

from weftnet.base.errors import WeftError
from weftnet.containers.liveness.core import ContainerState
from weftnet.containers.liveness.sources import runtime_state
from weftnet.containers.runtimes.api_client import Docker, EngineError
from weftnet.containers.runtimes.description import fetch_hostnames
from weftnet.containers.runtimes.events import read_events
from weftnet.docker.engine import Engine
from weftnet.doctor.weave_docker import log_dependents
from weftnet.options.node import ControlOptions

IDENT = "c" * 64
RUNNING = b'HTTP/1.1 200 OK\r\nContent-Length: 19\r\n\r\n{"State":{"Pid":7}}'
NO_NETWORKS = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2\r\n[]\r\n0\r\n\r\n"


class SocketUnit:
    """A listening socket below ``root``, with the files by which systemd shows its units."""

    def __init__(self, root, name, listener):
        self.path = root / f"run/{name}.sock"
        self.invocation = root / f"run/systemd/units/invocation:{name}.service"
        self.invocation.parent.mkdir(parents=True)
        (root / "lib/systemd/system").mkdir(parents=True)
        (root / f"lib/systemd/system/{name}.socket").touch()
        self._listener = listener
        listener.bind(str(self.path))
        listener.listen()

    def serve(self, *responses):
        """Accept one connection, respond to its requests, and close it."""
        self._listener.settimeout(30)
        with self._listener.accept()[0] as client:
            client.settimeout(30)
            for response in responses:
                assert client.recv(4096)
                client.sendall(response)

    def assert_nobody_waits(self):
        self._listener.setblocking(False)
        with pytest.raises(BlockingIOError):
            self._listener.accept()


@pytest.fixture
def unit(request, tmp_path):
    with socket.socket(socket.AF_UNIX) as listener:
        yield SocketUnit(tmp_path, getattr(request, "param", "docker"), listener)


def test_no_poll_connects_to_a_stopped_docker(unit):
    assert runtime_state([unit.path], IDENT) is ContainerState.UNKNOWN
    assert fetch_hostnames([unit.path], IDENT) == ()
    with pytest.raises(WeftError, match="Docker is stopped"):
        anyio.run(Engine(unit.path).networks)
    with pytest.raises(WeftError, match="Docker is stopped"):
        anyio.run(read_events, unit.path, print)
    unit.assert_nobody_waits()


def test_a_node_that_replaces_weave_net_starts_no_stopped_docker(unit, tmp_path):
    (tmp_path / "var").mkdir()
    (tmp_path / "var/run").symlink_to("../run")
    options = ControlOptions(adopt=True, host_root=str(tmp_path))
    anyio.run(log_dependents, options)
    unit.assert_nobody_waits()
    unit.invocation.touch()
    with ThreadPoolExecutor(1) as pool:
        served = pool.submit(unit.serve, *[NO_NETWORKS] * 3)
        anyio.run(log_dependents, options)
        served.result()


def test_a_command_may_start_a_stopped_docker(unit):
    with ThreadPoolExecutor(1) as pool:
        pool.submit(unit.serve, NO_NETWORKS)
        assert Docker(unit.path, may_start=True).get("/networks", list[str]) == []


@pytest.mark.parametrize(
    ("status", "content", "said"),
    [
        (500, b'{"message": "no\\n way"}', "^no way$"),
        (403, b"denied by a plugin", "^denied by a plugin$"),
        (502, b"", "^HTTP status 502$"),
        (200, b"[7]", "^cannot read the response to /networks: Expected `str`"),
    ],
)
def test_an_error_has_the_runtimes_words(unit, status, content, said):
    response = b"HTTP/1.1 %d \r\nContent-Length: %d\r\n\r\n%s" % (status, len(content), content)
    with ThreadPoolExecutor(1) as pool:
        pool.submit(unit.serve, response)
        with pytest.raises(EngineError, match=said):
            Docker(unit.path, may_start=True).get("/networks", list[str])


def test_requests_share_one_connection_for_each_run_of_docker(unit):
    engine = Engine(unit.path)
    unit.invocation.touch()
    with ThreadPoolExecutor(1) as pool:
        for _ in range(2):
            served = pool.submit(unit.serve, NO_NETWORKS, b"HTTP/1.1 204 \r\n\r\n", RUNNING)
            assert anyio.run(engine.networks) == []
            anyio.run(engine.start, IDENT)
            assert runtime_state([unit.path], IDENT) is ContainerState.RUNNING
            served.result()
    unit.invocation.unlink()
    assert runtime_state([unit.path], IDENT) is ContainerState.UNKNOWN
    unit.assert_nobody_waits()


@pytest.mark.parametrize("unit", ["podman"], indirect=True)
def test_podman_starts_on_demand(unit):
    with ThreadPoolExecutor(1) as pool:
        pool.submit(unit.serve, RUNNING)
        assert runtime_state([unit.path], IDENT) is ContainerState.RUNNING
