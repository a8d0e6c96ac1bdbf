"""Tests of Docker networks next to the host's other programs: VPNs, bridges and firewalls.

Ref: docs/protocol/docker.md#addresses, #published-ports.
"""

from __future__ import annotations

import json
import subprocess
from functools import partial
from ipaddress import ip_network

import pytest

from tests.runtimes.docker import IMAGE, NEEDS_DOCKER, Docker, search_path, start_dockers
from tests.runtimes.docker_driver import OURS, until_network, until_warning
from tests.runtimes.sockets import TCP, UDP, Box, exchange, reaches, run
from tests.waiting import until
from weftnet.lab.host import Host
from weftnet.lab.lab import Lab
from weftnet.lab.process import CommandError

pytestmark = [*NEEDS_DOCKER, pytest.mark.anyio]


def inside(container: Box, script: str) -> str:
    return container.call(partial(subprocess.check_output, ["sh", "-ec", script], text=True))


async def shown(docker: Docker, network: str) -> dict[str, str]:
    return json.loads(await docker("network", "inspect", network))[0]["IPAM"]["Config"][0]


async def has_no_second_address(docker: Docker, lan: Host, container: Box) -> None:
    """Route a neighbour to the address on docker_gwbridge, which inspect does not show."""
    (listed,) = json.loads(await docker("network", "inspect", "docker_gwbridge"))
    (member,) = listed["Containers"].values()
    address = member["IPv4Address"].partition("/")[0]
    lan.ip(f"route add {address} via {docker.host.address}")
    await reaches(docker.host, container, address)
    await until(lambda: not exchange(lan, container, (address, 90)), "the address is closed")
    assert not exchange(lan, container, (address, 90), kind=UDP)


async def start_on(host: Host, *options: str) -> Docker:
    """Start dockerd with these options, and a node."""
    (docker,) = await start_dockers(host, options=options)
    await host.start_weft(peers=[], attach=False)
    await until_network(docker)
    return docker


@pytest.mark.daily
async def test_beside_other_programs() -> None:
    async with Lab(2, containers=0) as lab:
        host, lan = lab.hosts
        docker = await start_on(host)
        await _a_subnet_is_taken(docker)
        await _a_vpn_sidecar(docker, lan)
        await _a_kill_switch(docker)
        await _a_deny_on_an_open_network(docker, lan)
        await _a_vpn_of_the_host(docker, lan)


async def _a_subnet_is_taken(docker: Docker) -> None:
    host = docker.host
    await docker(*OURS, "--subnet=172.18.0.0/24", "empty")
    assert (await shown(docker, "empty")).get("Gateway") in (None, "172.18.0.1")
    await docker("network", "create", "next")
    assert (await shown(docker, "next"))["Subnet"] == "172.19.0.0/16"
    rival = await docker("network", "create", "--subnet=172.18.0.0/16", "rival")
    await until_warning(host, "range-overlap", '172.18.0.0/24 of the network "empty"', rival[:12])
    await docker("network", "rm", "rival")
    await until_warning(host, "range-overlap")

    async def is_routed() -> bool:
        return bool((await host.run("ip", "route", "show", "172.18.0.0/24")).stdout)

    await host.kill_weft()
    host.ip("link delete weave")
    await host.start_weft(peers=[], attach=False)
    await until(is_routed, "a new bridge has the route")
    await docker("network", "rm", "empty", "next")
    assert not await is_routed()


async def _a_vpn_sidecar(docker: Docker, lan: Host) -> None:
    """Send into a tunnel all but what comes from the address of the default route."""
    host = docker.host
    await docker(*OURS, "--opt=com.docker.network.driver.mtu=9000", "media")
    assert (await shown(docker, "media"))["Subnet"] == "0.0.0.0/8"
    vpn = await run(docker, "vpn", "--net=media", "-p=8090:90", "-p=8090:90/udp", "-p=91")
    own, chosen = vpn.on("media"), int(vpn.settings["Ports"]["91/tcp"][0]["HostPort"])
    await reaches(lan, vpn, host.address, chosen, bound=(own, 91), source=lan.address)
    assert "mtu 1438" in inside(vpn, "ip link show eth0")
    assert "sport" not in inside(vpn, "ip rule")
    await has_no_second_address(docker, lan, vpn)
    assert (await host.run("sysctl", "-n", "net.ipv4.conf.weave.route_localnet")).stdout == "0\n"
    inside(
        vpn,
        f"""ip route add $(ip route show default) table 200
        ip rule add from {own} lookup 200 priority 100
        ip tuntap add tun0 mode tun; ip link set tun0 up
        ip route add default dev tun0 table 51820
        ip rule add lookup 51820 priority 101
        iptables -A INPUT ! -i eth0 -j DROP""",
    )
    # with its back end for nftables, Docker does not masquerade the connections of its proxy
    await host.run("iptables", "-t", "nat", "-F", "POSTROUTING")
    for kind in (TCP, UDP):
        await reaches(lan, vpn, host.address, 8090, bound=(own, 90), kind=kind, source=lan.address)
        await reaches(host, vpn, "127.0.0.1", 8090, bound=(own, 90), kind=kind)
    await host.kill_weft()
    await reaches(lan, vpn, host.address, 8090, source=lan.address)
    await host.run("nft", "delete", "table", "ip", "weave")
    await host.start_weft(peers=[], attach=False)
    await reaches(lan, vpn, host.address, 8090, source=lan.address)


