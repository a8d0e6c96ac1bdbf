"""Tests of control as a real process, with a router on a real socket."""

from __future__ import annotations

import json
import re
import signal
import socket
import stat
import threading
from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest

from tests.control.processes import ALONE, HOSTS, PEER_3, PEERS, Control, control_arguments, weft
from tests.control.router_link.fake_router import READY, FakeRouter, report
from tests.mesh.loopback import free_port
from tests.waiting import until_sync
from weftnet.base import timer_scale
from weftnet.contract.ipc import (
    NeedSnapshot,
    PathMtuChanged,
    PeerSpec,
    ReportRequest,
    Snapshot,
    SnapshotDelta,
)

pytestmark = pytest.mark.slow

HOST1, HOST2 = (bytes.fromhex(f"ce0{n}0000000{n}") for n in (1, 2))


@pytest.fixture
def port() -> int:
    return free_port(HOSTS)


@pytest.fixture
def both(port: int) -> str:
    """Return the peers file of host1 and host2."""
    return re.sub(r'(127[0-9.]+)"', rf'\1:{port}"', PEERS)


@pytest.fixture
def control(tmp_path: Path, port: int, both: str) -> Iterator[Control]:
    """Run host1, whose peers file lists only itself."""
    (tmp_path / "peers.toml").write_text(both.partition("\n\n")[0])
    with Control(tmp_path, port=port) as process:
        process.until_notified("READY=1")
        yield process


@pytest.fixture
def second(tmp_path: Path, port: int, both: str) -> Iterator[Control]:
    """Run host2, whose peers file lists both hosts."""
    (directory := tmp_path / "2").mkdir()
    (directory / "peers.toml").write_text(both)
    with Control(directory, number=2, port=port) as process:
        process.until_notified("READY=1")
        yield process


@pytest.fixture
def connected(control: Control, second: Control, both: str) -> Control:
    """Run host1 with a connection to host2."""
    _reload(control, both)
    until_sync(lambda: "(host2)" in control.get("/status/connections").text, "the connection")
    return control


def _reload(control: Control, text: str) -> None:
    before = control.notified("READY=1")
    control.peers.write_text(text)
    control.signal(signal.SIGHUP)
    control.until_notified("READY=1", times=before + 1)


def _next[Kind](router: FakeRouter, kind: type[Kind]) -> Kind:
    """Return the next message of a kind, and skip the others."""
    while not isinstance(message := router.receive(), kind):
        assert message is not None
    return message


def _until_closed(router: FakeRouter) -> None:
    while router.receive() is not None:
        pass


def test_snapshot_then_delta_on_sighup(control: Control, second: Control, both: str) -> None:
    with FakeRouter(control.link) as router:
        first = _next(router, Snapshot)
        assert (first.name, first.nick, first.connections) == (HOST1, "host1", ())
        _reload(control, both)
        delta = _next(router, SnapshotDelta)
        assert delta.seq == first.seq + 1
        assert delta.peers == (PeerSpec(HOST2, "host2", delta.peers[0].short_id),)
        assert [each.peer for each in delta.connections] == [HOST2]
        _reload(control, ALONE)
        while not (back := _next(router, SnapshotDelta)).connections_gone:
            pass
        assert back.connections_gone == (HOST2,)
        router.send(NeedSnapshot(have=1, got=3))
        again = _next(router, Snapshot)
        assert (again.seq >= back.seq, again.connections) == (True, ())
    assert control.notified("RELOADING=1") == 2


@pytest.mark.parametrize(
    ("text", "complaint"),
    [
        ("[[peer]\n", "peers.toml: not valid TOML"),
        (PEERS + PEER_3.replace("127.0.0.3:7000", "fe80::3"), "peers.toml: [[peer]] 3: "),
        (PEERS.replace("ce:01", "ce:09"), "has no peer ce:01:00:00:00:01"),
    ],
    ids=["syntax", "address", "own entry"],
)
def test_a_bad_file_on_sighup_keeps_the_old_peers(
    connected: Control, text: str, complaint: str
) -> None:
    _reload(connected, text)
    connected.until_logged(complaint)
    errors = [line for line in connected.stderr.splitlines() if " ERROR " in line]
    assert len(errors) == 1
    assert complaint in errors[0]
    with FakeRouter(connected.link) as router:
        assert [each.peer for each in _next(router, Snapshot).connections] == [HOST2]


def test_an_unchanged_file_sends_nothing(control: Control) -> None:
    with FakeRouter(control.link) as router:
        first = _next(router, Snapshot)
        _reload(control, control.peers.read_text())
        router.send(NeedSnapshot(0, 9))
        assert _next(router, Snapshot).seq == first.seq


