"""Harness that serves the real HTTP API on real sockets in the test's process.

The test chooses the node state that the API shows. The harness records the commands that
the API receives.
"""

from __future__ import annotations

import contextlib
import socket
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

import httpx
from anyio.from_thread import start_blocking_portal

from tests.api.views import node
from tests.http_clients import unix_transport
from weftnet.api.app import Services, build_app
from weftnet.api.attach import ContainerHost
from weftnet.api.http_addr import TcpAddr, listen_all, mark_named, parse_http_addrs
from weftnet.api.networks import NetworkHost
from weftnet.api.node_view import NodeView
from weftnet.api.ping import Ping
from weftnet.api.server import ApiServer
from weftnet.base.errors import ConfigError


@dataclass
class Orders:
    """Commands that record their arguments; peers that begin with "bad" are refused."""

    connected: list[tuple[list[str], bool]] = field(default_factory=list)
    forgotten: list[list[str]] = field(default_factory=list)

    async def connect(self, peers: list[str], *, replace: bool) -> list[str]:
        self.connected.append((peers, replace))
        return [f'peer "{peer}": no address\x1b' for peer in peers if peer.startswith("bad")]

    async def forget(self, peers: list[str]) -> None:
        if "disk-full" in peers:
            raise ConfigError("--db-prefix: the disk is full")
        self.forgotten.append(peers)


class Served:
    """A node's API on a Unix socket and on two addresses of loopback; ``view`` may be replaced.

    The operator has named the address ``tcp``. The address ``read_only`` is like the default one.
    """

    def __init__(
        self,
        directory: Path,
        *,
        fixed: bool = False,
        group: int | None = None,
        containers: ContainerHost | None = None,
        ping: Ping | None = None,
        networks: NetworkHost | None = None,
    ) -> None:
        self.view: NodeView = node()
        self.orders = Orders()
        self.unix = directory / "api.sock"
        self.tcp = f"127.0.0.1:{_free_port()}"
        self.read_only = self.tcp.replace("127.0.0.1", "127.0.0.2")
        self._services = Services(
            None if fixed else self.orders, containers=containers, ping=ping, networks=networks
        )
        self._group = group

    async def observe(self, macs_max: int) -> NodeView:
        return self.view

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        with contextlib.ExitStack() as held:
            sockets = listen_all(
                f"{self.unix},{self.tcp},{self.read_only}", held, group=self._group
            )
            (named,) = parse_http_addrs(mark_named(self.tcp))
            assert isinstance(named, TcpAddr)
            app = build_app(self.observe, self._services, [named])
            server = ApiServer(app)
            with start_blocking_portal() as portal:
                done = portal.start_task_soon(server.serve, sockets)
                try:
                    yield
                finally:
                    portal.call(server.stop)
                    done.result(timeout=10)

    def client(self, *, tcp: bool = False) -> httpx.Client:
        if tcp:
            return httpx.Client(
                base_url=f"http://{self.tcp}", timeout=10, trust_env=False, verify=False
            )
        transport = unix_transport(self.unix)
        return httpx.Client(transport=transport, base_url="http://weft", timeout=10)

    def raw(self, data: bytes, *, tcp: bool = False) -> bytes:
        """Send these bytes, and return the whole answer."""
        family = socket.AF_INET if tcp else socket.AF_UNIX
        host, _, port = self.tcp.partition(":")
        with socket.socket(family) as client:
            client.settimeout(10)
            client.connect((host, int(port)) if tcp else str(self.unix))
            client.sendall(data)
            answer = b""
            while chunk := client.recv(65536):
                answer += chunk
            return answer


def _free_port() -> int:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        port: int = probe.getsockname()[1]
        return port


_ASK = """
import os, socket, sys
where, uid, gid, *requests = sys.argv[1:]
os.setgroups([]); os.setgid(int(gid)); os.setuid(int(uid))
for request in requests:
    path = where.startswith("/")
    with socket.socket(socket.AF_UNIX if path else socket.AF_INET) as client:
        host, _, port = where.partition(":")
        client.connect(where if path else (host, int(port)))
        head = [f"{request} HTTP/1.1", "Host: 127.0.0.1", "Connection: close", "", ""]
        client.sendall("\\r\\n".join(head).encode())
        print(ascii(client.makefile(newline="").read()))
"""


def answers(where: str, uid: int, gid: int, requests: list[str]) -> list[str]:
    """Send requests as a user; return the responses."""
    done = subprocess.run(
        [sys.executable, "-c", _ASK, where, str(uid), str(gid), *requests],
        capture_output=True,
        text=True,
        timeout=30,
        check=True,
    )
    return done.stdout.splitlines()


def ask(where: str, uid: int, gid: int, requests: list[str]) -> set[str]:
    """Return the status codes that a user gets."""
    return {answer.split()[1] for answer in answers(where, uid, gid, requests)}
