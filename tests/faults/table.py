"""The faults. To add one, write how it is staged and lifted, and give it a row in ``FAULTS``."""

from __future__ import annotations

import os
import resource
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import anyio
import pytest

from tests.faults.scene import PORT, RANGE, Scene
from tests.waiting import until
from weftnet.lab import cgroups
from weftnet.lab.host import Role
from weftnet.lab.process import CommandError

Staged = AsyncIterator[None]
_ROLES: tuple[Role, ...] = ("launch", "control", "router")


@dataclass(frozen=True)
class Fault:
    """A row of the table.

    ``stage`` stages the fault, yields while it lasts, and then lifts it. ``restart`` restarts the
    node meanwhile. Afterwards the node has the ``warning``, and unless it ``lacks_control`` it
    resolves names.
    """

    name: str
    stage: Callable[[Scene], Staged]
    warning: str = ""
    restart: Callable[[Scene], Awaitable[object]] = Scene.restart
    lacks_control: bool = False
    on_first_host: bool = False
    daily: bool = True


# --- the disk ------------------------------------------------------------------------------------


async def full_disk(scene: Scene) -> Staged:
    """Take all space, also what the node frees when it stops."""
    site = scene.faulty
    site.while_stopped = partial(site.sh, f"cat /dev/zero >>{site.disk}/other", check=False)
    await site.while_stopped()
    yield
    await site.sh(f"rm {site.disk}/other")


async def read_only_disk(scene: Scene) -> Staged:
    site = scene.faulty
    await site.sh(f"mount --bind {site.disk} {site.disk} && mount -o remount,bind,ro {site.disk}")
    yield
    await site.sh(f"mount -o remount,bind,rw {site.disk}")


async def container_ends_on_a_read_only_disk(scene: Scene) -> Staged:
    """End a container while the node is down, whose start then cannot record the release."""
    site = scene.faulty
    ending = await site.new_container("ending")

    async def end() -> None:
        ending.end()

    async with asynccontextmanager(read_only_disk)(scene):
        site.while_stopped = end
        yield
    await until(partial(_has_no_name, scene, "ending"), "the ended container's name is gone")


async def _has_no_name(scene: Scene, name: str) -> bool:
    return not await scene.healthy.resolve(name)


# --- the log -------------------------------------------------------------------------------------


async def unread_log(scene: Scene) -> Staged:
    """Stop the log's reader, and fill the pipe as earlier lines would."""
    site = scene.faulty
    site.log_reader.kill(signal.SIGSTOP)
    await site.sh(f"dd if=/dev/zero of={site.log} bs=1 count=2000000 oflag=nonblock", check=False)
    await scene.restart(scene.healthy)  # which the faulty host logs
    yield
    site.log_reader.kill(signal.SIGCONT)


async def log_on_a_full_disk(scene: Scene) -> Staged:
    site = scene.faulty
    await site.sh("mount -t tmpfs -o size=1m log /var/log")
    await site.sh("cat /dev/zero >/var/log/other", check=False)
    site.wrapper = ["sh", "-c", 'exec "$@" 2>>/var/log/weft.log', "-"]
    yield
    await site.sh("rm /var/log/other")
    await scene.restart(scene.healthy)  # the next line shows that the log works


# --- processes -----------------------------------------------------------------------------------


def _cgroup(scene: Scene, controller: str) -> Path:
    """Put the processes of the faulty host's node into a cgroup, which ends with the lab."""
    host = scene.faulty.host
    group = cgroups.ROOT if cgroups.is_v2() else cgroups.ROOT / controller
    for part in Path(host.control_group).parts:
        cgroups.delegate(group)
        (group := group / part).mkdir(exist_ok=True)
    for pid in (pid for role in _ROLES for pid in host.pids(role)):
        (group / "cgroup.procs").write_text(str(pid))
    return group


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
    for pid in pids:
        _, hard = resource.prlimit(pid, resource.RLIMIT_NOFILE)
        resource.prlimit(pid, resource.RLIMIT_NOFILE, (_first_free_descriptor(pid), hard))
    host.ip(f"route add 198.51.100.0/24 dev {host.uplink}", "link add other type veth")
    await scene.faulty.sh("nft add table ip other")
    await anyio.sleep(5)
    assert [*host.pids("control"), *host.pids("router")] == pids
    yield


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


