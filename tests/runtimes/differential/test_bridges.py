"""Our networks on two hosts against the runtime's bridges on one: docs/guides/networks.md.

``WEFT_SEEDS=1,2,3`` runs other projects than the usual ones. Odd seeds are dual stack.
"""

from __future__ import annotations

import json
import os
import tempfile
from pathlib import Path

import anyio
import pytest

from tests.runtimes import docker, netavark
from tests.runtimes.differential.observation import Running, connections, host_address, resolutions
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
        version = await dockers[0]("version", "--format={{.Server.Version}}")
        # an older Docker gives its bridges neither IPv6 subnets nor IPv6 rules
        ipv6 = seed % 2 == 1 and int(version.partition(".")[0]) >= 27
        await _start_nodes(lab, ipv6)
        for each in dockers[:2]:
            await until_network(each)
        services = generate(seed)
        ours, theirs = await _start(dockers, _compose_up, services, ipv6)
        await _compare(ours, theirs, lab.hosts[3], ipv6, set())


@pytest.mark.xdist_group("netavark")  # all of root's podmans share one aardvark-dns
@pytest.mark.parametrize("seed", SEEDS)
async def test_podman(seed):
    ipv6, services = seed % 2 == 1, generate(seed)
    with tempfile.TemporaryDirectory(prefix="weft-") as directory:
        async with Lab(4, containers=0) as lab:
            await _start_nodes(lab, ipv6)
            podmans = [
                netavark.Podman5(Node(host, Path(directory, host.name)), with_driver=index < 2)
                for index, host in enumerate(lab.hosts[:3])
            ]
            try:
                ours, theirs = await _start(podmans, _podman_up, services, ipv6)
                await _compare(ours, theirs, lab.hosts[3], ipv6, _open_ports(services))
            finally:
                for each in podmans:
                    each.clear()
                    wait_for_cleanup(each.node)


def _open_ports(services):
    """Return connections to published ports, which ``isolate=strict`` blocks between bridges."""
    return {
        f"{name} to port {server.port}: {server.containers[0]} accepts"
        for client in services
        for name in client.containers
        for server in services
        if server.port and not client.is_internal
    }


async def _start_nodes(lab, ipv6):
    one, two = lab.hosts[:2]
    options = ["--ipalloc-range6=fd00:32::/56"] if ipv6 else []
    for host in lab.hosts if ipv6 else ():
        await host.run("sysctl", f"net.ipv6.conf.{host.uplink}.disable_ipv6=0")
        address = f"{host_address(host, 6)}/64"
        await host.run("ip", "address", "add", address, "dev", host.uplink, "nodad")
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(lambda: one.start_weft(*options, peers=[two.address]))
        tasks.start_soon(lambda: two.start_weft(*options, peers=[one.address]))
    await one.wait_established(1)


async def _start(runtimes, start, services, ipv6):
    """Start the services on the first two hosts and on the third, at once."""
    ours, theirs = [], []

    async def run(index, driver, into):
        chosen = [one for one in services if index in (one.host, 2)]
        into.extend(await start(runtimes[index], chosen, driver, ipv6))

    async with anyio.create_task_group() as tasks:
        tasks.start_soon(run, 0, "weave", ours)
        tasks.start_soon(run, 1, "weave", ours)
        tasks.start_soon(run, 2, "bridge", theirs)
    return ours, theirs


async def _compare(ours, theirs, lan, ipv6, also_expected):
    services = dict.fromkeys(one.service for one in theirs)
    for one in ours:
        fixed = {link.network.name: link.address for link in one.service.links if link.address}
        assert fixed.items() <= one.addresses(4).items()
    for version in (4, 6) if ipv6 else (4,):
        lines = await _differences(ours, theirs, lan, version, also_expected)
        assert not lines, "\n".join((f"IPv{version}", *lines, *map(str, services)))


async def _differences(ours, theirs, lan, version, also_expected):
    # A busy machine misses responses, so rounds add up. A wrong result never goes away.
    found, reached, names = set(), set(), set()
    for index in range(_ROUNDS_MAX):
        reached |= connections(theirs, lan, version)
        names |= await resolutions(theirs, version)
        found |= connections(ours, lan, version) | await resolutions(ours, version)
        differing = found ^ (reached | names | also_expected)
        if index and not differing:
            break
    assert min(len(reached), len(names)) > 2 * len(theirs), "the reference does not work"
    return [f"only {'weave' if one in found else 'bridge'}: {one}" for one in sorted(differing)]


async def _compose_up(engine, services, driver, ipv6):
    ipam = [] if driver == "bridge" else [f"--ipam-driver={driver}"]
    await engine("network", "create", "-d", driver, *ipam, f"--ipv6={ipv6}", SHARED)
    for project in dict.fromkeys(one.project for one in services):
        chosen = [one for one in services if one.project == project]
        text = compose_file(chosen, driver, docker.IMAGE, ipv6)
        await engine.host.run(
            *(str(netavark.CONDA / "bin/docker-compose"), "-p", project, "-f", "-", "up", "-d"),
            stdin=json.dumps(text).encode(),
            env=engine.environment,
            timeout_s=docker.TIMEOUT_S,
        )
    found = []
    for service in services:
        for one in json.loads(await engine("container", "inspect", *service.containers)):
            netns = engine.netns_path(one)
            resolv_conf = (await engine.host.run("cat", one["ResolvConfPath"])).stdout
            found.append(Running(service, one, netns, resolv_conf, engine.host))
    return found


async def _podman_up(podman, services, driver, ipv6):
    return await anyio.to_thread.run_sync(list, _podman_containers(podman, services, driver, ipv6))


def _podman_containers(podman, services, driver, ipv6):
    for network in networks_of(services):
        options = [
            driver == "bridge" and "-o isolate=strict",  # by default its host routes between them
            driver == "bridge" and f"--interface-name={network.name}",
            ipv6 and "--ipv6",
            network.internal and "--internal",
            network.subnet and f"--subnet={network.subnet}",
            network.gateway and f"--gateway={network.gateway}",
        ]
        podman(f"network create -d {driver} {' '.join(filter(None, options))} {network.name}")
        if driver == "bridge" and network.internal:
            # netavark relies on the bridge's sysctl `forwarding`, which stops no IPv6 packet
            rule = f"iifname {network.name} oifname != {network.name} drop"
            chain = f"chain forward {{ type filter hook forward priority 0; {rule}; }}"
            podman.node.run("nft", f"table inet {network.name} {{ {chain}; }}")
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
            yield Running(service, one, netns, resolv_conf.read_text(), podman.host)
