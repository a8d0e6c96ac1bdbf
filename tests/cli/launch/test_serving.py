"""Tests of a real supervisor that takes requests, with scripted children that wait at any step."""

from __future__ import annotations

import os
import signal
import socket
import time
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.control.processes import Running, control_arguments
from tests.waiting import until_sync
from weftnet.base.errors import ConfigError
from weftnet.cli.launch.request import SOCKET_NAME, Request, Result, taking_turn
from weftnet.cli.launch.stored import Edit, Stored
from weftnet.control.restarts import RestartLog

pytestmark = pytest.mark.slow

#: The points at which a change waits while the old router forwards, in their order.
STEPS = ("new-router-checks", "old-control-stops", "new-control-begins", "new-router-begins")


class Node(Running):
    """A node with a settings file and the nickname "old" (tests/cli/launch/scripted_node.py)."""

    def __init__(self, directory: Path) -> None:
        self.directory, self.file = directory, directory / "weft.env"
        self.control_socket = directory / "router.sock"
        words = [*control_arguments(directory)[3:], f"--control-socket={self.control_socket}"]
        self.file.write_text(f'WEFT_ARGS="--nickname=old --http-addr= {" ".join(words)}"\n')
        self.commands = ThreadPoolExecutor()
        argv = ["-m", "tests.cli.launch.scripted_node", str(directory)]
        super().__init__(directory, argv, WEFT_ENV_FILE=str(self.file))

    def hold(self, step: str) -> None:
        (self.directory / f"{step}.hold").touch()

    def release(self) -> None:
        for each in self.directory.glob("*.hold"):
            each.unlink()

    def reached(self, step: str) -> int:
        """Wait until a child has reached a step, and return its pid."""
        until_sync((self.directory / step).exists, step)
        return int((self.directory / step).read_text())

    def ask(self, nickname: str) -> Future[Result]:
        def ask() -> Result:
            with taking_turn(self.control_socket) as turn:
                assert turn is not None
                return turn.ask(Request(Edit({"nickname": [f"--nickname={nickname}"]})))

        return self.commands.submit(ask)

    def children(self) -> list[str]:
        """List the children that run, as NICKNAME-ROLE."""
        pids = Path(f"/proc/{self.pid}/task/{self.pid}/children").read_text().split()
        known = {each.read_text(): each.name for each in self.directory.glob("*-checks")}
        return sorted(known.get(pid, "starting").removesuffix("-checks") for pid in pids)

    def until_runs(self, nickname: str) -> None:
        """Wait until these children alone run, and check that their options are stored."""
        wanted = [f"{nickname}-control", f"{nickname}-router"]
        until_sync(lambda: self.children() == wanted, f"only {wanted} run")
        assert f"--nickname={nickname}" in Stored(self.file).file.arguments


@pytest.fixture
def node(tmp_path: Path) -> Iterator[Node]:
    with Node(tmp_path) as node:
        node.until_notified("READY=1")
        yield node
        node.release()
    node.commands.shutdown()
    assert "Traceback" not in node.stderr


def test_requests_take_turns_and_a_repeated_one_changes_nothing(node: Node) -> None:
    node.hold("new-control-begins")
    first = node.ask("new")
    node.reached("new-control-begins")
    second = node.ask("newer")
    node.release()
    assert first.result() == second.result() == Result(is_restarted=True)
    node.until_runs("newer")
    assert node.ask("newer").result() == Result()
    assert not RestartLog(node.control_socket).recent(time.time())


def test_an_edit_of_the_file_during_a_change_is_kept(node: Node) -> None:
    node.hold("new-control-begins")
    result = node.ask("new")
    node.reached("new-control-begins")
    node.file.write_text(node.file.read_text().replace('="', '="--dns-ttl=21 '))
    node.release()
    assert result.result() == Result(is_restarted=True)
    node.until_runs("new")
    assert "--dns-ttl=21" in Stored(node.file).file.arguments
    assert node.ask("new").result().is_restarted, "the next request applies the edit"


@pytest.mark.parametrize("victim", ["control", "router"])
@pytest.mark.parametrize("step", STEPS)
def test_the_death_of_a_new_process_changes_nothing(node: Node, step: str, victim: str) -> None:
    router, control = node.reached("old-router-serves"), node.reached("old-control-serves")
    node.hold(step)
    result = node.ask("new")
    node.reached(step)
    os.kill(node.reached(f"new-{victim}-checks"), signal.SIGKILL)
    until_sync(lambda: "new" not in str(node.children()), "the undoing")
    node.release()
    assert result.result() == Result(error=f"the new {victim} has ended with SIGKILL")
    if step != "new-router-checks":
        until_sync(lambda: node.reached("old-control-serves") != control, "control is back")
    node.until_runs("old")
    assert node.ask("newer").result().is_restarted
    node.until_runs("newer")
    assert node.reached("old-router-serves") == router
    assert not RestartLog(node.control_socket).recent(time.time())


@pytest.mark.parametrize("victim", ["control", "router"])
def test_the_death_of_an_old_process_fails_nothing(node: Node, victim: str) -> None:
    node.hold("new-router-checks")
    result = node.ask("new")
    node.reached("new-router-checks")
    os.kill(node.reached(f"old-{victim}-serves"), signal.SIGKILL)
    node.release()
    assert result.result() == Result(is_restarted=True)
    node.until_runs("new")


def test_a_router_that_has_taken_over_outlives_its_control(node: Node) -> None:
    node.hold("old-router-stops")
    result = node.ask("new")
    node.reached("old-router-stops")
    router, control = node.reached("new-router-serves"), node.reached("new-control-serves")
    os.kill(control, signal.SIGKILL)
    until_sync(lambda: "new-control" not in node.children(), "the supervisor has noticed")
    node.release()
    assert result.result() == Result(is_restarted=True)
    node.until_runs("new")
    assert node.reached("new-router-serves") == router


@pytest.mark.parametrize("signum", [signal.SIGTERM, signal.SIGKILL], ids=["stop", "kill"])
@pytest.mark.parametrize("step", [*STEPS, "old-router-stops"])
def test_the_end_of_the_node_leaves_nothing(node: Node, step: str, signum: int) -> None:
    before = node.file.read_text()
    node.hold(step)
    result = node.ask("new")
    node.reached(step)
    names = [f"{age}-{role}-checks" for age in ("old", "new") for role in ("control", "router")]
    processes = [Path(f"/proc/{node.reached(name)}/exe") for name in names]
    node.signal(signum)
    with pytest.raises(ConfigError, match="during the change"):
        result.result()
    node.release()
    assert node.wait() == (0 if signum == signal.SIGTERM else -signum)
    until_sync(lambda: not any(map(os.path.exists, processes)), "all children have ended")
    assert node.file.read_text() == before


def test_a_command_may_leave_at_any_time(node: Node) -> None:
    edit = b'{"edit": {"changes": {"nickname": ["--nickname=new"]}}}'
    for sent in (b"", edit, b"no JSON\n", b'{"edit": 7}\n', edit + b"\n"):
        node.until_runs("old")
        with taking_turn(node.control_socket) as turn:
            os.write(turn.stream.fileno(), sent)
    with socket.socket(socket.AF_UNIX) as early:  # It leaves before the greeting.
        early.connect(str(node.control_socket.with_name(SOCKET_NAME)))
    assert node.ask("new").result() == Result()
    node.until_runs("new")
    assert node.control_socket.with_name(SOCKET_NAME).stat().st_mode & 0o777 == 0o600
