"""Tests that a lab leaves nothing behind, however it ends. They need root.

Each test runs a lab in a separate process. All descendants of that process inherit a token in
their environment, and no process with the token may remain. A veth pair with one end in the lab's
network namespace shows that the kernel has freed the namespace too, because the pair vanishes
with the namespace.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import tempfile
import time
import uuid
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.lab.leftovers import environment, processes
from tests.tree import ROOT
from tests.waiting import TIMEOUT_S, until_sync
from weftnet.lab.namespaces import Namespaces

pytestmark = [
    pytest.mark.netns,
]

LAB = """
from weftnet.base.importing import importing

with importing():
    print("begun", flush=True)
    import json, os, sys, anyio
    from weftnet.lab.lab import Lab
    import anyio._backends._asyncio  # else anyio.run imports it, where a SIGINT can be lost

async def main():
    async with Lab(2) as lab:
        lab.raw_pair(), lab.vxlan_pair()
        # One child that leaves its session, one that ignores what it can.
        lab.hosts[0].spawn("sh", "-c", "setsid sleep 1000 & exec sleep 1000")
        child = lab.hosts[0].spawn("sh", "-c", "trap '' INT TERM HUP; sleep 1000; sleep 1000")
        lab.hosts[1].spawn(sys.executable, "-c", "import os, time; os.fork(); time.sleep(1000)")
        print(json.dumps({"child": child.pid}), flush=True)
        await anyio.wait_readable(0)
        if os.read(0, 100).strip() == b"raise":
            raise RuntimeError("on purpose")

anyio.run(main)
"""
#: A run under nohup, or as a background job, would pass on the signals that it ignores.
COMMAND = ("env", "--default-signal", sys.executable, "-c", LAB)


def _outside() -> tuple[str, str, list[str], str]:
    """Return everything outside of the lab's namespaces that a lab might leave."""
    names = subprocess.run(["ip", "netns"], capture_output=True, text=True, check=True).stdout
    links = subprocess.run(["ip", "-o", "link"], capture_output=True, text=True, check=True).stdout
    mounts = Path("/proc/self/mounts").read_text()
    own = sorted(
        str(path)
        for directory in (tempfile.gettempdir(), "/run")
        for path in Path(directory).glob("*weft*")
    )
    return names, links, own, mounts


class LabProcess:
    """A lab in a process of its own, and the witness tied to its first host."""

    def __init__(self, witness: Namespaces) -> None:
        self.token = uuid.uuid4().hex
        self.process = subprocess.Popen(
            COMMAND,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            text=True,
            env=environment(self.token),
            start_new_session=True,
        )
        assert self.process.stdout is not None
        assert self.process.stdout.readline() == "begun\n"
        facts: dict[str, Any] = json.loads(self.process.stdout.readline())
        self.namespaces = witness
        self.here = witness.create("witness")
        peer = f"name twin netns /proc/{facts['child']}/ns/net"
        witness.ip(self.here, [f"link add witness type veth peer {peer}"])
        until_sync(lambda: len(processes(self.token)) >= 7, "the children have forked")

    def witnessed(self) -> bool:
        """Whether the lab's namespace still exists."""
        return "witness" in self.namespaces.read(self.here, "/proc/net/dev")

    def end(self, how: str) -> int:
        """End it by a line on its standard input or by a signal; its exit status."""
        if how.startswith("SIG"):
            self.process.send_signal(signal.Signals[how])
        else:
            assert self.process.stdin is not None
            self.process.stdin.write(how + "\n")
            self.process.stdin.flush()
        return self.process.wait(TIMEOUT_S)

    def close(self) -> None:
        """Leave nothing even when the test failed."""
        self.process.kill()
        self.process.communicate()


@pytest.fixture
def running() -> Iterator[LabProcess]:
    """Start a lab with processes that do not end by themselves."""
    witness = Namespaces()
    lab = LabProcess(witness)
    yield lab
    lab.close()
    witness.close()


@pytest.mark.parametrize(
    ("how", "status"),
    [
        ("leave", {0}),
        ("raise", {1}),
        ("SIGINT", {1, 130, -signal.SIGINT}),
        ("SIGTERM", {-signal.SIGTERM}),
        ("SIGHUP", {-signal.SIGHUP}),
        ("SIGKILL", {-signal.SIGKILL}),
        ("SIGQUIT", {-signal.SIGQUIT}),
    ],
)
def test_nothing_stays(running: LabProcess, how: str, status: set[int]) -> None:
    assert running.witnessed()
    assert running.end(how) in status
    until_sync(lambda: not processes(running.token))
    until_sync(lambda: not running.witnessed())


@pytest.mark.parametrize("how", ["leave", "SIGKILL"])
def test_the_lab_is_invisible_outside(how: str, tmp_path: Path) -> None:
    """The outside is a machine of its own, which other tests do not change meanwhile."""
    machine = ("unshare", "--pid", "--fork", "--kill-child", "--mount-proc", "--net")
    script = 'mount -t tmpfs run /run && "$0" -c "$1"'
    code = f"from {__name__} import check_invisible; check_invisible({how!r})"
    env = os.environ | {"TMPDIR": str(tmp_path), "PYTHONPATH": str(ROOT)}
    subprocess.run([*machine, "sh", "-c", script, sys.executable, code], env=env, check=True)


def check_invisible(how: str) -> None:
    before = _outside()
    witness = Namespaces()
    lab = LabProcess(witness)
    try:
        assert (now := _outside()) == before, (before, now)  # not even while it runs
        lab.end(how)
        until_sync(lambda: not processes(lab.token))
        assert (now := _outside()) == before, (before, now)
    finally:
        lab.close()
        witness.close()


@pytest.mark.daily
@pytest.mark.parametrize("delay_s", [0.0, 0.08, 0.18, 0.23, 0.28, 0.33, 0.38])
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGKILL], ids=["SIGINT", "SIGKILL"])
def test_interrupted_while_it_builds(delay_s: float, number: signal.Signals) -> None:
    """Counted from the program's first own line: before it, Python itself may lose a SIGINT.

    importlib forgets a module's lock in a weak reference's callback, whose KeyboardInterrupt is
    printed and goes no further.
    """
    token = uuid.uuid4().hex
    process = subprocess.Popen(
        COMMAND,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
        env=environment(token),
        start_new_session=True,
    )
    try:
        assert process.stdout is not None
        assert process.stdout.readline() == b"begun\n"
        time.sleep(delay_s)
        process.send_signal(number)
        assert process.wait(TIMEOUT_S) != 0
        until_sync(lambda: not processes(token))
    finally:
        process.kill()
        process.communicate()


def test_killing_the_guardian_removes_the_lab(running: LabProcess) -> None:
    guardians = [
        pid
        for pid in processes(running.token)
        if b"guardian.py" in Path(f"/proc/{pid}/cmdline").read_bytes()
    ]
    assert len(guardians) == 2
    os.kill(min(guardians), signal.SIGKILL)
    alone = [running.process.pid]
    until_sync(lambda: processes(running.token) == alone)


def test_control_groups_end_with_the_lab() -> None:
    """Remove the control groups of a lab's containers: they are the machine's, so the lab must."""
    namespaces = Namespaces()
    hierarchies = [path.parent for path in Path("/sys/fs/cgroup").glob("*/cgroup.clone_children")]
    made = [top / namespaces.control_group for top in hierarchies or [Path("/sys/fs/cgroup")]]
    try:
        for group in made:
            (group / "h1" / "pod").mkdir(parents=True)
    finally:
        namespaces.close()
    assert [group for group in made if group.exists()] == []
