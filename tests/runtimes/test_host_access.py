"""Tests that hosts reach the services of named networks, also hosts without containers.

Ref: docs/guides/host-access.md.
"""

from __future__ import annotations

import json
import os
import re
from ipaddress import ip_network
from pathlib import Path

import pytest

from tests.netns.containers.names import (
    FOREIGN,
    PACKAGES,
    RESOLVED,
    STUB,
    UPSTREAM,
    dig,
    start_resolved,
    start_upstream,
)
from tests.netns.node.test_alerts import raises
from tests.netns.support import http_get
from tests.runtimes.docker import IMAGE, NEEDS_DOCKER, Docker, start_dockers
from tests.runtimes.docker_driver import OURS, address_of, until_network, until_warning
from tests.waiting import until
from weftnet.lab.host import Host
from weftnet.lab.lab import Lab
from weftnet.lab.process import CommandError

pytestmark = [*NEEDS_DOCKER, pytest.mark.anyio, pytest.mark.daily]

NETWORKS = {"shop": (), "back": ("--internal",), "own": ("--subnet=172.30.0.0/24",)}
BUS = """<busconfig>
  <listen>unix:path=/run/dbus/system_bus_socket</listen>
  <policy context="default">
    <allow user="*"/><allow own="*"/><allow send_destination="*"/><allow receive_sender="*"/>
  </policy>
</busconfig>"""


async def serve(docker: Docker, *options: str) -> dict[str, str]:
    """Start the node, and a web server on each network; return their addresses by network."""
    await docker.host.start_weft(*options, attach=False)
    await until_network(docker)
    return {name: await start_server(docker, name) for name in NETWORKS}


async def start_server(docker: Docker, network: str) -> str:
    await docker(*OURS, *NETWORKS[network], network)
    words = (f"--name={network}-db", "--network-alias=db", f"--net={network}")
    await docker("run", "-d", *words, IMAGE, "httpd", "-f", "-h", "/etc")
    return await address_of(docker, f"{network}-db", network)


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
        await admin.wait_established(1)
        for _ in range(2):  # without a route, and with one that the packet filter makes useless
            assert "run 'weft expose --network shop'" in await admin.ask_weft(
                "ping", "-c1", "shop-db"
            )
            await admin.expose()
        await admin.hide()
        options = [f"--network={name}" for name in NETWORKS]
        own = await admin.expose(*options)
        assert await admin.expose(*options) == own
        await until_fetches(admin, *addresses.values())

        for host in (admin, server):
            assert "note" not in await host.ask_weft("ping", "-c1", "back-db")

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


async def owned(host: Host, by: Host) -> int:
    """Count the addresses that ``by`` owns in the ring of ``host``."""
    entries = (await host.report())["IPAM"]["Entries"] or ()
    return sum(each["Size"] for each in entries if each["Peer"] == str(by.peer_name))


async def until_owns(host: Host, by: Host, count: int) -> None:
    async def agrees() -> bool:
        return await owned(host, by) == count

    await until(agrees, f"{by.name} owns {count} addresses")


async def complaints(host: Host) -> list[str]:
    """List the host's warnings, and the checks of the doctor that have not passed."""
    warnings = (await host.report())["WarningDetails"] or ()
    api = f"--http-addr={host.http_socket}"
    checks = json.loads(await host.weft_command("doctor", "--json", api, check=False))
    return [each["Text"] for each in warnings if each["Severity"] != "info"] + [
        each["Detail"] for each in checks if each["State"] != "ok"
    ]


