"""Tests that a command waits while the node cannot accept another connection."""

from __future__ import annotations

import socket
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

from weftnet.cli import client


def respond(listener: socket.socket, status: int) -> None:
    with listener.accept()[0] as connection:
        if connection.recv(4096):
            connection.sendall(b"HTTP/1.1 %d X\r\ncontent-length: 2\r\n\r\nok" % status)


def fill_backlog(path: Path) -> int:
    count = 0
    with suppress(BlockingIOError):
        while True:
            with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK) as other:
                other.connect(str(path))
            count += 1
    return count


@pytest.mark.slow
def test_a_request_outlasts_a_full_backlog_and_a_used_up_share(tmp_path: Path) -> None:
    path = tmp_path / "weft.sock"
    with ExitStack() as held:
        threads = held.enter_context(ThreadPoolExecutor())
        listener = held.enter_context(socket.socket(socket.AF_UNIX))
        listener.bind(str(path))
        listener.listen(1)
        listener.settimeout(10)
        others = fill_backlog(path)
        with pytest.raises(client.NodeTimeoutError):
            client.call(str(path), "POST", "/attach/c1", timeout_s=0.1)
        sent = threads.submit(client.call, str(path), "POST", "/attach/c1")
        assert not wait([sent], 0.2).done
        for status in (*[0] * others, 429, 429, 200):
            respond(listener, status)
        assert sent.result() == "ok"
