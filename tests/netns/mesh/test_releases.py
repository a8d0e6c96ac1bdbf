"""Tests that nodes of every release and a node of the current code form one network.

Ref: docs/reference/compatibility.md#releases.
"""

from __future__ import annotations

from functools import partial

import anyio

from tests.netns.addresses import ask, attach_all, until_all_reach, until_one_ring
from tests.netns.support import PASSWORD, netns
from tests.releases import RELEASES, built
from tests.waiting import until
from weftnet.base.version import VERSION
from weftnet.lab.guest import Guest
from weftnet.lab.lab import Lab

pytestmark = netns(600)  # the first run builds the releases

#: What the builds of the releases call themselves.
VERSIONS = ["0.1.0", "0.1.0", "0.3.0.dev0", "0.4.0.dev0", "0.5.0.dev0", "0.6.0"]


async def resolves(client: Guest, server: str, named: Guest) -> bool:
    query = ("+short", "+time=1", "+tries=1", f"@{server}", f"{named.name}.weave.local")
    return (await client.run("dig", *query, check=False)).stdout.split() == [named.ipv4]


async def test_all_releases_form_one_network() -> None:
    trees = [await built(commit) for commit in RELEASES.values()]
    async with Lab(len(trees) + 1, containers=0) as lab:
        hosts = lab.hosts
        async with anyio.create_task_group() as tasks:
            for host, code in zip(hosts, [*trees, None], strict=True):
                host.code = code
                peers = [each.address for each in hosts if each is not host]
                tasks.start_soon(partial(host.start_weft, peers=peers, password=PASSWORD))
        for host, version in zip(hosts, [*VERSIONS, VERSION], strict=True):
            await host.wait_established(len(trees))
            report = await host.report()
            assert report["Version"].partition("+")[0] == version
            assert report["Router"]["Encryption"]

        guests = await attach_all(lab)  # the nodes agree on the first ring by consensus
        assert len({each.ipv4 for each in guests}) == len(hosts)
        # at most one node owns this subnet, so the others need donations
        donated = [await ask(host, "POST", "/ip/extra/10.33.0.0/24") for host in hosts]
        assert len({each.raise_for_status().text for each in donated}) == len(hosts)
        ring = await until_one_ring(hosts)
        assert {owner for _, owner in ring} == {host.peer_name for host in hosts}

        await until_all_reach(guests)
        for one in guests:
            size = one.mtu(one.interface) - 28
            for other in guests:
                if other is not one:
                    await one.run("ping", "-c1", "-w30", "-Mdo", f"-s{size}", other.ipv4)

        with_dns = guests[1:]  # 0.1.0 has none
        for client in with_dns:
            (server,) = await client.host.expose()
            for named in with_dns:
                what = f"{client.name} resolves {named.name}"
                await until(partial(resolves, client, server, named), what)
