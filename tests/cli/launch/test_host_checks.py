"""Tests that a launch on an unsuitable host fails with one line, before it changes anything."""

from __future__ import annotations

import errno
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.host.firewall.kernels import lacking
from weftnet.cli.main import main
from weftnet.linux import kernel


def weft_apart(*words: str, through: tuple[str, ...] = ()) -> subprocess.CompletedProcess[str]:
    """Run a command such that a node which starts by mistake finds nothing of this machine."""
    hide = "for each in /run /var/lib /var/log; do mount -t tmpfs none $each; done"
    argv = ["unshare", "--net", "--pid", "--fork", "--kill-child", "--mount-proc"]
    argv += ["sh", "-ec", f'{hide}; exec "$@"', "-", *through, sys.executable, "-m", "weftnet.cli"]
    return subprocess.run([*argv, *words], capture_output=True, text=True, timeout=30, check=False)


def boot(monkeypatch: pytest.MonkeyPatch, release: str) -> None:
    system = os.uname()
    monkeypatch.setattr(os, "uname", lambda: os.uname_result((*system[:2], release, *system[3:])))


@pytest.mark.parametrize(
    ("release", "is_too_old"),
    [
        ("4.4.302+", True),
        ("5.4.0-204-generic", True),
        ("4.18.0-25-generic", True),
        ("4.18.0-553.el8_10.x86_64", False),
        ("5.6.0", False),
        ("5.10.0-28-amd64", False),
    ],
)
def test_the_oldest_kernel(monkeypatch: pytest.MonkeyPatch, release: str, is_too_old: bool) -> None:
    boot(monkeypatch, release)
    assert bool(kernel.version_problem()) is is_too_old


def test_a_backported_kernel_needs_pidfd_open(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(_: int) -> int:
        raise OSError(errno.ENOSYS, os.strerror(errno.ENOSYS))

    boot(monkeypatch, "4.18.0-147.el8.x86_64")
    monkeypatch.setattr(kernel, "pidfd_open", refuse)
    assert "lacks the system call pidfd_open" in kernel.version_problem()


@pytest.mark.netns
@pytest.mark.parametrize("command", ["launch", "control", "router", "demo", "docker-node"])
def test_no_node_starts_on_an_old_kernel(command: str) -> None:
    done = weft_apart(command, through=("setarch", "--uname-2.6"))
    assert done.returncode == 78, done.stderr
    (line,) = done.stderr.splitlines()
    assert line.endswith("is too old: Weftnet needs Linux 5.6 or newer")


def test_doctor_names_an_old_kernel(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    boot(monkeypatch, "4.14.355")
    assert main(["doctor", "--weave-bridge=weave", f"--http-addr={tmp_path}/none.sock"]) == 1
    assert "the kernel 4.14.355 is too old" in capsys.readouterr().out.splitlines()[1]


@pytest.mark.netns
@pytest.mark.parametrize(
    ("words", "part", "named"),
    [
        (["launch"], "masquerade", "CONFIG_NFT_MASQ"),
        (["launch", "--detach"], "ip", "CONFIG_NF_TABLES_IPV4"),
        (["control", "--port-security"], "bridge", "CONFIG_NF_TABLES_BRIDGE"),
    ],
)
def test_a_take_over_tries_the_rules_first(
    words: list[str], part: str, named: str, tmp_path: Path
) -> None:
    files = (f"--db-prefix={tmp_path}/weave", f"--control-socket={tmp_path}/control.sock")
    weave_net = ("sh", "-ec", 'nft "add table ip nat; add chain ip nat WEAVE"; exec "$@"', "-")
    with lacking(part):
        done = weft_apart(*words, "--adopt", *files, through=weave_net)
    assert done.returncode == 1
    (line,) = done.stderr.splitlines()
    assert line.startswith("weft: --adopt: ")
    assert named in line
    assert list(tmp_path.iterdir()) == []


@pytest.mark.netns
@pytest.mark.parametrize("left", ["", "add table ip nat; add chain ip nat WEAVE"])
def test_a_restart_with_adopt_is_not_refused_for_its_rules(left: str, tmp_path: Path) -> None:
    """Weave Net's rules stay with ``--expect-npc``, and while the node's own are refused."""
    script = f"""
import subprocess
from weftnet.cli.launch.host_checks import ControlOptions, check_take_over
from weftnet.state.store import StateStore
if {left!r}:
    subprocess.run(["nft", {left!r}], check=True)
    StateStore.open("{tmp_path}/weft-").close()
check_take_over(ControlOptions(adopt=True, db_prefix="{tmp_path}/weft-"))
"""
    with lacking("masquerade"):
        subprocess.run(["unshare", "--net", sys.executable, "-c", script], check=True)
