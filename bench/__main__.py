"""The command ``python -m bench [PART]...``, which runs benchmarks and prints their results.

``PARTS`` lists the parts. Without a name all of them run. For a part that does not run, the report
uses its last result, if there is one.

Exit codes: 0 if everything was measured, even if goals are missed; 1 if a measurement failed.
"""

from __future__ import annotations

import subprocess
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import anyio
import msgspec

from bench import environment, report
from bench.attach.run import AttachResult
from bench.attach.run import run as run_attach
from bench.cluster.run import ClusterResult
from bench.cluster.run import run as run_cluster
from bench.commands.run import CommandResult
from bench.commands.run import run as run_commands
from bench.dns.run import DnsResult
from bench.dns.run import run as run_dns
from bench.figures import (
    BenchmarkFile,
    Figures,
    add_attach,
    add_ciphers,
    add_cluster,
    add_commands,
    add_dns,
    add_ipam,
    add_kubernetes,
    add_mesh,
    add_policy,
    add_stages,
    add_startup,
    add_system,
    add_underlays,
)
from bench.ipam.run import IpamResult
from bench.ipam.run import run as run_ipam
from bench.kubernetes.run import KubernetesResult
from bench.kubernetes.run import run as run_kubernetes
from bench.mesh import scale
from bench.mesh.node_cost import measure_all
from bench.mesh.result import MeshResult
from bench.policy.run import PolicyResult
from bench.policy.run import run as run_policy
from bench.startup.run import StartupResult
from bench.startup.run import run as run_startup
from bench.system.ciphers import CipherResult
from bench.system.ciphers import run as run_ciphers
from bench.system.run import SystemResult
from bench.system.run import run as run_system
from bench.underlays.run import UnderlayResult
from bench.underlays.run import run as run_underlays
from weftnet.base.errors import ConfigError, WeftError

#: CPU load before the start above which a warning is printed.
BUSY_PERCENT = 10.0
BUILD = environment.ROOT / "build" / "bench"
RESULTS = environment.RESULTS


def run_stages() -> BenchmarkFile:
    """Run bench/micro and bench/pipeline under pytest-benchmark.

    Raises:
        WeftError: a benchmark failed; its output has been printed.
    """
    BUILD.mkdir(parents=True, exist_ok=True)
    file = BUILD / "stages.json"
    command = [sys.executable, "-m", "pytest", "-q", "--no-header", "-p", "no:cacheprovider"]
    command += ["--benchmark-enable", "--benchmark-disable-gc", "--benchmark-sort=name"]
    command += ["--benchmark-columns=median,iqr,rounds", f"--benchmark-json={file}"]
    done = subprocess.run(
        [*command, "bench/micro", "bench/pipeline"],
        cwd=environment.ROOT,
        capture_output=True,
        text=True,
        check=False,
    )
    (RESULTS / "stages.txt").write_text(done.stdout, encoding="utf-8")
    if done.returncode != 0:
        print(done.stdout + done.stderr, file=sys.stderr)
        raise WeftError("a stage benchmark failed")
    return msgspec.json.decode(file.read_bytes(), type=BenchmarkFile)


def run_mesh() -> MeshResult:
    """Run bench/mesh.

    Raises:
        WeftError: the benchmark cannot run on this machine, or the lab failed.
    """
    return MeshResult(node=anyio.run(measure_all), scale=scale.measure())


@dataclass(slots=True, frozen=True)
class Part:
    """One part of the benchmarks.

    ``run`` measures and returns an object of type ``kind``, or raises WeftError. ``add`` turns it
    into figures. The result is kept as ``bench/results/<name>.json``.
    """

    name: str
    about: str
    kind: type[Any]
    run: Callable[[], Any]
    add: Callable[[Figures, Any], None]

    @property
    def file(self) -> Path:
        """Path of the kept result."""
        return RESULTS / f"{self.name}.json"

    def measure(self) -> None:
        """Run the part and keep its result."""
        print(f"{self.name}: {self.about}", flush=True)
        result = self.run()
        self.file.write_bytes(msgspec.json.format(msgspec.json.encode(result)))

    def read(self) -> Any:
        """Return the kept result; None if there is none, or only one of an older form."""
        try:
            return msgspec.json.decode(self.file.read_bytes(), type=self.kind)
        except (FileNotFoundError, msgspec.DecodeError):
            return None


