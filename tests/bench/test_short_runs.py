"""Tests that shortened runs of the smaller measurements state all their published figures."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import anyio
import pytest

from bench.containers import docker, startup
from bench.dns import run as dns
from bench.figures import Figures
from bench.ipam import run as ipam
from bench.mesh import direct_path, failover, join, scale
from bench.node import commands, start
from bench.policy import run as policy
from bench.policy import size as policy_size
from bench.system import networks
from tests.bench.pages import assert_fills_page

pytestmark = [pytest.mark.netns, pytest.mark.daily, pytest.mark.timeout(600)]

RUNS: dict[str, Callable[[], Figures]] = {
    "networks": lambda: anyio.run(partial(networks.run, networks=3, rounds=1, turns=1)),
    "scale": partial(scale.run, peers=70, largest=10),
    "join": lambda: anyio.run(partial(join.run, nodes=5)),
    "direct-path": lambda: anyio.run(partial(direct_path.run, behind_nat=2)),
    "failover": lambda: anyio.run(partial(failover.run, rounds=1)),
    "ipam": partial(ipam.run, rounds=1, seconds=0.2, full=False),
    "dns": lambda: anyio.run(partial(dns.run, rounds=1, seconds=0.2)),
    "docker": lambda: anyio.run(partial(docker.run, rounds=1)),
    "startup": lambda: anyio.run(partial(startup.run, rounds=1, calls=2, many=3)),
    "node-start": lambda: anyio.run(partial(start.run, rounds=1)),
    "commands": commands.run,
    "many-policies": lambda: anyio.run(partial(policy.run, rounds=1)),
    "policy-size": lambda: anyio.run(partial(policy_size.run, rounds=1, pod_count=2000)),
}
#: Pieces of the keys that name a size which the shortened run lacks.
LEFT_OUT = {"scale": ["_300_"], "ipam": ["full_range"], "startup": ["add_200_s"]}


@pytest.mark.parametrize("name", RUNS)
def test_a_short_run_fills_the_page(name: str) -> None:
    assert_fills_page(name, RUNS[name](), but=LEFT_OUT.get(name, ()))
