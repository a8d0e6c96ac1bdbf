"""Tests of the CNI stub alone: when control hangs, misbehaves or is down, and with random input."""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import socket
import struct
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from tests.cni.calls.runtime import STUB, Outcome
from tests.waiting import until_sync
from weftnet.cni.readiness import LastReady
from weftnet.cni.request import CniRequest, decode_request, encode_request, request_length
from weftnet.cni.result import NEWEST, SUPPORTED
from weftnet.cni.stub import build
from weftnet.control.run_lock import LOCK_NAME, STANDBY_NAME, RunLock

ROOT = STUB.parents[2]


def call(
    stdin: bytes, stub: Path = STUB, name: str = "weave-net", **variables: str | bytes
) -> Outcome:
    environment: dict[str, Any] = {"CNI_COMMAND": "ADD", "CNI_CONTAINERID": "c", **variables}
    done = subprocess.run(
        [name],
        executable=str(stub),
        input=stdin,
        env=environment,
        capture_output=True,
        check=False,
        timeout=60,
    )
    return Outcome(done.returncode, done.stdout, done.stderr.decode(errors="replace"))


@contextlib.contextmanager
def control(directory: Path, serve: Callable[[socket.socket], None]) -> Iterator[Path]:
    """Serve one call, in place of control."""
    path = directory / "cni.sock"
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as listener:
        listener.bind(str(path))
        listener.listen()

        def accept() -> None:
            with contextlib.suppress(OSError), listener.accept()[0] as one:
                serve(one)

        thread = threading.Thread(target=accept, daemon=True)
        thread.start()
        yield path
        listener.shutdown(socket.SHUT_RDWR)
        thread.join(10)


def receive(sock: socket.socket) -> tuple[CniRequest, list[int]]:
    data, fds, _, _ = socket.recv_fds(sock, 65536, 4)
    length = request_length(data)
    while len(data) < 4 + length:
        data += sock.recv(65536)
    return decode_request(data[4:]), fds


def answer(status: int, stdout: bytes, stderr: bytes = b"") -> bytes:
    body = struct.pack(">BI", status, len(stderr)) + stderr + stdout
    return struct.pack(">I", len(body)) + body


def config(path: Path, **keys: Any) -> bytes:
    return json.dumps(
        {"cniVersion": "0.4.0", "name": "n", "routerSocket": str(path), **keys}
    ).encode()


def test_it_is_static_and_knows_our_versions() -> None:
    with STUB.open("rb") as file:
        assert b"ld-linux" not in file.read(4096)
    shown = json.loads(call(b"{}", CNI_COMMAND="VERSION").stdout)
    assert shown == {"cniVersion": NEWEST, "supportedVersions": list(SUPPORTED)}


def test_request_contents(tmp_path: Path) -> None:
    seen: list[tuple[CniRequest, list[int]]] = []

    def serve(sock: socket.socket) -> None:
        seen.append(receive(sock))
        sock.sendall(answer(7, b"out", b"err"))

    with control(tmp_path, serve) as path:
        given = config(path)
        outcome = call(given, CNI_NETNS="/proc/self/ns/net", CNI_ARGS="a=b;c=\xc3\xa4", SECRET="s")
    assert outcome == Outcome(7, b"out", "err")
    ((request, fds),) = seen
    assert request.personality == "weave-net"
    assert request.config == given
    assert set(request.variables) == {"CNI_COMMAND", "CNI_CONTAINERID", "CNI_NETNS", "CNI_ARGS"}
    assert decode_request(encode_request(request)) == request
    fd, directory = fds
    assert Path(f"/proc/self/fd/{directory}").readlink().name == "ns"
    os.close(directory)
    assert os.fstat(fd).st_ino == Path("/proc/self/ns/net").stat().st_ino
    os.close(fd)


