"""Tests of gateways, published ports and overlapping subnets of Docker's containers.

The second host represents the LAN. Servers and clients are sockets of the test, opened in the
containers' namespaces.

Ref: docs/protocol/docker.md#routes, #published-ports.
"""

from __future__ import annotations

import contextlib
import socket
from ipaddress import IPv4Address

import pytest

from tests.runtimes.docker import IMAGE, NEEDS_DOCKER, Docker, start_dockers
from tests.runtimes.docker_driver import OURS, fetch, until_clean, until_network
from tests.runtimes.sockets import TCP, UDP, Box, box, exchange, reaches, run
from tests.waiting import until
from weftnet.base.address_plan import parse_plan
from weftnet.base.ip import Family
from weftnet.lab.host import Host
from weftnet.lab.lab import Lab
from weftnet.linux.links import all_links
from weftnet.linux.routes import list_routes
from weftnet.linux.rtnetlink import RouteSocket

pytestmark = [*NEEDS_DOCKER, pytest.mark.anyio]

PREFIX = "fd00:32::/56"
HOST6, LAN6 = "fd00:1::1", "fd00:1::2"


def mapped(address: str) -> str:
    return str(parse_plan(PREFIX).mapped(IPv4Address(address)))


async def _has_routes(docker: Docker, name: str, ipv4: str, ipv6: str | None = None) -> None:
    """Wait until the main table has one default route for each family, through these interfaces."""
    container = await box(docker, name)

    def devices() -> list[str]:
        links = dict(container.call(socket.if_nameindex))
        with container.call(RouteSocket) as inside:
            routes = [each for family in Family for each in list_routes(inside, family)]
        defaults = [each for each in routes if not each.destination.prefixlen]
        return [" ".join(links.get(index, "") for index in each.interfaces) for each in defaults]

    with contextlib.suppress(AssertionError):
        await until(lambda: devices() == [ipv4, ipv6 or ipv4], timeout_s=20)
    assert devices() == [ipv4, ipv6 or ipv4]


@pytest.mark.daily
async def test_routes_and_ports() -> None:
    async with Lab(2, containers=0) as lab:
        host, lan = lab.hosts
        for each, address in ((host, HOST6), (lan, LAN6)):
            await each.run("sysctl", f"net.ipv6.conf.{each.uplink}.disable_ipv6=0")
            await each.run("ip", "address", "add", f"{address}/64", "dev", each.uplink, "nodad")
        (docker,) = await start_dockers(host, options=["--userland-proxy=false"])
        await host.start_weft("--ipalloc-range6", PREFIX, peers=[], attach=False)
        await until_network(docker)
        plain = await run(docker, "plain", "--net=weave", "--ip=10.40.1.9", "-p=7090:90")
        await reaches(lan, plain, host.address, 7090, bound=("10.40.1.9", 90), source=lan.address)
        await docker(*OURS, "--ipv6", "--subnet=10.40.1.0/24", "front")
        await docker(*OURS, "--subnet=10.40.2.0/24", "--gateway=10.40.2.1", "routed")
        await docker("network", "create", "local")
        app = await _the_host_is_the_gateway(docker, lan)
        await _dockers_bridges_are_apart(docker, app)
        await _overlapping_subnets(docker, lan, app, plain)
        web = await _published_ports(docker, lan, app)
        await _open_networks(docker, lan, plain, app, web)
        await _a_container_as_gateway(docker, lan, web)
        if int((await docker("version", "--format={{.Server.Version}}")).split(".")[0]) >= 28:
            await _options_of_endpoints(docker, lan)
        await _the_ports_outlast_changes(docker, lan, web)
        await _isolation_outlasts_the_state_file(docker, plain)
        await docker("rm", "-f", *(await docker("ps", "-aq")).split())
        await until_clean(docker)

        async def has_no_ports() -> bool:
            return "dport 8090" not in (await host.run("nft", "list", "ruleset")).stdout

        await until(has_no_ports)
        assert "cannot configure" not in host.weft.stderr()


