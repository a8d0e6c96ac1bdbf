"""The list of benchmarks (*parts*): how each one runs, and how its result is stored and loaded."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import anyio
import msgspec

from bench import environment
from bench.ciphers.keys import KeysResult
from bench.ciphers.keys import run as run_keys
from bench.ciphers.tunnels import CipherResult
from bench.ciphers.tunnels import run as run_ciphers
from bench.containers.attach import AttachResult
from bench.containers.attach import run as run_attach
from bench.containers.docker import DockerResult
from bench.containers.docker import run as run_docker
from bench.containers.startup import StartupResult
from bench.containers.startup import run as run_startup
from bench.dns.run import DnsResult
from bench.dns.run import run as run_dns
from bench.figures import Figures
from bench.figures.containers import add_attach, add_dns, add_docker, add_ipam, add_startup
from bench.figures.datapath import (
    add_ciphers,
    add_families,
    add_keys,
    add_networks,
    add_system,
    add_wan,
)
from bench.figures.kubernetes import (
    add_cluster_size,
    add_export,
    add_kubernetes,
    add_policy,
    add_policy_size,
)
from bench.figures.nodes import add_commands, add_host_restart, add_mesh, add_node_start
from bench.figures.stages import BenchmarkFile, add_stages
from bench.ipam.run import IpamResult
from bench.ipam.run import run as run_ipam
from bench.kubernetes.installation import KubernetesResult
from bench.kubernetes.installation import run as run_kubernetes
from bench.kubernetes.size import ClusterSizeResult
from bench.kubernetes.size import run as run_cluster_size
from bench.mesh import direct_path, failover, join, node_cost, scale
from bench.mesh.result import MeshResult
from bench.node.commands import CommandResult
from bench.node.commands import run as run_commands
from bench.node.host_restart import HostRestartResult
from bench.node.host_restart import run as run_host_restart
from bench.node.start import NodeStartResult
from bench.node.start import run as run_node_start
from bench.policy.export import ExportResult
from bench.policy.export import run as run_export
from bench.policy.run import PolicyResult
from bench.policy.run import run as run_policy
from bench.policy.size import SizeResult
from bench.policy.size import run as run_policy_size
from bench.system.families import FamilyResult
from bench.system.families import run as run_families
from bench.system.networks import NetworksResult
from bench.system.networks import run as run_networks
from bench.system.run import SystemResult
from bench.system.run import run as run_system
from bench.wan.run import WanResult
from bench.wan.run import run as run_wan
from weftnet.base.errors import WeftError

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
    joins = anyio.run(join.measure)
    full, thin = anyio.run(node_cost.measure)
    return MeshResult(
        full,
        thin,
        scale.measure(),
        anyio.run(direct_path.measure),
        anyio.run(failover.measure),
        joins,
    )


@dataclass(slots=True, frozen=True)
class Part:
    """One part of the benchmarks.

    ``run`` measures and returns an object of type ``kind``, or raises WeftError. ``add`` turns it
    into figures. The result is kept as ``<name>.json``, the record of its run as
    ``<name>.run.json``.
    """

    name: str
    about: str
    kind: type[Any]
    run: Callable[[], Any]
    add: Callable[[Figures, Any], None]

    def _files(self, directory: Path) -> tuple[Path, Path]:
        return directory / f"{self.name}.json", directory / f"{self.name}.run.json"

    def keep(self, directory: Path, result: object, run: environment.Run) -> None:
        """Write a result, and the record of the run that it comes from."""
        for file, content in zip(self._files(directory), (result, run), strict=True):
            file.write_bytes(msgspec.json.format(msgspec.json.encode(content)))

    def forget(self, directory: Path) -> None:
        """Remove the kept result, so that a run that fails leaves no older one in its place."""
        for file in self._files(directory):
            file.unlink(missing_ok=True)

    def read(self, directory: Path) -> Any:
        """Return the kept result; None if there is none, or only one of an older form."""
        return _decode(self._files(directory)[0], self.kind)

    def read_run(self, directory: Path) -> environment.Run | None:
        """Return the record of the kept result's run; None if there is none."""
        return _decode(self._files(directory)[1], environment.Run)


