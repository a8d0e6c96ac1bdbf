"""Tests that nodes of the preceding release, Weave Net and the current code form one network.

Ref: docs/reference/compatibility.md#releases.
"""

from __future__ import annotations

from functools import partial

import anyio

from tests.netns.addresses import ask, attach_all, until_all_reach, until_one_ring
from tests.netns.host.port_checks import until_check
from tests.netns.support import PASSWORD, netns
from tests.releases import PREVIOUS, built
from tests.waiting import until
from tests.weave_net import WEAVE_NET
from weftnet.base.version import VERSION
from weftnet.lab.guest import Guest
from weftnet.lab.lab import Lab

pytestmark = netns(600)  # the first run builds the release


async def resolves(client: Guest, server: str, named: Guest) -> bool:
    query = ("+short", "+time=1", "+tries=1", f"@{server}", f"{named.name}.weave.local")
    return (await client.run("dig", *query, check=False)).stdout.split() == [named.ipv4]


async def test_the_preceding_release_and_weave_net_form_one_network_with_this_one() -> None:
    trees = [await built(PREVIOUS), WEAVE_NET]
    async with Lab(len(trees) + 1, containers=0) as lab:
        hosts = lab.hosts
        async with anyio.create_task_group() as tasks:
            for host, code in zip(hosts, [*trees, None], strict=True):
                host.code = code
                peers = [each.address for each in hosts if each is not host]
                tasks.start_soon(partial(host.start_weft, peers=peers, password=PASSWORD))
        for host, version in zip(hosts, ["0.6.0", VERSION, VERSION], strict=True):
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

        for client in guests:
            (server,) = await client.host.expose()
            for named in guests:
                what = f"{client.name} resolves {named.name}"
                await until(partial(resolves, client, server, named), what)

        for host in hosts:
            assert "release-too-old" not in await host.weft_status()
        await until_check(hosts[-1], "ports", "ok", "were not tested")
