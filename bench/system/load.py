"""Measurements between two containers: TCP, small UDP datagrams, round trips.

Every function runs one measurement of limited length in a :class:`Pair`. Nothing else should run at
the same time. TCP goodput and UDP packets are counted at the receiver. Units are in the names.
"""

from __future__ import annotations

import statistics
import subprocess
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import anyio
import msgspec

from weftnet.base.errors import WeftError
from weftnet.lab.container import Container
from weftnet.lab.process import Process

UDP_PORT = 5299
UDP_PAYLOAD_BYTES = 64
UDP_BATCH = 64
CONGESTION_CONTROL = "cubic"
TURN_MB = 200
TURN_PINGS = 20
TOOLS = Path(__file__).resolve().parent.parent / "tools"


class LoadError(WeftError):
    """The error of a measurement that failed."""


@dataclass(slots=True, frozen=True)
class Pair:
    """Two containers; traffic goes from the client to the server. ``variant`` names the path."""

    variant: str
    client: Container
    server: Container


class UdpResult(msgspec.Struct, frozen=True):
    """The output of one end of udp_blast."""

    datagrams: int
    bytes: int
    seconds: float
    per_second: float
    blocked: int = 0


@dataclass(slots=True, frozen=True)
class UdpRates:
    """The rates of arrived and of sent datagrams per second."""

    received_pps: float
    sent_pps: float


def build_tool(name: str, build_dir: Path) -> Path:
    """Compile ``bench/tools/NAME.c`` if the binary is missing or old; return the binary's path.

    Raises:
        LoadError: the compiler is missing or fails.
    """
    source = TOOLS / f"{name}.c"
    binary = build_dir / name
    if binary.exists() and binary.stat().st_mtime >= source.stat().st_mtime:
        return binary
    build_dir.mkdir(parents=True, exist_ok=True)
    command = ["cc", "-D_GNU_SOURCE", "-std=gnu11", "-O2", "-Wall", "-Wextra", "-Werror"]
    try:
        subprocess.run(
            [*command, "-o", str(binary), str(source)],
            check=True,
            capture_output=True,
            text=True,
        )
    except OSError as err:
        raise LoadError(f"cc: {err.strerror}; install gcc") from err
    except subprocess.CalledProcessError as err:
        raise LoadError(f"cc failed: {err.stderr}") from err
    return binary


async def _await_text(process: Process, text: str, timeout_s: float = 5.0) -> None:
    """Wait until a process has printed ``text`` on standard error."""
    with anyio.move_on_after(timeout_s):
        while text not in process.stderr():
            if process.returncode is not None:
                raise LoadError(process.describe())
            await anyio.sleep(0.01)
        return
    raise LoadError(f"no {text!r} within {timeout_s:g} s: {process.describe()}")


async def tcp_gbps(pair: Pair, *, streams: int, seconds: int) -> float:
    """Return the goodput of ``streams`` TCP connections together in Gbit/s."""
    result = await pair.client.iperf(
        pair.server, seconds=seconds, streams=streams, congestion=CONGESTION_CONTROL
    )
    return result.gbps


async def tcp_in_turns(pairs: Sequence[Pair], *, streams: int, seconds: int) -> dict[str, float]:
    """Return the goodput of each variant in Gbit/s, from about ``seconds`` of short turns.

    A virtual machine's speed may change by half every few seconds. Short turns share that evenly.
    """
    found: dict[str, list[float]] = {pair.variant: [] for pair in pairs}
    end_s = anyio.current_time() + seconds * len(pairs)
    while anyio.current_time() < end_s:
        for pair in (*pairs, *reversed(pairs)):
            result = await pair.client.iperf(
                pair.server, streams=streams, congestion=CONGESTION_CONTROL, megabytes=TURN_MB
            )
            found[pair.variant].append(result.gbps)
    return {variant: statistics.harmonic_mean(each) for variant, each in found.items()}


async def udp_pps(pair: Pair, tool: Path, *, payload: int, seconds: float) -> UdpRates:
    """Return the datagrams of ``payload`` bytes per second, sent and arrived.

    Raises:
        LoadError: the tool failed.
    """
    receiver = pair.server.spawn(str(tool), "recv", str(UDP_PORT), f"{seconds:g}")
    try:
        await _await_text(receiver, "ready")
        target = [pair.server.ipv4, str(UDP_PORT), f"{seconds + 0.2:g}"]
        load = [str(payload), str(UDP_BATCH)]
        sent = await pair.client.run(str(tool), "send", *target, *load, timeout_s=seconds + 10)
        if await receiver.wait(10.0) != 0:
            raise LoadError(f"{pair.variant}: {receiver.describe()}")
        return UdpRates(
            received_pps=msgspec.json.decode(receiver.stdout(), type=UdpResult).per_second,
            sent_pps=msgspec.json.decode(sent.stdout, type=UdpResult).per_second,
        )
    finally:
        receiver.close()


async def rtt_us(pair: Pair, *, count: int, interval_s: float) -> float:
    """Return the median round trip of ``count`` pings in microseconds.

    Raises:
        LoadError: no ping was answered.
    """
    result = await pair.client.ping(pair.server, count=count, interval_s=interval_s)
    if not result.ok:
        raise LoadError(f"{pair.variant}: no answer from {pair.server.name} to ping")
    return result.median_ms * 1000


async def rtt_in_turns(pairs: Sequence[Pair], *, count: int, interval_s: float) -> dict[str, float]:
    """Return each variant's median round trip in microseconds, from short turns as for TCP.

    Raises:
        LoadError: no ping of a turn was answered.
    """
    found: dict[str, list[float]] = {pair.variant: [] for pair in pairs}
    for _ in range(0, count, TURN_PINGS):
        for pair in pairs:
            found[pair.variant].append(await rtt_us(pair, count=TURN_PINGS, interval_s=interval_s))
    return {variant: statistics.median(each) for variant, each in found.items()}