@pytest.mark.slow
@pytest.mark.parametrize("command", ["ADD", "STATUS"])
def test_it_waits_beyond_its_timeout_while_control_responds_to_others(
    tmp_path: Path, command: str
) -> None:
    """STATUS cannot wait, and takes those responses for a success."""

    def serve(sock: socket.socket) -> None:
        receive(sock)
        LastReady(tmp_path / "cni.sock").note_response()
        sock.settimeout(4)  # the stub's own limit is 3.1 s
        with contextlib.suppress(TimeoutError):
            sock.recv(1)
        sock.sendall(answer(0, b"late"))

    with control(tmp_path, serve) as path:
        outcome = call(config(path, timeout=0.1), CNI_COMMAND=command)
    assert outcome == Outcome(0, b"late" if command == "ADD" else b"", "")


def test_large_response_and_configuration(tmp_path: Path) -> None:
    def serve(sock: socket.socket) -> None:
        request, _ = receive(sock)
        sock.sendall(answer(0, request.config * 2))

    with control(tmp_path, serve) as path:
        given = config(path, filler="x" * 900_000)
        assert call(given).stdout == given * 2


@pytest.mark.parametrize(
    "said",
    [
        b"",
        b"\0\0",
        struct.pack(">I", 4) + b"\0\0\0\0",
        struct.pack(">I", 0xFFFFFFFF),
        struct.pack(">I", 100) + b"\0" * 20,
        struct.pack(">IBI", 5, 0, 1),
    ],
)
def test_malformed_responses(tmp_path: Path, said: bytes) -> None:
    def serve(sock: socket.socket) -> None:
        receive(sock)
        sock.sendall(said)

    with control(tmp_path, serve) as path:
        assert call(config(path)).code == 11


@pytest.mark.slow
def test_no_response_times_out(tmp_path: Path) -> None:
    def serve(sock: socket.socket) -> None:
        receive(sock)
        sock.recv(1)  # until the stub has gone

    with control(tmp_path, serve) as path:
        error = call(config(path, timeout=0.01)).error
    assert error["code"] == 11
    assert error["cniVersion"] == "0.4.0"
    assert "timed out" in error["details"]


@pytest.mark.slow
def test_status_of_a_hung_node_returns_before_the_kubelet_gives_up(tmp_path: Path) -> None:
    def serve(sock: socket.socket) -> None:
        receive(sock)
        sock.recv(1)

    (tmp_path / "cni.sock.served").touch()
    begin_s = time.monotonic()
    with control(tmp_path, serve) as path:
        call(config(path, timeout=25), CNI_COMMAND="STATUS").assert_empty()
    assert time.monotonic() - begin_s < 20


@pytest.mark.slow
def test_add_waits_for_a_node_that_is_being_launched(tmp_path: Path) -> None:
    def serve(sock: socket.socket) -> None:
        receive(sock)
        sock.sendall(answer(0, b"out"))

    with ThreadPoolExecutor() as pool, RunLock(tmp_path / "router.sock"):
        given = config(tmp_path / "cni.sock", timeout=24, pendingDir=str(tmp_path))
        adding = pool.submit(call, given)
        # these do not wait: a DEL is stored as pending, and STATUS returns at once
        begin_s = time.monotonic()
        call(given, CNI_COMMAND="DEL", CNI_IFNAME="eth0").assert_empty()
        assert call(given, CNI_COMMAND="STATUS").code == 50
        assert time.monotonic() - begin_s < 12
        with pytest.raises(TimeoutError):
            adding.result(3)  # longer than without a launch
        with control(tmp_path, serve):
            assert adding.result(30) == Outcome(0, b"out", "")


@pytest.mark.parametrize("lock", [LOCK_NAME, STANDBY_NAME])
@pytest.mark.parametrize("command", ["ADD", "CHECK", "GC"])
def test_a_call_that_control_drops_is_repeated(tmp_path: Path, command: str, lock: str) -> None:
    received = []

    def serve(sock: socket.socket) -> None:
        received.append(receive(sock)[0])
        if len(received) == 2:
            sock.sendall(answer(0, b"out"))

    with ThreadPoolExecutor() as pool, RunLock(tmp_path / "router.sock", lock):
        calling = pool.submit(call, config(tmp_path / "cni.sock"), CNI_COMMAND=command)
        for count in (1, 2):
            with control(tmp_path, serve) as path:
                until_sync(lambda count=count: len(received) == count, "the request")
            path.unlink()
        assert calling.result(30) == Outcome(0, b"out", "")
    assert received[0] == received[1]


