"""Tests of Compose projects on two hosts through an upgrade, restarts, lost state and a rollback.

tests/state/record.py has the commands that made the stored networks.

Ref: docs/guides/docker.md#more-networks, docs/protocol/docker.md#networks.
"""

from __future__ import annotations

import json
import lzma
import socket
from collections.abc import Awaitable
from contextlib import ExitStack
from functools import partial
from ipaddress import IPv4Address, IPv4Network
from itertools import product
from pathlib import Path

import anyio
import pytest

from tests.netns.support import http_get
from tests.releases import PREVIOUS, built
from tests.runtimes.docker import (
    IMAGE,
    NEEDS_DOCKER,
    TIMEOUT_S,
    Docker,
    prepare_host,
    start_dockers,
)
from tests.runtimes.docker_driver import (
    OURS,
    SERVER,
    address_of,
    fetch,
    until_network,
    until_warning,
)
from tests.runtimes.sockets import TCP, UDP, box, reaches
from tests.runtimes.sockets import run as run_box
from tests.state.support import DOCKER_NETWORKS, STORED, restore
from tests.systemd.docker import COMPOSE
from tests.waiting import TIMEOUT_S as WAIT_S
from tests.waiting import until
from weftnet.lab.host import Host
from weftnet.lab.lab import Lab
from weftnet.lab.process import CommandError
from weftnet.linux.netns import Netns

pytestmark = [
    *NEEDS_DOCKER,
    pytest.mark.anyio,
    pytest.mark.skipif(not COMPOSE.exists(), reason="needs Compose"),
]

#: The IPAM configuration and the published port of each project.
PROJECTS = {"blog": ([], 8001), "shop": ([{"subnet": "10.40.1.0/24"}], 8002)}
POOLS = ["--default-address-pool=base=10.200.0.0/16,size=24"]


async def together(*steps: Awaitable[object]) -> None:
    async def run(step: Awaitable[object]) -> None:
        await step

    async with anyio.create_task_group() as tasks:
        for step in steps:
            tasks.start_soon(run, step)


async def compose(docker: Docker, *words: str) -> None:
    """Run a command of Compose for each project."""

    async def run(project: str) -> None:
        config, port = PROJECTS[project]
        common = {
            "image": IMAGE,
            "command": "httpd -f -h /etc",
            "stop_signal": "SIGKILL",
            "restart": "always",
        }
        file = {
            "services": {
                "web": common | {"hostname": f"{project}-web", "ports": [f"{port}:80"]},
                "db": common | {"hostname": f"{project}-db"},
            },
            "networks": {
                "default": {"driver": "weave", "ipam": {"driver": "weave", "config": config}}
            },
        }
        argv, text = (str(COMPOSE), "-p", project, "-f", "-", *words), json.dumps(file).encode()
        await docker.host.run(*argv, stdin=text, env=docker.environment, timeout_s=TIMEOUT_S)

    await together(*map(run, PROJECTS))


async def until_fetches(docker: Docker, client: str, server: str, expected: str) -> None:
    async def fetches() -> bool:
        return await docker("exec", client, "timeout", "2", *fetch(server), check=False) == expected

    await until(fetches, f"{client} reaches {expected} at {server}")


async def until_projects_work(first: Docker, second: Docker) -> None:
    """Check names, traffic in both directions, outbound access and published ports."""
    for name, (_, port) in PROJECTS.items():
        await together(
            until_fetches(first, f"{name}-web-1", "db", f"{name}-db"),
            until_fetches(second, f"{name}-db-1", "web", f"{name}-web"),
            until_fetches(second, f"{name}-db-1", f"{first.host.address}:{port}", f"{name}-web"),
        )


async def launch(docker: Docker, other: Docker, code: Path | None = None) -> None:
    docker.host.code = code
    await docker.host.start_weft(peers=[other.host.address], attach=False)


async def until_status(docker: Docker, *texts: str) -> None:
    async def has_line() -> bool:
        lines = (await docker.host.weft_status()).splitlines()
        return any(all(text in line for text in texts) for line in lines)

    await until(has_line, f"a line of the status has {texts}")