async def until_replaced(role: Role, scene: Scene) -> None:
    """Stop a process, and wait for the supervisor to restart it."""
    host = scene.faulty.host
    (hung,) = host.pids(role)
    os.kill(hung, signal.SIGSTOP)
    await until(lambda: host.pids(role) not in ([], [hung]), f"{role} is replaced", timeout_s=150)
    await scene.faulty.until_ready()


async def until_router_replaced(scene: Scene) -> None:
    async with scene.outage():
        await until_replaced("router", scene)


async def hold_back(controller: str, file: str, limited: str, lifted: str, scene: Scene) -> None:
    """Apply a limit of a cgroup to the node for longer than the watchdog's time-out."""
    host, setting = scene.faulty.host, _cgroup(scene, controller) / file
    before = [host.pids(role) for role in _ROLES]
    async with scene.outage():
        setting.write_text(limited)
        try:
            await anyio.sleep(45)
        finally:
            setting.write_text(lifted)
        await scene.faulty.until_ready()
    assert [host.pids(role) for role in _ROLES] == before


async def freeze(scene: Scene) -> None:
    if cgroups.is_v2():
        await hold_back("freezer", "cgroup.freeze", "1", "0", scene)
    else:
        await hold_back("freezer", "freezer.state", "FROZEN", "THAWED", scene)


async def starve(scene: Scene) -> None:
    """Limit the node to 1 ms of CPU time in each period of 100 ms."""
    if cgroups.is_v2():
        await hold_back("cpu", "cpu.max", "1000", "max", scene)
    else:
        await hold_back("cpu", "cpu.cfs_quota_us", "1000", "-1", scene)


async def nothing(_: Scene) -> Staged:
    yield


async def slow_start(scene: Scene) -> Staged:
    """Keep the node down until about when its peer gives up the old connection."""
    scene.faulty.while_stopped = partial(anyio.sleep, 7)
    yield


async def nft_fails(scene: Scene) -> Staged:
    """Break nft, as an interrupted upgrade may. The previous run's rules stay in the kernel."""
    nft = shutil.which("nft")
    await scene.faulty.sh(f"mount --bind /bin/false {nft}")
    yield
    await scene.faulty.sh(f"umount --lazy {nft}")


# --- the host's configuration --------------------------------------------------------------------


async def vpn_routes(destinations: str, scene: Scene) -> Staged:
    host = scene.faulty.host
    host.ip("tuntap add tun0 mode tun", "link set tun0 up")
    host.ip(*(f"route add {each} dev tun0" for each in destinations.split()))
    yield
    host.ip("route flush dev tun0")


async def options_left_out(scene: Scene) -> Staged:
    scene.faulty.options = []
    yield
    report = await scene.faulty.host.report()
    assert (report["IPAM"]["Range"], report["Router"]["Port"]) == (RANGE, PORT)


async def peer_name_gone(scene: Scene) -> Staged:
    """Give the node a peer whose name is no longer known."""
    site, hosts = scene.faulty, f"{scene.faulty.directory}/hosts"
    await site.sh(f"touch {hosts} && mount --bind {hosts} /etc/hosts")
    await site.sh(f"echo 'hosts: files' >{hosts}.conf")
    await site.sh(f"mount --bind {hosts}.conf /etc/nsswitch.conf")
    site.peers = ["first.example"]
    yield
    await site.sh(f"echo {scene.healthy.host.address} first.example >>{hosts}")


async def metrics_port_taken(scene: Scene) -> Staged:
    site = scene.faulty
    site.options.append("--metrics-addr=127.0.0.1:6782")
    with site.host.call(lambda: socket.create_server(("127.0.0.1", 6782))):
        yield


