"""Tests of the host's addresses in named networks, with a real bridge, allocator and filter."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from ipaddress import IPv4Address, IPv4Interface, IPv4Network
from unittest import TestCase

import anyio
import pytest

from tests.host.exposing import BRIDGE, DEFAULT
from tests.host.netns_host import in_netns, sh
from tests.ipam.cluster import name_of
from tests.ipam.memory_store import MemoryStore
from tests.waiting import until
from weftnet.base.address_plan import parse_plan
from weftnet.contract.networks import NamedNetwork
from weftnet.control import reset
from weftnet.host.address_spec import parse_specs
from weftnet.host.firewall.ports import Port
from weftnet.host.service import HostService, HostSettings, ring_addresses_on_bridge
from weftnet.ipam.address import Cidr
from weftnet.ipam.options import AllocatorOptions, Mode
from weftnet.ipam.service import IpamService

SHOP = NamedNetwork("shop", IPv4Network("10.32.1.0/24"), IPv4Address("10.32.1.1"))
OWN = {"10.32.1.36/24", "fd00:32::a20:124/120"}
ALL = {*OWN, "10.32.1.1/32", "fd00:32::a20:101/128"}


@asynccontextmanager
async def node(
    store: MemoryStore, *networks: NamedNetwork, families: str = ""
) -> AsyncIterator[HostService]:
    plan, universe = parse_plan("fd00:32::/56", families), Cidr.parse("10.32.0.0/12")
    options = AllocatorOptions(name_of(1), "one", 1, universe, mode=Mode.SEED, seeds=(name_of(1),))
    ipam = IpamService(
        options, store, (), ring_addresses_on_bridge("weave", plan, universe.range), plan=plan
    )
    ipam.set_networks(networks)
    host = HostService(HostSettings(plan=plan), ipam)
    host.addresses.set_networks(networks)
    async with anyio.create_task_group() as tasks:
        await tasks.start(ipam.run)
        await tasks.start(host.run)
        yield host
        tasks.cancel_scope.cancel()


def on_bridge() -> set[str]:
    found = (line.split()[3] for line in sh("ip -o addr show dev weave").splitlines())
    return {each for each in found if not each.startswith("fe80:")}


def source_for(destination: str) -> str:
    return sh(f"ip route get {destination}").partition(" src ")[2].split()[0]


@pytest.mark.slow
@in_netns
async def test_addresses_last_as_long_as_the_network() -> None:
    sh(BRIDGE)
    async with node(MemoryStore(), SHOP) as host:
        assert {str(await host.addresses.join(SHOP)) for _ in range(2)} == {"10.32.1.36"}
        assert on_bridge() == ALL
        sh("ip addr flush weave")
        await until(lambda: on_bridge() == ALL, "flushed addresses are back")
    store = MemoryStore()
    for event in (": the state file is lost", f"ip link del weave; {BRIDGE}"):
        sh(event)
        async with node(store, SHOP) as host:
            await host.addresses.reconcile()
            assert (on_bridge(), host.exposed) == (ALL, [])
            assert sh("ip addrlabel").count("label 6783") == 1
    async with node(store) as host:
        host.addresses.set_ports({"vethwepl1": Port("", (IPv4Interface("10.32.1.7/24"),))})
        await host.addresses.reconcile()
        assert on_bridge() == OWN
        host.addresses.set_ports({})
        await host.addresses.reconcile()
        assert (on_bridge(), store.load().allocations) == (set(), ())
        assert "6783" not in sh("ip addrlabel")


@pytest.mark.slow
@in_netns
async def test_exposed_addresses_come_and_go_next_to_them() -> None:
    sh(BRIDGE)
    async with node(MemoryStore(), SHOP) as host:
        inside = parse_specs(["10.32.1.9/24"])
        await host.addresses.expose(inside)
        await host.addresses.join(SHOP)
        await host.addresses.hide(inside)
        assert on_bridge() == ALL
        await host.addresses.expose(DEFAULT)
        for destination, source in {
            "10.32.1.2": "10.32.1.36",
            "10.32.2.2": "10.32.0.1",
            "fd00:32::a20:102": "fd00:32::a20:124",
            "fd00:32::a20:202": "fd00:32::a20:1",
        }.items():
            assert source_for(destination) == source
        await host.addresses.hide(DEFAULT)
        assert await host.addresses.hide(parse_specs([*ALL, "net:10.32.1.0/24"])) == []
        assert on_bridge() == ALL
    await reset.remove("weave")
    assert "6783" not in sh("ip addrlabel")


@in_netns
async def test_ipv6_forwarding_waits_for_the_uplink_and_keeps_its_advertisements() -> None:
    sh(f"{BRIDGE}; ip link add up0 up type bridge; sysctl -w net.ipv6.conf.all.forwarding=0")
    settings = "sysctl -n net.ipv6.conf.all.forwarding net.ipv6.conf.up0.accept_ra"
    async with node(MemoryStore(), SHOP, families="ipv6") as host:
        await host.addresses.join(SHOP)
        assert on_bridge() == {each for each in ALL if ":" in each}
        assert sh(settings).split() == ["0", "1"]
        sh("ip -6 route add default via fe80::1 dev up0")
        await host.addresses.join(NamedNetwork("back", IPv4Network("10.32.2.0/24"), internal=True))
        assert sh(settings).split() == ["0", "1"]
        await host.addresses.join(SHOP)
        assert sh(settings).split() == ["1", "2"]


@in_netns
async def test_a_round_during_the_stop_logs_no_error() -> None:
    sh(BRIDGE)
    async with node(MemoryStore(), SHOP) as host:
        await host.addresses._allocator.stop()
        with TestCase().assertNoLogs("weftnet", "WARNING"):
            await host.addresses.reconcile()
