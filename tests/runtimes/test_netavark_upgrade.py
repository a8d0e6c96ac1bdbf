"""Tests of a podman host that has stored open networks, and shares networks with a Docker host."""

from __future__ import annotations

import tempfile
from collections.abc import AsyncIterator
from contextlib import closing
from functools import partial
from pathlib import Path

import anyio
import anyio.to_thread
import pytest

from tests.cni.calls.runtime import Pod
from tests.netns.containers.cni_calls import call
from tests.runtimes.docker import NEEDS_DOCKER, start_dockers
from tests.runtimes.docker_driver import SERVER, address_of, until_network
from tests.runtimes.host import RuntimeLabHost, wait_for_cleanup
from tests.runtimes.netavark import NEEDS_PODMAN_5, Podman5
from tests.state.support import RUN, STORED, restore
from tests.waiting import until
from tests.weave_net import WEAVE_NET
from weftnet.lab.lab import Lab

pytestmark = [
    *NEEDS_PODMAN_5,
    *NEEDS_DOCKER,
    pytest.mark.anyio,
    pytest.mark.xdist_group("netavark-upgrade"),
]


@pytest.fixture(scope="module")
async def upgraded(anyio_backend: object) -> AsyncIterator[tuple[Lab, Podman5]]:
    """Start containers on the networks that tests/state/record.py has recorded."""
    with tempfile.TemporaryDirectory(prefix="weft-") as directory:
        async with Lab(2, containers=0) as lab:
            host = lab.hosts[0]
            restore("133686b/podman/h1", host.run_path)
            await host.start_weft(peers=[])
            podman = Podman5(RuntimeLabHost(host, Path(directory, host.name)))
            try:
                podman.node.data.mkdir(exist_ok=True)
                for file in (STORED / "133686b/podman").glob("*.json"):
                    text = file.read_text().replace(RUN, str(host.run_path))
                    (podman.node.data / file.name).write_text(text)
                podman.start("old", "--network plain")
                podman.start("cart", "--network shop --ip 10.41.0.7")
                podman.start("vault", "--network storage --ip 10.42.0.7")
                yield lab, podman
            finally:
                podman.clear()
                wait_for_cleanup(podman.node)


def reaches(podman: Podman5, container: str, address: str) -> bool:
    return not podman.shell(
        f"podman exec {container} ping -c1 -W1 {address}", check=False
    ).returncode


async def test_stored_open_networks(upgraded: tuple[Lab, Podman5]) -> None:
    lab, podman = upgraded
    podman("network create -d weave weave")
    podman.start("new", "--network weave")
    address = podman.networks("new")["weave"]["IPAddress"]
    await until(lambda: reaches(podman, "old", address))
    podman("restart old cart")
    assert podman.networks("old")["plain"]["IPPrefixLen"] == 12
    assert podman.networks("cart")["shop"]["Gateway"] == "10.41.0.1"
    for container in ("old", "cart"):
        await until(lambda one=container: reaches(podman, one, address))
    lan = lab.hosts[1]
    lan.ip(f"route add 10.40.0.0/14 via {podman.host.address}")
    try:
        await lan.run("ping", "-c1", "-W10", "10.41.0.7")
        assert (await lan.run("ping", "-c1", "-W1", "10.42.0.7", check=False)).returncode
    finally:
        lan.ip("route del 10.40.0.0/14")
    await podman.host.run("ping", "-c1", "-W10", "10.42.0.7")


async def test_all_runtimes_meet_on_one_name(upgraded: tuple[Lab, Podman5]) -> None:
    lab, podman = upgraded
    first, second = lab.hosts
    (docker,) = await start_dockers(second)
    await second.start_weft(peers=[first.address])
    await second.wait_established(1)
    await until_network(docker)
    podman("network create -d weave --subnet 10.43.0.0/24 app")
    podman.start("member", "--network app")
    await docker("network", "create", "-d", "weave", "--ipam-driver=weave", "app")
    await docker("run", "-d", "--name=web", "--net=app", *SERVER)
    await docker("run", "-d", "--name=lasting", "--net=none", *SERVER)
    (attached,) = await second.attach_guest("lasting", ["--network=app"])
    await docker("restart", "lasting")
    with closing(Pod("pod")) as pod:
        (ip,) = call(podman.node.bin / "weave-net", second, "ADD", pod, name="app").result["ips"]
        for address in (await address_of(docker, "web", "app"), attached, ip["address"][:-3]):
            assert address.startswith("10.43.0.")
            await until(lambda to=address: reaches(podman, "member", to))
        assert not reaches(podman, "old", attached)
        assert f"default via {ip['gateway']} " in await docker("exec", "lasting", "ip", "route")
    (joined,) = await lab.new_guest(second, "buyer").attach("--network=shop")
    assert joined.startswith("10.41.0.")
    await until(lambda: reaches(podman, "cart", joined))


async def test_a_new_host_next_to_weave_net(tmp_path_factory: pytest.TempPathFactory) -> None:
    """Its first container starts before the node has met a peer."""
    async with Lab(2, containers=0) as lab:
        old, new = lab.hosts
        old.code = WEAVE_NET
        await old.start_weft(peers=[])
        await new.start_weft("--ipalloc-init=observer", peers=[])
        podman = Podman5(RuntimeLabHost(new, tmp_path_factory.mktemp("new") / "h"))
        add = partial(call, podman.node.bin / "weave-net", command="ADD", name="apps")
        with closing(Pod("first")) as first, closing(Pod("second")) as second:
            address = (
                add(old, pod=first, name="weave").result["ips"][0]["address"].removesuffix("/12")
            )
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(new.connect, old.address)
                done = await anyio.to_thread.run_sync(partial(add, new, pod=second))
            assert done.result["ips"][0]["address"].endswith("/12")
            assert "is not isolated" in done.stderr
            try:
                remedy = "--subnet 10.32.0.0/12"
                assert remedy in podman.shell("podman network create -d weave a").stderr
                podman(f"network rm a; podman network create -d weave {remedy} a")
                podman.start("client", "--network a")
                await until(lambda: reaches(podman, "client", address))
            finally:
                podman.clear()
                wait_for_cleanup(podman.node)
