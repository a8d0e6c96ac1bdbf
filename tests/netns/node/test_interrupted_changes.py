"""Tests of changes and upgrades of a real node during which a process dies or the node stops.

tests/cli/launch/test_change.py has every order of such events, in a model.
"""

from __future__ import annotations

import os
import signal
from pathlib import Path

import pytest

from tests.netns.node.test_changes import (
    hosts_of_their_own,
    is_connected,
    launch_pair,
    outcome,
    stored,
    weft,
)
from tests.netns.support import PASSWORD, Pinging, netns
from tests.tree import ROOT
from tests.waiting import until
from weftnet.lab.host import Host, weft_argv, weft_environment
from weftnet.lab.process import Process

pytestmark = netns(400)

ROLES = ("launch", "control", "router")
#: The points at which a change can be held, in their order. The control that stops is the old one.
STEPS = ("router-checks", "control-stops", "control-begins", "router-begins", "router-confirms")
#: Makes control and the router wait at a step while the host has the file STEP.hold.
HOLDING = """
import os, pathlib, sys, time
from weftnet.base import sdnotify, standby
role = {"weftnet.router": "router", "control": "control"}.get(sys.orig_argv[-2])

def reach(step):
    if (hold := pathlib.Path(f"/run/weave/{role}-{step}.hold")).exists():
        hold.with_suffix(".reached").touch()
        while hold.exists():
            time.sleep(0.01)

def hold(owner, name, before, after=""):
    def held(*arguments):
        reach(before)
        result = original(*arguments)
        reach(after)
        return result
    original = getattr(owner, name)
    setattr(owner, name, held)

hold(standby, "wait_for_activation", "checks", "begins")
hold(sdnotify.Notifier, "stopping", "stops")
if role == "router":
    from weftnet.router.handover import Handover
    hold(Handover, "confirm", "confirms")
"""


def release(directory: Path, patch: str) -> Path:
    """Return a ``Host.code`` with today's code at another path. Each process runs ``patch``."""
    directory.mkdir(exist_ok=True)
    (directory / "weftnet").symlink_to(ROOT / "weftnet")
    (directory / "sitecustomize.py").write_text(patch)
    return directory


def versioned(version: str) -> str:
    return f"from weftnet.base import version; version.VERSION = {version!r}\n"


def spawn(host: Host, words: str) -> Process:
    return host.spawn(*weft_argv(), *words.split(), env=weft_environment(host.code))


def pids(host: Host) -> dict[str, list[int]]:
    return {role: host.pids(role) for role in ROLES}


async def held_change(host: Host, step: str, words: str = "set --dns-ttl=7") -> Process:
    """Start a command, and return it once its change waits at ``step``."""
    await host.run("touch", f"/run/weave/{step}.hold")
    command = spawn(host, words)

    async def has_reached() -> bool:
        assert command.returncode is None, command.describe()
        found = await host.run("rm", f"/run/weave/{step}.reached", check=False)
        return found.returncode == 0

    await until(has_reached, step)
    return command


async def go_on(host: Host, step: str) -> None:
    await host.run("rm", f"/run/weave/{step}.hold")


@pytest.mark.daily
async def test_a_change_outlives_its_command_and_the_next_one_waits(tmp_path: Path) -> None:
    async with hosts_of_their_own(1) as lab:
        (host,) = lab.hosts
        host.code = release(tmp_path, HOLDING)
        await weft(host, "launch -d")
        supervisor = host.pids("launch")
        killed = await held_change(host, "control-begins")
        assert await killed.stop(signal.SIGKILL) == -signal.SIGKILL
        following = spawn(host, "set --dns-ttl=7")
        await go_on(host, "control-begins")
        assert await following.wait() == 0, following.describe()
        assert "changing the options" not in following.stderr()
        assert await stored(host) == 'WEFT_ARGS="--dns-ttl=7"\n'
        assert (await weft(host, "set")).stdout == "--dns-ttl=7\n"
        assert [len(each) for each in pids(host).values()] == [1, 1, 1]
        assert host.pids("launch") == supervisor


@pytest.mark.daily
async def test_two_changes_at_once_both_apply(tmp_path: Path) -> None:
    async with hosts_of_their_own(1) as lab:
        (host,) = lab.hosts
        host.code = release(tmp_path, HOLDING)
        await weft(host, "launch -d")
        first = await held_change(host, "router-checks")
        second = spawn(host, "set --mtu=1300")
        await until(lambda: "waiting for another command" in second.stderr(), "the second waits")
        await go_on(host, "router-checks")
        assert (await first.wait(), await second.wait()) == (0, 0)
        assert (await weft(host, "set")).stdout.split() == ["--dns-ttl=7", "--mtu=1300"]
        assert await stored(host) == 'WEFT_ARGS="--dns-ttl=7 --mtu=1300"\n'


