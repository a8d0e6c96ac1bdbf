"""The IPAM benchmark: requests to a real control process over its Unix socket, with a real disk.

Each round measures the disk alone, one caller and 64 callers, so that other load on the machine
affects all alike. Figures are medians over rounds. One small C program (bench/tools/http_load.c)
runs all callers. Each caller has a connection that is kept alive, and uses a new name for every
address.
"""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

import httpx
import msgspec

from bench import environment
from bench.environment import BUILD
from bench.figures import Figures, Rounds, at_least, at_most
from bench.ipam import disk, donation
from bench.ipam.core import Merging
from bench.ipam.full_range import FullRange
from bench.system import load, usage
from bench.system.load import build_tool
from weftnet.base.errors import WeftError

_START_S: Final = 30.0
_HOST: Final = "127.0.9.1"


class Load(msgspec.Struct, frozen=True):
    """The output of http_load."""

    answered: int
    refused: int
    seconds: float
    per_second: float
    median_us: float
    p99_us: float


def run(rounds: int = 5, seconds: float = 2.0, *, full: bool = True) -> Figures:
    """Run the whole benchmark, with state files in a temporary directory of ``BUILD``.

    Raises:
        WeftError: something could not be measured.
    """
    figures, tool = Figures(), build_tool("http_load", BUILD)
    with tempfile.TemporaryDirectory(dir=BUILD) as directory:
        _allocations(figures, tool, Path(directory), rounds, seconds)
        if full:
            _full_range(figures, Path(directory))
    donation.measure(figures)
    _merging(figures)
    return figures


def _allocations(
    figures: Figures, tool: Path, directory: Path, rounds: int, seconds: float
) -> None:
    loads: dict[int, list[Load]] = {1: [], 64: []}  # by the number of callers
    disk_rates: Rounds = {}
    with _control(directory) as (process, api):
        for number in range(rounds):
            load.add_round(disk_rates, disk.measure(directory, seconds / 2))
            for callers, found in loads.items():
                found.append(_load(tool, api, callers, seconds, f"/ip/round{number}-{callers}-"))
        figures.put("allocs_control_rss_mb", usage.rss_peak_mb(process.pid))
    figures.medians("disk_{}_per_s", disk_rates)
    for callers, who, target in (
        (1, "1 caller", at_least(500, aim=1000)),
        (64, "64 callers at once", at_least(2000, aim=10_000)),
    ):
        rates = [each.per_second for each in loads[callers]]
        text = f"durable address allocations, {who}"
        figures.median(f"allocs_per_s_{callers}", rates, text, target, "0 /s")
        figures.median(f"alloc_wait_{callers}_us", [each.median_us for each in loads[callers]])


def _load(tool: Path, api: Path, callers: int, seconds: float, prefix: str) -> Load:
    command = [str(tool), str(api), str(callers), f"{seconds:g}", "POST", prefix]
    found = msgspec.json.decode(_output(command, seconds + 30), type=Load)
    if found.refused:
        raise WeftError(f"{found.refused} of {found.answered} requests were refused")
    print(f"  {callers} callers: {found.per_second:.0f} allocations/s", flush=True)
    return found


def _merging(figures: Figures) -> None:
    """Measure in a new process, since the objects of earlier benchmarks slow this one down."""
    command = [sys.executable, "-P", "-m", "bench.ipam.core", "--quick"]
    found = msgspec.json.decode(_output(command, 120), type=Merging)
    text = "CPU to decode and merge a ring of 1,000 peers (about 3,000 tokens)"
    figures.median("merge_1000_ms", found.changed, text, at_most(50, aim=10), "0.0 ms")
    figures.median("merge_1000_same_ms", found.same)
    figures.median("encode_1000_ms", found.encode)


def _full_range(figures: Figures, directory: Path) -> None:
    command = [sys.executable, "-P", "-m", "bench.ipam.full_range", str(directory)]
    found = msgspec.json.decode(_output(command, 600), type=FullRange)
    text = f"one peer allocates a whole /12 ({found.addresses:,} addresses)"
    figures.put("full_range_s", found.seconds, text, at_most(120, aim=40), "0.0 s")
    text = "peak memory of the peer that allocates a whole /12"
    figures.put("full_range_rss_mb", found.rss_mb, text, at_most(400, aim=150), "0 MB")


def _output(command: list[str], timeout_s: float) -> bytes:
    try:
        done = subprocess.run(
            command,
            env=os.environ | {"PYTHONPATH": str(environment.ROOT)},
            capture_output=True,
            timeout=timeout_s,
            check=True,
        )
    except subprocess.CalledProcessError as err:
        raise WeftError(f"{command[0]} failed: {err.stderr.decode()[-2000:]}") from err
    except subprocess.TimeoutExpired as err:
        raise WeftError(f"{command[0]} took more than {timeout_s:g} s") from err
    return done.stdout


@contextmanager
def _control(directory: Path) -> Iterator[tuple[subprocess.Popen[bytes], Path]]:
    """Run a control process that is alone in its mesh and has its ring."""
    api = directory / "api.sock"
    command = [sys.executable, "-P", "-m", "weftnet.cli", "control", "--nickname", "bench"]
    command += ["--db-prefix", f"{directory}/weft-", "--ipalloc-init", "consensus=1"]
    command += ["--host", _HOST, "--port", str(_free_port()), "--http-addr", str(api)]
    command += ["--control-socket", str(directory / "router.sock"), "--log-level", "warning"]
    command += [
        "--no-packet-filter",
        "--weave-bridge",
        "weftbench",
    ]  # do not change this host's network
    process = subprocess.Popen(
        command,
        env=os.environ | {"PYTHONPATH": str(environment.ROOT)},
        stdin=subprocess.DEVNULL,
        stderr=subprocess.PIPE,
    )
    try:
        _prime(process, api)
        yield process, api
    finally:
        process.send_signal(signal.SIGTERM)
        try:
            process.communicate(timeout=15)
        except subprocess.TimeoutExpired:
            process.kill()
            process.communicate()


def _prime(process: subprocess.Popen[bytes], api: Path) -> None:
    deadline = time.monotonic() + _START_S
    transport = httpx.HTTPTransport(uds=str(api))
    with httpx.Client(transport=transport, base_url="http://weft", timeout=_START_S) as client:
        while time.monotonic() < deadline:
            if process.poll() is not None:
                raise WeftError(f"control ended at once: {process.communicate()[1].decode()}")
            if api.exists():  # httpx leaks the socket of a connection that fails
                with suppress(httpx.TransportError):
                    client.get("/ring").raise_for_status()
                    return
            time.sleep(0.05)
    raise WeftError("control did not respond in time")


def _free_port() -> int:
    with socket.socket() as probe:
        probe.bind((_HOST, 0))
        return int(probe.getsockname()[1])