async def _a_kill_switch(docker: Docker) -> None:
    """Delete default routes, and let the host move, which reconciles all routes."""
    await docker(
        *OURS, "--subnet=10.40.1.0/24", "--opt=com.docker.network.driver.mtu=1300", "tunnels"
    )
    plain = await run(docker, "plain", "--net=tunnels")
    public = await run(docker, "public", "--net=tunnels", "-p=8091:90")
    await until(lambda: "eth1" not in inside(public, "ip route show default"))
    for each in (plain, public):
        inside(each, "ip route delete default")
    inside(public, "ip route flush table default")
    await run(
        docker, "fixed", "--net=tunnels", f"--ip={plain.settings['Networks']['tunnels']['Gateway']}"
    )
    assert [inside(each, "ip route show default") for each in (plain, public)] == ["", ""]
    await reaches(docker.host, public, "127.0.0.1", 8091, bound=(public.on("tunnels"), 90))
    assert "container-mtu" not in await docker.host.weft_status()


async def _a_deny_on_an_open_network(docker: Docker, lan: Host) -> None:
    """Check a rule of the operator that names the address that inspect shows."""
    host = docker.host
    web = await run(docker, "open", "--net=weave", "-p=8093:90")
    own = web.on("weave")
    await reaches(lan, web, host.address, 8093, bound=(own, 90), source=lan.address)
    await reaches(host, web, "127.0.0.1", 8093, bound=(own, 90))
    await reaches(web, lan, lan.address, source=host.address)
    lan.ip(f"route add {own} via {host.address}")
    assert not exchange(lan, web, (own, 90))
    await host.run("iptables", "-I", "DOCKER-USER", "-d", own, "-j", "DROP")
    assert not exchange(lan, web, (host.address, 8093))
    await host.run("iptables", "-D", "DOCKER-USER", "1")
    await docker("rm", "-f", "open")
    await host.ask_weft("hide")


async def _a_vpn_of_the_host(docker: Docker, lan: Host) -> None:
    await docker("rm", "-f", "vpn", "public")
    taken = (await shown(docker, "docker_gwbridge"))["Subnet"]
    with pytest.raises(CommandError, match="docker network rm docker_gwbridge"):
        await docker(*OURS, f"--subnet={taken}", "late")
    await docker("network", "rm", "docker_gwbridge")
    routes = (
        f"route add {each} dev tun0" for each in ("0.0.0.0/1", "128.0.0.0/1", "172.16.0.0/12")
    )
    docker.host.ip("tuntap add tun0 mode tun", "link set tun0 up", *routes)
    for name, options, length in (
        ("chosen", (), "/22"),
        ("by-size", ("--subnet=0.0.0.0/24",), "/22"),
        ("given", ("--subnet=172.25.0.0/24",), "/24"),
    ):
        await docker(*OURS, "--opt=com.docker.network.driver.mtu=0", *options, name)
        assert length in await docker("run", "--rm", f"--net={name}", IMAGE, "ip", "-4", "address")
    subnet = ip_network((await shown(docker, "chosen"))["Subnet"])
    assert subnet.subnet_of(ip_network("0.0.0.0/8" if subnet.version == 4 else "100::/64"))
    assert "overlap" not in await docker.host.weft_status()
    # Docker itself would find no subnet for docker_gwbridge
    web = await run(docker, "web", "--net=chosen", "-p=8092:90")
    await reaches(lan, web, docker.host.address, 8092, source=lan.address)
    await reaches(docker.host, web, "127.0.0.1", 8092)
    assert (await shown(docker, "docker_gwbridge"))["Subnet"] == "192.168.0.0/20"


@pytest.mark.daily
async def test_without_dockers_proxy_a_port_has_one_address_too() -> None:
    async with Lab(2, containers=0) as lab:
        host, lan = lab.hosts
        docker = await start_on(host, "--userland-proxy=false")
        await docker(*OURS, "front")
        web = await run(docker, "web", "--net=front", "-p=8090:90", "-p=8090:90/udp")
        await has_no_second_address(docker, lan, web)
        for kind in (TCP, UDP):
            how = {"bound": (web.on("front"), 90), "kind": kind}
            await reaches(lan, web, host.address, 8090, source=lan.address, **how)
            await reaches(host, web, "127.0.0.1", 8090, **how)


@pytest.mark.daily
async def test_dockers_default_address_for_ports_applies() -> None:
    """Only Docker 24 and later have the option; before, a bridge's ports are open too."""
    option = "--default-network-opt"
    local = [f"{option}=bridge=com.docker.network.bridge.host_binding_ipv4=127.0.0.1"]
    async with Lab(2, containers=0) as lab:
        host, lan = lab.hosts
        usage = (await host.run("dockerd", "--help", env={"PATH": search_path()})).stdout
        docker = await start_on(host, *(local if option in usage else []))
        await docker(*OURS, "front")
        await docker("network", "create", "local")
        is_open = {}
        for port, network in enumerate(("local", "front", "weave"), 8090):
            web = await run(docker, network, f"--net={network}", f"-p={port}:90")
            await reaches(host, web, "127.0.0.1", port)
            is_open[network] = any(exchange(lan, web, (host.address, port)) for _ in range(3))
        assert set(is_open.values()) == {option not in usage}, is_open


async def test_without_dockers_rules_the_hosts_own_guard_the_ports() -> None:
    async with Lab(2, containers=0) as lab:
        host, lan = lab.hosts
        docker = await start_on(host, "--iptables=false")
        await docker(*OURS, "front")
        await host.run("iptables", "-A", "INPUT", "-p", "tcp", "--dport=8091", "-j", "DROP")
        web = await run(docker, "web", "--net=front", "-p=8090:90", "-p=8091:90")
        await reaches(lan, web, host.address, 8090, bound=(web.on("front"), 90))
        assert not exchange(lan, web, (host.address, 8091))
