"""Test traffic between pods, to measure the longest outage and the throughput."""

from __future__ import annotations

import itertools
import re
import signal
import time
from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager, closing
from typing import Final

import anyio
import msgspec

from tests.lab.kubernetes.cluster import Cluster
from tests.lab.kubernetes.node import KubeNode
from tests.lab.kubernetes.web import Web
from weftnet.lab.measure import parse_iperf
from weftnet.lab.process import CommandError, Process

_LONGEST_S: Final = "1800"
_REPLY: Final = re.compile(r"^\[([\d.]+)\] \d+ bytes .* icmp_seq=(\d+)", re.MULTILINE)
_START_S: Final = 30.0
_STREAM_TIMEOUT_S: Final = 60.0


class Silence(msgspec.Struct):
    """The longest time without a ping reply for any pod, and the total of lost pings."""

    longest_s: float = 0.0
    lost: int = 0

    def add(self, output: str, end_s: float) -> None:
        """Add the output of a ``ping -D`` that ran until the time ``end_s``."""
        replies = _REPLY.findall(output)
        times = [*(float(at) for at, _ in replies), end_s]
        self.longest_s = max(self.longest_s, *(b - a for a, b in itertools.pairwise(times)))
        numbers = {int(number) for _, number in replies}
        self.lost += max(numbers) - min(numbers) + 1 - len(numbers)


@asynccontextmanager
async def flowing(cluster: Cluster, web: Web) -> AsyncIterator[Silence]:
    """Send 100 pings a second and one TCP stream from each web pod to the web pod of the next node.

    The yielded :class:`Silence` is filled in when the block ends.

    Raises:
        CommandError: the traffic does not begin, or a TCP connection broke.
    """
    addresses = [web.addresses[node.name] for node in cluster.nodes]
    spaces = {node: await pod_namespace(node, web.addresses[node.name]) for node in cluster.nodes}
    with ExitStack() as running:

        async def start(node: KubeNode, sign: str, *argv: str) -> Process:
            process = node.host.spawn("nsenter", f"--net={spaces[node]}", *argv)
            await _until_printed(running.enter_context(closing(process)), sign)
            return process

        for node in cluster.nodes:
            await start(node, "listening", "iperf3", "--server", "--forceflush")
        pings, streams = [], []
        for node, target in zip(cluster.nodes, addresses[1:] + addresses[:1], strict=True):
            tcp = ("iperf3", "-c", target, "-b", "20M", "-t", _LONGEST_S, "--forceflush")
            streams.append(await start(node, "connected", *tcp, "--pacing-timer=20000"))
            ping = ("timeout", _LONGEST_S, "ping", "-nD", "-i", "0.01", target)
            pings.append(await start(node, "bytes from", *ping))
        silence = Silence()
        yield silence
        for each in pings:
            end_s = time.time()
            await each.stop(signal.SIGINT)
            silence.add(each.stdout(), end_s)
        for each in streams:
            if each.returncode is not None:
                raise CommandError(f"a TCP connection broke: {each.describe()}")


async def tcp_mbps(
    web: Web, sender: KubeNode, receiver: KubeNode, *, megabytes: int | None = None
) -> float:
    """Return the goodput of one TCP stream between the pods of two nodes.

    The stream lasts three seconds, or until it has sent ``megabytes``.

    Raises:
        CommandError: the stream does not begin or end.
        MeasureError: iperf3 reports an error.
    """
    source, target = (web.addresses[node.name] for node in (sender, receiver))
    here = ("nsenter", f"--net={await pod_namespace(sender, source)}")
    there = ("nsenter", f"--net={await pod_namespace(receiver, target)}")
    with closing(receiver.host.spawn(*there, "iperf3", "--server", "--forceflush")) as server:
        await _until_printed(server, "listening")
        end = "--time=3" if megabytes is None else f"--bytes={megabytes}M"
        client = ("iperf3", "--json", "--congestion=cubic", f"--client={target}", end)
        done = await sender.host.run(*here, *client, timeout_s=_STREAM_TIMEOUT_S)
    return parse_iperf(done.stdout).gbps * 1e3


async def _until_printed(process: Process, sign: str) -> None:
    limit = time.monotonic() + _START_S
    while sign not in process.stdout():
        if process.returncode is not None or time.monotonic() > limit:
            raise CommandError(f"no traffic: {process.describe()}")
        await anyio.sleep(0.05)


async def pod_namespace(node: KubeNode, address: str) -> str:
    """Return the path of the network namespace of the pod with this address."""
    for path in (await node.host.run("find", "/run/netns", "-name", "cni-*")).stdout.split():
        shown = await node.host.run("nsenter", f"--net={path}", "ip", "address", check=False)
        if f" {address}/" in shown.stdout:
            return path
    raise CommandError(f"{node.name} has no pod with the address {address}")