# --- time ----------------------------------------------------------------------------------------

_LATE_CLOCK = """
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>
int clock_gettime(clockid_t clock, struct timespec *now) {
    int result = syscall(SYS_clock_gettime, clock, now);
    if (!result && clock == CLOCK_REALTIME && !access(FLAG, F_OK)) now->tv_sec -= 1200;
    return result;
}
"""


async def clock_behind(scene: Scene) -> Staged:
    """Set the clock back by 20 minutes; then end one container, and start another."""
    site, library, flag = scene.faulty, scene.scratch / "late.so", scene.scratch / "late"
    build = ("cc", "-shared", "-fPIC", f'-DFLAG="{flag}"', "-o", library, "-xc", "-")
    await anyio.run_process(build, input=_LATE_CLOCK.encode(), stderr=subprocess.STDOUT)
    ending = await site.new_container("ending")
    await until(partial(scene.healthy.resolve, "ending"), "the first name resolves")
    site.wrapper = ["env", f"LD_PRELOAD={library}"]
    flag.touch()
    yield
    await site.new_container("starting")
    await ending.detach()
    await until(partial(_has_no_name, scene, "ending"), "the ended container's name is gone")
    await until(partial(scene.healthy.resolve, "starting"), "the new name resolves")
    flag.unlink()


async def long_absence(scene: Scene) -> Staged:
    """Age the other host's ring by a million containers while the node is down."""
    other = scene.healthy
    script = (
        "import sqlite3, sys; file = sqlite3.connect(sys.argv[1]); file.execute('UPDATE ipam_ring "
        "SET version = version + 2000000 WHERE peer = ?', [int(sys.argv[2], 16)]); file.commit()"
    )

    async def grow_old() -> None:
        assert await other.host.stop_weft() == 0
        owner = other.host.peer_name.replace(":", "")
        await other.host.run(sys.executable, "-c", script, f"{other.disk}/weft-data.db", owner)
        await other.launch()

    scene.faulty.while_stopped = grow_old
    yield


_KILL = partial(Scene.restart, kill=True)

FAULTS = (
    Fault("full-disk", full_disk, "state-not-writable", daily=False),
    Fault("full-disk-after-a-crash", full_disk, restart=_KILL),
    Fault("read-only-disk", read_only_disk, "state-not-writable"),
    Fault("read-only-disk-after-a-crash", read_only_disk, "state-not-writable", _KILL, daily=False),
    Fault("container-ends", container_ends_on_a_read_only_disk, "state-not-writable"),
    Fault("unread-log", unread_log, "task-failing", daily=False),
    Fault("log-on-a-full-disk", log_on_a_full_disk, "task-failing"),
    Fault("no-process-ids", no_process_ids, restart=kill_control, lacks_control=True, daily=False),
    Fault("no-open-files", no_open_files),
    Fault("control-stays-down", control_stays_down, restart=kill_control, lacks_control=True),
    Fault("control-hangs", nothing, restart=partial(until_replaced, "control")),
    Fault("router-hangs", nothing, restart=until_router_replaced),
    Fault("frozen-cgroup", nothing, restart=freeze),
    Fault("starved-of-cpu", nothing, restart=starve),
    Fault("slow-start", slow_start),
    Fault("nft-fails", nft_fails, "packet-filter-failed"),
    Fault("vpn-default-route", partial(vpn_routes, "0.0.0.0/1 128.0.0.0/1")),
    Fault("vpn-wide-route", partial(vpn_routes, "10.0.0.0/8"), "range-inside-route"),
    Fault("vpn-route-in-range", partial(vpn_routes, "10.50.7.0/24"), "range-overlap", daily=False),
    Fault("options-left-out", options_left_out, on_first_host=True, daily=False),
    Fault("peer-name-gone", peer_name_gone),
    Fault("metrics-port-taken", metrics_port_taken, "metrics-port-taken"),
    Fault("clock-behind", clock_behind),
    Fault("long-absence", long_absence),
)