async def _the_host_is_the_gateway(docker: Docker, lan: Host) -> Box:
    app = await run(docker, "app", "--net=front")
    assert [name for _, name in app.call(socket.if_nameindex) if "eth" in name] == ["eth0"]
    await _has_routes(docker, "app", "eth0")
    await reaches(app, lan, lan.address, source=docker.host.address)
    await reaches(app, lan, LAN6, source=HOST6)
    await docker(*OURS, "--internal", "--subnet=10.40.3.0/24", "back")
    routes = await docker("run", "--rm", "--net=back", IMAGE, "sh", "-c", "ip route; ip -6 route")
    assert "dev eth0" in routes
    assert "default" not in routes
    await _alternative_names(docker, app)
    return app


async def _alternative_names(docker: Docker, app: Box) -> None:
    """Connect networks with other prefixes; "wide" has that of earlier releases."""

    def names() -> list[str]:
        with app.call(RouteSocket) as inside:
            links = [each for each in all_links(inside) if each.kind == "veth"]
        return sorted(" ".join((each.name, *each.altnames)) for each in links)

    prefix = "--opt=com.docker.network.container_iface_prefix="
    await docker(*OURS, "--subnet=10.40.5.0/24", f"{prefix}ethwe", "wide")
    await docker(*OURS, "--subnet=10.40.6.0/24", f"{prefix}net", "own")
    await until(lambda: names() == ["eth0 ethwe0"])
    for network in ("own", "wide"):
        await docker("network", "connect", network, "app")
    assert names() == ["eth0 ethwe1", "ethwe0", "net0 ethwe2"]
    await docker("network", "disconnect", "own", "app")
    await docker("network", "disconnect", "wide", "app")
    assert names() == ["eth0 ethwe1"]


async def _dockers_bridges_are_apart(docker: Docker, app: Box) -> None:
    await docker("network", "create", "-o", "com.docker.network.bridge.name=mail", "later")
    for network, port in (("bridge", 4090), ("later", 4091)):
        other = await run(docker, f"on-{network}", f"--net={network}", f"-p={port}:90")
        await reaches(app, other, docker.host.address, port)
        await until(lambda to=other, on=network: not exchange(app, to, (to.on(on), 90)))
    assert not exchange(other, app, (app.on("front"), 90))


async def _overlapping_subnets(docker: Docker, lan: Host, app: Box, plain: Box) -> None:
    """``plain`` is on weave, with an address in the subnet of front."""

    async def check(name: str) -> None:
        proxy = await box(docker, name)
        for server, network in ((app, "front"), (plain, "weave")):
            for form in (str, mapped):
                await reaches(
                    proxy, server, form(server.on(network)), source=form(proxy.on(network))
                )
        await reaches(proxy, lan, lan.address)

    for name, first, second in (("one", "weave", "front"), ("two", "front", "weave")):
        await run(docker, name, f"--net={first}")
        await docker("network", "connect", second, name)
        assert await docker("exec", name, *fetch(app.on("front")))
        await check(name)
        await docker("restart", name)
        await check(name)
        await docker("network", "disconnect", first, name)
        await reaches(await box(docker, name), lan, lan.address)
        await docker("network", "connect", first, name)
        await check(name)


async def _published_ports(docker: Docker, lan: Host, app: Box) -> Box:
    host = docker.host
    ports = ("8090-8091:90-91", "8090:90/udp", "92", "127.0.0.1:8093:93")
    web = await run(
        docker, "web", "--net=front", "--expose=94", "-P", *(f"-p={each}" for each in ports)
    )
    own = web.on("front")
    await _has_routes(docker, "web", "eth0")
    for target in ("255.255.255.255", lan.address):
        shown = await docker("exec", "web", "ip", "route", "get", target)
        assert {"eth0", own} <= set(shown.split())
    chosen = {port: int(web.settings["Ports"][f"{port}/tcp"][0]["HostPort"]) for port in (92, 94)}
    for target, source, named in ((host.address, lan.address, own), (HOST6, LAN6, mapped(own))):
        for bound in (("", 90), (named, 90)):
            for kind in (TCP, UDP):
                await reaches(lan, web, target, 8090, source=source, bound=bound, kind=kind)
        for port, outer in {91: 8091, **chosen}.items():
            await reaches(lan, web, target, outer, source=source, bound=("", port))
        for neighbour in (app, web, host):
            await reaches(neighbour, web, target, 8090)
        assert not exchange(lan, web, (target, 8093), ("", 93))
        await reaches(web, lan, source, source=target)
    await reaches(host, web, "127.0.0.1", 8093, bound=(own, 93))
    twice = await docker.run("run", "--rm", "--net=front", "-p=8090:90", IMAGE, "true", check=False)
    assert "already allocated" in twice.stderr
    await reaches(lan, web, HOST6, 8090, source=LAN6)
    return web


