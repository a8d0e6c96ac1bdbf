"""Tests of reading a container runtime's event stream.

tests/runtimes/test_docker_events.py uses a real Docker.
"""

from __future__ import annotations

import json
import random
from contextlib import closing, suppress
from pathlib import Path

import anyio
import pytest

from weftnet.containers.runtimes.api_client import Activation
from weftnet.containers.runtimes.events import (
    EVENT_LEN_MAX,
    Connected,
    Event,
    EventDecoder,
    StreamError,
)
from weftnet.containers.runtimes.path_watch import PathWatch

HEAD = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n"


def chunk(data: bytes) -> bytes:
    return b"%x\r\n%s\r\n" % (len(data), data)


def line(action: str, attributes: dict[str, str] | None) -> bytes:
    actor = {"ID": "c1", "Attributes": attributes}
    return json.dumps({"Type": "container", "Action": action, "Actor": actor}).encode() + b"\n"


BODY = line("start", {"name": "web1"}) + b'[]\n{"Type": 1}\n\xff\n' + line("die", None)
STREAM = HEAD + chunk(BODY[:30]) + chunk(BODY[30:]) + chunk(b"")


@pytest.mark.parametrize("step", [1, 7, len(STREAM)])
def test_events_do_not_depend_on_the_pieces(step: int) -> None:
    decoder = EventDecoder()
    pieces = [STREAM[at : at + step] for at in range(0, len(STREAM), step)]
    assert [notice for piece in pieces for notice in decoder.feed(piece)] == [
        Connected(),
        Event("container", "start", "c1", {"name": "web1"}),
        Event("container", "die", "c1"),
    ]
    assert decoder.ended


@pytest.mark.parametrize(
    ("data", "reason"),
    [
        (b"HTTP/1.1 404 Not Found\r\n\r\n", "status 404"),
        (b"SSH-2.0\r\n", "not HTTP"),
        (HEAD + chunk(b"x" * (EVENT_LEN_MAX + 1)), "too long"),
    ],
    ids=["status", "protocol", "length"],
)
def test_other_responses_are_refused(data: bytes, reason: str) -> None:
    with pytest.raises(StreamError, match=reason):
        EventDecoder().feed(data)


def test_any_bytes_are_decoded_or_refused() -> None:
    rng = random.Random(1)
    for _ in range(3000):
        data = bytearray(STREAM)
        for _ in range(rng.randint(1, 4)):
            data[rng.randrange(len(data))] = rng.randrange(256)
        with suppress(StreamError):
            EventDecoder().feed(bytes(data))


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
