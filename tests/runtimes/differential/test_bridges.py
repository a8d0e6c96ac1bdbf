"""Our networks on two hosts against the runtime's bridges on one: docs/guides/networks.md.

``WEFT_SEEDS=1,2,3`` runs other projects than the usual ones.
"""

from __future__ import annotations

import json
import os
import tempfile
from pathlib import Path

import anyio
import pytest

from tests.runtimes import docker, netavark
from tests.runtimes.differential.observation import Running, connections, resolutions
from tests.runtimes.differential.projects import SHARED, compose_file, generate, networks_of
from tests.runtimes.docker_driver import until_network
from tests.runtimes.host import Node, wait_for_cleanup
from weftnet.lab.lab import Lab

pytestmark = [*docker.NEEDS_DOCKER, *netavark.NEEDS_PODMAN_5, pytest.mark.anyio]

SEEDS = [int(each) for each in os.environ.get("WEFT_SEEDS", "1").split(",")]
_ROUNDS_MAX = 6


@pytest.mark.parametrize("seed", SEEDS)
async def test_docker(seed):
    async with Lab(4, containers=0) as lab:
        dockers = await docker.start_dockers(*lab.hosts[:3])
        await _start_nodes(lab)
        for each in dockers[:2]:
            await until_network(each)
        await _compare(lab, dockers, _compose_up, generate(seed))


@pytest.mark.parametrize("seed", SEEDS)
async def test_podman(seed):
    with tempfile.TemporaryDirectory(prefix="weft-") as directory:
        async with Lab(4, containers=0) as lab:
            await _start_nodes(lab)
            # netavark closes an internal bridge by a sysctl that a later change of this one resets
            await lab.hosts[2].run("sysctl", "net.ipv4.ip_forward=1")
            podmans = [
                netavark.Podman5(Node(host, Path(directory, host.name)), with_driver=index < 2)
                for index, host in enumerate(lab.hosts[:3])
            ]
            try:
                await _compare(lab, podmans, _podman_up, generate(seed))
            finally:
                for each in podmans:
                    each.clear()
                    wait_for_cleanup(each.node)


async def _start_nodes(lab):
    one, two = lab.hosts[:2]
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(lambda: one.start_weft(peers=[two.address]))
        tasks.start_soon(lambda: two.start_weft(peers=[one.address]))
    await one.wait_established(1)


async def _compare(lab, runtimes, start, services):
    """Start the services on the first two hosts and on the third, at once, and compare."""
    lan, ours, theirs = lab.hosts[3], [], []

    async def run(index, driver, into):
        chosen = [one for one in services if index in (one.host, 2)]
        into.extend(await start(runtimes[index], chosen, driver))

    async with anyio.create_task_group() as tasks:
        tasks.start_soon(run, 0, "weave", ours)
        tasks.start_soon(run, 1, "weave", ours)
        tasks.start_soon(run, 2, "bridge", theirs)
    for one in ours:
        fixed = {link.network.name: link.address for link in one.service.links if link.address}
        assert fixed.items() <= one.addresses.items()

    # A busy machine misses responses, so rounds add up. A wrong result never goes away.
    reached, expected, names, expected_names = set(), set(), set(), set()
    for index in range(_ROUNDS_MAX):
        expected |= connections(theirs, lan)
        reached |= connections(ours, lan)
        expected_names |= await resolutions(theirs)
        names |= await resolutions(ours)
        if index and (reached, names) == (expected, expected_names):
            break
    assert min(len(expected), len(expected_names)) > 2 * len(theirs), "the reference does not work"
    found, wanted = reached | names, expected | expected_names
    lines = [f"{'only weave ' if one in found else 'only bridge'}: {one}" for one in found ^ wanted]
    assert not lines, "\n".join((*sorted(lines, key=lambda one: one[13:]), *map(str, services)))


async def _compose_up(engine, services, driver):
    ipam = [] if driver == "bridge" else [f"--ipam-driver={driver}"]
    await engine("network", "create", "-d", driver, *ipam, SHARED)
    for project in dict.fromkeys(one.project for one in services):
        text = compose_file([one for one in services if one.project == project], driver, "box")
        await engine.host.run(
            *(str(netavark.CONDA / "bin/docker-compose"), "-p", project, "-f", "-", "up", "-d"),
            stdin=json.dumps(text).encode(),
            env=engine.environment,
            timeout_s=docker.TIMEOUT_S,
        )
    found = []
    for service in services:
        for one in json.loads(await engine("container", "inspect", *service.containers)):
            key = Path(one["NetworkSettings"]["SandboxKey"]).name
            netns = f"/proc/{engine.daemon.pid}/root/run/docker/netns/{key}"
            resolv_conf = (await engine.host.run("cat", one["ResolvConfPath"])).stdout
            found.append(Running(service, one, netns, resolv_conf, engine.host.address))
    return found


async def _podman_up(podman, services, driver):
    return await anyio.to_thread.run_sync(list, _podman_containers(podman, services, driver))


def _podman_containers(podman, services, driver):
    for network in networks_of(services):
        options = [
            driver == "bridge" and "-o isolate=strict",  # by default its host routes between them
            network.internal and "--internal",
            network.subnet and f"--subnet={network.subnet}",
            network.gateway and f"--gateway={network.gateway}",
        ]
        podman(f"network create -d {driver} {' '.join(filter(None, options))} {network.name}")
    for service in services:
        options = [f"-p {service.port}:80"] if service.port else []
        for link in service.links:
            settings = [f"alias={each}" for each in dict.fromkeys((service.name, *link.aliases))]
            settings += [f"ip={link.address}"] if link.address else []
            options.append(f"--network {link.network.name}:{','.join(settings)}")
        for name in service.containers:
            podman.start(name, " ".join(options))
            (one,) = json.loads(podman(f"container inspect {name}"))
            netns, resolv_conf = one["NetworkSettings"]["SandboxKey"], Path(one["ResolvConfPath"])
            yield Running(service, one, netns, resolv_conf.read_text(), podman.host.address)
