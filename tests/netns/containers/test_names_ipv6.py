"""Tests of DNS on a dual-stack host and an IPv6-only host, with a legacy peer between them.

Ref: docs/guides/ipv6.md#dns, docs/protocol/dns.md#ipv6.
"""

from __future__ import annotations

import pytest

from tests.netns.containers.names import (
    FOREIGN,
    dig,
    follow,
    names_of,
    new_container,
    resolv_conf,
    start_upstream,
)
from tests.netns.support import http_get, netns
from tests.waiting import until
from tests.weave_net import WEAVE_NET
from weftnet.lab.host import Host
from weftnet.lab.lab import Lab

pytestmark = netns()

OLD = ("--no-discovery", "--ipalloc-init", "consensus=2")
COMMON = (*OLD, "--ipalloc-range6", "fd00:32::/56")


async def until_resolved(host: Host, name: str, *addresses: str) -> None:
    async def resolves() -> bool:
        return (await host.ask_weft("dns-lookup", name)).split() == list(addresses)

    waited = await until(resolves, f"{host.name} has {name} at {addresses}")
    assert waited < 10.0


@pytest.mark.daily
async def test_names_of_both_families_and_of_ipv6_alone() -> None:
    async with Lab(3, containers=0) as lab:
        both, relay, only = lab.hosts
        relay.code = WEAVE_NET
        await relay.start_weft(*OLD, peers=[], attach=False)
        await both.start_weft(*COMMON, peers=[relay.address], attach=False)
        gate, gate6 = await both.expose("-h", "gate")
        web = await new_container(lab, both, "web", "--hostname", "shop")
        await until_resolved(both, "gate", gate, gate6)
        servers = (await both.ask_weft("dns-args")).split()[:2]
        assert servers == [f"--dns={gate}", f"--dns={gate6}"]
        assert await dig(web, f"@{gate6}", "web") == [web.ipv4]

        start_upstream(only, "::1")
        options = (*COMMON, "--ip-families=ipv6", "--resolv-conf", resolv_conf(only, "::1"))
        await only.start_weft(*options, peers=[relay.address], attach=False)
        (server,) = await only.expose()
        await until_resolved(only, "web", web.ipv4, web.ipv6)
        db = lab.new_guest(only, "db")
        await db.attach()
        await follow(db, only)
        assert await http_get(only, "/dns-address-port") == f"[{server}]:53"
        for transport in ("+notcp", "+tcp"):
            assert await dig(db, transport, "shop", "AAAA") == [web.ipv6]
            assert await dig(db, transport, "www.example.org") == [FOREIGN]
        assert await dig(db, "-x", web.ipv6) == ["shop.weave.local."]
        await until_resolved(both, "db", db.ipv6)
        assert "status: NOERROR" in (await web.run("dig", "db.weave.local", "A")).stdout
        assert await names_of(relay) == {"gate", "web", "shop"}
        await web.run("ping", "-c1", "-W10", "db")
        names = (await both.report())["DNS"]
        assert "db.weave.local." not in {each["Hostname"] for each in names["Entries"]}
        assert db.ipv6 in {each["Address"] for each in names["Entries6"]}
        assert f" {db.ipv6} " in await http_get(both, "/status/dns")

        await both.ask_weft("dns-add", "2001:DB8:0::7", "192.0.2.7", "-h", "printer")
        await both.ask_weft("dns-add", "web", "-h", "more")
        await until_resolved(only, "printer", "192.0.2.7", "2001:db8::7")
        await until_resolved(only, "more", web.ipv4, web.ipv6)
        await both.ask_weft("dns-remove", "2001:db8::7", "-h", "printer")
        await until_resolved(only, "printer", "192.0.2.7")
        db.end()
        await until_resolved(both, "db")