async def until_share(docker: Docker, name: str) -> None:
    """Wait for a part of a new network's subnet; the node learns the name only from an event."""
    host = docker.host

    async def has_share() -> bool:
        subnets = [
            IPv4Network(each["Subnets"][0])
            for each in json.loads(await http_get(host, "/networks"))
            if each["Name"] == name and any(one["Host"] == host.name for one in each["Hosts"])
        ]
        return any(
            subnet[0] - each["Size"] < IPv4Address(each["Token"]) <= subnet[-1]
            for each in (await host.report())["IPAM"]["Entries"]
            if each["Nickname"] == host.name
            for subnet in subnets
        )

    await until(has_share, f"{host.name} has a share of {name}")


async def new_address(docker: Docker, network: str) -> str:
    return await docker("run", "--rm", f"--net={network}", IMAGE, "ip", "-4", "address")


async def restored(commit: str, host: Host, other: Host) -> Docker:
    """Start a node and a Docker on the networks that a release has stored."""
    await prepare_host(host)
    restore(f"{commit}/compose/{host.name}", host.run_path)
    networks = lzma.decompress((STORED / commit / f"compose/{host.name}-docker.db.xz").read_bytes())
    await host.run("install", "-D", "/dev/stdin", DOCKER_NETWORKS, stdin=networks)
    await host.start_weft(peers=[other.address], attach=False)
    (docker,) = await start_dockers(host, options=POOLS)
    return docker


async def test_compose_projects_from_open_networks_to_isolated_ones() -> None:
    async with Lab(2, containers=0) as lab:
        first = await restored("133686b", *lab.hosts)
        await first(*OURS, "--subnet=10.40.3.0/24", "mixed")  # the other host has it, but open
        second = await restored("133686b", *reversed(lab.hosts))
        await together(compose(first, "up", "-d", "web"), compose(second, "up", "-d", "db"))
        await until_projects_work(first, second)
        await _use_open_networks(first, second)
        await _isolate(first, second)
        await _other_networks(first, second)
        await _boot_while_the_other_host_is_down(first, second)
        await _lose_the_state(first, second)


async def _use_open_networks(first: Docker, second: Docker) -> None:
    await until_status(second, '"mixed" is isolated on other hosts')
    for docker, service in ((first, "web"), (second, "db")):
        await until_status(docker, "Warning", "blog_default", "10.32.0.0/12")
        await compose(docker, "restart")
        await compose(docker, "up", "-d", f"--scale=db={1 if docker is first else 2}", "db")
        await until_projects_work(first, second)
        await compose(docker, "down")
        await compose(docker, "up", "-d", service)
        await until_projects_work(first, second)
    await first(*OURS, "other")


async def _isolate(first: Docker, second: Docker) -> None:
    await together(compose(first, "down"), compose(second, "down"))
    await together(compose(first, "up", "-d", "web"), compose(second, "up", "-d", "db"))
    await until_projects_work(first, second)
    address = await address_of(first, "blog-web-1", "blog_default")
    assert f"{address}/22" in await first("network", "inspect", "blog_default")
    ping = ("ping", "-c1", "-W1", address)
    assert "100% packet loss" in await second("exec", "shop-db-1", *ping, check=False)
    before = await first("ps", "-q")
    await compose(first, "up", "-d", "web")
    assert await first("ps", "-q") == before, "Compose takes a placeholder for no change"


async def _other_networks(first: Docker, second: Docker) -> None:
    await first("network", "create", "local")
    assert "10.200." in await new_address(first, "local")
    await first("network", "create", "-d", "weave", "plain")

    async def is_replaced() -> bool:
        return "0.0.0.0/8" in await first("network", "inspect", "plain", check=False)

    await until(is_replaced, "the network has the node's IPAM")
    assert "/22" in await new_address(first, "plain")
    early = await second.run(*OURS, "--subnet=10.40.1.0/25", "part", check=False)
    assert '"shop_default" has the subnet 10.40.1.0/24' in early.stderr
    await second(*OURS, "--subnet=10.40.2.0/24", "plain")
    await until_status(second, '"plain" takes no containers', "/22")
    assert (
        "/22" in (await second.run("run", "--rm", "--net=plain", IMAGE, "true", check=False)).stderr
    )
    to_node = f"--http-addr={first.host.http_socket}"
    await first("create", "--net=other", "--name=stopped", *SERVER)
    with pytest.raises(CommandError, match="remove them first: stopped"):
        await first.host.weft_command("network", "rm", to_node, "other")
    await first("rm", "stopped")
    await first.host.weft_command("network", "rm", to_node, "other")
    assert "other" not in await first("network", "ls")
    for docker in (second, first):
        assert "weave" in await docker("network", "prune", "-f")
        await until_network(docker)
    await until_status(first, "DockerDriver: ready, 3 networks")
    said = await first.host.weft_command("doctor", to_node, check=False)
    assert "ok    Docker driver    ready, 3 networks" in said