async def _open_networks(docker: Docker, lan: Host, plain: Box, app: Box, web: Box) -> None:
    host = docker.host
    near = await run(docker, "near", "--net=weave", "-p=7091:90", "-p=7091:90/udp")
    own = mapped(near.on("weave"))
    for kind in (TCP, UDP):
        assert exchange(lan, near, (HOST6, 7091), kind=kind) == LAN6
    await reaches(lan, plain, HOST6, 7090, source=LAN6)
    await reaches(near, lan, LAN6, source=HOST6)
    for neighbour in (plain, app, near, host):
        await reaches(neighbour, near, HOST6, 7091)
    await reaches(near, web, HOST6, 8090)
    await lan.run("ip", "route", "add", PREFIX, "via", HOST6)
    for stranger in (lan, app):
        assert not exchange(stranger, near, (own, 90))
    await host.ask_weft("expose")
    await reaches(lan, near, HOST6, 7091, source=LAN6)
    await reaches(near, lan, LAN6, source=HOST6)
    await reaches(plain, near, HOST6, 7091)
    await reaches(lan, near, own)
    await host.ask_weft("hide")
    assert not exchange(lan, near, (own, 90))
    await reaches(near, lan, LAN6, source=HOST6)
    await reaches(plain, near, host.address, 7091)
    await docker("rm", "-f", "near")
    quiet = await run(docker, "quiet", "--net=weave")  # without ports, it has no IPv4 gateway
    await reaches(quiet, lan, LAN6, source=HOST6)
    own = mapped(quiet.on("weave"))
    await docker("rm", "-f", "quiet")

    async def has_no_route() -> bool:
        return not (await host.run("ip", "-6", "route", "show", own)).stdout

    await until(has_no_route)


async def _a_container_as_gateway(docker: Docker, lan: Host, web: Box) -> None:
    host = docker.host
    shop = await run(docker, "shop", "--net=routed", "-p=6090:90")
    await reaches(shop, web, host.address, 8090)
    vpn = await run(docker, "vpn", "--net=routed", "--ip=10.40.2.1")
    await reaches(vpn, lan, lan.address)
    await reaches(lan, shop, host.address, 6090, source=lan.address)
    assert "via 10.40.2.1 " in await docker("exec", "shop", "ip", "route", "get", lan.address)


async def _options_of_endpoints(docker: Docker, lan: Host) -> None:
    option = "driver-opt=com.docker.network.endpoint."
    networks = (
        f"--net=name=routed,gw-priority=1,{option}ifname=lan",
        f"--net=name=weave,{option}ifname=wide,{option}sysctls=net.ipv4.conf.IFNAME.tag=7",
        "--net=local",
    )
    for name, ports in (("ranked", ()), ("public", ("-p=5090:90",))):
        ranked = await run(docker, name, *networks, *ports)

        async def is_preferred(name: str = name) -> bool:
            shown = await docker("exec", name, "ip", "route", "get", lan.address)
            return bool({"lan", "lan0"} & set(shown.split()))  # Docker 28 appends a number

        await until(is_preferred)
        tag = await docker("exec", name, "sh", "-c", "cat /proc/sys/net/ipv4/conf/wide*/tag")
        assert tag == "7"
    first = ("run", "--rm", "--net=local", "-p=5091:90")
    for network, target, own in (("front", lan.address, "10.40.1."), ("weave", LAN6, "fd00:32:")):
        preferred = f"--net=name={network},gw-priority=1"
        assert f"src {own}" in await docker(*first, preferred, IMAGE, "ip", "route", "get", target)
    await reaches(lan, ranked, docker.host.address, 5090, source=lan.address)


