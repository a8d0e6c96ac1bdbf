"""Helpers that open server and client sockets in the namespaces of hosts and Docker containers."""

from __future__ import annotations

import contextlib
import json
import socket

from tests.runtimes.docker import Docker
from tests.runtimes.docker_driver import SERVER
from tests.waiting import until
from weftnet.linux.netns import Netns

TCP, UDP = socket.SOCK_STREAM, socket.SOCK_DGRAM


class Box:
    """A running container."""

    def __init__(self, docker: Docker, shown: dict) -> None:
        self.settings = shown["NetworkSettings"]
        self._path = docker.netns_path(shown)

    def call(self, function):
        with Netns.open(self._path) as netns:
            return netns.run(function)

    def on(self, network: str) -> str:
        return self.settings["Networks"][network]["IPAddress"]


async def box(docker: Docker, name: str) -> Box:
    return Box(docker, json.loads(await docker("inspect", "--type=container", name))[0])


async def run(docker: Docker, name: str, *options: str) -> Box:
    await docker("run", "-d", f"--name={name}", *options, *SERVER)
    return await box(docker, name)


def exchange(client, server, target: tuple[str, int], bound=("", 90), kind=TCP) -> str:
    """Return the client's address as the server sees it; "" unless the reply arrives."""
    family = socket.AF_INET6 if ":" in target[0] else socket.AF_INET
    ends = [each.call(lambda: socket.socket(family, kind)) for each in (client, server)]
    with ends[0] as near, ends[1] as far, contextlib.suppress(OSError):
        near.settimeout(0.5)
        far.settimeout(0.5)
        far.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        far.bind(bound)
        if kind == TCP:
            far.listen()
        near.connect(target)
        if kind == TCP:
            accepted, source = far.accept()
            accepted.close()
        else:
            near.send(b"?")
            _, source = far.recvfrom(1)
            far.sendto(b"!", source)
            near.recv(1)
        return source[0]
    return ""


async def reaches(client, server, address: str, port: int = 90, *, source="", **how) -> None:
    def works() -> bool:
        seen = exchange(client, server, (address, port), **how)
        return seen == source if source else bool(seen)

    await until(works, f"{address} port {port} responds to {source or 'the client'}", timeout_s=20)
