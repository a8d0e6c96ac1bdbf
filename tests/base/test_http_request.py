"""Tests of the HTTP client, with a server that sends fixed bytes."""

from __future__ import annotations

import socket
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from weftnet.base.http_request import (
    ConnectionLostError,
    HttpResponse,
    RequestError,
    RequestTimeoutError,
    ServerDownError,
    request,
)

OK = b"HTTP/1.1 200 OK\r\n"
CHUNKED = OK + b"Transfer-Encoding: chunked\r\n\r\n"


def _exchange(directory: Path, reply: bytes) -> tuple[bytes, HttpResponse]:
    """Send a request to a server that replies so; return what it received, and the response."""

    def serve() -> bytes:
        with listener.accept()[0] as client:
            received = b""
            while not received.endswith("ä".encode()):
                received += client.recv(4096)
            client.sendall(reply)
            return received

    with socket.socket(socket.AF_UNIX) as listener, ThreadPoolExecutor(1) as pool:
        listener.bind(str(directory / "s"))
        listener.listen()
        served = pool.submit(serve)
        response = request(directory / "s", "POST", "/a?b=c", content="ä", timeout_s=10)
        return served.result(), response


@pytest.mark.parametrize(
    "reply",
    [
        OK + b"content-length: 5\r\n\r\nhello, and more",
        CHUNKED + b"2;x=y\r\nhe\r\n3\r\nllo\r\n0\r\n\r\n",
        b"HTTP/1.0 200 OK\r\n\r\nhello",
    ],
    ids=["length", "chunked", "until closed"],
)
def test_each_framing_of_a_body(reply: bytes, tmp_path: Path) -> None:
    received, response = _exchange(tmp_path, reply)
    assert response == HttpResponse(200, b"hello", "/a")
    assert received.startswith(b"POST /a?b=c HTTP/1.1\r\nHost: localhost\r\n")
    assert b"\r\nContent-Length: 2\r\n" in received


@pytest.mark.parametrize(
    ("reply", "error"),
    [
        (b"", ConnectionLostError),
        (OK + b"Content-Length: 99999999999999999\r\n\r\nhe", ConnectionLostError),
        (CHUNKED + b"2\r\nhe\r\n", ConnectionLostError),
        (b"SSH-2.0-OpenSSH\r\n", RequestError),
        (CHUNKED + b"no\r\n", ConnectionLostError),
    ],
)
def test_truncated_and_invalid_responses(reply: bytes, error: type, tmp_path: Path) -> None:
    with pytest.raises(RequestError) as caught:
        _exchange(tmp_path, reply)
    assert caught.type is error


def test_a_refusal_arrives_although_the_server_does_not_read(tmp_path: Path) -> None:
    def refuse() -> None:
        with listener.accept()[0] as client:
            client.sendall(b"HTTP/1.1 429 Too Many Requests\r\nContent-Length: 0\r\n\r\n")

    with (
        socket.create_server(str(tmp_path / "s"), family=socket.AF_UNIX) as listener,
        ThreadPoolExecutor(1) as pool,
    ):
        pool.submit(refuse)
        response = request(tmp_path / "s", "POST", "/", content=bytes(1 << 22), timeout_s=10)
    assert response.status == 429


def test_no_server(tmp_path: Path) -> None:
    with pytest.raises(ServerDownError) as caught:
        request(tmp_path / "none", "GET", "/", timeout_s=1)
    assert not caught.value.denied


def test_a_silent_server_times_out() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        with pytest.raises(RequestError) as caught:
            request(f"127.0.0.1:{listener.getsockname()[1]}", "GET", "/", timeout_s=0.05)
        assert caught.type is RequestTimeoutError


@pytest.mark.parametrize("target", ["/a b", "/a\r\nHost: b", "/ä"])
def test_an_unquoted_target_is_not_sent(target: str, tmp_path: Path) -> None:
    with pytest.raises(RequestError, match="invalid request target"):
        request(tmp_path / "none", "GET", target, timeout_s=1)
