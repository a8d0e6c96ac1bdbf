"""Tests that the host's addresses agree with the real allocator and its state file."""

from __future__ import annotations

import random
import tempfile
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from ipaddress import IPv4Interface, IPv4Network

import anyio
import pytest

from tests.host.netns_host import in_netns, sh
from tests.waiting import until
from weftnet.base.errors import ClaimConflictError, OutOfBoundsError
from weftnet.base.names import PeerName
from weftnet.host.address_spec import Access, parse_specs
from weftnet.host.addresses.environment import Use
from weftnet.host.service import HostService, HostSettings
from weftnet.ipam.database import IpamStore
from weftnet.ipam.idents import EXPOSE_IDENT
from weftnet.ipam.service import IpamService
from weftnet.ipam.settings import parse_ipam
from weftnet.state.store import StateStore

NAME = PeerName.parse("ce:01:00:00:00:01")
BRIDGE = "ip link add weave type bridge; ip link set weave up"


async def unused(_: object) -> Use:
    return Use.UNUSED


@asynccontextmanager
async def node(directory: str, init: str = f"seed={NAME}") -> AsyncIterator[HostWithRealIpam]:
    settings = parse_ipam("10.32.0.0/16", "", init)
    assert settings is not None
    with StateStore.open(f"{directory}/weft-") as state:
        ipam = IpamService(
            settings.options(NAME, "host1", 1), IpamStore(state), (), rng=random.Random(1)
        )
        host = HostService(HostSettings(), ipam, read_use=unused)
        host.set_ports({})
        async with anyio.create_task_group() as tasks:
            await tasks.start(ipam.run)
            await tasks.start(host.run)
            yield HostWithRealIpam(host, ipam)
            tasks.cancel_scope.cancel()


class HostWithRealIpam:
    def __init__(self, host: HostService, addresses: IpamService) -> None:
        self.host = host
        self.addresses = addresses

    async def expose(self, *specs: str) -> list[str]:
        return [str(each) for each in await self.host.addresses.expose(parse_specs(list(specs)))]

    async def hide(self, *specs: str) -> list[str]:
        return [str(each) for each in await self.host.addresses.hide(parse_specs(list(specs)))]

    async def held(self) -> list[str]:
        found = await self.addresses.lookup(EXPOSE_IDENT, IPv4Network("0.0.0.0/0"))
        return sorted(str(each) for each in found)


def on_bridge() -> list[str]:
    return sorted(line.split()[3] for line in sh("ip -o -4 addr show dev weave").splitlines())


@pytest.mark.slow
@in_netns
async def test_the_gateway_stays_over_restarts_and_the_loss_of_the_bridge() -> None:
    sh(BRIDGE)
    with tempfile.TemporaryDirectory() as directory:
        async with node(directory) as it:
            assert await it.expose() == ["10.32.0.1/16"]
            assert str(await it.addresses.allocate("c1")) == "10.32.0.2/16"
        sh(f"ip link delete weave; {BRIDGE}")
        async with node(directory) as it:
            await until(lambda: on_bridge() == ["10.32.0.1/16"], "put back")
            assert await it.expose() == ["10.32.0.1/16"]
            assert await it.hide() == ["10.32.0.1/16"]
            assert (await it.held(), on_bridge()) == ([], [])
            # containers may have it as their gateway
            assert await it.expose() == ["10.32.0.1/16"]


@pytest.mark.slow
@in_netns
async def test_an_inner_subnet_gets_an_address_of_its_own() -> None:
    await check_nested_subnets(16, 24)


@pytest.mark.slow
@in_netns
async def test_an_outer_subnet_gets_an_address_of_its_own() -> None:
    await check_nested_subnets(24, 16)


async def check_nested_subnets(first: int, second: int) -> None:
    """Expose subnets of two prefix lengths, lose the bridge as at a boot, and hide the inner."""
    sh(BRIDGE)
    specs = [f"net:10.32.0.0/{each}" for each in (first, second)]
    both = [f"10.32.0.1/{first}", f"10.32.0.2/{second}"]
    with tempfile.TemporaryDirectory() as directory:
        async with node(directory) as it:
            assert await it.expose(*specs) == both
        sh(f"ip link delete weave; {BRIDGE}")
        async with node(directory) as it:
            await until(lambda: on_bridge() == both, "put back")
            assert await it.expose(*specs) == both == await it.held()
            inner, outer = both if first == 24 else both[::-1]
            assert await it.hide("net:10.32.0.0/24") == [inner]
            assert on_bridge() == await it.held() == [outer]


