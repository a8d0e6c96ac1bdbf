"""Tests that ``weft attach`` of a real Docker's containers survives all kinds of restarts."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator
from typing import Any

import pytest

from tests.runtimes.docker import IMAGE, NEEDS_DOCKER, TIMEOUT_S, Docker, start_dockers
from tests.waiting import until
from weftnet.lab.host import weft_argv, weft_environment
from weftnet.lab.lab import Lab
from weftnet.lab.process import Completed

pytestmark = [*NEEDS_DOCKER, pytest.mark.anyio]


@pytest.fixture(scope="module")
async def shared(anyio_backend: object) -> AsyncIterator[Docker]:
    """Start a host with a Docker and a node."""
    async with Lab(1, containers=0) as lab:
        (docker,) = await start_dockers(*lab.hosts)
        await lab.start_weft()
        yield docker


@pytest.fixture
async def docker(shared: Docker) -> AsyncIterator[Docker]:
    """Remove a test's containers afterwards, which must leave nothing on the node."""
    yield shared
    await shared("rm", "-f", *(await shared("ps", "-aq")).split(), check=False)

    async def is_clean() -> bool:
        return not any((await shared.host.audit()).values()) and not await names(shared)

    await until(is_clean)


async def weft(docker: Docker, line: str) -> Completed:
    command, *words = line.split()
    argv = (*weft_argv(), command, "--http-addr", docker.host.http_socket, *words)
    return await docker.host.run(*argv, check=False, env=weft_environment(), timeout_s=TIMEOUT_S)


async def says(docker: Docker, line: str) -> str:
    done = await weft(docker, line)
    assert done.returncode == 0, done.stderr
    return done.stdout.strip()


async def start(docker: Docker, name: str, *options: str) -> None:
    await docker("run", "-d", "--stop-timeout=0", "--name", name, *options, IMAGE, "sleep", "999")


async def inside(docker: Docker, name: str, script: str) -> str:
    return await docker("exec", name, "sh", "-c", script, check=False)


async def interface(docker: Docker, name: str, ifname: str = "ethwe") -> list[str]:
    """Wait for a container's interface; return its MTU, MAC address and addresses."""
    await until(lambda: inside(docker, name, f"ip route | grep '^224.* {ifname} '"))
    files = f"cat /sys/class/net/{ifname}/mtu /sys/class/net/{ifname}/address"
    addresses = f"ip -o -4 address show dev {ifname} | awk '{{print $4}}'"
    return (await inside(docker, name, f"{files}; {addresses}")).split()


async def names(docker: Docker) -> set[str]:
    entries: list[dict[str, Any]] = (await docker.host.report())["DNS"]["Entries"] or []
    return {
        one["Hostname"].removesuffix(".weave.local.") for one in entries if not one["Tombstone"]
    }


async def until_named(docker: Docker, *expected: str) -> None:
    async def are_there() -> bool:
        return await names(docker) == set(expected)

    await until(are_there)


async def until_unlisted(docker: Docker, name: str) -> None:
    async def is_unlisted() -> bool:
        return not await says(docker, f"ps {name}")

    await until(is_unlisted)


async def test_it_comes_back_as_it_was_until_it_is_detached(docker: Docker) -> None:
    await start(docker, "web1")
    await says(docker, "attach --mtu 1300 -h shop 10.2.1.3/24 net:10.44.2.0/24 web1")
    await says(docker, "attach web1")
    await says(docker, "dns-add web1 -h www")
    before = await interface(docker, "web1")
    assert (before[0], len(before)) == ("1300", 5)
    await docker("restart", "web1")
    assert await interface(docker, "web1") == before
    await until_named(docker, "web1", "shop", "www")

    await docker("stop", "web1")
    await until_unlisted(docker, "web1")
    await until_named(docker)
    audit = await docker.host.audit()
    assert not audit["Leaks"]
    assert "reserved for" in audit["Notes"][0]
    assert await says(docker, "detach 10.2.1.3/24 web1") == "10.2.1.3"
    await docker("rename", "web1", "web2")
    await docker("start", "web2")
    before.remove("10.2.1.3/24")
    assert await interface(docker, "web2") == before
    await until_named(docker, "web2", "shop", "www")

    await says(docker, "detach --all web2")
    await docker("restart", "web2")
    assert await says(docker, "attach 10.2.1.9/24 web2") == "10.2.1.9"
    assert (await interface(docker, "web2"))[2:] == ["10.2.1.9/24"]


