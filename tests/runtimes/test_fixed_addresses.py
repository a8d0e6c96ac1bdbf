"""Tests that a host gives up its own address when a container needs it as a fixed address.

The host's containers must keep working.

Ref: docs/protocol/packet-filter.md#moves-of-the-hosts-address.
"""

from __future__ import annotations

import json
import os
import tempfile
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from tests.runtimes.docker import NEEDS_DOCKER, Docker, start_dockers
from tests.runtimes.docker_driver import OURS, until_network
from tests.runtimes.host import RuntimeLabHost, wait_for_cleanup
from tests.runtimes.netavark import NEEDS_PODMAN_5, Podman5
from tests.runtimes.sockets import reaches, run
from tests.waiting import until
from weftnet.lab import syscalls
from weftnet.lab.host import Host
from weftnet.lab.lab import Lab

pytestmark = [*NEEDS_DOCKER, *NEEDS_PODMAN_5, pytest.mark.anyio]

DUAL_STACK = "--ipalloc-range6=fd00:32::/56"
Hosts = tuple[Docker, Podman5, Host]


@pytest.fixture
async def hosts() -> AsyncIterator[Hosts]:
    """Yield a host with Docker, one with podman, and the LAN."""
    with tempfile.TemporaryDirectory(prefix="weft-") as directory:
        async with Lab(3, containers=0) as lab:
            one, two, lan = lab.hosts
            (docker,) = await start_dockers(one)
            await one.start_weft(DUAL_STACK, peers=[two.address])
            await two.start_weft(DUAL_STACK, peers=[one.address])
            await until_network(docker)
            podman = Podman5(RuntimeLabHost(two, Path(directory, two.name)))
            try:
                yield docker, podman, lan
            finally:
                podman.clear()
                wait_for_cleanup(podman.node)


async def address_in(host: Host, subnet: str) -> str:
    """Return a host's source address for a subnet."""
    routes = json.loads((await host.run("ip", "-j", "route", "show", subnet)).stdout)
    return routes[0]["prefsrc"]


def start(podman: Podman5, name: str, options: str) -> None:
    """Start a container, and mount its namespace for the node, whose mounts are the lab's."""
    podman.start(name, options)
    pid, path = podman(
        f"inspect -f '{{{{.State.Pid}}}} {{{{.NetworkSettings.SandboxKey}}}}' {name}"
    ).split()
    namespaces = os.open(f"/proc/{pid}/ns", os.O_RDONLY)

    def mount() -> None:
        Path(path).parent.mkdir(exist_ok=True)
        Path(path).touch()
        os.fchdir(namespaces)
        syscalls.mount("net", path, "", syscalls.MS_BIND)

    try:
        podman.host.namespaces.call(podman.host.namespace, mount, mounts=True)
    finally:
        os.close(namespaces)


async def succeeds(podman: Podman5, name: str, command: str) -> None:
    script = f"podman exec {name} {command}"
    await until(lambda: not podman.shell(script, check=False).returncode, script)


@pytest.mark.daily
async def test_hosts_give_up_their_address_while_their_containers_run(hosts: Hosts) -> None:
    docker, podman, lan = hosts
    subnet = "10.40.1.0/24"
    await docker(*OURS, f"--subnet={subnet}", "shop")
    podman(f"network create -d weave --subnet {subnet} shop")
    plain = await run(docker, "plain", "--net=shop")
    web = await run(docker, "web", "--net=shop", "-p=8090:90")
    start(podman, "older", "--network shop")

    async def routes_by_the_host(name: str) -> None:
        async def holds() -> bool:
            own = await address_in(docker.host, subnet)
            shown = await docker("exec", name, "sh", "-c", "ip route; ip -6 route")
            hops = [line.split()[2] for line in shown.splitlines() if line.startswith("default")]
            return hops == [own, f"fd00:32::a28:1{int(own.rpartition('.')[2]):02x}"]

        await until(holds, f"the default routes of {name} lead to the host")

    for index, host in enumerate((docker.host, podman.host) * 2):
        name, wanted = f"fixed{index}", await address_in(host, subnet)
        if index < 2:
            await reaches(await run(docker, name, "--net=shop", f"--ip={wanted}"), lan, lan.address)
        else:
            start(podman, name, f"--network shop --ip {wanted}")
            await succeeds(podman, name, f"ping -c1 -W1 {lan.address}")
        assert await address_in(host, subnet) != wanted
        await routes_by_the_host("plain")
        await routes_by_the_host("web")
        await reaches(plain, lan, lan.address, source=docker.host.address)
        await reaches(lan, web, docker.host.address, 8090, source=lan.address)
        await succeeds(podman, "older", f"ping -c1 -W1 {name}")
        assert f"via {await address_in(podman.host, subnet)} " in podman.inside("older", "ip route")
        podman("network reload older")
    await docker.host.kill_weft()
    await docker.host.start_weft(DUAL_STACK, peers=[podman.host.address])
    await docker("network", "create", "first")
    for verb in ("connect", "disconnect"):  # Docker then sets the gateway that it has stored
        await docker("network", verb, "first", "plain")
    await routes_by_the_host("plain")


@pytest.mark.daily
async def test_a_subnet_holds_as_many_containers_as_a_bridge(hosts: Hosts) -> None:
    docker, podman, lan = hosts
    await docker(*OURS, "--subnet=172.20.0.0/29", "small")
    podman("network create -d weave --subnet 172.20.0.0/29 small")
    start(podman, "two", "--network small --ip 172.20.0.2")
    for last in (6, 5, 4):
        web = await run(
            docker, f"web{last}", "--net=small", f"--ip=172.20.0.{last}", f"-p=809{last}:90"
        )
    start(podman, "three", "--network small --ip 172.20.0.3")
    for _ in range(2):
        await reaches(lan, web, docker.host.address, 8094, source=lan.address)
        await reaches(docker.host, web, "127.0.0.1", 8094, source="172.20.0.1")
        for name in ("two", "three"):
            await succeeds(podman, name, "ping -c1 -W1 web4")
            await succeeds(podman, name, f"ping -c1 -W1 {lan.address}")
        assert await address_in(podman.host, "172.20.0.0/29") == "172.20.0.1"
        await docker.host.kill_weft()
        await docker.host.start_weft(DUAL_STACK, peers=[podman.host.address])
    await docker("rm", "-f", "web6")
    await docker("restart", "web5")
    assert await address_in(docker.host, "172.20.0.0/29") == "172.20.0.6"
    assert (await run(docker, "automatic", "--net=small")).on("small") == "172.20.0.6"
