"""The parts of the benchmarks, the measurements of each part, and the files with their results."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final

import anyio
import msgspec

from bench import stages
from bench.ciphers import keys, tunnels
from bench.containers import attach, docker, service, startup
from bench.dns import run as dns
from bench.environment import Run
from bench.figures import Figures
from bench.ipam import run as ipam
from bench.kubernetes import installation
from bench.kubernetes import size as cluster_size
from bench.mesh import direct_path, failover, join, node_cost, scale
from bench.node import commands, host_restart, start
from bench.policy import export
from bench.policy import run as policy
from bench.policy import size as policy_size
from bench.system import families, networks
from bench.system import run as paths
from bench.wan import run as wan
from weftnet.base.errors import ConfigError


class Result(msgspec.Struct, frozen=True):
    """The figures of a measurement, and the record of the run that they come from."""

    run: Run
    figures: Figures


@dataclass(slots=True, frozen=True)
class Measurement:
    """The smallest unit that is run and published. ``run`` measures, or raises WeftError."""

    name: str
    run: Callable[[], Figures]

    def file(self, directory: Path) -> Path:
        """Return the path of the kept result."""
        return directory / f"{self.name}.json"

    def keep(self, directory: Path, result: Result) -> None:
        """Write a result."""
        self.file(directory).write_bytes(msgspec.json.format(msgspec.json.encode(result)))

    def read(self, directory: Path) -> Result | None:
        """Return the kept result; None if there is none that can be read."""
        try:
            return msgspec.json.decode(self.file(directory).read_bytes(), type=Result)
        except FileNotFoundError, msgspec.DecodeError:
            return None


#: The measurements by part, in the order in which they run.
PARTS: Final = {
    "stages": [Measurement("stages", stages.run)],
    "system": [
        Measurement("paths", partial(anyio.run, paths.run)),
        Measurement("families", partial(anyio.run, families.run)),
        Measurement("networks", partial(anyio.run, networks.run)),
    ],
    "ciphers": [
        Measurement("tunnels", tunnels.run),
        Measurement("keys", partial(anyio.run, keys.run)),
    ],
    "wan": [Measurement("wan", wan.run)],
    "mesh": [
        Measurement("node-cost", partial(anyio.run, node_cost.run)),
        Measurement("scale", scale.run),
        Measurement("join", partial(anyio.run, join.run)),
        Measurement("direct-path", partial(anyio.run, direct_path.run)),
        Measurement("failover", partial(anyio.run, failover.run)),
    ],
    "ipam": [Measurement("ipam", ipam.run)],
    "dns": [Measurement("dns", partial(anyio.run, dns.run))],
    "containers": [
        Measurement("attach", attach.run),
        Measurement("docker", partial(anyio.run, docker.run)),
        Measurement("startup", partial(anyio.run, startup.run)),
        Measurement("service", service.run),
    ],
    "node": [
        Measurement("node-start", partial(anyio.run, start.run)),
        Measurement("host-restart", host_restart.run),
        Measurement("commands", commands.run),
    ],
    "kubernetes": [
        Measurement("installation", partial(anyio.run, installation.run)),
        Measurement("cluster-size", partial(anyio.run, cluster_size.run)),
    ],
    "policy": [
        Measurement("many-policies", partial(anyio.run, policy.run)),
        Measurement("policy-size", partial(anyio.run, policy_size.run)),
        Measurement("export", export.run),
    ],
}


def select(names: Sequence[str] = ()) -> list[Measurement]:
    """Return the measurements that ``names`` name, by themselves or by their parts; else all.

    Raises:
        ConfigError: a name is unknown.
    """
    listed = [(part, each) for part, measurements in PARTS.items() for each in measurements]
    known = [*PARTS, *(each.name for part, each in listed if each.name != part)]
    if unknown := [name for name in names if name not in known]:
        raise ConfigError(
            f"{unknown[0]} is unknown; choose from the parts {', '.join(PARTS)},"
            f" or from their measurements {', '.join(known[len(PARTS) :])}"
        )
    return [each for part, each in listed if not names or part in names or each.name in names]
