"""Functions that inject and remove faults of a node's processes."""

from __future__ import annotations

import os
import resource
import signal
import socket
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import anyio
import pytest

from tests.faults.scene import PORT, Scene, Staged
from tests.lab.cgroups import confine
from tests.waiting import until
from weftnet.lab import cgroups
from weftnet.lab.host import Role
from weftnet.lab.process import CommandError

_ROLES: tuple[Role, ...] = ("launch", "control", "router")


def _cgroup(scene: Scene, controller: str) -> Path:
    """Put the processes of the faulty host's node into a cgroup, which ends with the lab."""
    host = scene.faulty.host
    pids = [pid for role in _ROLES for pid in host.pids(role)]
    return confine(host.control_group, controller, pids)


async def no_process_ids(scene: Scene) -> Staged:
    """Let the node start no process and no thread, and attach containers meanwhile."""
    site = scene.faulty
    limit = _cgroup(scene, "pids") / "pids.max"
    control = site.host.pids("control")

    async def attach(name: str) -> None:
        with suppress(CommandError):  # new containers may fail
            await (await site.new_container(name)).detach()

    limit.write_text("1")
    async with anyio.create_task_group() as tasks:
        for number in range(3):
            tasks.start_soon(attach, f"new{number}")
    assert site.host.pids("control") == control
    assert await scene.faulty.resolve(scene.healthy.container.name)
    yield
    limit.write_text("max")


def _first_free_descriptor(pid: int) -> int:
    used = {int(each.name) for each in Path(f"/proc/{pid}/fd").iterdir()}
    return min(set(range(len(used) + 1)) - used)


async def no_open_files(scene: Scene) -> Staged:
    """Leave control and router no free descriptor, and change routes, links and rules meanwhile."""
    host = scene.faulty.host
    pids = [*host.pids("control"), *host.pids("router")]
    limits = {pid: resource.prlimit(pid, resource.RLIMIT_NOFILE) for pid in pids}
    for pid, (_, hard) in limits.items():
        resource.prlimit(pid, resource.RLIMIT_NOFILE, (_first_free_descriptor(pid), hard))
    host.ip(f"route add 198.51.100.0/24 dev {host.uplink}", "link add other type veth")
    await scene.faulty.sh("nft add table ip other")
    await anyio.sleep(5)
    assert [*host.pids("control"), *host.pids("router")] == pids
    yield
    for pid, limit in limits.items():
        resource.prlimit(pid, resource.RLIMIT_NOFILE, limit)


async def control_stays_down(scene: Scene) -> Staged:
    """Stop the supervisor, so that it does not restart control."""
    (supervisor,) = scene.faulty.host.pids("launch")
    os.kill(supervisor, signal.SIGSTOP)
    yield
    os.kill(supervisor, signal.SIGCONT)


async def kill_control(scene: Scene) -> None:
    """Leave control dead for longer than a connection without echoes would last."""
    scene.faulty.host.kill_control()
    await anyio.sleep(12)
    for site in (scene.faulty, scene.healthy):  # floods have to pass, too
        site.container.ip("neigh flush all")
    await scene.traffic.until_flowing()
    assert await scene.healthy.resolve(scene.faulty.container.name)
    with pytest.raises(CommandError, match="still forwards frames"):
        await scene.healthy.host.ask_weft("rmpeer", scene.faulty.host.peer_name)


async def hangs(role: Role, scene: Scene) -> Staged:
    """Stop a process, and in the end wait for the supervisor to replace it."""
    host = scene.faulty.host
    (hung,) = host.pids(role)
    os.kill(hung, signal.SIGSTOP)
    yield
    await until(lambda: host.pids(role) not in ([], [hung]), f"{role} is replaced", timeout_s=150)


async def dead_node(scene: Scene) -> Staged:
    """Kill all processes of a node that has no systemd to restart it."""
    await scene.detach()
    await scene.faulty.host.kill_weft()
    yield


async def restart_loop(scene: Scene) -> Staged:
    """Let another program take the port of a control that has crashed, so that each start fails."""
    host = scene.faulty.host
    with host.call(socket.socket) as other:
        other.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)

        def has_port() -> bool:
            with suppress(OSError):
                other.bind(("", PORT))
                other.listen()
                return True
            return False

        async with asynccontextmanager(control_stays_down)(scene):
            host.kill_control()
            await until(has_port, "the other program has the port")
        yield


async def _held_back(controller: str, file: str, limited: str, lifted: str, scene: Scene) -> Staged:
    """Apply a limit of a cgroup to the node for longer than the watchdog's time-out."""
    host, setting = scene.faulty.host, _cgroup(scene, controller) / file
    before = [host.pids(role) for role in _ROLES]
    setting.write_text(limited)
    end = anyio.current_time() + 45
    try:
        yield
        await anyio.sleep_until(end)
    finally:
        setting.write_text(lifted)
    await scene.faulty.until_ready()
    assert [host.pids(role) for role in _ROLES] == before


def frozen(scene: Scene) -> Staged:
    if cgroups.is_v2():
        return _held_back("freezer", "cgroup.freeze", "1", "0", scene)
    return _held_back("freezer", "freezer.state", "FROZEN", "THAWED", scene)


def starved(scene: Scene) -> Staged:
    """Limit the node to 1 ms of CPU time in each period of 100 ms."""
    if cgroups.is_v2():
        return _held_back("cpu", "cpu.max", "1000", "max", scene)
    return _held_back("cpu", "cpu.cfs_quota_us", "1000", "-1", scene)