def test_status_follows_the_router(control: Control) -> None:
    assert control.get("/status").status_code == 503
    assert "not running" in control.get("/status").text
    with FakeRouter(control.link) as router:
        assert isinstance(router.receive(), Snapshot)
        router.send(READY)
        control.until_notified("X_WEFT_ROUTER=ready")
        answers = threading.Thread(target=_answer_one, args=(router,))
        answers.start()
        status = control.get("/status")
        answers.join()
        assert status.status_code == 200
        assert "           Name: ce:01:00:00:00:01(host1)\n" in status.text
        assert "  PeerDiscovery: disabled\n" in status.text
    control.until_notified("X_WEFT_ROUTER=gone")
    assert control.get("/status").status_code == 503
    assert control.until_logged("router gone") == 1
    assert control.stderr.count("router ready") == 1


def _answer_one(router: FakeRouter) -> None:
    router.send(report(_next(router, ReportRequest).id))


def test_report(control: Control) -> None:
    with FakeRouter(control.link) as router:
        assert isinstance(router.receive(), Snapshot)
        router.send(READY)
        control.until_notified("X_WEFT_ROUTER=ready")
        answers = threading.Thread(target=_answer_one, args=(router,))
        answers.start()
        answer = control.get("/report", accept="application/json")
        answers.join()
    assert answer.headers["content-type"] == "application/json"
    assert answer.text.startswith('{\n    "Ready": true,\n')
    body = answer.json()
    assert body["Counters"]["captured_frames"] == 15
    assert body["Forwarders"][0]["RxDatagrams"] == 6
    assert body["Router"]["MACs"][0]["Mac"] == "62:66:3f:b7:2e:c1"
    assert body["Pids"]["Control"] == control.pid
    assert control.get("/report").status_code == 400
    assert control.get("/nothing").text == "404 page not found\n"


def test_an_unresponsive_router_delays_the_api_by_two_seconds(connected: Control) -> None:
    control = connected
    with FakeRouter(control.link) as router:
        assert isinstance(router.receive(), Snapshot)
        router.send(READY)
        router.send(PathMtuChanged(HOST2, 1300, 1400))
        control.until_notified("X_WEFT_ROUTER=ready")
        body = control.get("/report", accept="application/json").json()
        assert body["Counters"] == {}
        assert body["Router"]["Connections"][0]["Attrs"]["mtu"] == 1300
        assert body["Router"]["Connections"][0]["State"] == "pending"


def test_a_new_router_replaces_the_old_one(control: Control, second: Control, both: str) -> None:
    with FakeRouter(control.link) as old:
        assert isinstance(old.receive(), Snapshot)
        with FakeRouter(control.link) as new:
            assert isinstance(new.receive(), Snapshot)
            _until_closed(old)
            _reload(control, both)
            assert _next(new, SnapshotDelta).connections


def test_a_client_that_is_no_router_is_rejected(control: Control) -> None:
    with FakeRouter(control.link) as good:
        assert isinstance(good.receive(), Snapshot)
        with FakeRouter(control.link, schema=99) as other_release:
            assert other_release.receive() is None
        control.until_logged("install the same release for both")
        for garbage in (b"\xff" * 64, b"\0\0\0\x03abc", b"GET / HTTP/1.0\r\n\r\n"):
            with FakeRouter(control.link, hello=False) as stranger:
                stranger.socket.sendall(garbage)
                assert stranger.receive() is None
        with FakeRouter(control.link, hello=False) as impatient:
            impatient.send(READY)
            assert impatient.receive() is None
        good.send(NeedSnapshot(0, 0))
        assert _next(good, Snapshot), "the good one did not notice"


def test_restart_after_sigkill(tmp_path: Path) -> None:
    with Control(tmp_path) as first:
        first.until_notified("READY=1")
        router = FakeRouter(first.link)
        assert isinstance(router.receive(), Snapshot)
        first.signal(signal.SIGKILL)
        first.wait()
        _until_closed(router)
        router.close()
        assert first.link.is_socket(), "a killed process leaves its socket file"
    with Control(tmp_path) as second:
        second.until_notified("READY=1")
        with FakeRouter(second.link) as router:
            snapshot = router.receive()
            assert isinstance(snapshot, Snapshot)
            assert snapshot.name == HOST1