@pytest.mark.daily
@pytest.mark.parametrize(("victim", "is_encrypted"), [("control", False), ("router", True)])
async def test_the_old_router_goes_on_if_a_new_process_is_killed(
    tmp_path: Path, victim: str, is_encrypted: bool
) -> None:
    async with hosts_of_their_own(2) as lab:
        _, host = lab.hosts
        host.code = release(tmp_path, HOLDING)
        for each in lab.hosts:
            password = each.write_password(PASSWORD)
        await launch_pair(lab, f"--password-file {password}" if is_encrypted else "--no-password")
        before = host.pids("launch"), host.pids("router"), await stored(host)
        for step in STEPS:
            old = host.pids(victim)
            async with Pinging(*lab.containers) as ping:
                command = await held_change(host, step)
                (new,) = set(host.pids(victim)).difference(old)
                os.kill(new, signal.SIGKILL)
                await until(lambda: len(host.pids("router")) == 1, "the new router has ended")
                await go_on(host, step)
                assert await command.wait() == 1, step
                assert f"the new {victim} has ended with SIGKILL" in command.stderr(), step
                await ping.back()
            # At the last step the new router's BPF programs are attached. They drop frames from
            # its death until the old router has attached its own again.
            assert not ping.missing or step == STEPS[-1], step
            assert not ping.duplicates, step
            assert (host.pids("launch"), host.pids("router"), await stored(host)) == before, step
        async with Pinging(*lab.containers) as ping:
            assert (await outcome(host, "set --dns-ttl=7"))["Node"] == "restarted"
            await until(lambda: is_connected(host), "the connection of the new control")
        assert ping.missing == []
        assert "Restarted" not in (await weft(host, "status")).stdout


@pytest.mark.daily
async def test_a_stop_during_a_change_leaves_no_process_and_stores_nothing(tmp_path: Path) -> None:
    async with hosts_of_their_own(1) as lab:
        (host,) = lab.hosts
        host.code = release(tmp_path, HOLDING)
        for step in ("router-checks", "control-begins", "router-confirms"):
            await weft(host, "launch -d --mtu=1300")
            assert "Restarted" not in (await weft(host, "status")).stdout, step
            command = await held_change(host, step)
            await weft(host, "stop")
            assert not any(pids(host).values()), step
            assert await command.wait() == 1
            assert "has been stopped" in command.stderr()
            assert await stored(host) == 'WEFT_ARGS="--mtu=1300"\n'
            await go_on(host, step)


async def is_whole(host: Host) -> bool:
    done = await host.run(*weft_argv(), "status", "connections", check=False)
    return done.returncode == 0 and "established" in done.stdout


async def until_restarted(host: Host, role: str) -> None:
    """Kill a child, and wait until the node is connected with another in its place."""
    (old,) = host.pids(role)
    os.kill(old, signal.SIGKILL)
    await until(lambda: host.pids(role) not in ([], [old]), f"another {role}")
    await until(lambda: is_whole(host), "the node is ready and connected")


@pytest.mark.daily
async def test_an_upgrade_keeps_the_supervisor_and_the_traffic(tmp_path: Path) -> None:
    async with hosts_of_their_own(2) as lab:
        _, host = lab.hosts
        await launch_pair(lab)
        before = pids(host)
        host.code = release(tmp_path, versioned("0.7.1"))
        async with Pinging(*lab.containers) as ping:
            assert "the installed release" in (await weft(host, "reload")).stderr
        assert (ping.missing, ping.duplicates) == ([], 0)
        assert [role for role in ROLES if host.pids(role) == before[role]] == ["launch"]
        assert "already running" in (await weft(host, "reload")).stderr
        for role in ("control", "router"):
            await until_restarted(host, role)
        assert "Version: 0.7.1" in (await weft(host, "status")).stdout
        await weft(host, "stop")
        assert not any(pids(host).values())


#: Faults of a new release, each with the reason that the command gives.
BROKEN = {
    "import sys\nif 'launch' in sys.orig_argv: sys.modules['typer'] = None": "does not start",
    "import sys; sys.modules['weftnet.router.daemon'] = None": "the new router has ended",
    # This control dies after the old one has stopped.
    """
import os, sys
if "control" in sys.orig_argv:
    from weftnet.control import daemon
    daemon.run = lambda *_: os._exit(9)
""": "the new control has ended with exit status 9",
}


@pytest.mark.daily
async def test_a_broken_release_leaves_the_node_forwarding(tmp_path: Path) -> None:
    async with hosts_of_their_own(2) as lab:
        _, host = lab.hosts
        await launch_pair(lab)
        before = host.pids("launch"), host.pids("router")
        async with Pinging(*lab.containers) as ping:
            for number, (fault, reason) in enumerate(BROKEN.items()):
                host.code = release(tmp_path / str(number), versioned("0.7.1") + fault)
                assert reason in (await weft(host, "reload", 1)).stderr.splitlines()[-1]
                assert (host.pids("launch"), host.pids("router")) == before
            await until_restarted(host, "control")
            assert "Version: 0.7.1" not in (await weft(host, "status")).stdout
            host.code = release(tmp_path / "repaired", versioned("0.7.2"))
            await weft(host, "reload")
            assert "Version: 0.7.2" in (await weft(host, "status")).stdout
        assert (ping.missing, ping.duplicates) == ([], 0)