def _decode[T](file: Path, kind: type[T]) -> T | None:
    try:
        return msgspec.json.decode(file.read_bytes(), type=kind)
    except FileNotFoundError, msgspec.DecodeError:
        return None


#: The parts by name, in the order in which they run.
PARTS: Final = {
    part.name: part
    for part in (
        Part(
            "stages", "the stages in C, alone and in a row", BenchmarkFile, run_stages, add_stages
        ),
        Part(
            "mesh",
            "a real node among 100 to 5,000; joins, convergence, direct paths, failover",
            MeshResult,
            run_mesh,
            add_mesh,
        ),
        Part(
            "ciphers",
            "plain, secretbox, AES-256-GCM, a minimal tunnel, wireguard-go, Nebula",
            CipherResult,
            lambda: run_ciphers(BUILD),
            add_ciphers,
        ),
        Part(
            "keys",
            "TCP with host keys and with a password; a revocation among ten nodes",
            KeysResult,
            lambda: anyio.run(run_keys),
            add_keys,
        ),
        Part(
            "families",
            "TCP by IPv6 and by IPv4, in containers and between hosts",
            FamilyResult,
            lambda: anyio.run(run_families),
            add_families,
        ),
        Part(
            "networks",
            "new connections with 200 isolated networks, and with none",
            NetworksResult,
            lambda: anyio.run(run_networks, BUILD),
            add_networks,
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
            "containers by weft, ip and the reference plugins; among 250 others; many at once",
            AttachResult,
            lambda: run_attach(BUILD),
            add_attach,
        ),
        Part(
            "docker",
            "containers of a real Docker",
            DockerResult,
            lambda: anyio.run(run_docker),
            add_docker,
        ),
        Part(
            "commands",
            "weft version, status, ps and attach next to python -c pass",
            CommandResult,
            run_commands,
            add_commands,
        ),
        Part(
            "node-start",
            "a node's start, restarts and idle memory, next to release 0.4.0",
            NodeStartResult,
            lambda: anyio.run(run_node_start),
            add_node_start,
        ),
        Part(
            "host-restart",
            "the gap in traffic during weft set and an upgrade, next to systemctl restart",
            HostRestartResult,
            run_host_restart,
            add_host_restart,
        ),
        Part(
            "dns",
            "names of containers next to dnsmasq, 100,000 names",
            DnsResult,
            lambda: anyio.run(run_dns, BUILD),
            add_dns,
        ),
        Part(
            "kubernetes",
            "installation, pod starts, an update and a saturated node on a real Kubernetes",
            KubernetesResult,
            lambda: anyio.run(run_kubernetes),
            add_kubernetes,
        ),
        Part(
            "cluster-size",
            "one node among 5,000 Nodes and 150,000 pods, with a real API server",
            ClusterSizeResult,
            lambda: anyio.run(run_cluster_size),
            add_cluster_size,
        ),
        Part(
            "policy",
            "network policy with 1,000 policies and 5,000 pods",
            PolicyResult,
            lambda: anyio.run(run_policy),
            add_policy,
        ),
        Part(
            "policy-size",
            "a policy of 8,000 rules, and a cluster of 150,000 pods",
            SizeResult,
            lambda: anyio.run(run_policy_size),
            add_policy_size,
        ),
        Part(
            "export",
            "weft policy explain on an export of 5,000 pods",
            ExportResult,
            run_export,
            add_export,
        ),
        Part(
            "startup",
            "CNI plugins next to the reference's",
            StartupResult,
            lambda: anyio.run(run_startup),
            add_startup,
        ),
        Part(
            "wan",
            "slow, long, lossy and changing lines, next to kernel VXLAN and wireguard-go",
            WanResult,
            lambda: run_wan(BUILD),
            add_wan,
        ),
        Part(
            "system",
            "raw veth, kernel VXLAN, the fast path and its flow cache, the sleeve, the pipeline",
            SystemResult,
            lambda: anyio.run(run_system, BUILD),
            add_system,
        ),
    )
}
