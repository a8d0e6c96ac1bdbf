"""The benchmark that runs a real dockerd and a node on one host of the lab.

Ref: docs/benchmarks/method.md#docker-benchcontainersdockerpy.
"""

from __future__ import annotations

import socket
import struct
import time
from datetime import datetime
from typing import Final

import anyio
import msgspec

from tests.runtimes.docker import IMAGE, Docker, missing, start_dockers
from tests.runtimes.docker_driver import until_network
from weftnet.base.errors import WeftError
from weftnet.lab.lab import Lab

RUNS: Final = 15
RESTARTS: Final = 15
_PORT: Final = 9000
_TIMEOUT_S: Final = 30.0
_SO_TIMESTAMPNS: Final = 35
_TIMESPEC: Final = struct.Struct("@ll")
#: The container's program. It finds 224.0.0.0 in the routes without starting a process, and its
#: nslookup is the one applet that sends a UDP datagram to any port at once.
_REPORT: Final = """
routed() { while read -r _ to _; do [ $to = 000000E0 ] && return; done </proc/net/route; false; }
until routed; do usleep 2000; done
nslookup -type=a ready. "$0" & exec sleep 999
"""


class DockerResult(msgspec.Struct):
    """Times in milliseconds.

    ``run_ms`` has those of ``docker run`` by network. The others end when a restarted container has
    its network, and begin at the command and at the container's start.
    """

    run_ms: dict[str, list[float]]
    reattach_ms: list[float]
    after_start_ms: list[float]


async def run() -> DockerResult:
    """Run the whole benchmark as root.

    Raises:
        WeftError: a program is missing, the lab failed, or a container did not get its network.
    """
    if lacking := missing():
        raise WeftError(f"docker: {', '.join(lacking)} not found; run tools/setup.sh bench")
    async with Lab(1, containers=0) as lab:
        (docker,) = await start_dockers(*lab.hosts)
        await lab.start_weft(mesh=True)
        return DockerResult(await _runs(docker), *await _restarts(docker))


async def _runs(docker: Docker) -> dict[str, list[float]]:
    """Run a container that does nothing on each network in turn; the first round is not counted."""
    await until_network(docker)
    await docker("network", "create", "user-bridge")
    await docker("network", "create", "--driver=weave", "--ipam-driver=weave", "named")
    times: dict[str, list[float]] = {"named": [], "weave": [], "user-bridge": []}
    for _ in range(RUNS + 1):
        for network, found in times.items():
            await anyio.sleep(0.2)  # the kernel finishes the previous namespace
            began = time.monotonic()
            await docker("run", "--rm", f"--net={network}", IMAGE, "true")
            found.append(1000 * (time.monotonic() - began))
    return {network: found[1:] for network, found in times.items()}


async def _restarts(docker: Docker) -> tuple[list[float], list[float]]:
    host = docker.host
    (gateway,) = await host.expose()
    from_command, from_start = [], []
    with host.call(lambda: socket.socket(socket.AF_INET, socket.SOCK_DGRAM)) as sock:
        sock.setsockopt(socket.SOL_SOCKET, _SO_TIMESTAMPNS, 1)
        sock.bind((gateway, _PORT))
        await docker("run", "-d", "--name=web1", IMAGE, "sh", "-c", _REPORT, f"{gateway}:{_PORT}")
        await host.attach_guest("web1", ())
        await _arrival(sock, 0.0)
        for _ in range(RESTARTS):
            await anyio.sleep(0.5)  # the kernel and the node finish the previous round
            began = time.time()
            await docker("restart", "-t", "0", "web1")
            text = await docker("inspect", "--format={{.State.StartedAt}}", "web1")
            started = datetime.fromisoformat(text).timestamp()
            arrived = await _arrival(sock, started)
            from_command.append(1000 * (arrived - began))
            from_start.append(1000 * (arrived - started))
        await docker("rm", "-f", "web1")
    return from_command, from_start


async def _arrival(sock: socket.socket, after: float) -> float:
    """Return the time at which the first datagram after ``after`` has arrived."""
    with anyio.move_on_after(_TIMEOUT_S):
        while True:
            await anyio.wait_readable(sock)
            _, ((_, _, stamp),), _, _ = sock.recvmsg(512, socket.CMSG_SPACE(_TIMESPEC.size))
            seconds, nanoseconds = _TIMESPEC.unpack(stamp)
            if (arrived := float(seconds + nanoseconds / 1e9)) > after:
                return arrived
    raise WeftError(f"docker: the container has no network after {_TIMEOUT_S:g} s")
