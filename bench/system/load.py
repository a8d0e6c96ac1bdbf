"""Measurements between two containers: TCP, requests, small UDP datagrams, round trips.

Every function runs one measurement of limited length in a :class:`Pair`. Nothing else should run at
the same time. TCP goodput and UDP packets are counted at the receiver. Units are in the names.
"""

from __future__ import annotations

import math
import statistics
import subprocess
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

import anyio
import msgspec

from weftnet.base.errors import WeftError
from weftnet.lab.container import Container
from weftnet.lab.host import Host
from weftnet.lab.process import Process

UDP_PORT = 5299
REQUEST_PORT = 5300
UDP_PAYLOAD_BYTES = 64
UDP_BATCH = 64
CONGESTION_CONTROL = "cubic"
TURN_MB = 200
#: A path without offloads on a busy machine takes tens of seconds for a turn.
TURN_TIMEOUT_S = 60
TURN_PINGS = 20
TURN_REQUESTS_S = 0.1
LOADED_STREAMS = 16
LOADED_INTERVAL_S = 0.01
#: The streams have connected by then, and have left slow start.
LOADED_SETTLE_S = 0.8
TOOLS = Path(__file__).resolve().parent.parent / "tools"


class LoadError(WeftError):
    """The error of a measurement that failed."""


@dataclass(slots=True, frozen=True)
class Pair:
    """Two containers; traffic goes from the client to the server. ``variant`` names the path.

    With a ``cluster_ip``, requests go to that address instead of the server's own.
    """

    variant: str
    client: Container
    server: Container
    cluster_ip: str | None = field(default=None, kw_only=True)
    #: Whether TCP streams use the containers' IPv6 addresses.
    ipv6: bool = field(default=False, kw_only=True)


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


class Requests(msgspec.Struct, frozen=True):
    """The output of tcp_rr's client."""

    requests: int
    seconds: float


class LoadedRtt(msgspec.Struct):
    """Median round trips by variant and round, and the goodput of the streams that load them."""

    idle_us: dict[str, list[float]] = msgspec.field(default_factory=dict)
    loaded_us: dict[str, list[float]] = msgspec.field(default_factory=dict)
    tcp_gbps: dict[str, list[float]] = msgspec.field(default_factory=dict)


def as_end(host: Host) -> Container:
    """Return a host as one end of a measurement."""
    return Container(
        host.namespaces, host.namespace, host=host, port="", mac="", ipv4=host.address, ipv6=""
    )


def rotated(pairs: Sequence[Pair], number: int) -> list[Pair]:
    """Return the pairs in the order of round ``number``, so that none is always the first."""
    start = number % len(pairs)
    return [*pairs[start:], *pairs[:start]]


def add_round(rounds: dict[str, list[float]], found: Mapping[str, float]) -> None:
    """Append each variant's value to its rounds."""
    for variant, value in found.items():
        rounds.setdefault(variant, []).append(value)


def build_tool(name: str, build_dir: Path) -> Path:
    """Call :func:`compile_tool` if the binary is missing or old; return the binary's path."""
    source, binary = TOOLS / f"{name}.c", build_dir / name
    if binary.exists() and binary.stat().st_mtime >= source.stat().st_mtime:
        return binary
    return compile_tool(name, build_dir)


def compile_tool(name: str, build_dir: Path, options: Sequence[str] = ()) -> Path:
    """Compile ``bench/tools/NAME.c`` with further ``options``; return the binary's path.

    Raises:
        LoadError: the compiler is missing or fails.
    """
    source, binary = TOOLS / f"{name}.c", build_dir / name
    build_dir.mkdir(parents=True, exist_ok=True)
    command = ["cc", "-D_GNU_SOURCE", "-std=gnu2x", "-O2", "-Wall", "-Wextra", "-Werror"]
    try:
        subprocess.run(
            [*command, "-o", str(binary), str(source), *options],
            check=True,
            capture_output=True,
            text=True,
        )
    except OSError as err:
        raise LoadError(f"cc: {err.strerror}; install gcc") from err
    except subprocess.CalledProcessError as err:
        raise LoadError(f"cc failed: {err.stderr}") from err
    return binary


async def await_text(process: Process, text: str, timeout_s: float = 5.0) -> None:
    """Wait until a process has printed ``text``, on standard output or error."""
    with anyio.move_on_after(timeout_s):
        while text not in process.stdout() + process.stderr():
            if process.returncode is not None:
                raise LoadError(process.describe())
            await anyio.sleep(0.01)
        return
    raise LoadError(f"no {text!r} within {timeout_s:g} s: {process.describe()}")


