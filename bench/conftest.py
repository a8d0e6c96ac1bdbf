"""The fixtures of the benchmarks: sockets and a fake TAP that need no privilege."""

from __future__ import annotations

import socket
from collections.abc import Iterator

import pytest

from bench.rig import PortPair, SleeveSockets


@pytest.fixture
def sockets() -> Iterator[SleeveSockets]:
    """Open our sleeve sockets and a neighbour's on the loopback device."""
    with SleeveSockets() as opened:
        yield opened


@pytest.fixture
def port_pair() -> Iterator[PortPair]:
    """Open a pair of sockets that keep frames apart as a TAP does."""
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with ours, theirs:
        yield PortPair(ours, theirs)


def pytest_itemcollected(item: pytest.Item) -> None:
    """Leave the untimed run of each benchmark to make test-ci."""
    item.add_marker(pytest.mark.slow)
