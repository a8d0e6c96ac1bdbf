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

from bench.figures import Figures, Rounds, at_most
from tests.runtimes.docker import IMAGE, Docker, missing, start_dockers
from tests.runtimes.docker_driver import until_network
from weftnet.base.errors import WeftError
from weftnet.lab.lab import Lab

ROUNDS: Final = 15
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


async def run(rounds: int = ROUNDS) -> Figures:
    """Run the whole benchmark as root.

    Raises:
        WeftError: a program is missing, the lab failed, or a container did not get its network.
    """
    if lacking := missing():
        raise WeftError(f"docker: {', '.join(lacking)} not found; run tools/setup.sh bench")
    async with Lab(1, containers=0) as lab:
        (docker,) = await start_dockers(*lab.hosts)
        await lab.start_weft()
        figures = Figures()
        await _runs(figures, docker, rounds)
        await _restarts(figures, docker, rounds)
    return figures


async def _runs(figures: Figures, docker: Docker, rounds: int) -> None:
    """Run a container that does nothing on each network in turn; the first round is not counted."""
    await until_network(docker)
    await docker("network", "create", "user-bridge")
    await docker("network", "create", "--driver=weave", "--ipam-driver=weave", "named")
    times: Rounds = {"named": [], "weave": [], "user-bridge": []}
    for _ in range(rounds + 1):
        for network, found in times.items():
            await anyio.sleep(0.2)  # the kernel finishes the previous namespace
            began = time.monotonic()
            await docker("run", "--rm", f"--net={network}", IMAGE, "true")
            found.append(1000 * (time.monotonic() - began))
    named, weave, bridge = (found[1:] for found in times.values())
    figures.median("docker_run_ms", weave)
    figures.median(
        "docker_run_over_user_bridge",
        [one / other for one, other in zip(named, bridge, strict=True)],
        "docker run --rm on a named network ÷ the same on a user-defined bridge",
        at_most(1.25),
    )
    ratios = [one / other for one, other in zip(weave, bridge, strict=True)]
    figures.median("docker_run_weave_over_user_bridge", ratios, "the same with --net=weave")


async def _restarts(figures: Figures, docker: Docker, rounds: int) -> None:
    """Measure until a restarted container has its network: from the command, and from its start."""
    host = docker.host
    (gateway,) = await host.expose()
    from_command, from_start = [], []
    with host.call(lambda: socket.socket(socket.AF_INET, socket.SOCK_DGRAM)) as sock:
        sock.setsockopt(socket.SOL_SOCKET, _SO_TIMESTAMPNS, 1)
        sock.bind((gateway, _PORT))
        await docker("run", "-d", "--name=web1", IMAGE, "sh", "-c", _REPORT, f"{gateway}:{_PORT}")
        await host.attach_guest("web1", ())
        await _arrival(sock, 0.0)
        for _ in range(rounds):
            await anyio.sleep(0.5)  # the kernel and the node finish the previous round
            began = time.time()
            await docker("restart", "-t", "0", "web1")
            text = await docker("inspect", "--format={{.State.StartedAt}}", "web1")
            started = datetime.fromisoformat(text).timestamp()
            arrived = await _arrival(sock, started)
            from_command.append(1000 * (arrived - began))
            from_start.append(1000 * (arrived - started))
        await docker("rm", "-f", "web1")
    text = "from docker restart until an attached container has its network"
    figures.median("reattach_ms", from_command, text, at_most(500), "0 ms")
    figures.median("reattach_after_start_ms", from_start)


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
