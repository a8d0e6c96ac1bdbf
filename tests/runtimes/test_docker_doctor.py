"""Tests that ``weft doctor`` accepts each kind of Docker network, but not a flushed ruleset."""

from __future__ import annotations

import json

import anyio
import pytest

from tests.runtimes.docker import IMAGE, NEEDS_DOCKER, start_dockers
from tests.runtimes.docker_driver import OURS, until_network
from tests.runtimes.sockets import run
from tests.waiting import until
from weftnet.lab.lab import Lab

pytestmark = [*NEEDS_DOCKER, pytest.mark.anyio, pytest.mark.daily]

PROOFS = ("peers", "containers", "route", "name server", "outbound NAT")
NETWORKS = {
    "shop": (),
    "vault": ("--internal",),
    "dual": ("--ipv6",),
    "custom": ("--subnet=10.200.1.0/24", "--gateway=10.200.1.1"),
}


async def proofs(host):
    words = ("doctor", "--json", "--http-addr", host.http_socket)
    checks = json.loads(await host.weft_command(*words, check=False))
    return [each for each in checks if each["Name"] in PROOFS]


async def until_faults(host, *names):
    found = []

    async def agrees():
        nonlocal found
        found = [each for each in await proofs(host) if each["State"] != "ok"]
        return [each["Name"] for each in found] == list(names)

    try:
        await until(agrees, f"the failed proofs of {host.name} are {names}")
    except AssertionError as err:
        raise AssertionError(f"{err}: {found}") from None
    return found


async def _containers_come_and_go(docker):
    async def churn():
        while not done.is_set():
            await docker("run", "--rm", "--net=weave", IMAGE, "sleep", "0.3")

    done, faults = anyio.Event(), []
    async with anyio.create_task_group() as tasks:
        for _ in range(2):
            tasks.start_soon(churn)
        for _ in range(15):
            faults += (each for each in await proofs(docker.host) if each["State"] != "ok")
        done.set()
    assert faults == []


async def _the_gateway_bridge_is_cut_off(host):
    (port,) = host.ports("docker_gwbridge")
    host.ip(f"link set {port} nomaster")
    (found,) = await until_faults(host, "outbound NAT")
    assert "open1 gets no response from its gateway" in found["Detail"]
    host.ip(f"link set {port} master docker_gwbridge")

    host.ip("tuntap add vpn7 mode tun", "link set vpn7 up")
    host.ip("route add 172.16.0.0/12 dev vpn7 table 52", "rule add pref 5270 lookup 52")
    (found,) = (each for each in await proofs(host) if each["Name"] == "route")
    assert found["Detail"].endswith("by vpn7 (table 52), not by docker_gwbridge")
    await host.run(*found["Remedy"].split("'")[1].split())
    await until_faults(host)


async def test_docker_loses_its_masquerading():
    async with Lab(2, containers=0) as lab:
        first, second = lab.hosts
        dockers = await start_dockers(first, second)
        for docker, peers in zip(dockers, ([], [first.address]), strict=True):
            await docker.host.start_weft("--ipalloc-range6=fd00:32::/56", peers=peers, attach=False)
            await until_network(docker)
            await run(docker, f"open{docker.host.index}", "--net=weave")
            for name, options in NETWORKS.items():
                await docker(*OURS, *options, name)
                await run(docker, f"{name}{docker.host.index}", f"--net={name}")
        await until_faults(first)
        for _ in range(3):  # the senders and targets are samples
            found = {each["Name"]: each for each in await proofs(first)}
            assert [each for each in found.values() if each["State"] != "ok"] == []
        assert found["containers"]["Detail"].startswith("5 of this host respond")
        assert found["containers"]["Detail"].endswith("reach those of h2")
        assert found["outbound NAT"]["Detail"].endswith(f"leave as {first.address}")

        await _containers_come_and_go(dockers[0])
        await _the_gateway_bridge_is_cut_off(first)
        await first.run("nft", "flush", "ruleset")
        (by_packet,) = await until_faults(first, "outbound NAT")
        assert "restart docker" in by_packet["Remedy"]
        assert await second.stop_weft() == 0
        assert await until_faults(first, "outbound NAT") == [by_packet]

        await dockers[0].stop()
        await dockers[0].start()
        await dockers[0]("start", "open1")
        await until_faults(first)
