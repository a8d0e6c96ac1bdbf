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
from contextlib import contextmanager
from pathlib import Path
from typing import Final

import httpx
import msgspec

from bench import environment
from bench.ipam.core import Merging
from bench.ipam.disk import DiskRates
from bench.ipam.disk import measure as measure_disk
from bench.ipam.donation import Donation
from bench.ipam.donation import measure as measure_donation
from bench.ipam.full_range import FullRange
from bench.system import usage
from bench.system.load import build_tool
from weftnet.base.errors import WeftError

CALLERS: Final = (1, 64)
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


class IpamResult(msgspec.Struct):
    """All measurements, with ``loads`` by number of callers, then by round."""

    disk: list[DiskRates]
    loads: dict[int, list[Load]]
    control_rss_mb: float
    merging: Merging
    full_range: FullRange | None = None
    donation: Donation | None = None


def run(build: Path, rounds: int = 5, seconds: float = 2.0, *, full: bool = True) -> IpamResult:
    """Run the whole benchmark, with state files in a temporary directory of ``build``.

    Raises:
        WeftError: something could not be measured.
    """
    tool = build_tool("http_load", build)
    with tempfile.TemporaryDirectory(dir=build) as directory:
        result = IpamResult([], {callers: [] for callers in CALLERS}, 0.0, _merging())
        with _control(Path(directory)) as (process, api):
            for number in range(rounds):
                result.disk.append(measure_disk(Path(directory), seconds / 2))
                for callers in CALLERS:
                    name = f"/ip/round{number}-{callers}-"
                    result.loads[callers].append(_load(tool, api, callers, seconds, name))
            result.control_rss_mb = usage.rss_peak_mb(process.pid)
        if full:
            result.full_range = _full_range(Path(directory))
    result.donation = measure_donation()
    return result


def _load(tool: Path, api: Path, callers: int, seconds: float, prefix: str) -> Load:
    command = [str(tool), str(api), str(callers), f"{seconds:g}", "POST", prefix]
    found = msgspec.json.decode(_output(command, seconds + 30), type=Load)
    if found.refused:
        raise WeftError(f"{found.refused} of {found.answered} requests were refused")
    print(f"  {callers} callers: {found.per_second:.0f} allocations/s", flush=True)
    return found


def _merging() -> Merging:
    """Measure in a new process, since the objects of earlier parts slow this one down."""
    command = [sys.executable, "-P", "-m", "bench.ipam.core", "--quick"]
    return msgspec.json.decode(_output(command, 120), type=Merging)


def _full_range(directory: Path) -> FullRange:
    command = [sys.executable, "-P", "-m", "bench.ipam.full_range", str(directory)]
    found = msgspec.json.decode(_output(command, 600), type=FullRange)
    print(f"  a whole /12: {found.seconds:.1f} s, {found.rss_mb:.0f} MB", flush=True)
    return found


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
            try:
                client.get("/ring").raise_for_status()
            except httpx.TransportError:
                if process.poll() is not None:
                    said = process.communicate()[1].decode()
                    raise WeftError(f"control ended at once: {said}") from None
                time.sleep(0.05)
            else:
                return
    raise WeftError("control did not respond in time")


def _free_port() -> int:
    with socket.socket() as probe:
        probe.bind((_HOST, 0))
        return int(probe.getsockname()[1])
