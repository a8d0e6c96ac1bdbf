"""Tests of reading a container runtime's event stream.

tests/runtimes/test_docker_events.py uses a real Docker.
"""

from __future__ import annotations

import json
import random
import socket
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from pathlib import Path

import anyio
import pytest

from tests.waiting import until
from weftnet.base.http_request import LINE_LEN_MAX, RequestError
from weftnet.containers.runtimes.api_client import Activation
from weftnet.containers.runtimes.events import Connected, Event, Notice, read_events
from weftnet.containers.runtimes.path_watch import PathWatch

HEAD = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n"


def chunk(data: bytes) -> bytes:
    return b"%x\r\n%s\r\n" % (len(data), data)


def line(action: str, attributes: dict[str, str] | None) -> bytes:
    actor = {"ID": "c1", "Attributes": attributes}
    return json.dumps({"Type": "container", "Action": action, "Actor": actor}).encode() + b"\n"


BODY = line("start", {"name": "web1"}) + b'[]\n{"Type": 1}\n\xff\n' + line("die", None)
STREAM = HEAD + chunk(BODY[:30]) + chunk(BODY[30:]) + chunk(b"")


def notices_of(directory: Path, *pieces: bytes) -> list[Notice]:
    """Return what a subscriber gets from a runtime that sends these pieces and closes."""

    def serve() -> None:
        with listener.accept()[0] as client, suppress(ConnectionError):
            client.recv(4096)
            for piece in pieces:
                client.sendall(piece)

    notices: list[Notice] = []
    (path := directory / "s").unlink(missing_ok=True)
    with (
        socket.create_server(str(path), family=socket.AF_UNIX) as listener,
        ThreadPoolExecutor(1) as pool,
    ):
        pool.submit(serve)
        anyio.run(read_events, path, notices.append)
    return notices


@pytest.mark.parametrize("step", [1, 7, len(STREAM)])
def test_events_do_not_depend_on_the_pieces(step: int, tmp_path: Path) -> None:
    pieces = [STREAM[at : at + step] for at in range(0, len(STREAM), step)]
    assert notices_of(tmp_path, *pieces) == [
        Connected(),
        Event("container", "start", "c1", {"name": "web1"}),
        Event("container", "die", "c1"),
    ]


def test_an_event_arrives_at_once_and_a_cancelled_stream_is_closed(tmp_path: Path) -> None:
    def serve() -> bytes:
        with listener.accept()[0] as client:
            client.settimeout(30)
            client.recv(4096)
            client.sendall(HEAD + chunk(line("start", None)))
            return client.recv(4096)

    async def follow() -> None:
        notices: list[Notice] = []
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(read_events, tmp_path / "s", notices.append)
            await until(lambda: len(notices) == 2, "the event")
            tasks.cancel_scope.cancel()

    with (
        socket.create_server(str(tmp_path / "s"), family=socket.AF_UNIX) as listener,
        ThreadPoolExecutor(1) as pool,
    ):
        served = pool.submit(serve)
        anyio.run(follow)
        assert served.result() == b""


@pytest.mark.parametrize(
    ("data", "reason"),
    [
        (b"HTTP/1.1 404 Not Found\r\n\r\n", "status 404"),
        (b"SSH-2.0\r\n", "not HTTP"),
        (HEAD + chunk(b"x" * (LINE_LEN_MAX + 1)), "too long"),
    ],
    ids=["status", "protocol", "length"],
)
def test_other_responses_are_refused(data: bytes, reason: str, tmp_path: Path) -> None:
    with pytest.raises(RequestError, match=reason):
        notices_of(tmp_path, data)


def test_any_bytes_are_decoded_or_refused(tmp_path: Path) -> None:
    rng = random.Random(1)
    for _ in range(500):
        data = bytearray(STREAM)
        for _ in range(rng.randint(1, 4)):
            data[rng.randrange(len(data))] = rng.randrange(256)
        with suppress(RequestError):
            notices_of(tmp_path, bytes(data))


@pytest.mark.anyio
async def test_a_path_is_watched_before_its_directory_exists(tmp_path: Path) -> None:
    path = tmp_path / "podman/podman.sock"
    with closing(PathWatch()) as watch:
        for change in (path.parent.mkdir, path.touch, path.unlink, path.parent.rmdir):
            watch.watch([path])
            (tmp_path / "other").touch()
            with anyio.move_on_after(0.01) as scope:
                await watch.wait()
            assert scope.cancelled_caught
            change()
            with anyio.fail_after(30):
                await watch.wait()


def test_a_daemon_that_systemd_has_stopped_is_not_woken(tmp_path: Path) -> None:
    activation = Activation(tmp_path / "run/docker.sock")
    (units := tmp_path / "run/systemd/units").mkdir(parents=True)
    assert not activation.is_dormant()
    (files := tmp_path / "lib/systemd/system").mkdir(parents=True)
    (files / "docker.socket").touch()
    assert activation.is_dormant()
    (units / "invocation:docker.service").symlink_to("0123")
    assert not activation.is_dormant()
