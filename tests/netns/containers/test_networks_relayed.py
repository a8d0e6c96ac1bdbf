"""Tests of named networks on two hosts that are connected only by a node of an earlier release."""

from __future__ import annotations

from ipaddress import ip_interface

from tests.netns.addresses import seeds, until_all_reach
from tests.netns.support import netns
from tests.waiting import until
from tests.weave_net import WEAVE_NET
from weftnet.lab.lab import Lab

pytestmark = netns()


async def test_weave_net_relays_records_and_donates_the_subnet() -> None:
    async with Lab(3, containers=0) as lab:
        first, old, last = lab.hosts
        old.code = WEAVE_NET
        options = ("--no-discovery", *seeds([old]))
        await old.start_weft(*options, peers=[])
        await first.start_weft(*options, peers=[old.address])
        web, db, plain = map(
            lab.new_guest, (first, last, old), ("web", "db", "plain"), strict=False
        )
        await web.attach("--network=shop", "net:10.33.0.0/28")

        await last.start_weft(*options, peers=[old.address])  # it has missed the broadcast
        await db.attach("--network=shop")
        assert str(ip_interface(db.addresses()[0]).network) == "10.33.0.0/28"
        await plain.attach()
        await until_all_reach([web, db])
        web.ip(f"route add {plain.ipv4} dev ethwe")
        assert not (await plain.ping(web, count=1, wait_s=0.3)).ok

        async def knows_all() -> bool:
            texts = {one["Code"]: one["Text"] for one in (await first.report())["WarningDetails"]}
            listed = await first.ask_weft("ps", "--all-hosts")
            is_named = texts.get("isolation-old-nodes", "").endswith(f" {old.peer_name}(h2)")
            return is_named and db.ipv4 in listed

        await until(knows_all, "the first host lists the other's container, and Weave Net")

        await first.kill_weft()
        await old.kill_weft()
        late = lab.new_guest(last, "late")
        await late.attach("--network=shop")
        await until_all_reach([db, late])
