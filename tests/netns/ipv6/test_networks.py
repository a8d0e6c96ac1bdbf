"""Tests of dual-stack containers, and of networks without any IPv4 address.

Ref: docs/guides/ipv6.md.
"""

from __future__ import annotations

import json
from ipaddress import ip_address

import anyio
import pytest

from tests.netns.containers.names import dig, new_container, resolv_conf, start_upstream
from tests.netns.ipv6.traffic import check_group, check_pairs, outside_server, transfer
from tests.netns.support import PASSWORD, netns
from tests.waiting import until
from tests.weave_net import WEAVE_NET
from weftnet.base.ip import Family
from weftnet.lab import plan
from weftnet.lab.guest import Guest
from weftnet.lab.host import Host
from weftnet.lab.lab import Lab

pytestmark = netns()


async def start(lab: Lab, families: str, password: str | None) -> list[Guest]:
    """Start and expose all nodes; return a container of each, with its host as the gateway."""
    seeds = ",".join(host.peer_name for host in lab.hosts)
    options = [f"--ipalloc-range6={plan.RANGE6}", f"--ip-families={families}"]
    options += [f"--ipalloc-init=seed={seeds}"]
    options += ["--no-discovery"] if lab.topology == "line" else []
    guests: dict[int, Guest] = {}

    async def one(host: Host) -> None:
        if host.code:  # a legacy peer, which only relays
            await host.start_weft(*options[2:], peers=lab.targets(host), password=password)
            return
        start_upstream(host)
        host.sysctl(
            {"net/ipv6/conf/all/forwarding": 1, "net/ipv4/ip_forward": int(families != "ipv6")}
        )
        own = (*options, "--resolv-conf", resolv_conf(host))
        await host.start_weft(*own, peers=lab.targets(host), password=password)
        gateway = (await host.expose())[-1]
        guests[host.index] = await new_container(lab, host, f"c{host.index}")
        guests[host.index].ip(f"route add ::/0 via {gateway}")

    async with anyio.create_task_group() as group:
        for host in lab.hosts:
            group.start_soon(one, host)
    return [guests[index] for index in sorted(guests)]


async def check_traffic(lab: Lab, guests: list[Guest]) -> None:
    await lab.converged()  # a flood may be lost while the routes change
    await check_pairs(guests)
    await check_group(guests)
    server, address = outside_server(lab)
    for guest in guests:
        assert transfer(guest, server, address) == guest.host.underlay[Family.IPV6]


async def until_paths(host: Host, expected: list[tuple[str, int]]) -> None:
    async def has_them() -> bool:
        return [(each["Overlay"], each["MTU"]) for each in await host.connections()] == expected

    await until(has_them, f"{host.name} has the paths {expected}")


@pytest.mark.parametrize(
    ("topology", "password"),
    [("mesh", None), ("line", PASSWORD)],
    ids=["clear", "encrypted and relayed"],
)
async def test_both_families(topology, password):
    async with Lab(3, topology, containers=0, underlay="both") as lab:
        guests = await start(lab, "both", password)
        for guest in guests:
            assert ip_address(guest.ipv6) == ip_address("fd00:32::") + int(ip_address(guest.ipv4))
        await check_traffic(lab, guests)
        ipam = (await lab.hosts[0].report())["IPAM"]
        assert (ipam["Range"], ipam["Range6"]) == ("10.32.0.0/12", "fd00:32::a20:0/108")
        assert "IPFamilies: both" in await lab.hosts[0].weft_status()


async def test_weave_net_relays_both_families():
    async with Lab(3, "line", containers=0, underlay="both") as lab:
        lab.hosts[1].code = WEAVE_NET
        await check_traffic(lab, await start(lab, "both", None))


@pytest.mark.parametrize(
    ("password", "path"),
    [(None, ("fastdp", 1418)), pytest.param(PASSWORD, ("sleeve", 1394), marks=pytest.mark.daily)],
    ids=["clear", "encrypted"],
)
async def test_without_any_ipv4_address(password, path):
    async with Lab(3, containers=0, underlay="ipv6") as lab:
        guests = await start(lab, "ipv6", password)
        for host in lab.hosts:
            await until_paths(host, [path, path])
        await check_traffic(lab, guests)
        for node in (*lab.hosts, *guests):
            assert (
                await node.run("ip", "-4", "-o", "addr", "show", "scope", "global")
            ).stdout == ""

        one, _, far = guests

        async def is_found() -> bool:
            return await dig(one, far.name, "AAAA") == [far.ipv6]

        await until(is_found, "a name of another host")
        assert await dig(one, far.name, "A") == []
        assert await dig(one, "-x", far.ipv6) == [f"{far.name}.weave.local."]

        host = lab.hosts[1]
        said = await host.weft_command(
            "doctor", "--json", "--http-addr", host.http_socket, check=False
        )
        unclean = [each for each in json.loads(said) if each["State"] in ("warn", "fail")]
        assert [each for each in unclean if password or "password" not in str(each)] == []