@pytest.mark.timeout(400)
async def test_a_client_may_be_off(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The client has Docker, is a seed, and has invited the server, which therefore dials it."""
    monkeypatch.setenv("WEFT_TIMER_SCALE", "0.1")
    async with Lab(2, containers=0) as lab:
        admin, server = lab.hosts
        own_docker, docker = await start_dockers(admin, server)
        admin.sysctl({"net/ipv4/ip_forward": 0})
        await admin.start_weft(attach=False, locked=True)
        await until_network(own_docker)
        addresses = await serve(docker, "--join", await admin.invite())
        assert await owned(admin, admin) > 1000
        await admin.expose("--network=shop", "--network=own")
        await admin.expose()
        await until_owns(server, admin, 3)
        await admin.hide("--network=own")
        await until_owns(server, admin, 2)

        await admin.stop_weft()
        await admin.start_weft(attach=False, locked=True)
        await until_fetches(admin, addresses["shop"])
        await own_docker.stop()
        assert await complaints(admin) == []
        assert await owned(admin, admin) == 2

        # The project goes and returns, and the client gets none of its addresses.
        await docker("rm", "-f", "shop-db")
        await docker("network", "rm", "shop")
        await until_fetches(admin, await start_server(docker, "shop"))
        assert await owned(server, admin) == 2

        lab.split([admin], [server])
        await until_warning(admin, "owner-unreachable", server.name)
        for _ in range(2):
            await until_dials_in_vain(server)
            assert await complaints(server) == []
            await server.ask_weft("ping", "--all")
            await raises(tmp_path, [server])
            await server.stop_weft()
            await server.start_weft(attach=False, locked=True)

        # With a container, it is a host like any other.
        lab.heal()
        await server.wait_established(1)
        await lab.new_guest(admin, "job").attach("--network=shop")
        await until_named(docker, "job")
        lab.split([admin], [server])
        await raises(tmp_path, [server], f"PeersLost owner-unreachable {admin.name}")


async def until_dials_in_vain(host: Host) -> None:
    async def has_failed() -> bool:
        states = {each["State"] for each in await host.connections()}
        return len((await host.report())["Router"]["Peers"]) == 1 and states == {"failed"}

    await until(has_failed, f"{host.name} has lost its peer", timeout_s=150)


async def until_named(docker: Docker, name: str) -> None:
    async def is_listed() -> bool:
        return name in await docker.host.ask_weft("ps", "--all-hosts")

    await until(is_listed, f"{docker.host.name} knows {name}")


async def use_resolved(host: Host) -> None:
    """Give a host a system bus, and systemd-resolved as the resolver of its programs."""
    start_upstream(host)
    (host.run_path / "bus.conf").write_text(BUS)
    first = start_resolved(host, UPSTREAM)  # It makes the user whom the bus has to know.

    async def resolves() -> bool:
        return await dig(host, "@127.0.0.53", "www.example.org") == [FOREIGN]

    await until(resolves, "systemd-resolved runs")
    await first.stop()
    await host.run("mkdir", "-p", "-m755", "/run/dbus")
    await host.run("dbus-daemon", "--fork", f"--config-file=/run/{host.name}/bus.conf")
    start_resolved(host, UPSTREAM)
    await until(resolves, "systemd-resolved runs with the bus")
    await host.run("mount", "--bind", STUB, "/etc/resolv.conf")


@pytest.fixture
def resolvectl(monkeypatch: pytest.MonkeyPatch) -> None:
    if RESOLVED is None:
        pytest.skip("systemd-resolved is not installed")
    monkeypatch.setenv("PATH", f"{os.environ['PATH']}:{PACKAGES}/systemd-resolved/usr/bin")


@pytest.mark.usefixtures("resolvectl")
async def test_resolved_keeps_its_fallback_servers() -> None:
    async with Lab(1, containers=0) as lab:
        (host,) = lab.hosts
        settings = f"[Resolve]\nDNS=\nFallbackDNS={UPSTREAM}\nCache=no\n".encode()
        path = "/run/systemd/resolved.conf.d/2.conf"
        await host.run("install", "-Dm644", "/dev/stdin", path, stdin=settings)
        await host.run("mount", "--bind", "/dev/null", "/etc/resolv.conf")
        await use_resolved(host)
        await host.start_weft(attach=False)
        (address,) = await host.expose("-h", "gate")

        async def resolves(name: str, found: str) -> bool:
            return await dig(host, name) == [found]

        await host.run("resolvectl", "dns", "eth0", "127.0.0.4")  # as DHCP would
        await until(lambda: resolves("gate.weave.local", address), "the node gets its queries")
        await host.run("resolvectl", "revert", "eth0")
        await until(lambda: resolves("www.example.org", FOREIGN), "the fallback is in use again")


@pytest.mark.usefixtures("resolvectl")
async def test_names_with_systemd_resolved() -> None:
    async with Lab(2, containers=0) as lab:
        server, admin = lab.hosts
        (docker,) = await start_dockers(server)
        for host in lab.hosts:
            await use_resolved(host)
        await serve(docker)
        names = [f"db.{name}.weave.local" for name in NETWORKS]
        await until_fetches(server, *names)

        await admin.start_weft(peers=[server.address], attach=False)
        await admin.expose("--network=shop", "--network=own")
        await until_fetches(admin, "db.shop.weave.local", "db.own.weave.local")
        await admin.hide("--network=shop")  # the address at which it has queried the node
        await until_fetches(admin, "db.own.weave.local")

        await admin.stop_weft()
        admin.ip("link delete weave")  # as a reboot does, this ends the bridge's settings
        await admin.start_weft(peers=[server.address], attach=False)
        await until_fetches(admin, "db.own.weave.local")

        async def queries() -> int:
            found = re.search(
                r"^weft_dns_queries_total (\d+)", await http_get(admin, "/metrics"), re.MULTILINE
            )
            return int(found[1])

        before = await queries()
        assert await dig(admin, "www.example.org") == [FOREIGN]
        for other in ("other.example.org", "example.net", "printer.local", "db"):
            await dig(admin, other)
        assert await queries() == before
        # Docker gives the servers of this file to its containers.
        listed = await admin.run("grep", "^nameserver", "/run/systemd/resolve/resolv.conf")
        assert listed.stdout.split() == ["nameserver", UPSTREAM]
        reverse = await admin.run("dig", "+time=2", "+tries=1", "-x", "172.30.0.250")
        assert "NXDOMAIN" in reverse.stdout

        await admin.run("resolvectl", "domain", "weave", "shop.weave.local")
        await admin.expose("--network=shop")
        await admin.hide("--network=own")
        await admin.stop_weft()
        await admin.start_weft(peers=[server.address], attach=False)
        await admin.wait_established(1)
        assert (await admin.run("resolvectl", "domain", "weave")).stdout.split()[3:] == [
            "shop.weave.local"
        ]
