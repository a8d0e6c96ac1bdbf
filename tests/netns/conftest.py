"""Fixtures for the tests of running nodes: compiled programs, and encrypted networks."""

from __future__ import annotations

import subprocess
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from tests.netns.support import CIPHERS, PASSWORD, TIMER_SCALE, TOOLS
from weftnet.base import timer_scale
from weftnet.lab.lab import Lab

_CC = ("cc", "-D_GNU_SOURCE", "-std=gnu2x", "-O2", "-Wall", "-Wextra", "-Werror")


@pytest.fixture(scope="session")
def stream_tool(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Compile tools/stream.c, which checks every byte of TCP and UDP traffic."""
    binary = tmp_path_factory.mktemp("tools") / "stream"
    subprocess.run([*_CC, "-o", str(binary), str(TOOLS / "stream.c")], check=True)
    return binary


@pytest.fixture(scope="session")
def hostile_tool(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Compile tools/hostile_blast.c, which sends malformed and forged datagrams."""
    binary = tmp_path_factory.mktemp("tools") / "hostile_blast"
    subprocess.run([*_CC, "-o", str(binary), str(TOOLS / "hostile_blast.c")], check=True)
    return binary


@pytest.fixture
def short_timers(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shorten the long timers of the nodes that the test starts, by TIMER_SCALE."""
    monkeypatch.setenv(timer_scale.VARIABLE, str(TIMER_SCALE))


@pytest.fixture(params=CIPHERS, scope="module")
async def sealed_lab(request: pytest.FixtureRequest, anyio_backend: object) -> AsyncIterator[Lab]:
    """Connect two hosts, with each cipher in turn, for all tests of a module."""
    async with Lab(2) as built:
        await built.start_weft(password=PASSWORD, cipher=request.param)
        for host in built.hosts:
            await host.wait_established(1)
            assert (await host.connections())[0]["Cipher"] == request.param
        yield built
