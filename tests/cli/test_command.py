"""Tests of the ``weft`` process: exit codes, one-line errors, and commands that exec a program."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.control.processes import PEERS, ROOT, weft
from weftnet.base.version import described
from weftnet.control.run_lock import RunLock


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["launch", "--port", "x"], "--port: "),
        (["launch", "--port", "99999"], "--port: "),
        (["launch", "--bogus"], "No such option: --bogus"),
        (["control", "--log-level", "loud"], "--log-level: 'loud' is not one of debug, info"),
        (["control", "--log-format", "xml"], "--log-format: 'xml' is not one of kv, json"),
        (
            # Control stores its error next to its socket, and cannot create this directory.
            ["control", "--static", "/nonexistent/peers.toml", "--control-socket", "/dev/null/s"],
            "--static: /nonexistent/peers.toml: cannot be read: No such file",
        ),
        (["launch", "--print-peer-name", "--adopt", "--host-root", "/none"], "--host-root: "),
        (["launch", "--weave-bridge", "x" * 16], "--weave-bridge: interface name: "),
        (["attach-bridge", "--weave-bridge", "a/b"], "--weave-bridge: interface name: "),
        (["rmpeer", "host1", "a/b"], "rmpeer: 'a/b' is not a peer's name; "),
        (["rmpeer", ""], "rmpeer: '' is not a peer's name; "),
        (["rmpeer", ".."], "rmpeer: '..' is not a peer's name; "),
        (
            ["control", "--static"],
            "Option '--static' requires an argument; see 'weft control --help'",
        ),
        (["status", "nonsense"], "status: no section 'nonsense'; use targets"),
        (["status", "--http-addr", "/nonexistent/sock"], "no node is running on this host"),
        (["report", "--http-addr", "not an address"], "--http-addr: "),
        (["fly"], "No such command 'fly'"),
        (["detach", "--name", "\udcff", "c1"], "\\udcff: this argument is not valid UTF-8"),
        (["connect", "a\udc80"], "a\\udc80: this argument is not valid UTF-8"),
        (["rmpeer", "x" * 70000, "--http-addr", "127.0.0.1:1"], f"/peer/{'x' * 58}: this request"),
    ],
)
def test_user_errors_are_one_line_and_exit_one(arguments: list[str], message: str) -> None:
    done = weft(*arguments)
    assert done.returncode == 1
    assert done.stdout == ""
    assert done.stderr.startswith(f"weft: {message}")
    assert done.stderr.count("\n") == 1, done.stderr


@pytest.mark.slow
def test_all_forms_of_version() -> None:
    for words in (["version"], ["--version"], ["launch", "--version"], ["control", "--version"]):
        done = weft(*words)
        assert (done.returncode, done.stdout) == (0, f"weft {described()}\n")


def test_connection_refused_on_tcp() -> None:
    done = weft("status", "--http-addr", "127.0.0.1:1")
    assert done.returncode == 2
    assert "is not running; run 'weft launch --detach'" in done.stderr


@pytest.mark.parametrize("unbuffered", ["", "1"])
def test_output_that_cannot_be_written(unbuffered: str) -> None:
    environ = os.environ | {"PYTHONPATH": str(ROOT), "PYTHONUNBUFFERED": unbuffered}
    argv = [sys.executable, "-m", "weftnet.cli", "version"]
    with Path("/dev/full").open("wb") as full:
        done = subprocess.run(
            argv, env=environ, stdout=full, stderr=subprocess.PIPE, text=True, check=False
        )
    complaint = "weft: cannot write to standard output: No space left on device\n"
    assert (done.returncode, done.stderr) == (1, complaint)
    reading, writing = os.pipe()
    os.close(reading)
    with os.fdopen(writing, "wb") as closed:
        done = subprocess.run(
            argv, env=environ, stdout=closed, stderr=subprocess.PIPE, text=True, check=False
        )
    assert (done.returncode, done.stderr) == (1, "")


@pytest.mark.slow
def test_a_running_node_without_its_socket(tmp_path: Path) -> None:
    with RunLock(tmp_path / "router.sock"):
        done = weft("status", "--http-addr", str(tmp_path / "weave.sock"))
    assert done.returncode == 2
    assert f"the node (process {os.getpid()}) does not respond at {tmp_path}" in done.stderr


@pytest.mark.slow
@pytest.mark.parametrize("command", ["launch", "control", "router", "status", "report"])
def test_help_has_examples(command: str) -> None:
    done = weft(command, "--help")
    assert done.returncode == 0
    assert f"weft {command}" in done.stdout.split("Examples:")[1]


@pytest.mark.slow
def test_bare_command_is_usage_on_stderr() -> None:
    done = weft()
    assert done.returncode == 1
    assert done.stdout == ""
    assert "launch" in done.stderr
    assert weft("--help").returncode == 0


def test_version() -> None:
    for arguments in (["version"], ["--version"]):
        done = weft(*arguments)
        assert done.returncode == 0
        assert done.stdout.startswith("weft ")


@pytest.mark.slow
def test_a_bad_peers_file_ends_launch_before_the_router(tmp_path: Path) -> None:
    peers = tmp_path / "peers.toml"
    peers.write_text(PEERS.replace("127.0.0.2", "fe80::2"))
    done = weft(
        *("launch", "--static", str(peers), "--nickname", "host1", "--no-password"),
        *("--control-socket", str(tmp_path / "r"), "--http-addr", str(tmp_path / "w")),
    )
    assert done.returncode == 1
    assert done.stderr.startswith(f"weft: --static: {peers}: [[peer]] 2: ")
    assert done.stderr.count("\n") == 1
    assert not (tmp_path / "r").exists()


def test_the_working_directory_is_not_imported(tmp_path: Path) -> None:
    for package in ("control", "router", "base"):
        (tmp_path / package).mkdir()
        (tmp_path / package / "__init__.py").write_text("raise SystemExit('hijacked')")
    done = subprocess.run(
        [sys.executable, "-P", "-m", "weftnet.cli", "version"],
        cwd=tmp_path,
        env=os.environ | {"PYTHONPATH": str(ROOT)},
        capture_output=True,
        text=True,
        check=False,
        timeout=30,
    )
    assert done.returncode == 0, done.stderr


_INTERRUPTED_IMPORT = """
import signal, sys