#: The parts by name, in the order in which they run.
PARTS: Final = {
    part.name: part
    for part in (
        Part("stages", "single stages and the pipeline", BenchmarkFile, run_stages, add_stages),
        Part(
            "mesh",
            "a real node among 100; handshakes, convergence, growth",
            MeshResult,
            run_mesh,
            add_mesh,
        ),
        Part(
            "ciphers",
            "plain, secretbox, AES-256-GCM",
            CipherResult,
            lambda: anyio.run(run_ciphers, BUILD),
            add_ciphers,
        ),
        Part(
            "ipam",
            "durable allocations, a whole range",
            IpamResult,
            lambda: run_ipam(BUILD),
            add_ipam,
        ),
        Part(
            "attach",
            "containers by weft, by ip, by the reference plugins",
            AttachResult,
            lambda: run_attach(BUILD),
            add_attach,
        ),
        Part(
            "commands",
            "weft version, status, ps and attach next to python -c pass",
            CommandResult,
            run_commands,
            add_commands,
        ),
        Part(
            "dns",
            "names of containers next to dnsmasq, 100,000 names",
            DnsResult,
            lambda: anyio.run(run_dns, BUILD),
            add_dns,
        ),
        Part(
            "cluster",
            "a node among 1,000 of a Kubernetes cluster",
            ClusterResult,
            lambda: anyio.run(run_cluster),
            add_cluster,
        ),
        Part(
            "kubernetes",
            "installation, pod starts and an update on a real Kubernetes",
            KubernetesResult,
            lambda: anyio.run(run_kubernetes),
            add_kubernetes,
        ),
        Part(
            "policy",
            "network policy with 1,000 policies and 5,000 pods",
            PolicyResult,
            lambda: anyio.run(run_policy),
            add_policy,
        ),
        Part(
            "startup",
            "CNI plugins next to the reference's",
            StartupResult,
            lambda: anyio.run(run_startup),
            add_startup,
        ),
        Part(
            "underlays",
            "IPsec, a VPN, no checksum offload; also on Debian's kernel",
            UnderlayResult,
            run_underlays,
            add_underlays,
        ),
        Part(
            "system",
            "raw veth, kernel VXLAN, weft",
            SystemResult,
            lambda: anyio.run(run_system, BUILD),
            add_system,
        ),
    )
}


def summary(figures: Figures, system: SystemResult | None) -> dict[str, Any]:
    """Return the flat object of summary.json."""
    flat: dict[str, Any] = dict(figures.values)
    for key, (low, high) in figures.spread.items():
        flat[f"{key}_min"], flat[f"{key}_max"] = round(low, 4), round(high, 4)
    flat.update(environment.machine())
    flat["runs"] = len(system.tcp1_gbps["weft"]) if system is not None else 0
    if system is not None:
        for name in ("congestion_control", "container_mtu", "underlay_mtu"):
            flat[name] = system.settings[name]
        flat["bridge_nf_call_iptables"] = system.settings["net/bridge/bridge-nf-call-iptables"]
        for side in ("container_offloads", "underlay_offloads_found"):
            for name, state in system.settings[side].items():
                prefix = "container" if side == "container_offloads" else "underlay"
                flat[f"{prefix}_{name.replace('-', '_')}"] = state
    return flat


def main(parts: list[str]) -> None:
    """Measure ``parts`` and report everything.

    Raises:
        ConfigError: a part is unknown.
        WeftError: something could not be measured.
    """
    unknown = [part for part in parts if part not in PARTS]
    if unknown:
        raise ConfigError(f"unknown part {unknown[0]}: give {', '.join(PARTS)} or nothing")
    start = time.monotonic()
    busy_percent = environment.busy_percent()
    if busy_percent > BUSY_PERCENT:
        print(f"warning: the machine is {busy_percent:.0f} % busy with other things", flush=True)
    RESULTS.mkdir(parents=True, exist_ok=True)
    chosen = [part for part in PARTS.values() if not parts or part.name in parts]
    for part in chosen:
        part.file.unlink(missing_ok=True)
    for part in chosen:
        part.measure()
    results = {name: part.read() for name, part in PARTS.items()}
    figures = Figures()
    for name, result in results.items():
        if result is not None:
            PARTS[name].add(figures, result)
    system: SystemResult | None = results["system"]
    stages: BenchmarkFile | None = results["stages"]
    benchmarks = stages.benchmarks if stages is not None else []
    flat = summary(figures, system)
    flat["busy_before_percent"] = round(busy_percent, 1)
    text = msgspec.json.format(msgspec.json.encode(flat))
    (RESULTS / "summary.json").write_bytes(text + b"\n")
    pictures = report.plot(RESULTS, system, benchmarks)
    report.print_report(figures, flat, system, benchmarks, results["mesh"])
    written = ["summary.json", *(picture.name for picture in pictures)]
    print(f"{time.monotonic() - start:.0f} s; bench/results: {', '.join(written)}")


if __name__ == "__main__":
    try:
        main(sys.argv[1:])
    except WeftError as err:
        print(f"bench: {err}", file=sys.stderr)
        sys.exit(1)
    except KeyboardInterrupt:
        sys.exit(130)