@pytest.mark.slow
def test_add_gives_up_soon_where_nothing_is_launched(tmp_path: Path) -> None:
    with RunLock(tmp_path / "router.sock"):
        pass  # a node that was stopped leaves its file
    begin_s = time.monotonic()
    assert call(config(tmp_path / "cni.sock", timeout=24)).code == 11
    assert time.monotonic() - begin_s < 12


@pytest.mark.parametrize("path", ["/nowhere/cni.sock", "/etc/passwd", "/" + "x" * 200])
def test_control_is_down(path: str) -> None:
    error = call(config(Path(path), timeout=0.1)).error
    assert error["code"] == 11
    assert path in error["details"]
    assert "weave-net pod" in error["details"]


def test_default_paths() -> None:
    # nothing listens there on a machine that runs tests
    if not Path("/run/weave/cni.sock").exists():
        assert "/run/weave/cni.sock" in call(b'{"name":"n","timeout":0.1}').error["details"]


def test_no_command() -> None:
    error = call(b"", CNI_COMMAND="").error
    assert (error["code"], "CNI_COMMAND" in error["msg"]) == (4, True)


def test_oversized_input() -> None:
    assert call(b" " * (1 << 20) + b"{}").code == 6
    long: dict[str, Any] = {f"CNI_{number}": "x" * 100_000 for number in range(3)}
    assert call(b"{}", **long).code == 4


def test_del_stores_the_whole_request(tmp_path: Path) -> None:
    directory = tmp_path / "a" / "b"
    given = config(tmp_path / "none", pendingDir=str(directory))
    outcome = call(given, CNI_COMMAND="DEL", CNI_IFNAME="eth0")
    outcome.assert_empty()
    (path,) = directory.iterdir()
    assert path.name.startswith("c@eth0.")
    request = decode_request(path.read_bytes())
    assert request.config == given
    assert request.variables["CNI_COMMAND"] == "DEL"
    call(given, CNI_COMMAND="DEL", CNI_IFNAME="eth0").assert_empty()
    assert list(directory.iterdir()) == [path]


@pytest.mark.parametrize(("name", "value"), [("CNI_CONTAINERID", "../x"), ("CNI_IFNAME", "a/b")])
def test_del_makes_no_odd_files(tmp_path: Path, name: str, value: str) -> None:
    given = config(tmp_path / "none", pendingDir=str(tmp_path / "pending"))
    variables: dict[str, Any] = {"CNI_COMMAND": "DEL", "CNI_IFNAME": "eth0", name: value}
    assert call(given, **variables).code == 4
    assert not (tmp_path / "pending").exists()


@pytest.mark.slow
def test_it_builds_without_a_static_libc_and_despite_warnings(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Fedora has no libc.a, and a newer compiler has more warnings."""
    compiler = tmp_path / "cc"
    compiler.write_text(
        '#!/bin/sh\ncase "$*" in *-static*) exit 1; esac\nexec gcc -Wtraditional "$@" 2>/dev/null\n'
    )
    monkeypatch.delenv("WEFT_WERROR", raising=False)
    build.build(tmp_path / "stub", compiler=f"sh {compiler}")
    assert b"supportedVersions" in call(b"", tmp_path / "stub", CNI_COMMAND="VERSION").stdout
    monkeypatch.setenv("WEFT_WERROR", "1")
    with pytest.raises(subprocess.CalledProcessError):
        build.build(tmp_path / "stub", compiler=f"sh {compiler}")


# --- any bytes ------------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def sanitized(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Compile the stub with the address and undefined-behaviour sanitizers."""
    target = tmp_path_factory.mktemp("stub") / "weft-cni"
    build.build(target, "address,undefined")
    return target


VALUES = st.one_of(
    st.text(max_size=30), st.integers(), st.booleans(), st.none(), st.lists(st.text(max_size=5))
)
OBJECTS = st.dictionaries(
    st.sampled_from(["cniVersion", "name", "routerSocket", "pendingDir", "timeout", "x", "ipam"]),
    st.one_of(VALUES, st.dictionaries(st.sampled_from(["name", "timeout"]), VALUES)),
)
SETTINGS = settings(
    max_examples=150, deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture]
)


