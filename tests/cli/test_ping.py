"""Tests of ``weft ping`` and ``POST /ping`` on real sockets, with prepared ping results."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import ExitStack

import anyio
import msgspec
import pytest

from tests.api.served import Served
from tests.waiting import until_sync
from weftnet.api.ping import RUNNING_MAX, Emit, PingRequest
from weftnet.cli.commands.ping import probe_line
from weftnet.cli.main import main
from weftnet.control.ping.results import Cause, Code, Link, Path, Probe, Result, Verdict


async def respond(request: PingRequest, emit: Emit) -> None:
    result = Result("h\x1b2", Verdict.UNTESTED)
    if request.target:
        await emit(Probe(result.target))
    if request.target == "endless":
        await anyio.sleep_forever()
    if request.target == "gone":
        result.fail(Cause(Code.PEER_GONE, "h\x1b2 is gone", "start it"))
    await emit(result)


@pytest.fixture
def served(tmp_path, monkeypatch) -> Iterator[Served]:
    api = Served(tmp_path, ping=respond)
    monkeypatch.setenv("WEAVE_HTTP_ADDR", str(api.unix))
    with api.running():
        yield api


def test_exit_codes_and_output(served, capsys):
    assert main(["ping", "gone"]) == 1
    lines = ("no reply from h\\x1b2 within 2 s\n", "weft: h\\x1b2 is gone; start it\n")
    assert tuple(capsys.readouterr()) == lines
    assert main(["ping", "gone", "--json"]) == 1
    result = json.loads(capsys.readouterr().out)
    assert (result["Cause"]["Code"], len(result["Probes"])) == ("peer-gone", 1)
    assert (main(["ping", "old"]), main(["ping", "--all"])) == (1, 0)
    assert (main(["ping"]), main(["ping", "--all", "h2"])) == (1, 1)


def test_bad_requests_are_refused(served):
    with served.client(tcp=True) as client:
        for query in ("count=-1", "timeout=nan", "interval=0", "target=", "ipv=5", "peer=h2"):
            assert client.post(f"/ping?{query}").status_code == 400
        assert client.get("/ping").status_code == 405
        assert client.post("/ping", headers={"Origin": "null"}).status_code == 403


def test_lines_come_at_once_and_a_ping_ends_with_its_client(served):
    with served.client() as client:
        with ExitStack() as held:
            streams = [
                held.enter_context(client.stream("POST", "/ping?target=endless")).iter_lines()
                for _ in range(RUNNING_MAX)
            ]
            assert {json.loads(next(each))["Type"] for each in streams} == {"probe"}
            assert client.post("/ping").status_code == 429
        until_sync(lambda: client.post("/ping").is_success, "the pings have ended")


@pytest.mark.parametrize(
    ("encrypted", "words"),
    [
        (True, "encrypted hop by hop"),
        (False, "unencrypted between b and c"),
        (None, "encryption unknown between b and c"),
    ],
)
def test_the_weakest_hop_is_named(encrypted, words):
    hops = (Link("a", "b", "sleeve", True), Link("b", "c", "sleeve", encrypted))
    probe = Probe("c", 0.25, Path("relayed", None, ("b",), ("b",), "sleeve", encrypted, hops))
    line = probe_line(msgspec.to_builtins(probe), 2)
    assert line == f"reply from c in 0.25 ms: relayed via b, sleeve, {words}"