async def warm_up(pair: Pair, turn_mb: int = TURN_MB) -> None:
    """Resolve addresses, start flows and fault pages in."""
    await rtt_us(pair, count=20, interval_s=0.01)
    await _tcp_turn(pair, 1, turn_mb)


async def _tcp_turn(pair: Pair, streams: int, turn_mb: int) -> float:
    result = await pair.client.iperf(
        pair.server,
        streams=streams,
        congestion=CONGESTION_CONTROL,
        megabytes=turn_mb,
        ipv6=pair.ipv6,
        seconds=TURN_TIMEOUT_S,  # with megabytes only a limit
    )
    return result.gbps


async def tcp_gbps(pair: Pair, *, streams: int, seconds: int) -> float:
    """Return the goodput of ``streams`` TCP connections together in Gbit/s."""
    result = await pair.client.iperf(
        pair.server, seconds=seconds, streams=streams, congestion=CONGESTION_CONTROL
    )
    return result.gbps


async def tcp_in_turns(
    pairs: Sequence[Pair], *, streams: int, seconds: float, turn_mb: int = TURN_MB
) -> dict[str, float]:
    """Return the goodput of each variant in Gbit/s, from about ``seconds`` of short turns.

    A virtual machine's speed may change by half every few seconds. Short turns share that evenly.
    """
    found: dict[str, list[float]] = {pair.variant: [] for pair in pairs}
    end_s = anyio.current_time() + seconds * len(pairs)
    cycle_s = 0.0
    while (began_s := anyio.current_time()) + cycle_s / 2 < end_s:
        for pair in (*pairs, *reversed(pairs)):
            found[pair.variant].append(await _tcp_turn(pair, streams, turn_mb))
        cycle_s = anyio.current_time() - began_s
    return {variant: statistics.harmonic_mean(each) for variant, each in found.items()}


async def requests_in_turns(
    pairs: Sequence[Pair], tool: Path, *, turns: int, modes: Sequence[str] = ("rr", "crr")
) -> dict[str, dict[str, float]]:
    """Return each variant's requests per second, from short turns as for TCP.

    Under ``rr`` they use one connection, under ``crr`` each has a new one.

    Raises:
        WeftError: the tool failed, or a request got no response.
    """
    port = str(REQUEST_PORT)
    rates: dict[str, dict[str, float]] = {}
    with ExitStack() as servers:
        for pair in pairs:
            server = servers.enter_context(closing(pair.server.spawn(str(tool), "serve", port)))
            await await_text(server, "ready")
        for mode in modes:
            found: dict[str, list[Requests]] = {pair.variant: [] for pair in pairs}
            for pair in [*pairs] * turns:
                address = pair.cluster_ip or pair.server.ipv4
                argv = (str(tool), mode, address, port, f"{TURN_REQUESTS_S:g}")
                done = await pair.client.run(*argv)
                found[pair.variant].append(msgspec.json.decode(done.stdout, type=Requests))
            rates[mode] = {
                variant: sum(one.requests for one in each) / sum(one.seconds for one in each)
                for variant, each in found.items()
            }
    return rates


async def udp_pps(pair: Pair, tool: Path, *, payload: int, seconds: float) -> UdpRates:
    """Return the datagrams of ``payload`` bytes per second, sent and arrived.

    Raises:
        LoadError: the tool failed.
    """
    receiver = pair.server.spawn(str(tool), "recv", str(UDP_PORT), f"{seconds:g}")
    try:
        await await_text(receiver, "ready")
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


async def rtt_under_load(pairs: Sequence[Pair], *, count: int, into: LoadedRtt) -> None:
    """Add a round of each variant's median round trip: idle, and next to bulk TCP streams.

    Raises:
        WeftError: no ping was answered, or iperf3 failed.
    """
    seconds = math.ceil(LOADED_SETTLE_S + count * LOADED_INTERVAL_S + 0.5)

    async def bulk(pair: Pair) -> None:
        gbps = await tcp_gbps(pair, streams=LOADED_STREAMS, seconds=seconds)
        add_round(into.tcp_gbps, {pair.variant: gbps})

    for pair in pairs:
        ping = partial(rtt_us, pair, count=count, interval_s=LOADED_INTERVAL_S)
        add_round(into.idle_us, {pair.variant: await ping()})
        async with anyio.create_task_group() as group:
            group.start_soon(bulk, pair)
            await anyio.sleep(LOADED_SETTLE_S)
            add_round(into.loaded_us, {pair.variant: await ping()})
