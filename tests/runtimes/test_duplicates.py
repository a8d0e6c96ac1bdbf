"""Tests of fixed MAC addresses, duplicate addresses and lost interfaces with Docker and podman."""

from __future__ import annotations

import anyio
import pytest

from tests.netns.addresses import status
from tests.netns.containers.names import names_of
from tests.runtimes.docker_driver import OURS
from tests.runtimes.netavark import IMAGE
from tests.runtimes.sockets import reaches, run
from tests.runtimes.test_fixed_addresses import (  # noqa: F401  a fixture, and the marks
    DUAL_STACK,
    Hosts,
    hosts,
    pytestmark,
    start,
    succeeds,
)
from tests.waiting import until
from weftnet.lab.host import Host
from weftnet.lab.process import CommandError

MAC = "--mac-address=02:42:ac:11:00:42"


async def doctor(host: Host) -> str:
    return await host.weft_command("doctor", "--http-addr", host.http_socket, check=False)


@pytest.mark.daily
async def test_a_mac_address_moves_only_after_its_container_has_stopped(hosts: Hosts) -> None:  # noqa: F811
    docker, podman, _ = hosts
    await docker(*OURS, "prod")
    podman("network create -d weave staging")
    await run(docker, "db", "--net=prod", MAC)
    with pytest.raises(CommandError, match="in use by container db on this host"):
        await run(docker, "near", "--net=weave", MAC)
    await docker("restart", "-t0", "db")
    await until(lambda: _is_named(podman.host, "db.prod"), "the restarted container is known")
    assert "in use by container db on h1" in podman.refusal(
        f"run --network staging {MAC} {IMAGE} true"
    )
    await docker("stop", "-t0", "db")
    start(podman, "moved", f"--network staging {MAC}")
    with pytest.raises(CommandError, match="in use by container moved on h2"):
        await docker("start", "db")


async def _is_named(host: Host, name: str) -> bool:
    return name in await names_of(host)


@pytest.mark.daily
async def test_a_project_that_runs_twice_after_a_failure(hosts: Hosts) -> None:  # noqa: F811
    """The substitute is disconnected, and its published port does not lead to the original."""
    docker, podman, lan = hosts
    await docker.host.run("sysctl", "-w", "net.ipv6.conf.all.forwarding=1")  # for the doctor
    subnet = "--subnet=172.20.0.0/24"
    podman(f"network create -d weave {subnet} shop")
    start(podman, "original", "--network shop --ip 172.20.0.9")
    await docker(*OURS, subnet, "shop")
    client = await run(docker, "client", "--net=shop")
    await podman.host.kill_weft()
    substitute = await run(docker, "substitute", "--net=shop", "--ip=172.20.0.9", "-p=8090:90")
    await reaches(lan, substitute, docker.host.address, 8090)
    await podman.host.start_weft(DUAL_STACK, peers=[docker.host.address])

    async def is_disconnected() -> bool:
        return "172.20.0.9 of substitute is in use at" in (text := await status(docker.host)) and (
            "so substitute is disconnected" in text
        )

    async def is_published() -> bool:
        return "8090" in (await docker.host.run("nft", "list table ip weave")).stdout

    async def is_withheld() -> bool:
        return not await is_published()

    await until(is_disconnected, "the substitute is disconnected")
    await until(is_withheld, "its port is not forwarded")
    await succeeds(podman, "original", "ping -c1 -W1 client")
    faults = [line for line in (await doctor(docker.host)).splitlines() if line.startswith("fail")]
    assert ["substitute is disconnected" in line for line in faults] == [True], faults
    podman("rm -f -t0 original")
    await until(is_published, "the port is forwarded again")
    await reaches(lan, substitute, docker.host.address, 8090)
    await reaches(client, substitute, "172.20.0.9")


@pytest.mark.daily
async def test_the_doctor_finds_a_lost_interface_and_no_fault_in_churn(hosts: Hosts) -> None:  # noqa: F811
    docker, _, _ = hosts
    host = docker.host
    await docker(*OURS, "shop")
    await run(docker, "db", "--net=shop")
    (port,) = (each for each in host.ports() if each.startswith("vethwepl"))
    await docker("network", "connect", "weave", "db")
    image = await docker("inspect", "-f{{.Image}}", "db")

    async def churn() -> None:
        while True:
            await docker("run", "--rm", "--net=shop", image, "true")

    async with anyio.create_task_group() as tasks:
        for _ in range(3):
            tasks.start_soon(churn)
        for _ in range(8):
            assert "ok    audit" in await doctor(host)
        tasks.cancel_scope.cancel()
    assert {"db", "db.shop"} <= await names_of(host)
    host.ip(f"link del {port}")

    async def has_one_name() -> bool:
        return {"db", "db.shop"} & await names_of(host) == {"db"}

    await until(has_one_name, "only the lost interface has lost its name")
    for pause_s in (0, 35):  # before and after the grace period
        await anyio.sleep(pause_s)
        assert "(db) eth0 has lost its interface, but still runs" in await doctor(host)