async def _the_ports_outlast_changes(docker: Docker, lan: Host, web: Box) -> None:
    host = docker.host
    for verb, network in (("connect", "weave"), ("connect", "local"), ("disconnect", "local")):
        await docker("network", verb, network, "web")
        assert ":8090" in await docker("port", "web", "90")
        for target, source in ((host.address, lan.address), (HOST6, LAN6)):
            await reaches(lan, web, target, 8090, source=source)
            await reaches(web, lan, source)
        await _has_routes(docker, "web", "eth0")
    await _dockers_route_returns(docker, lan)
    assert "cannot configure" not in host.weft.stderr()
    await host.kill_weft()
    with _without_api(docker):
        await host.start_weft("--ipalloc-range6", PREFIX, peers=[], attach=False)
        await reaches(lan, web, HOST6, 8090, source=LAN6)
    await reaches(lan, await box(docker, "plain"), HOST6, 7090, source=LAN6)
    await reaches(web, await box(docker, "plain"), "10.40.1.9")


async def _dockers_route_returns(docker: Docker, lan: Host) -> None:
    """Connect networks that rank by their names: early, front, local."""
    both = await run(docker, "both", "--net=local", "-p=5092:90", "--cap-add=NET_ADMIN")

    async def gateway_is(network: str) -> None:
        own = (await box(docker, "both")).on(network)

        async def is_only_route() -> bool:
            script = f"ip route | grep -c default; ip route get {lan.address}"
            shown = (await docker("exec", "both", "sh", "-c", script, check=False)).split()
            return shown[0] == "1" and own in shown

        await until(is_only_route, f"the default route is on {network}")
        await reaches(lan, both, docker.host.address, 5092, source=lan.address)
        await reaches(both, lan, lan.address)

    await docker("network", "create", "early")
    for verb, network, leader in (
        ("connect", "front", "front"),
        ("connect", "early", "early"),
        ("disconnect", "early", "front"),
        ("disconnect", "front", "local"),
    ):
        await docker("network", verb, network, "both")
        await gateway_is(leader)
    other = str(IPv4Address(both.on("local")) + 100)
    await docker("exec", "both", "ip", "route", "replace", "default", "via", other)
    await docker("network", "connect", "front", "both")
    assert f"default via {other} " in await docker("exec", "both", "ip", "route")


async def _isolation_outlasts_the_state_file(docker: Docker, plain: Box) -> None:
    host = docker.host

    async def has_ring() -> bool:
        return bool((await host.report())["IPAM"]["Entries"])

    await docker(*OURS, "--subnet=10.40.4.0/24", "idle")
    db, peer = [
        await run(docker, name, "--net=back", "--cap-add=NET_ADMIN") for name in ("db", "peer")
    ]
    await docker("exec", "db", "ip", "route", "add", "default", "dev", "eth0")
    assert "cannot configure" not in host.weft.stderr()
    await host.kill_weft()
    await host.run("sh", "-c", f"rm {host.state_prefix}data.db*")
    with _without_api(docker):
        await host.start_weft("--ipalloc-range6", PREFIX, peers=[], attach=False)
        assert not (await host.run("ip", "-6", "route", "show", mapped("10.40.1.9"))).stdout
        await reaches(peer, db, db.on("back"))
        assert not exchange(plain, db, (db.on("back"), 90))
    await until(has_ring, "the node no longer waits for peers that may have its ring")
    await docker("run", "--rm", "--net=idle", IMAGE, "true")
    shown = await host.weft_command("network", "ls", "--http-addr", host.http_socket)
    assert any("idle" in line and "isolated" in line for line in shown.splitlines())
    assert not exchange(plain, db, (db.on("back"), 90))


@contextlib.contextmanager
def _without_api(docker: Docker):
    """Hide Docker's API, so that the node has only its own state."""
    hidden = docker.socket.rename(docker.socket.with_suffix(".hidden"))
    try:
        yield
    finally:
        hidden.rename(docker.socket)
