"""Tests that hosts reach the services of named networks, also hosts without containers.

Ref: docs/guides/host-access.md.
"""

from __future__ import annotations

from ipaddress import ip_network

import pytest

from tests.runtimes.docker import IMAGE, NEEDS_DOCKER, Docker, start_dockers
from tests.runtimes.docker_driver import OURS, address_of, until_network
from tests.waiting import until
from weftnet.lab.host import Host
from weftnet.lab.lab import Lab
from weftnet.lab.process import CommandError

pytestmark = [*NEEDS_DOCKER, pytest.mark.anyio, pytest.mark.daily]

NETWORKS = {"shop": (), "back": ("--internal",), "own": ("--subnet=172.30.0.0/24",)}


async def serve(docker: Docker) -> dict[str, str]:
    """Start a web server on each network; return their addresses by network."""
    await docker.host.start_weft(attach=False)
    await until_network(docker)
    for name, options in NETWORKS.items():
        await docker(*OURS, *options, name)
        words = (f"--name={name}-db", "--network-alias=db", f"--net={name}")
        await docker("run", "-d", *words, IMAGE, "httpd", "-f", "-h", "/etc")
    return {name: await address_of(docker, f"{name}-db", name) for name in NETWORKS}


async def fetches(host: Host, server: str) -> bool:
    done = await host.run("curl", "-sf", "-m1", f"http://{server}/hostname", check=False)
    return done.returncode == 0


async def until_fetches(host: Host, *servers: str) -> None:
    for server in servers:
        await until(lambda at=server: fetches(host, at), f"{host.name} reaches {server}")


async def test_hosts_reach_named_networks() -> None:
    async with Lab(3, containers=0) as lab:
        server, admin, stranger = lab.hosts
        (docker,) = await start_dockers(server)
        addresses = await serve(docker)
        await until_fetches(server, *addresses.values())
        assert "default" not in await docker("exec", "back-db", "ip", "route")

        await admin.start_weft(peers=[server.address], attach=False)
        with pytest.raises(CommandError, match="no host has a network 'shpo'"):
            await admin.expose("--network", "shpo")
        with pytest.raises(CommandError, match="but not both"):
            await admin.expose("--network", "shop", "net:default")
        options = [f"--network={name}" for name in NETWORKS]
        own = await admin.expose(*options)
        assert await admin.expose(*options) == own
        await until_fetches(admin, *addresses.values())

        admin.sysctl({"net/ipv4/ip_forward": 1})
        stranger.ip(f"route add {addresses['shop']} via {admin.address}")
        assert not await fetches(stranger, addresses["shop"])

        for is_reboot in (False, True):
            await admin.stop_weft()
            if is_reboot:
                admin.ip("link delete weave")
                await admin.run("nft", "flush ruleset")
            await admin.start_weft(peers=[server.address], attach=False)
            await until_fetches(admin, *addresses.values())
            assert [each["Code"] for each in (await admin.report())["WarningDetails"]] == [
                "no-password"
            ]
        assert not await fetches(stranger, addresses["shop"])
        await admin.expose(f"net:{ip_network(f'{own[0]}/22', strict=False)}")
        await until_fetches(stranger, addresses["shop"])

        api = f"--http-addr={admin.http_socket}"
        with pytest.raises(CommandError, match="weft hide --network own"):
            await admin.weft_command("network", "rm", "own", api)
        assert await admin.hide(*options) == own
        assert not await fetches(admin, addresses["back"])
        rows = (await admin.weft_command("network", "ls", api)).splitlines()
        assert [row for row in rows if admin.name in row and not row.startswith("weave ")] == []