@pytest.mark.slow
@in_netns
async def test_concurrent_requests_get_one_gateway_from_the_pool() -> None:
    sh(BRIDGE)
    subnet, pool = IPv4Network("10.32.0.0/24"), IPv4Network("10.32.0.128/25")
    with tempfile.TemporaryDirectory() as directory:
        async with node(directory) as it:
            assert await it.expose() == ["10.32.0.1/16"]
            async with anyio.create_task_group() as tasks:
                for _ in range(8):
                    tasks.start_soon(it.host.addresses.allocate, "weave", subnet, None, pool)
                    await anyio.sleep(0.002)
            assert on_bridge() == await it.held() == ["10.32.0.1/16", "10.32.0.129/24"]


@pytest.mark.slow
@in_netns
async def test_an_address_that_is_exposed_in_two_subnets_serves_both() -> None:
    """Weave Net and 0.6.0 leave such an address, with one record."""
    sh(BRIDGE)
    inner, both = "net:10.32.5.0/24", ["10.32.5.1/16", "10.32.5.1/24"]
    with tempfile.TemporaryDirectory() as directory:
        async with node(directory) as it:
            assert await it.expose(inner) == ["10.32.5.1/24"]
            await it.host.addresses.add("weave", IPv4Interface(both[0]), Access.MASQUERADED)
            assert await it.expose(inner, "net:default") == both[::-1]
            assert (on_bridge(), await it.held()) == (both, ["10.32.5.1/24"])
        async with node(directory) as it:
            await until(lambda: len(it.host.exposed) == 2, "put back")
            assert await it.hide(inner) == ["10.32.5.1/24"]
            assert (on_bridge(), await it.held()) == (both[:1], ["10.32.5.1/24"])
            assert await it.expose(inner) == both[1:]
            assert await it.hide("net:default") == both
            assert (on_bridge(), await it.held()) == ([], [])


@in_netns
async def test_what_is_on_the_bridge_and_free_is_recorded() -> None:
    sh(f"{BRIDGE}; ip addr add 10.32.9.9/16 dev weave; ip addr add 10.2.0.1/16 dev weave")
    with tempfile.TemporaryDirectory() as directory:
        async with node(directory) as it:
            await until(lambda: len(it.host.exposed) == 2, "adopted")
            with anyio.fail_after(20):
                while await it.held() != ["10.2.0.1/16", "10.32.9.9/16"]:  # noqa: ASYNC110
                    await anyio.sleep(0.02)
            with pytest.raises(ClaimConflictError):
                await it.addresses.claim("c1", IPv4Interface("10.32.9.9/16"))


@in_netns
async def test_a_containers_address_is_removed_from_the_bridge() -> None:
    sh(BRIDGE)
    with tempfile.TemporaryDirectory() as directory:
        async with node(directory) as it:
            await it.addresses.claim("c1", IPv4Interface("10.32.0.7/16"))
        sh("ip addr add 10.32.0.7/16 dev weave")
        async with node(directory) as it:
            await until(lambda: on_bridge() == [], "taken off")
            assert await it.held() == []


@pytest.mark.slow
@in_netns
async def test_without_consensus() -> None:
    """A request that needs no new address does not wait, even behind one that does."""
    sh(BRIDGE)
    with tempfile.TemporaryDirectory() as directory:
        async with node(directory, "observer") as it, anyio.create_task_group() as tasks:
            tasks.start_soon(it.expose)
            await anyio.wait_all_tasks_blocked()
            assert await it.expose("10.2.0.1/16") == ["10.2.0.1/16"]
            assert await it.hide("10.2.0.1/16", "net:default") == ["10.2.0.1/16"]
            assert on_bridge() == []
            with anyio.move_on_after(0.1) as scope:
                await it.expose()
            assert scope.cancelled_caught
            assert (await it.held(), on_bridge()) == ([], [])
            tasks.cancel_scope.cancel()


@in_netns
async def test_outside_of_the_range() -> None:
    sh(BRIDGE)
    with tempfile.TemporaryDirectory() as directory:
        async with node(directory) as it:
            with pytest.raises(OutOfBoundsError):
                await it.expose("net:10.99.0.0/24")
            assert on_bridge() == []
