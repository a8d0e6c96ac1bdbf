"""Tests that the host's DNS server gives each container the names of that container's networks.

Ref: docs/guides/dns.md.
"""

from tests.netns.containers.names import (
    FOREIGN,
    dig,
    names_of,
    new_container,
    resolv_conf,
    start_upstream,
)
from tests.netns.support import netns
from weftnet.lab.lab import Lab

pytestmark = netns()


async def test_clients_are_scoped_by_their_address_also_after_a_restart():
    async with Lab(1, containers=0) as lab:
        (host,) = lab.hosts
        start_upstream(host)
        options = ("--resolv-conf", resolv_conf(host), "--ipalloc-range6", "fd00:32::/56")
        await host.start_weft(*options, peers=[], attach=False)
        gate, gate6 = await host.expose()
        prod = await new_container(lab, host, "p", "--network=prod", "--hostname=db")
        test = await new_container(lab, host, "t", "--network=test")
        plain = await new_container(lab, host, "w")

        async def check():
            assert "db" not in await names_of(host), "old nodes would give it to every client"
            assert await dig(prod, f"@{gate}", "db") == [prod.ipv4]
            for family in ("-4", "-6"):
                gateway = (await prod.run("ip", family, "route", "show", "default")).stdout.split()[
                    2
                ]
                assert await dig(prod, f"@{gateway}", "+tcp", "db", "AAAA") == [prod.ipv6]
                assert await dig(prod, f"@{gateway}", "www.example.org.") == [FOREIGN]
            for client, name in ((test, "db"), (plain, "db"), (plain, "db.prod"), (prod, "w")):
                assert await dig(client, name) == []

        await check()
        await host.stop_weft()
        bridged = lab.new_guest(host, "bridged")
        host.ip(
            *("link add docker0 type bridge", "addr add 172.17.0.1/16 dev docker0"),
            f"link add veth0 master docker0 up type veth peer eth0 netns {bridged.pid}",
            "link set docker0 up",
        )
        bridged.ip("addr add 172.17.0.2/16 dev eth0", "link set eth0 up")
        await host.start_weft(*options, peers=[], attach=False)
        await check()
        assert await dig(bridged, "@172.17.0.1", "w") == [plain.ipv4]
        assert await dig(bridged, "@172.17.0.1", "www.example.org.") == [FOREIGN]
        for words in (("db.prod.weave.local",), ("-x", prod.ipv4)):
            assert await dig(bridged, "@172.17.0.1", *words) == []
            assert await dig(host, "@172.17.0.1", *words)
        assert await host.ask_weft("dns-lookup", "-4", "db.prod.weave.local") == f"{prod.ipv4}\n"
        assert (await host.ask_weft("dns-lookup", "db.prod")).split() == [prod.ipv4, prod.ipv6]
        await host.stop_weft()
        await host.start_weft(*options, f"--dns-listen-address={gate6}", peers=[], attach=False)
        plain.ip("addr add fe80::77/64 dev ethwe nodad")
        plain.ip(f"route add {gate6} dev ethwe src fe80::77")
        for name in ("db.prod.weave.local", "www.example.org"):
            assert "NXDOMAIN" in (await plain.run("dig", f"@{gate6}", name)).stdout
        plain.ip(f"route del {gate6}")
        await host.stop_weft()
        await host.start_weft(*options, "--no-packet-filter", peers=[], attach=False)
        assert "weave_dns" not in (await host.run("nft", "list tables")).stdout
        assert await dig(plain, "w") == [plain.ipv4]
        assert await dig(plain, "db.prod") == []
        await host.stop_weft()
        await host.start_weft(*options, "--no-dns", peers=[], attach=False)
        assert prod.ipv4 in await host.ask_weft("ps", "--all-hosts")