async def _boot_while_the_other_host_is_down(first: Docker, second: Docker) -> None:
    await second(*OURS, "unused")
    await first(*OURS, "unused")
    await until_share(first, "unused")
    await first.stop()
    await until_status(first, "DockerDriver: waiting for dockerd")
    await together(first.host.kill_weft(), second.host.kill_weft())
    await launch(first, second)
    await first.start()
    assert "failed to start container" not in first.log().lower()
    assert len((await first("ps", "-q")).split()) == len(PROJECTS)
    assert "/22" in await new_address(first, "unused")
    await launch(second, first)
    await until_projects_work(first, second)


async def _lose_the_state(first: Docker, second: Docker) -> None:
    await first.host.kill_weft()
    await first.host.run("sh", "-c", f"rm {first.host.state_prefix}data.db*")
    await launch(first, second)
    await until_projects_work(first, second)
    assert "/22" in await new_address(first, "blog_default")
    shown = await first.host.weft_command("network", "ls", "--http-addr", first.host.http_socket)
    assert any("shop_default" in line and "isolated" in line for line in shown.splitlines())
    assert "isolated on other hosts" not in await first.host.weft_status()


@pytest.mark.parametrize(("commit", "prefix"), [("f00b6b06", "ethwe"), ("0ef93876", "eth")])
async def test_stored_networks_whose_subnet_docker_shows_as_0_0_0_0_0(
    commit: str, prefix: str
) -> None:
    async with Lab(3, containers=0) as lab:
        one, other, outside = lab.hosts
        first, second = await restored(commit, one, other), await restored(commit, other, one)
        await together(compose(first, "up", "-d", "web"), compose(second, "up", "-d", "db"))
        await until_projects_work(first, second)
        await _restart(first, second, outside, prefix)

        await until_warning(one, "docker-network", '"blog_default" as 0.0.0.0/0')
        await until_warning(one, "docker-network", '"by-hand" as 0.0.0.0/0')
        assert "/22" in await new_address(first, "blog_default")
        await first("network", "rm", "by-hand")
        await first(*OURS, "--internal", "by-hand")
        await compose(first, "down")
        await compose(first, "up", "-d", "web")
        await until_warning(one, "docker-network")
        await until_projects_work(first, second)


async def test_rolling_upgrade_under_running_projects() -> None:
    old = await built(PREVIOUS)
    async with Lab(3, containers=0) as lab:
        first, second = await start_dockers(*lab.hosts[:2])
        outside = lab.hosts[2]
        await together(launch(first, second, old), launch(second, first, old))
        await together(compose(first, "up", "-d", "web"), compose(second, "up", "-d", "db"))
        await until_projects_work(first, second)
        with ExitStack() as held:
            connections = await _connect(held, first, second, outside)
            for docker, other in ((first, second), (second, first)):
                await docker.host.stop_weft()
                await launch(docker, other)
                await until_projects_work(first, second)
                for ends in (*connections, *await _connect(held, first, second, outside)):
                    _exchange(*ends)
                if docker is first:
                    await first(*OURS, "--subnet=172.16.9.0/24", "custom")
        await _one_name_on_both_hosts(first, second)


