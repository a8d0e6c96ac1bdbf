"""Tests that the port for other routers is open from the start, and is reopened after an error."""

from __future__ import annotations

import errno
import os
import socket
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import anyio
import pytest

from weftnet.base.ip import Family
from weftnet.mesh import listener as module
from weftnet.mesh.listener import Listener, listen

pytestmark = pytest.mark.anyio

HOST = "127.0.7.31"
ROOT = Path(__file__).resolve().parents[2]


@pytest.fixture
async def port(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Listener]:
    monkeypatch.setattr(module, "PAUSE_S", 0.05)
    with Listener((HOST, 0)) as made:
        yield made


@contextmanager
def aborted(port: Listener) -> Iterator[None]:
    """The port's socket, as it is after ``ss -K``: open, and not listening any more."""
    for path in Path("/proc/self/fd").iterdir():
        with suppress(OSError), socket.socket(fileno=os.dup(int(path.name))) as found:
            if found.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN) and (
                found.getsockname() == (HOST, port.port)
            ):
                found.shutdown(socket.SHUT_RDWR)
                yield
                return
    raise AssertionError("nobody listens")


async def serve(port: Listener) -> None:
    """Accept connections and close them."""
    while True:
        raw, _ = await port.accept()
        raw.close()


async def until_it_connects(port: Listener) -> None:
    with anyio.fail_after(20):
        while True:
            with suppress(OSError):
                await (await anyio.connect_tcp(HOST, port.port)).aclose()
                return
            await anyio.sleep(0.01)


async def test_a_port_that_was_aborted_is_opened_again(port: Listener) -> None:
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(serve, port)
        await until_it_connects(port)
        for _ in range(2):
            with aborted(port):
                await until_it_connects(port)
        tasks.cancel_scope.cancel()


async def test_a_port_that_somebody_else_took_meanwhile(
    port: Listener, caplog: pytest.LogCaptureFixture
) -> None:
    async with anyio.create_task_group() as tasks:
        with aborted(port), socket.create_server((HOST, port.port)):
            tasks.start_soon(serve, port)
            with anyio.fail_after(20):
                while "mesh port is closed" not in caplog.text:  # noqa: ASYNC110
                    await anyio.sleep(0.01)
        await until_it_connects(port)
        tasks.cancel_scope.cancel()


async def test_a_kernel_without_ipv6(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    new_socket = module.new_socket

    def ipv4_only(family: Family) -> socket.socket:
        if family is Family.IPV6:
            raise OSError(errno.EAFNOSUPPORT, os.strerror(errno.EAFNOSUPPORT))
        return new_socket(family)

    monkeypatch.setattr(module, "new_socket", ipv4_only)
    (only,) = listen("", 0)
    only.close()
    assert only.family is Family.IPV4
    assert not caplog.records


@pytest.mark.slow
@pytest.mark.netns
def test_a_host_that_has_no_ipv4_address_yet() -> None:
    """The link is up and DHCP has not responded: the host has an address of IPv6 alone."""
    script = """
import anyio, subprocess
from weftnet.base.names import PeerName
from weftnet.mesh.options import MeshOptions
from weftnet.mesh.newcomers import never_recursive
from weftnet.mesh.node import MeshNode
for line in ("link set lo up", "link add one type veth peer name two", "link set one up",
             "addr add fe80::1/64 dev one nodad"):
    subprocess.run(["ip", *line.split()], check=True)
async def main():
    async with anyio.create_task_group() as tasks:
        options = MeshOptions(PeerName.from_int(1), "one", 1)
        await tasks.start(MeshNode(options, is_recursive=never_recursive).run)
        tasks.cancel_scope.cancel()
anyio.run(main)
"""
    argv = ["unshare", "--net", sys.executable, "-c", script]
    done = subprocess.run(argv, cwd=ROOT, capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 0, done.stderr[-500:]
