"""Tests that no IP address and no MAC address is live on two containers."""

from __future__ import annotations

import json
import os
from functools import partial
from types import SimpleNamespace

import anyio
import pytest

from tests.cni.calls.runtime import STUB
from tests.netns.addresses import seeds, status, until_one_ring
from tests.netns.containers.cni_calls import call
from tests.netns.containers.names import names_of
from tests.netns.support import netns
from tests.releases import PREVIOUS, built
from tests.waiting import until
from weftnet.lab.guest import Guest
from weftnet.lab.host import Host
from weftnet.lab.lab import Lab
from weftnet.lab.process import CommandError

pytestmark = netns()

MAC = "02:42:ac:11:00:42"


async def link_of(guest: Guest) -> dict:
    return json.loads((await guest.run("ip", "-j", "link", "show", "ethwe")).stdout)[0]


async def live(guests: list[Guest]) -> list[Guest]:
    return [each for each in guests if "LOWER_UP" in (await link_of(each))["flags"]]


async def until_one_is_live(*guests: Guest) -> tuple[Guest, Guest]:
    """Return the container that keeps its address, and the one that is disconnected."""

    async def is_one() -> bool:
        return len(await live([*guests])) == 1

    await until(is_one, "one of the containers is disconnected")
    (winner,) = await live([*guests])
    (loser,) = (each for each in guests if each is not winner)
    return winner, loser


async def until_answered(client: Guest, address: str, by: Guest) -> None:
    mac = (await link_of(by))["address"]

    async def is_answered() -> bool:
        is_reached = (await client.ping(address, count=1, wait_s=0.5)).ok
        return is_reached and mac in (await client.run("ip", "neigh", "show", address)).stdout

    await until(is_answered, f"{by.name} answers {client.name}")


async def until_named(host: Host, present: Guest, absent: Guest) -> None:
    async def is_named() -> bool:
        names = await names_of(host)
        return present.name in names and absent.name not in names

    await until(is_named, f"{present.name} has a name, and {absent.name} has none")


async def holds_across_restarts(lab: Lab, winner: Guest, loser: Guest, *options: str) -> None:
    async def carrier_changes() -> list[str]:
        command = ("ip", "-s", "-s", "-j", "link", "show", "ethwe")
        links = [json.loads((await each.run(*command)).stdout)[0] for each in (winner, loser)]
        return [each["stats64"]["tx"]["carrier_changes"] for each in links]

    before = await carrier_changes()
    for host in (loser.host, winner.host):
        await host.stop_weft()
        await host.start_weft(*options, peers=[one.address for one in lab.hosts if one is not host])
        await lab.converged()
    await anyio.sleep(4)  # the lists of addresses are sent within 3 s
    assert await carrier_changes() == before


@pytest.mark.daily
async def test_of_two_joined_hosts_one_disconnects_its_container_until_the_address_is_free():
    async with Lab(2, containers=0) as lab:
        guests = [lab.new_guest(host, f"c{host.index}") for host in lab.hosts]
        for guest in guests:
            await guest.host.start_weft("--ipalloc-init", "consensus=1", peers=[])
            assert await guest.attach() == ["10.32.0.1"]
        await lab.hosts[0].connect(lab.hosts[1].address)
        await until_one_ring(lab.hosts)
        winner, loser = await until_one_is_live(*guests)
        client = lab.new_guest(loser.host, "client")
        await client.attach()
        await until_answered(client, "10.32.0.1", winner)
        await until_named(winner.host, winner, loser)
        assert f"so {loser.name} is disconnected" in await status(loser.host)
        assert f"{winner.name} keeps it" in await status(winner.host)
        await loser.attach()
        assert await until_one_is_live(*guests) == (winner, loser)

        await holds_across_restarts(lab, winner, loser)
        await winner.detach()
        await until_answered(client, "10.32.0.1", loser)
        await until_named(winner.host, loser, winner)
        assert "address-conflict" not in await status(loser.host)


@pytest.mark.daily
@pytest.mark.parametrize(
    "words",
    [("--network=shop", "10.33.0.9/24"), ("10.9.0.9/24",), ("fd77::9/64",)],
    ids=["isolated", "outside", "ipv6"],
)
async def test_a_fixed_address_on_both_sides_of_a_partition(words):
    async with Lab(2, containers=0) as lab:
        first, second = lab.hosts
        options = seeds(lab.hosts)
        await lab.start_weft(*options)
        *network, fixed = words
        address, clients = fixed.partition("/")[0], {}
        for host in lab.hosts:
            clients[host] = lab.new_guest(host, f"client{host.index}")
            own = "net:10.33.0.0/24" if network else fixed.replace("9/", f"{host.index}/")
            await clients[host].attach(*network, own)
        await second.stop_weft()
        lab.partition(first, second)
        await second.start_weft(*options, peers=[])
        guests = [lab.new_guest(host, f"c{host.index}") for host in lab.hosts]
        for guest in guests:
            await guest.attach(*words)
            await until_answered(clients[guest.host], address, guest)
        lab.heal()
        await second.connect(first.address)
        winner, loser = await until_one_is_live(*guests)
        await until_answered(clients[loser.host], address, winner)
        await holds_across_restarts(lab, winner, loser, *options)
        await winner.detach("--all")
        for client in clients.values():
            await until_answered(client, address, loser)