async def test_published_ports_through_an_upgrade_and_back() -> None:
    old = await built(PREVIOUS)
    async with Lab(3, containers=0) as lab:
        first, second = await start_dockers(*lab.hosts[:2])
        host, outside = first.host, lab.hosts[2]
        await together(launch(first, second, old), launch(second, first, old))
        await together(compose(first, "up", "-d", "web"), compose(second, "up", "-d", "db"))
        game = await run_box(first, "game", "--net=shop_default", "-p=90:90", "-p=90:90/udp")

        async def all_works() -> None:
            await until_projects_work(first, second)
            server = await box(first, "game")
            for kind, bound in product((TCP, UDP), ("", server.on("shop_default"))):
                how = {"kind": kind, "bound": (bound, 90), "source": outside.address}
                await reaches(outside, server, host.address, **how)

        await all_works()
        with ExitStack() as held:
            connections = await _connect(held, first, second, outside)
            for bound in ("", game.on("shop_default")):
                with game.call(partial(socket.create_server, (bound, 90))) as server:
                    near = outside.call(
                        partial(socket.create_connection, (host.address, 90), WAIT_S)
                    )
                    connections.append(
                        (held.enter_context(near), held.enter_context(server.accept()[0]))
                    )
            for docker, other in ((first, second), (second, first)):
                await docker.host.stop_weft()
                await launch(docker, other)
                await all_works()
                for ends in connections:
                    _exchange(*ends)
        await first("restart", "game")
        await all_works()
        await host.stop_weft()
        await launch(first, second, old)
        await all_works()
        await compose(first, "restart")
        await all_works()


async def _connect(
    held: ExitStack, first: Docker, second: Docker, outside: Host
) -> list[tuple[socket.socket, socket.socket]]:
    """Return both ends of TCP connections: across hosts, and from each host to the outside."""

    async def enter(docker: Docker, name: str) -> Netns:
        (described,) = json.loads(await docker("inspect", name))
        return held.enter_context(Netns.open(docker.netns_path(described)))

    found = []
    for project in PROJECTS:
        web, db = await enter(first, f"{project}-web-1"), await enter(second, f"{project}-db-1")
        address = await address_of(second, f"{project}-db-1", f"{project}_default")
        to_outside = (outside.call, outside.address)
        for client, (call, host) in ((web, (db.run, address)), (web, to_outside), (db, to_outside)):
            with call(partial(socket.create_server, (host, 0))) as server:
                server.settimeout(WAIT_S)
                near = client.run(partial(socket.create_connection, server.getsockname(), WAIT_S))
                found.append((held.enter_context(near), held.enter_context(server.accept()[0])))
    return found


def _exchange(one: socket.socket, other: socket.socket) -> None:
    for sender, receiver in ((one, other), (other, one)):
        sender.sendall(b"x")
        receiver.settimeout(WAIT_S)
        assert receiver.recv(1) == b"x"


async def _restart(first: Docker, second: Docker, outside: Host, prefix: str) -> None:
    async def check_interfaces() -> None:
        for name in PROJECTS:
            # /sys has no alternative names; web is on docker_gwbridge too, for the published port
            shown = await first("exec", f"{name}-web-1", "ls", "/sys/class/net")
            assert shown.split() == ["eth0", "eth1" if prefix == "eth" else "ethwe0", "lo"]
            shown = await second("exec", f"{name}-db-1", "ls", "/sys/class/net")
            assert shown.split() == [f"{prefix}0", "lo"]

    await check_interfaces()
    await together(compose(first, "restart"), compose(second, "restart"))
    await until_projects_work(first, second)
    await check_interfaces()
    with ExitStack() as held:
        for ends in await _connect(held, first, second, outside):
            _exchange(*ends)


async def _one_name_on_both_hosts(first: Docker, second: Docker) -> None:
    async def run(docker: Docker, *options: str) -> None:
        await docker("rm", "-f", "cache", check=False)
        await docker("run", "-d", "--net=custom", "--name=cache", *options, *SERVER)

    await second(*OURS, "--subnet=172.16.9.0/24", "custom")
    await together(run(first), run(second))
    for docker in (first, second):
        await until_warning(docker.host, "container-name-twice", '"cache"', "h1", "h2")
    await together(*(run(each, "--label=weftnet.replica=true") for each in (first, second)))

    async def lists_both(host: Host) -> bool:
        endpoints = json.loads(await http_get(host, "/networks/custom"))["Endpoints"]
        return [each["Label"] for each in endpoints] == ["cache", "cache"]

    for docker in (first, second):
        await until(partial(lists_both, docker.host), "the node lists both replicas")
        await until_warning(docker.host, "container-name-twice")
