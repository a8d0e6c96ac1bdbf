"""Tests of named networks that two hosts create simultaneously, or during a partition."""

from __future__ import annotations

from ipaddress import ip_interface

import anyio
import pytest

from tests.netns.addresses import attach_all, seeds
from tests.netns.support import netns
from tests.waiting import until
from weftnet.lab.guest import Guest
from weftnet.lab.host import Host
from weftnet.lab.lab import Lab
from weftnet.lab.process import CommandError

pytestmark = netns()

SUBNET = "net:10.33.0.0/24"


def subnet_of(guest: Guest) -> str:
    return str(ip_interface(guest.addresses()[0]).network)


async def mac_of(guest: Guest) -> str:
    return (await guest.run("ip", "-br", "link", "show", "ethwe")).stdout.split()[2]


async def wait_for_conflicts(host: Host, *names: str) -> None:
    async def has_them() -> bool:
        warnings = (await host.report())["WarningDetails"]
        return {one["Subject"] for one in warnings if one["Code"] == "network-conflict"} == {*names}

    await until(has_them, f"the conflicts are {names}")


@pytest.mark.daily
async def test_one_name_at_once_and_two_names_in_a_partition() -> None:
    async with Lab(2, containers=0) as lab:
        first, second = lab.hosts
        options = ("--ipalloc-range6", "fd00:32::/56", *seeds(lab.hosts))
        await lab.start_weft(*options)
        await lab.converged()
        web, db = await attach_all(lab, "--network=shop")
        assert subnet_of(web) == subnet_of(db)
        assert web.address != db.address
        assert (await web.ping(db, count=1, wait_s=10.0)).ok

        red, blue = lab.new_guest(first, "red"), lab.new_guest(second, "blue")
        await blue.attach(SUBNET)  # both hosts own a part of the subnet from now on
        await blue.detach(SUBNET)
        await second.stop_weft()
        lab.partition(first, second)
        await second.start_weft(*options, peers=[])
        winner, loser = lab.new_guest(first, "winner"), lab.new_guest(second, "loser")
        await winner.attach("--network=split")
        await loser.attach("--network=split")
        addresses = {red: await red.attach("--network=red", SUBNET)}
        addresses[blue] = await blue.attach("--network=blue", SUBNET)
        assert not set(addresses[red]) & set(addresses[blue])

        macs = {each: await mac_of(each) for each in (red, blue)}
        for one, other in ((red, blue), (blue, red)):
            for address in addresses[other]:
                one.ip(f"neigh replace {address} lladdr {macs[other]} dev ethwe")
            for address in (*addresses[other], "10.33.0.255"):
                one.spawn("ping", "-bq", "-i0.02", "-w60", address)
        with red.capture("ethwe") as at_red, blue.capture("ethwe") as at_blue:
            lab.heal()
            await second.connect(first.address)
            for host in lab.hosts:
                await wait_for_conflicts(host, "blue", "split")
            await lab.converged()
            assert (await web.ping(db, count=1, wait_s=10.0)).ok
            await anyio.sleep(0.3)
            for capture, one in ((at_red, red), (at_blue, blue)):
                senders = {each.data[6:12].hex(":") for each in capture.packets()}
                assert senders & set(macs.values()) == {macs[one]}

        late = lab.new_guest(second, "late")
        with pytest.raises(CommandError, match='of the network "red"'):
            await late.attach("--network=blue")
        await late.attach("--network=split")
        assert (await late.ping(winner, count=1, wait_s=10.0)).ok
        gateway = (await loser.run("ip", "route", "show", "default")).stdout.split()[2]
        assert (await loser.ping(gateway, count=1, wait_s=10.0)).ok
        await loser.detach("--network=split")
        await wait_for_conflicts(first, "blue")

        await second.kill_weft()
        await first.kill_weft()
        await first.start_weft(*options, peers=[])
        await wait_for_conflicts(first, "blue")
        await first.ask_weft("rmpeer", second.peer_name)
        await wait_for_conflicts(first)
