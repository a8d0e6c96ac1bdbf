"""Functions that inject and remove faults of a host's disk, log, configuration and clock."""

from __future__ import annotations

import shutil
import signal
import socket
import subprocess
import sys
from contextlib import asynccontextmanager
from functools import partial

import anyio

from tests.faults.scene import PORT, RANGE, Scene, Staged
from tests.waiting import until
from weftnet.cli.launch.stored import GUEST_FILE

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
    await site.sh("cat /dev/zero >/var/log/other", check=False)
    site.wrapper = ["sh", "-c", 'exec "$@" 2>>/var/log/weft.log', "-"]
    yield
    await site.sh("rm /var/log/other")
    await scene.restart(scene.healthy)  # the next line shows that the log works


# --- the host's configuration --------------------------------------------------------------------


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


async def mistake_in_stored_options(scene: Scene) -> Staged:
    """Misspell an option in the file of a running node, which its next start would refuse."""
    await scene.detach()
    site = scene.faulty
    await site.sh(f"sed -i 's/--nickname/--nicknam/' {GUEST_FILE}")
    yield
    await site.sh(f"sed -i 's/--nicknam/--nickname/' {GUEST_FILE}")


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
    site.options.append("first.example")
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
