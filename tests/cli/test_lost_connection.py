"""Tests of what a command does when control does not listen, or closes the connection early."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
import threading
import time
from contextlib import ExitStack, contextmanager

import pytest

from weftnet.cli import client
from weftnet.control.run_lock import LOCK_NAME, STANDBY_NAME, RunLock
from weftnet.linux.lock_holder import is_locked

OK = b"HTTP/1.0 200 OK\r\n\r\ndone"
HOLD = (
    "import fcntl, sys; fcntl.lockf(f := open(sys.argv[1], 'w'), fcntl.LOCK_EX); print(); input()"
)


@contextmanager
def locked(path):
    """Let another process hold a lock, as the node does."""
    argv = [sys.executable, "-uc", HOLD, path]
    with subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        holder.stdout.readline()
        try:
            yield
        finally:
            holder.kill()


@contextmanager
def serving(address, *responses):
    """Send one of ``responses`` on each connection, and then stop listening."""

    def serve():
        with listener:
            for response in responses:
                with listener.accept()[0] as connection:
                    connection.recv(4096)
                    connection.sendall(response)

    listener = socket.socket(socket.AF_UNIX if isinstance(address, str) else socket.AF_INET)
    listener.settimeout(20)
    listener.bind(address)
    listener.listen()
    server = threading.Thread(target=serve)
    server.start()
    try:
        yield listener.getsockname()
    finally:
        server.join()


@pytest.fixture
def pauses(monkeypatch):
    """Record the client's pauses, and skip them."""
    made = []
    monkeypatch.setattr(time, "sleep", made.append)
    return made


@pytest.mark.parametrize(("method", "is_in_doubt"), [("POST", True), ("GET", False)])
def test_a_stopped_node_fails_at_once(tmp_path, pauses, method, is_in_doubt):
    with serving(str(tmp_path / "s"), b"") as path:
        (tmp_path / LOCK_NAME).touch()
        with pytest.raises(client.NodeUnreachableError) as raised:
            client.call(path, method, "/attach/c1")
    assert ("may have taken effect" in str(raised.value)) == is_in_doubt
    assert raised.value.exit_code == client.EXIT_NOT_RUNNING
    assert not pauses


@pytest.mark.parametrize("name", [LOCK_NAME, STANDBY_NAME])
def test_an_interrupted_request_is_repeated(tmp_path, name):
    with locked(tmp_path / name), serving(str(tmp_path / "s"), b"", OK) as path:
        assert client.call(path, "POST", "/attach/c1") == "done"


def test_an_interrupted_stream_is_not_repeated(tmp_path, pauses):
    with (
        locked(tmp_path / LOCK_NAME),
        serving(str(tmp_path / "s"), b"") as path,
        pytest.raises(client.NodeUnreachableError),
    ):
        client.stream_json(path, "/ping", (), print, 20)
    assert not pauses


def test_the_wait_ends(tmp_path, pauses):
    with locked(tmp_path / LOCK_NAME), pytest.raises(client.NodeUnreachableError, match="starting"):
        client.call(str(tmp_path / "s"), "POST", "/attach/c1", timeout_s=None)
    assert sum(pauses) == pytest.approx(client.TIMEOUT_S)


def test_the_supervisor_keeps_its_lock_and_does_not_wait_for_itself(tmp_path, pauses):
    (tmp_path / "s").touch()
    with RunLock(tmp_path / "s") as lock:
        with pytest.raises(client.NodeUnreachableError):
            client.report(str(tmp_path / "s"))
        assert not pauses
        taking = [sys.executable, "-c", HOLD.replace("LOCK_EX", "LOCK_EX | fcntl.LOCK_NB")]
        taken = subprocess.run([*taking, lock.path], input=b"\n", capture_output=True, check=False)
        assert b"BlockingIOError" in taken.stderr


def test_a_change_waits_for_the_unix_socket_if_the_port_responds_first(tmp_path, monkeypatch):
    path = str(tmp_path / "s")
    with ExitStack() as held:
        held.enter_context(locked(tmp_path / LOCK_NAME))
        _, port = held.enter_context(serving(("127.0.0.1", 0), b"HTTP/1.0 403 Forbidden\r\n\r\n"))
        monkeypatch.setattr(time, "sleep", lambda _: held.enter_context(serving(path, OK)))
        assert client.call(f"{path},127.0.0.1:{port}", "POST", "/attach/c1") == "done"


def test_a_user_who_may_not_open_the_lock_sees_it(tmp_path, monkeypatch):
    monkeypatch.setattr(os, "access", lambda *_: False)  # root may open any file
    with locked(tmp_path / LOCK_NAME):
        assert is_locked(tmp_path / LOCK_NAME)
    assert not is_locked(tmp_path / LOCK_NAME)
