"""The DNS benchmark, which compares a real node with dnsmasq in one network namespace.

Both servers answer for the same local name, and forward all other queries to the same upstream
server. Neither caches the forwarded responses. Each round measures both servers in turn, so that
other load affects them alike. It measures the query rate with 16 concurrent queries, and the
latency of single queries with pauses between them.
"""

from __future__ import annotations

import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import anyio
import msgspec

from bench import environment
from bench.dns.table import Merged, write_messages
from bench.environment import BUILD
from bench.figures import Figures, Rounds, at_least, at_most
from bench.system.load import add_round, build_tool
from weftnet.base.errors import WeftError
from weftnet.lab.host import Host
from weftnet.lab.lab import Lab

CALLERS: Final = 16
PAUSE_US: Final = 500
#: The addresses of dnsmasq, and of the server that knows all other names.
DNSMASQ: Final = "127.0.0.2"
UPSTREAM: Final = "127.0.0.3"
_NAME: Final = "web.weave.local"
_FOREIGN: Final = "n#.example.org"


class DnsLoad(msgspec.Struct, frozen=True):
    """The output of dns_load."""

    answered: int
    refused: int
    lost: int
    seconds: float
    per_second: float
    median_us: float
    p99_us: float


async def run(rounds: int = 5, seconds: float = 1.0) -> Figures:
    """Run the whole benchmark.

    Raises:
        WeftError: something could not be measured.
    """
    tool = build_tool("dns_load", BUILD)
    names = ("weft", "dnsmasq")
    rates: Rounds = {}
    waits_us: dict[str, Rounds] = {"local": {}, "forward": {}}
    async with Lab(1, containers=0) as lab:
        (host,) = lab.hosts
        (host.run_path / "resolv.conf").write_text(f"nameserver {UPSTREAM}\n")
        options = ("--resolv-conf", f"/run/{host.name}/resolv.conf")
        await host.start_weft(*options, "--dns-listen-address", host.address, peers=[])
        await host.ask_weft("dns-add", "10.32.0.9", "-h", "web")
        dnsmasq = _dnsmasq(DNSMASQ, f"--host-record={_NAME},10.32.0.9", f"--server={UPSTREAM}")
        host.spawn(*dnsmasq)
        host.spawn(*_dnsmasq(UPSTREAM, "--address=/example.org/192.0.2.7"))
        servers = {"weft": host.address, "dnsmasq": DNSMASQ}
        for address in (*servers.values(), UPSTREAM):
            await _until_answered(host, tool, address)
        for number in range(rounds):
            print(f"  round {number + 1} of {rounds}", flush=True)
            for name in names[:: -1 if number % 2 else 1]:
                ask = (host, tool, servers[name], seconds)
                add_round(rates, {name: (await _load(*ask, _NAME, CALLERS)).per_second})
                for kind, query in (("local", _NAME), ("forward", _FOREIGN)):
                    found = await _load(*ask, query, 1, PAUSE_US)
                    add_round(waits_us[kind], {name: found.median_us})
    figures = Figures()
    text = f"DNS responses/s for a container's name, {CALLERS} queries at once ÷ dnsmasq"
    figures.ratio("dns_local_over_dnsmasq", rates["weft"], rates["dnsmasq"], text, at_least(0.3))
    figures.medians("dns_local_{}_per_s", rates)
    for kind, text in (
        ("local", "time to a DNS response for a container's name − dnsmasq's"),
        ("forward", "time to a forwarded DNS response − dnsmasq's"),
    ):
        sides = waits_us[kind]["weft"], waits_us[kind]["dnsmasq"]
        figures.difference(f"dns_{kind}_added_us", *sides, text, at_most(300), "0 µs")
        figures.medians(f"dns_{kind}_{{}}_us", waits_us[kind])
    merged = [await anyio.to_thread.run_sync(_merged) for _ in range(3)]
    text = "peak memory while 100,000 names are merged"
    figures.put("dns_rss_mb", max(each.rss_mb for each in merged), text, at_most(150), "0 MB")
    text = "100,000 names of 100 hosts, decoded and merged"
    figures.median("dns_merge_s", [each.seconds for each in merged], text, at_most(2), "0.00 s")
    return figures


def _dnsmasq(address: str, *options: str) -> Sequence[str]:
    return (
        *("dnsmasq", "--keep-in-foreground", "--conf-file=/dev/null", "--pid-file=", "--user=root"),
        *(f"--listen-address={address}", "--bind-interfaces", "--no-resolv", "--no-hosts"),
        *("--cache-size=0", "--dns-forward-max=10000", *options),
    )


async def _until_answered(host: Host, tool: Path, address: str) -> None:
    for _ in range(100):
        done = await host.run(str(tool), address, "53", "1", "0.1", _FOREIGN, check=False)
        if done.returncode == 0:
            return
        await anyio.sleep(0.1)
    raise WeftError(f"the DNS server at {address} does not answer; is dnsmasq-base installed?")


async def _load(
    host: Host,
    tool: Path,
    address: str,
    seconds: float,
    name: str,
    callers: int,
    pause_us: int = 0,
) -> DnsLoad:
    argv = (str(tool), address, "53", str(callers), f"{seconds:g}", name, str(pause_us))
    found = msgspec.json.decode((await host.run(*argv, timeout_s=60)).stdout, type=DnsLoad)
    if found.refused:
        raise WeftError(f"{found.refused} of {found.answered} answers had no address")
    return found


def _merged() -> Merged:
    with tempfile.TemporaryDirectory() as directory:
        write_messages(Path(directory))
        done = subprocess.run(
            [sys.executable, "-P", "-m", "bench.dns.table", directory],
            cwd=environment.ROOT,
            env={"PYTHONPATH": str(environment.ROOT)},
            capture_output=True,
            check=False,
        )
    if done.returncode != 0:
        raise WeftError(f"the names were not merged: {done.stderr.decode()[-2000:]}")
    found = msgspec.json.decode(done.stdout, type=Merged)
    print(f"  {found.names} names: {found.seconds:.2f} s, {found.rss_mb:.0f} MB", flush=True)
    return found