async def test_a_mac_address_is_refused_while_its_holder_runs(tmp_path):
    (plugin := tmp_path / "weave-net").symlink_to(STUB)
    async with Lab(2, containers=0) as lab:
        first, second = lab.hosts
        options = seeds(lab.hosts)
        await lab.start_weft(*options)

        async def cni(command: str, guest: Guest, name: str = "prod", mac: str = MAC):
            # The plugin runs outside of the lab, where the guest has another PID.
            path = f"/proc/{os.getpid()}/fd/{guest.namespace.net_fd}"
            pod = SimpleNamespace(container=guest.name, netns=path)
            run = partial(call, plugin, guest.host, command, pod, "ethwe", name=name)
            return await anyio.to_thread.run_sync(partial(run, runtimeConfig={"mac": mac}))

        db, near, far = map(
            lab.new_guest, (first, first, second), ("db", "near", "far"), strict=False
        )
        clients = {host: lab.new_guest(host, f"client{host.index}") for host in lab.hosts}
        for client in clients.values():
            await client.attach("--network=prod")
        assert (await cni("ADD", db)).status == 0
        assert b"in use by container db on this host" in (await cni("ADD", near, "test")).stdout
        assert b"in use by container db on h1" in (await cni("ADD", far, "test")).stdout

        db.end()  # without a DEL
        moved = json.loads((await cni("ADD", far)).stdout)["ips"][0]["address"].partition("/")[0]
        await until_answered(clients[first], moved, far)

        await second.kill_weft()
        back = json.loads((await cni("ADD", near)).stdout)["ips"][0]["address"].partition("/")[0]
        await second.start_weft(*options, peers=[first.address])
        winner, loser = await until_one_is_live(near, far)
        assert f"by container {winner.name} on " in await status(loser.host)
        await until_answered(clients[loser.host], back if winner is near else moved, winner)
        await cni("DEL", winner)
        await until_answered(clients[winner.host], moved if winner is near else back, loser)


async def test_a_running_container_keeps_an_address_outside_the_range():
    async with Lab(2, containers=0) as lab:
        first, second = lab.hosts
        await lab.start_weft(*seeds(lab.hosts))
        await lab.converged()
        old, new, client = map(
            lab.new_guest, (second, first, second), ("old", "new", "client"), strict=False
        )
        await client.attach("10.9.0.1/24")
        await old.attach("10.9.0.9/24")
        await until_named(first, old, new)
        with pytest.raises(CommandError, match="in use by container old on h2"):
            await first.ask_weft("expose", "10.9.0.9/24")
        await new.attach("10.9.0.9/24")
        assert await until_one_is_live(old, new) == (old, new)
        await until_answered(client, "10.9.0.9", old)
        old.end()
        ended_at = anyio.current_time()
        await until_answered(client, "10.9.0.9", new)
        assert anyio.current_time() - ended_at < 25  # The ended container has its address for 30 s.


async def test_release_0_6_takes_no_address_from_a_running_container():
    async with Lab(2, containers=0) as lab:
        first, second = lab.hosts
        first.code = await built(PREVIOUS)
        await lab.start_weft(*seeds(lab.hosts))
        await lab.converged()
        ours, theirs, late = map(
            lab.new_guest, (second, first, second), ("ours", "theirs", "late"), strict=False
        )
        await ours.attach("10.9.0.9/24")
        await theirs.attach("10.9.0.9/24", "10.9.1.9/24")

        async def is_reported() -> bool:
            return "10.9.0.9 of ours is in use at" in await status(second)

        await until(is_reported, "the duplicate is reported")
        await late.attach("10.9.1.9/24")
        assert await until_one_is_live(theirs, late) == (theirs, late)
        assert await live([ours]) == [ours]

        async def is_listed() -> bool:
            api = ("--http-addr", first.http_socket)
            return "ours" in await first.weft_command("network", "inspect", "weave", *api)

        await until(is_listed, "0.6.0 reads an endpoint with a MAC address")