def test_stop_removes_the_sockets_and_modes_are_tight(control: Control) -> None:
    assert stat.S_IMODE(control.link.stat().st_mode) == 0o600
    assert stat.S_IMODE(control.api.stat().st_mode) == 0o660
    refused = weft("stop", "--control-socket", str(control.link))
    assert refused.returncode == 1
    assert f"(control is process {control.pid}); " in refused.stderr
    assert "stop control and the router where you have started them" in refused.stderr
    with FakeRouter(control.link) as router:
        assert isinstance(router.receive(), Snapshot)
        control.signal(signal.SIGTERM)
        assert control.wait() == 0
        _until_closed(router)
    assert not control.link.exists()
    assert not control.api.exists()
    assert weft("status", "--http-addr", str(control.api)).returncode == 2, "it was launched"
    said = [line for line in control.stderr.splitlines() if "no password" not in line]
    assert said == [], "nothing more to say before a router was ever ready"


def test_a_second_control_is_refused(control: Control, tmp_path: Path) -> None:
    done = weft(
        *control_arguments(tmp_path / "other"),
        *("--control-socket", str(control.link), "--http-addr", str(tmp_path / "other.sock")),
    )
    assert done.returncode == 1
    assert done.stderr == (
        f"weft: --control-socket: control is already running on {control.link}; "
        "stop it first or name another path\n"
    )
    with FakeRouter(control.link) as router:
        assert isinstance(router.receive(), Snapshot), "the first one still serves"


def test_command_line_against_a_node(control: Control) -> None:
    status = weft("status", "--http-addr", str(control.api))
    assert status.returncode == 1
    assert status.stdout.startswith("\n        Version: ")
    with FakeRouter(control.link) as router:
        assert isinstance(router.receive(), Snapshot)
        router.send(READY)
        control.until_notified("X_WEFT_ROUTER=ready")
        answers = threading.Thread(target=_answer_one, args=(router,))
        answers.start()
        raw = weft("report", "--json", "--http-addr", str(control.api))
        answers.join()
    assert raw.returncode == 0, raw.stderr
    assert raw.stdout.startswith("{\n    ")
    assert json.loads(raw.stdout)["Counters"]["captured_frames"]
    control.signal(signal.SIGKILL)
    control.wait()
    dead = weft("status", "--http-addr", str(control.api))
    assert dead.returncode == 2
    assert dead.stderr.count("\n") == 1
    assert "is not running; run 'weft launch --detach'" in dead.stderr


def test_api_over_tcp_and_no_api(tmp_path: Path) -> None:
    with Control(tmp_path, "--http-addr", "127.0.0.1:0") as refused:
        assert refused.wait() == 1
        assert refused.stderr.startswith("weft: --http-addr: ")
    with Control(tmp_path, "--http-addr", "") as silent:
        silent.until_notified("READY=1")
        assert not silent.api.exists()


def test_no_wake_ups_while_nothing_happens(control: Control) -> None:
    with FakeRouter(control.link) as router:
        assert isinstance(router.receive(), Snapshot)
        router.send(READY)
        control.until_notified("X_WEFT_ROUTER=ready")

        def switches() -> int:
            text = Path(f"/proc/{control.pid}/status").read_text()
            (line,) = (row for row in text.splitlines() if row.startswith("voluntary_ctxt"))
            return int(line.split()[1])

        threading.Event().wait(3)  # The timers of the start have to expire first.
        before = switches()
        threading.Event().wait(2)
        assert switches() - before <= 2


def test_a_router_that_stops_reading_is_disconnected(control: Control) -> None:
    with FakeRouter(control.link) as router:
        for _ in range(20_000):
            try:
                router.send(NeedSnapshot(0, 0))
            except OSError:
                break
        until_sync(lambda: "does not read what it is sent" in control.stderr, "cut off")
    with FakeRouter(control.link) as fresh:
        assert isinstance(fresh.receive(), Snapshot)


@pytest.mark.parametrize(
    ("option", "code"),
    [
        ("--http-addr", "task-failing"),
        ("--status-addr", "task-failing"),
        ("--metrics-addr", "metrics-port-taken"),
    ],
)
def test_a_taken_port_refuses_only_a_first_launch(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, option: str, code: str
) -> None:
    monkeypatch.setenv(timer_scale.VARIABLE, "0.1")
    with socket.create_server(("127.0.0.1", 0)) as other_program:
        address = f"127.0.0.1:{other_program.getsockname()[1]}"
        value = f"{tmp_path}/run/weave.sock,{address}" if option == "--http-addr" else address
        more = (option, value)
        with Control(tmp_path, *more) as first:
            assert first.wait() == 1
            assert first.stderr.splitlines()[-1].startswith(
                f"weft: {option}: cannot listen on {address}"
            )
        with Control(tmp_path, *more) as control:
            control.until_notified("READY=1")
            assert f"[{code}]" in control.get("/status").text
            other_program.close()
            until_sync(lambda: f"[{code}]" not in control.get("/status").text, "no warning")
            assert httpx.get(f"http://{address}/metrics", trust_env=False).is_success
