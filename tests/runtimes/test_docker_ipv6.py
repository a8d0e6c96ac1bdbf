"""Tests of Docker networks on two hosts; one gets its IPv6 prefix late, and the other loses IPv4.

Ref: docs/guides/ipv6.md#docker-and-podman, docs/protocol/docker.md#ipv6.
"""

from __future__ import annotations

import json
from ipaddress import IPv4Address

import pytest

from tests.runtimes.docker import IMAGE, NEEDS_DOCKER, Docker, start_dockers
from tests.runtimes.docker_driver import (
    SERVER,
    address_of,
    fetch,
    until_clean,
    until_named,
    until_network,
)
from weftnet.base.address_plan import parse_plan
from weftnet.lab.lab import Lab

pytestmark = [*NEEDS_DOCKER, pytest.mark.anyio]

PREFIX = "fd00:32::/56"
CLEAN = {"Leaks": [], "Problems": [], "Unattached": [], "Notes": []}
OURS = ("network", "create", "-d", "weave", "--ipam-driver=weave")


async def ipv6_of(docker: Docker, name: str, network: str = "weave") -> str:
    shown = await docker("inspect", "-f", "{{json .NetworkSettings.Networks}}", name)
    return json.loads(shown)[network]["GlobalIPv6Address"]


async def relaunch(docker: Docker, other: Docker, *options: str) -> None:
    await docker.host.stop_weft()
    options = ("--ipalloc-range6", PREFIX, *options)
    await docker.host.start_weft(*options, peers=[other.host.address], attach=False)
    await docker.host.wait_established(1)


async def remove_all(*dockers: Docker) -> None:
    for docker in dockers:
        assert await docker.host.audit() == CLEAN
        await docker("rm", "-f", *(await docker("ps", "-aq")).split())
        await until_clean(docker)


@pytest.mark.daily
async def test_from_ipv4_to_both_to_ipv6() -> None:
    async with Lab(2, containers=0) as lab:
        first, second = await start_dockers(*lab.hosts)
        await first.host.start_weft(peers=[second.host.address], attach=False)
        await relaunch(second, first)
        for docker in (first, second):
            await until_network(docker)
        await first("run", "-d", "--net=weave", "--name=old", *SERVER)
        await relaunch(first, second)
        await _a_network_that_is_older_than_the_prefix(first, second)
        await _networks_with_ipv6(first, second)
        await remove_all(first, second)
        await relaunch(second, first, "--ip-families=ipv6")
        for docker in (first, second):
            await docker("network", "rm", "weave")
        await _only_ipv6(first, second)
        await remove_all(first, second)


async def _a_network_that_is_older_than_the_prefix(first: Docker, second: Docker) -> None:
    ident = await first("run", "-d", "--net=weave", "--name=new", *SERVER)
    mapped = await ipv6_of(first, "new")
    assert mapped == str(parse_plan(PREFIX).mapped(IPv4Address(await address_of(first, "new"))))
    await until_named(second, "new", mapped)
    script = f"wget -qO- http://[{mapped}]/hostname; nslookup -type=aaaa new; nslookup {mapped}"
    said = await second("run", "--rm", "--net=weave", IMAGE, "sh", "-c", script)
    assert said.startswith(ident[:12])
    assert f"Address: {mapped}" in said
    assert "name = new.weave.local" in said
    assert await first.host.ask_weft("dns-lookup", "-6", "old") == ""

    await second("run", "-d", "--net=weave", "--name=fixed", "--ip6=fd00:32::a28:9", *SERVER)
    assert await first("exec", "new", *fetch("[fd00:32::a28:9]"))


async def _networks_with_ipv6(first: Docker, second: Docker) -> None:
    await first(*OURS, "--ipv6", "--subnet=10.40.3.0/24", "--gateway=10.40.3.254", "app")
    await first("run", "-d", "--net=app", "--name=db", "--ip=10.40.3.7", *SERVER)
    assert await ipv6_of(first, "db", "app") == "fd00:32::a28:307"
    subnets = ("--subnet=10.40.3.0/24", "--subnet=fd00:32::a28:300/120")
    await second(*OURS, "--ipv6", *subnets, "--gateway=fd00:32::a28:3fe", "app")
    await until_named(second, "db.app", "fd00:32::a28:307")
    script = "ping -6 -c1 db; ip -6 route; ip -4 route"
    said = await second("run", "--rm", "--net=app", IMAGE, "sh", "-c", script)
    assert "bytes from fd00:32::a28:307" in said
    assert "default via fd00:32::a28:3fe" in said
    assert "default via 10.40.3.254" in said
    twice = await second.run(
        "run", "--rm", "--net=app", "--ip6=fd00:32::a28:307", IMAGE, "true", check=False
    )
    assert "give another --ip6" in twice.stderr

    without = ("--net=app", "--name=off", "--sysctl=net.ipv6.conf.all.disable_ipv6=1")
    await first("run", "-d", *without, *SERVER)
    await until_named(first, "off.app", await address_of(first, "off", "app"))
    assert await first.host.ask_weft("dns-lookup", "-6", "off.app.weave.local") == ""


async def _only_ipv6(first: Docker, second: Docker) -> None:
    await until_network(second)
    await second(*OURS, "--subnet=10.40.4.0/24", "plain")
    major = int((await second("version", "--format={{.Server.Version}}")).split(".")[0])
    await second(*OURS, "--ipv6", *(["--ipv4=false"] if major >= 28 else []), "chosen")
    for network, length in (("weave", 108), ("plain", 120), ("chosen", 118)):
        name = f"on-{network}"
        await second("run", "-d", f"--net={network}", f"--name={name}", *SERVER)
        mapped = await ipv6_of(second, name, network)
        inside = await second("exec", name, "sh", "-c", "ip address show ethwe0; ip route")
        assert f"{mapped}/{length}" in inside
        assert "dev ethwe0" not in inside, "no IPv4 route leads into the network"
        listed = name if network == "weave" else f"{name}.{network}"
        await until_named(first, listed, mapped)
        assert await first.host.ask_weft("dns-lookup", f"{listed}.weave.local") == f"{mapped}\n"
    assert "default via fd00:32::a28:4" in await second("exec", "on-plain", "ip", "-6", "route")
    await second("network", "connect", "weave", "on-plain")
    assert await second("exec", "on-plain", *fetch("on-weave"))
    await until_network(first)
    await first("run", "-d", "--net=weave", "--name=client", "--ip6=fd00:32::a28:a", *SERVER)
    assert await first("exec", "client", *fetch("on-weave"))
