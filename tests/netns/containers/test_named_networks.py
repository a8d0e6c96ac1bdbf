"""Tests of named networks with ``weft attach`` and CNI, on two hosts; the second has only IPv6."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import closing
from ipaddress import ip_interface
from pathlib import Path

import pytest

from tests.cni.calls.runtime import STUB, Pod
from tests.netns.addresses import seeds
from tests.netns.containers.cni_calls import call
from tests.netns.support import netns
from tests.waiting import until
from weftnet.lab.guest import Guest
from weftnet.lab.lab import Lab
from weftnet.lab.process import CommandError

pytestmark = [*netns(), pytest.mark.xdist_group("containers-named")]


@pytest.fixture(scope="module")
async def lab(anyio_backend: object) -> AsyncIterator[Lab]:
    async with Lab(2, containers=0) as made:
        first, second = made.hosts
        options = ("--ipalloc-range6", "fd00:32::/56", *seeds(made.hosts))
        await first.start_weft(*options, peers=[])
        await second.start_weft(*options, "--ip-families=ipv6", peers=[first.address])
        await second.wait_established(1)
        yield made


async def default_routes(guest: Guest) -> str:
    script = "ip -4 route show default; ip -6 route show default"
    return (await guest.run("sh", "-c", script)).stdout


@pytest.mark.smoke
async def test_attach_and_detach(lab: Lab) -> None:
    first, second = lab.hosts
    web, db = lab.new_guest(first, "web"), lab.new_guest(second, "db")
    given = await web.attach("--network=front", "--network=weave", "--network=back")
    front, default, back = given[:2], given[2:4], given[4:]
    assert len({ip_interface(each).network for each in web.addresses()}) == 3
    assert len(set(given)) == 6
    await db.attach("--network=back", "--no-default-route")
    assert await default_routes(db) == ""
    assert (await db.ping(back[1], count=1, wait_s=10.0)).ok
    routes = await default_routes(web)
    assert all(f"src {each} " in routes for each in front), routes
    assert await web.detach("--network=front") == front
    routes = await default_routes(web)
    assert all(f"src {each} " in routes for each in back)
    assert await web.detach("--network=unknown") == []
    assert sorted(await web.detach("--network=weave", "--network=back")) == sorted(default + back)


async def test_a_network_lasts_as_long_as_its_attachments(lab: Lab) -> None:
    named, by_subnet = (lab.new_guest(lab.hosts[0], name) for name in ("named", "by-subnet"))
    assert (await named.attach("--network=job", "10.33.1.7/24"))[0] == "10.33.1.7"
    await by_subnet.attach("net:10.33.1.0/24")
    await named.detach("--network=job")
    with pytest.raises(CommandError, match=r"10\.33\.1\.0/24"):
        await named.attach("--network=job", "net:10.33.2.0/24")
    await by_subnet.detach("--network=job")
    assert (await named.attach("--network=job", "net:10.33.2.0/24"))[0].startswith("10.33.2.")


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (["--network=a", "--network=b", "net:10.33.3.0/24"], "an address is for one network"),
        (["--network=a", "192.0.2.7/24"], "cannot be isolated"),
        (["--network=a", "--bridge=other"], "leave out --bridge"),
    ],
)
async def test_refusals(lab: Lab, words: list[str], message: str) -> None:
    with pytest.raises(CommandError, match=message):
        await lab.new_guest(lab.hosts[0], f"refused{len(message)}{len(words[1])}").attach(*words)


async def test_cni_with_a_gateway(lab: Lab, tmp_path: Path) -> None:
    (plugin := tmp_path / "weave-net").symlink_to(STUB)
    keys = {"name": "shop", "ipam": {"subnet": "10.33.4.0/24", "gateway": "10.33.4.1"}}
    with closing(Pod("one")) as one, closing(Pod("two")) as two:
        dual = call(plugin, lab.hosts[0], "ADD", one, **keys).result
        single = call(plugin, lab.hosts[1], "ADD", two, **keys).result
        assert [route["gw"] for route in dual["routes"]] == ["10.33.4.1", "fd00:32::a21:401"]
        assert single["routes"] == dual["routes"][1:]
        for address in ("fd00:32::a21:401", dual["ips"][1]["address"].partition("/")[0]):
            two.run("ping", "-c1", "-w10", address)
        one.run("ping", "-c1", "-w10", lab.hosts[1].address)
        call(plugin, lab.hosts[0], "CHECK", one, prevResult=dual, **keys).assert_empty()


@pytest.mark.parametrize(("ifname", "prefix"), [("ethwe", "10.33.9"), ("eth1", "10.33.10")])
async def test_a_container_on_two_networks_reaches_foreign_addresses(
    lab: Lab, ifname: str, prefix: str
) -> None:
    foreign, proxy = (lab.new_guest(lab.hosts[0], f"{one}-{ifname}") for one in ("out", "proxy"))
    addresses = await foreign.attach(f"{prefix}.200/12")
    await proxy.attach()
    await proxy.attach(f"--network=late-{ifname}", f"--name={ifname}", f"net:{prefix}.0/24")
    for address in addresses:
        await proxy.run("ping", "-c1", "-i0.2", "-w10", address)
    await foreign.detach(f"{prefix}.200/12")

    async def has_no_host_routes() -> bool:
        routes = (await proxy.run("ip", "route", "show", "table", "all")).stdout
        return not any(each in routes for each in addresses)

    await until(has_no_host_routes)


async def test_an_exposed_subnet_that_becomes_isolated_takes_no_gateway_along() -> None:
    async with Lab(2, containers=0) as lab:
        host, outside = lab.hosts
        await host.start_weft(peers=[])
        for subnet in ("net:10.33.11.0/24", "net:default"):
            await host.weft_command("expose", "--http-addr", host.http_socket, subnet)
        plain, member = (lab.new_guest(host, name) for name in ("plain", "member"))
        await plain.attach("--network=weave")
        await member.attach("--network=late", "net:10.33.11.0/24")
        for guest in (plain, member):
            await guest.run("ping", "-c1", "-i0.2", "-w10", outside.address)