def sane(outcome: Outcome) -> None:
    assert "Sanitizer" not in outcome.stderr
    assert "runtime error" not in outcome.stderr
    assert outcome.status == 1
    assert isinstance(outcome.code, int)


@pytest.mark.slow
@SETTINGS
@given(st.binary(max_size=200), st.sampled_from(["STATUS", "VERSION", "CHECK"]))
def test_any_standard_input(sanitized: Path, stdin: bytes, command: str) -> None:
    outcome = call(stdin, sanitized, CNI_COMMAND=command)
    if command == "VERSION":
        assert outcome.result["supportedVersions"]
    else:
        sane(outcome)


@pytest.mark.slow
@SETTINGS
@given(OBJECTS, st.integers(0, 400))
def test_any_configuration(sanitized: Path, shape: dict[str, Any], cut: int) -> None:
    stdin = json.dumps({**shape, "routerSocket": "/nowhere/x"}).encode()
    text = stdin[: len(stdin) - cut] if cut < 40 else stdin
    sane(call(text, sanitized, CNI_COMMAND="CHECK"))


@pytest.mark.slow
@SETTINGS
@given(st.binary(min_size=1, max_size=120).filter(lambda text: 0 not in text))
def test_any_variable(sanitized: Path, text: bytes) -> None:
    given_config = b'{"name":"n","routerSocket":"/nowhere/' + text.hex().encode() + b'"}'
    outcome = call(given_config, sanitized, CNI_COMMAND=text, CNI_CONTAINERID=text, CNI_IFNAME=text)
    if text == b"VERSION":
        return
    sane(outcome)


@pytest.mark.slow
@SETTINGS
@given(st.binary(min_size=1, max_size=60).filter(lambda text: 0 not in text))
def test_any_socket_path_comes_out_as_json(sanitized: Path, text: bytes) -> None:
    quoted = text.replace(b"\\", b"").replace(b'"', b"")
    given_config = b'{"name":"n","timeout":0.1,"routerSocket":"/nowhere/' + quoted + b'"}'
    sane(call(given_config, sanitized))


def has_libfuzzer() -> bool:
    if shutil.which("clang") is None:
        return False
    runtime = subprocess.check_output(["clang", "-print-resource-dir"], text=True).strip()
    return any(Path(runtime, "lib").rglob("libclang_rt.fuzzer*.a"))


@pytest.mark.slow
def test_libfuzzer(tmp_path: Path) -> None:
    if not has_libfuzzer():
        pytest.skip("needs clang and libclang-rt-dev")
    directory = STUB.parent
    target = tmp_path / "fuzz"
    sources = [
        directory / "json.c",
        directory / "pending.c",
        ROOT / "tests" / "cni" / "stub_fuzz.c",
    ]
    sources.append(tmp_path / "write_all.c")
    sources[-1].write_text(
        '#include "stub.h"\nint write_all(int fd, const void *data, size_t len)\n'
        "{\n    (void)fd;\n    (void)data;\n    return (int)(len & 0);\n}\n"
        "uint8_t request[HEADER_LEN + NAME_MAX_LEN + ENVIRONMENT_MAX + CONFIG_MAX + 4];\n"
    )
    flags = ["-std=gnu2x", "-O1", "-g", "-fsanitize=fuzzer,address,undefined", f"-I{directory}"]
    subprocess.run(["clang", *flags, "-o", target, *sources], check=True)
    seeds = tmp_path / "seeds"
    seeds.mkdir()
    (seeds / "config").write_bytes(config(Path("/run/x"), timeout=2.5, ipam={"name": ["x"]}))
    done = subprocess.run(
        [target, "-runs=200000", "-max_total_time=20", "-max_len=2048", seeds],
        capture_output=True,
        text=True,
        check=False,
        cwd=tmp_path,
    )
    assert done.returncode == 0, done.stderr[-3000:]