class Finder:
    def find_spec(self, name, *_):
        if name == "weftnet.cli.main":
            signal.raise_signal(signal.SIGINT)

sys.meta_path.insert(0, Finder())
from weftnet.cli.entry import main
sys.exit(main())
"""
_INTERRUPTED_SET_UP = """
import signal, sys
import typer

typer.main.get_command = lambda _: signal.raise_signal(signal.SIGINT)
from weftnet.cli.entry import main
sys.exit(main())
"""


@pytest.mark.parametrize("program", [_INTERRUPTED_IMPORT, _INTERRUPTED_SET_UP])
def test_an_interrupt_during_startup_prints_no_traceback(program: str) -> None:
    done = subprocess.run(
        [sys.executable, "-c", program, "--version"],
        env=os.environ | {"PYTHONPATH": str(ROOT)},
        capture_output=True,
        text=True,
        check=False,
        timeout=30,
    )
    assert (done.returncode, done.stdout, done.stderr) == (130, "", "")


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        (["router", "--mtu", "1410"], '-P -m weftnet.router {"bridge":"weave",'),
        (
            ["demo", "--nodes", "5", "--json"],
            "-P -m weftnet.lab.demo --nodes=5 --topology=mesh --seconds=1 --json\n",
        ),
    ],
    ids=["router", "demo"],
)
def test_commands_that_become_another_process(
    words: list[str], expected: str, tmp_path: Path
) -> None:
    stand_in = tmp_path / "python"
    stand_in.write_text('#!/bin/sh\necho "$@"\n')
    stand_in.chmod(0o755)
    code = (
        "import sys\nfrom weftnet.cli.main import main\n"
        f"sys.executable = {str(stand_in)!r}\n"
        f"sys.exit(main({words!r}))"
    )
    done = subprocess.run(
        [sys.executable, "-c", code],
        env=os.environ | {"PYTHONPATH": str(ROOT)},
        capture_output=True,
        text=True,
        check=False,
        timeout=30,
    )
    assert done.stdout.startswith(expected), done.stderr
