"""Runs the tests of tests/runtimes with the newest Docker.

``make test-ci`` runs them with Debian's Docker, the oldest. No distribution that the set-up uses
packages the newest engine, so it is built once from its Go module.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.runtimes.docker import NEEDS_DOCKER, search_path, start_dockers
from tests.runtimes.docker_driver import OURS, until_network
from tests.runtimes.sockets import exchange, reaches, run
from tests.tree import ROOT
from tests.versions.programs import (
    COMPANIONS,
    ENGINE,
    MODULE_VERSION,
    STORE,
    conda_prefix,
    newest_docker,
    run_tests,
)
from weftnet.lab.lab import Lab

_TESTS = sorted(
    each for each in ROOT.glob("tests/runtimes/**/test_*.py") if "NEEDS_DOCKER" in each.read_text()
)

pytestmark = NEEDS_DOCKER


@pytest.fixture(scope="module")
def newest() -> Path:
    """Return a directory with the engine, a client and runc."""
    prefix = conda_prefix("docker-companions", *COMPANIONS.values())
    programs = STORE / f"docker-{MODULE_VERSION}"
    if not (programs / "runc").exists():
        ignore = shutil.ignore_patterns(*COMPANIONS)  # here they need the libraries of their prefix
        shutil.copytree(newest_docker() / "usr/sbin", programs, ignore=ignore, dirs_exist_ok=True)
        for name in COMPANIONS:
            (programs / name).symlink_to(os.path.relpath(prefix / "bin" / name, programs))
    return programs


@pytest.mark.timeout(3600)
@pytest.mark.parametrize("module", _TESTS, ids=lambda path: path.stem)
def test_with_the_newest_docker(
    newest: Path, module: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("WEFT_DOCKER_BIN", str(newest))
    version = subprocess.check_output(["dockerd", "--version"], env={"PATH": search_path()})
    assert ENGINE in version.decode()
    monkeypatch.setenv("PYTEST_ADDOPTS", "-k 'not test_podman'")  # these use no Docker
    run_tests(module, tmp_path)


@pytest.mark.anyio
async def test_a_policy_closes_published_ports_with_the_nftables_back_end(
    newest: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Ufw sets this policy. Docker then has no rule in iptables that could come before it."""
    monkeypatch.setenv("WEFT_DOCKER_BIN", str(newest))
    async with Lab(2, containers=0) as lab:
        host, lan = lab.hosts
        host.sysctl({"net/ipv4/ip_forward": 1})
        (docker,) = await start_dockers(host, options=["--firewall-backend=nftables"])
        await host.start_weft(peers=[], attach=False)
        await until_network(docker)
        await docker(*OURS, "shop")
        servers = {
            port: await run(docker, f"on-{network}", f"--net={network}", f"-p={port}:90")
            for port, network in enumerate(("bridge", "shop", "weave"), 8090)
        }
        for port, server in servers.items():
            await reaches(lan, server, host.address, port)
        words = ("doctor", "--json", "--http-addr", host.http_socket)
        checks = json.loads(await host.weft_command(*words, check=False))
        states = {(each["Name"], each["State"]) for each in checks}
        of_rules = {each for each in states if each[0] in ("forward policy", "NAT rules")}
        assert of_rules == {("forward policy", "ok"), ("NAT rules", "ok")}, checks
        established = "-A FORWARD -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT"
        await host.run("iptables", *established.split())
        await host.run("iptables", "-P", "FORWARD", "DROP")
        for port in (8091, 8092):  # Outbound access returns once the node has opened the chain.
            await reaches(servers[port], lan, lan.address)
        for port, server in servers.items():
            assert not exchange(lan, server, (host.address, port)), port