@pytest.mark.daily
async def test_it_outlasts_the_node_and_dockerd(docker: Docker) -> None:
    host = docker.host
    await start(docker, "always", "--restart=always")
    for name in ("later", "removed"):
        await start(docker, name)
    lines = (await says(docker, "attach always later removed")).split("\n")
    before = [await interface(docker, name) for name in ("always", "later")]

    # a power cut, after which Docker is the first to start
    await host.kill_weft()
    await docker.kill()
    host.ip("link delete weave")
    await docker.start()
    await docker("rm", "-f", "removed")
    await host.start_weft(peers=[])
    assert await interface(docker, "always") == before[0]
    await until_named(docker, "always")
    taken = await weft(docker, f"attach {lines[1]}/12 always")
    assert taken.returncode == 1, "the address of a stopped container is reserved"

    async def claims_the_removed_ones() -> bool:
        return not (await weft(docker, f"attach {lines[2]}/12 always")).returncode

    await until(claims_the_removed_ones)
    await docker.stop()
    await docker.start()
    await docker("start", "later")
    assert await interface(docker, "later") == before[1]
    assert await interface(docker, "always") == [*before[0], f"{lines[2]}/12"]
    await until_named(docker, "always", "later")


async def test_several_containers_follow_their_variable(docker: Docker) -> None:
    for name, value in (
        ("two", "net:10.33.0.0/24 ip:10.2.1.7/24"),
        ("off", "none"),
        ("bad", "10.1"),
    ):
        await start(docker, name, f"--env=WEAVE_CIDR={value}")
    done = await weft(docker, "attach bad off two")
    assert (done.returncode, done.stdout) == (1, "10.33.0.1 10.2.1.7\n")
    assert 'WEAVE_CIDR of container "bad"' in done.stderr
    assert "off is not attached: it has WEAVE_CIDR=none" in done.stderr
    assert json.loads(await says(docker, "attach --json net:default off"))["Lasting"]
    assert (await says(docker, "detach two off")).startswith("10.33.0.1 10.2.1.7\n10.32.")


@pytest.mark.daily
async def test_its_hosts_file_is_rewritten_at_each_start(docker: Docker) -> None:
    await start(docker, "kafka1", "--hostname=broker", "--read-only")
    original = await inside(docker, "kafka1", "cat /etc/hosts")
    assert "NAME:ADDRESS" in (await weft(docker, "attach --add-host db kafka1")).stderr
    address = await says(docker, "attach --rewrite-hosts --add-host db:10.2.1.3 kafka1")
    for _ in range(2):
        await interface(docker, "kafka1")
        assert await inside(docker, "kafka1", "hostname -i") == address
        assert "10.2.1.3\tdb" in await inside(docker, "kafka1", "cat /etc/hosts")
        await docker("restart", "kafka1")
    await interface(docker, "kafka1")
    await says(docker, "detach kafka1")
    assert await inside(docker, "kafka1", "cat /etc/hosts") == original


@pytest.mark.daily
async def test_the_exposed_host_is_the_gateway_of_last_resort(docker: Docker) -> None:
    await start(docker, "alone", "--network=none")
    await start(docker, "bridged")
    await says(docker, "attach alone bridged")
    gateway = await says(docker, "expose")
    for _ in range(2):
        await until(lambda: inside(docker, "alone", f"ip route | grep 'default via {gateway} '"))
        assert "ethwe" not in await inside(docker, "bridged", "ip route | grep default")
        await docker("restart", "alone")
    await until(lambda: inside(docker, "alone", "ip route | grep default"))
    await says(docker, "hide")
    assert f"default via {gateway} " in await inside(docker, "alone", "ip route")
    assert " 0% packet loss" in await inside(docker, "alone", f"ping -c1 -W10 {gateway}")
    await docker("rm", "-f", "alone")

    async def is_hidden() -> bool:
        return not await says(docker, "hide")

    await until(is_hidden)


async def test_a_failure_is_a_warning_until_it_passes(docker: Docker) -> None:
    host = docker.host
    bridge = ("link add blue type bridge", "link set blue up")
    host.ip(*bridge)
    await start(docker, "web1")
    await says(docker, "attach --name eth1 --bridge blue --without-dns 10.3.0.1/24 web1")
    await docker("stop", "web1")
    host.ip("link delete blue")
    await docker("start", "web1")

    async def warns() -> str:
        found = (await host.report())["WarningDetails"]
        return "".join(one["Text"] for one in found if one["Code"] == "reattach-failed")

    async def is_quiet() -> bool:
        return not await warns()

    await until(warns)
    assert "container web1 cannot be attached as before: use blue" in await warns()
    host.ip(*bridge)
    assert (await interface(docker, "web1", "eth1"))[2:] == ["10.3.0.1/24"]
    await until(is_quiet)
    assert not await names(docker)
