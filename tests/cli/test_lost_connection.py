"""Tests of a command's message when the node closes the connection before it responds."""

from __future__ import annotations

import socket
import threading

import pytest

from weftnet.cli import client


@pytest.mark.parametrize(("method", "is_in_doubt"), [("POST", True), ("GET", False)])
def test_only_a_change_may_have_taken_effect(tmp_path, method, is_in_doubt):
    def close_after_the_request():
        with listener.accept()[0] as connection:
            connection.recv(4096)

    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(str(tmp_path / "s"))
        listener.listen()
        server = threading.Thread(target=close_after_the_request)
        server.start()
        with pytest.raises(client.NodeUnreachableError) as raised:
            client.call(str(tmp_path / "s"), method, "/attach/c1")
        server.join()
    assert ("may have taken effect" in str(raised.value)) == is_in_doubt
    assert raised.value.exit_code == client.EXIT_NOT_RUNNING
