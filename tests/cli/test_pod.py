"""Tests of the commands that manage a host, when the node runs in a container or pod."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.control.processes import ROOT, weft
from weftnet.cni.install import CONFLIST
from weftnet.kube_pod import spare

pytestmark = [pytest.mark.root, pytest.mark.slow]

_HOLD = """
import sys
from pathlib import Path
from weftnet.control.run_lock import RunLock
with RunLock(Path(sys.argv[1])):
    print(flush=True)
    sys.stdin.read()
"""


@pytest.fixture
def places(tmp_path: Path) -> dict[str, str]:
    """Install the plugins; return the options that name them, and a node's other files."""
    places = {
        name: f"--{name}={tmp_path / name}"
        for name in ("plugin-dir", "config-dir", "db-prefix", "control-socket", "http-addr")
    }
    assert weft("setup-cni", "--now", places["plugin-dir"], places["config-dir"]).returncode == 0
    return places


@contextmanager
def node(directory: Path, *before: str, **environment: str) -> Iterator[subprocess.Popen[bytes]]:
    """Run a process that holds the node's lock."""
    argv = [*before, sys.executable, "-c", _HOLD, str(directory / "control-socket")]
    pipe = subprocess.PIPE
    with subprocess.Popen(
        argv, stdin=pipe, stdout=pipe, cwd=ROOT, env=os.environ | environment
    ) as process:
        assert process.stdout is not None
        assert process.stdout.readline()
        yield process
        assert process.poll() is None, "the node was stopped"
    assert (directory / "config-dir" / CONFLIST).exists()


@pytest.mark.parametrize(
    ("command", "without", "remedy"),
    [
        ("reset --force --kubernetes", "", "uninstall.yaml"),
        ("stop", "plugin-dir config-dir db-prefix http-addr", "delete this pod"),
        ("set --mtu 1400", "plugin-dir config-dir db-prefix http-addr control-socket", "ConfigMap"),
        ("reload", "plugin-dir config-dir db-prefix http-addr control-socket", "ConfigMap"),
        ("launch --detach", "plugin-dir config-dir", "ConfigMap"),
        ("hand-back", "http-addr", "kubectl debug"),
        ("setup-cni --uninstall", "http-addr", "uninstall.yaml"),
    ],
)
def test_nothing_is_changed_in_the_nodes_pod(
    tmp_path: Path,
    places: dict[str, str],
    monkeypatch: pytest.MonkeyPatch,
    command: str,
    without: str,
    remedy: str,
) -> None:
    monkeypatch.setenv(spare.VARIABLE, str(tmp_path / "spare"))
    options = (option for name, option in places.items() if name not in without.split())
    with node(tmp_path):
        done = weft(*command.split(), *options, apart=True)
    assert done.returncode == 1
    assert remedy in done.stderr


def test_reset_on_the_host_leaves_a_pods_node_alone(tmp_path: Path, places: dict[str, str]) -> None:
    with node(tmp_path, **{spare.VARIABLE: "/run/pod/spare.sock"}):
        done = weft("reset", "--kubernetes", *places.values(), apart=True)
    assert "the kubelet would start it again" in done.stderr


def test_reset_does_not_end_its_own_container(tmp_path: Path, places: dict[str, str]) -> None:
    reset = (sys.executable, "-m", "weftnet.cli", "reset", "--force", "--kubernetes")
    with node(tmp_path, "unshare", "--pid", "--fork") as process:
        inside = f"--pid=/proc/{process.pid}/ns/pid_for_children"
        for enter, reason in (
            (("nsenter", inside), "first process"),
            (("unshare", "-pf"), "another"),
        ):
            argv = ["unshare", "--net", *enter, *reset, *places.values()]
            done = subprocess.run(argv, capture_output=True, text=True, check=False, cwd=ROOT)
            assert reason in done.stderr
