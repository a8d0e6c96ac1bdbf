"""Tests of attaching containers with IPv6 to running nodes, by command, CNI and the HTTP API.

The first host assigns IPv4 and IPv6 addresses, the second only IPv6 addresses.
"""

from __future__ import annotations

import json
import re
from collections.abc import AsyncIterator
from ipaddress import ip_interface
from pathlib import Path
from typing import Any

import pytest

from tests.cni.calls.runtime import STUB, Outcome, Pod
from tests.netns.addresses import ask, clean, owned, seeds, status
from tests.netns.containers.cni_calls import call
from tests.netns.support import netns
from tests.waiting import until
from weftnet.base.address_plan import parse_plan
from weftnet.base.ip import Family
from weftnet.lab.host import Host, weft_argv, weft_environment
from weftnet.lab.lab import Lab

pytestmark = [*netns(), pytest.mark.xdist_group("containers-ipv6")]

PREFIX = "fd00:32::/56"
PLAN = parse_plan(PREFIX)


@pytest.fixture(scope="module")
async def lab(anyio_backend: object) -> AsyncIterator[Lab]:
    async with Lab(2, containers=0) as made:
        first, second = made.hosts
        options = ("--ipalloc-range6", PREFIX, *seeds(made.hosts))
        await first.start_weft(*options, peers=[])
        await second.start_weft(*options, "--ip-families", "ipv6", peers=[first.address])
        await second.wait_established(1)
        yield made


class OnePodRuntime:
    """A runtime with one pod on a host."""

    def __init__(self, directory: Path, host: Host, plugin: str = "weave-net") -> None:
        self.pod = Pod(f"pod-{directory.name}-{host.index}")
        self._host = host
        self._plugin = directory / plugin
        if not self._plugin.exists():
            self._plugin.symlink_to(STUB)

    def __call__(self, command: str, **keys: Any) -> Outcome:
        return call(self._plugin, self._host, command, self.pod, **keys)

    def __enter__(self) -> OnePodRuntime:
        return self

    def __exit__(self, *_: object) -> None:
        self("DEL").assert_empty()
        self.pod.close()


@pytest.mark.daily
async def test_a_reused_address_is_reachable_within_a_second(lab: Lab) -> None:
    first, second = lab.hosts
    client, old = lab.new_guest(first, "client"), lab.new_guest(first, "old")
    new = lab.new_guest(second, "new")
    await client.attach()
    number, mapped = await old.attach()
    assert mapped == str(PLAN.mapped(ip_interface(number)).ip)
    assert f"{number}/12 {mapped}/108" in await first.ask_weft("ps", "old")
    assert (await client.ping(mapped, count=1, wait_s=5.0)).ok
    assert await old.detach() == [number, mapped]
    assert await new.attach(f"{mapped}/108") == [mapped]
    assert not new.addresses(Family.IPV4)
    # without an advertisement the client sends to the old MAC address for 4 s or more
    await client.run("ping", "-n", "-c", "1", "-i", "0.1", "-w", "1", mapped)
    assert (await owned(second))["new"] == [f"{number}/12"]


async def test_a_duplicate_address_outside_the_range_is_disconnected(lab: Lab) -> None:
    guests = [lab.new_guest(host, f"double{host.index}") for host in lab.hosts]
    for guest in guests:
        assert await guest.attach("fd00:99::5/64") == ["fd00:99::5"]

    async def is_disconnected() -> bool:
        return "so double2 is disconnected" in await status(lab.hosts[1])

    async def is_settled() -> bool:
        return not any(["fd00:99::5 of double" in await status(host) for host in lab.hosts])

    await until(is_disconnected, "the second host disconnects its container")
    assert "is disconnected" not in await status(lab.hosts[0])
    await guests[0].detach("fd00:99::5/64")
    await until(is_settled, "the reports end")


@pytest.mark.smoke
@pytest.mark.parametrize(("index", "everywhere"), [(0, ["0.0.0.0/0", "::/0"]), (1, ["::/0"])])
async def test_cni(lab: Lab, tmp_path: Path, index: int, everywhere: list[str]) -> None:
    host = lab.hosts[index]
    with OnePodRuntime(tmp_path, host) as cni:
        small = cni("ADD", mtu=1279).error
        assert (small["code"], "1280" in small["msg"]) == (7, True)
        result = cni("ADD").result
        gateways = [ip["gateway"] for ip in result["ips"]]
        assert result["routes"] == [
            {"dst": one, "gw": gateway} for one, gateway in zip(everywhere, gateways, strict=True)
        ]
        for gateway in gateways:
            cni.pod.run("ping", "-c", "1", "-W", "5", gateway)
        assert bool(cni.pod.run("ip", "-4", "address", "show", "dev", "eth0")) == (index == 0)
        assert cni("ADD").result == result
        cni("CHECK", prevResult=result).assert_empty()
        assert clean(await host.audit())
        mapped = result["ips"][-1]["address"]
        cni.pod.run("ip", "address", "del", mapped, "dev", "eth0")
        assert cni("CHECK", prevResult=result).error["msg"] == f"address {mapped} is missing"
        cni("GC", **{"cni.dev/valid-attachments": []}).assert_empty()
        assert cni.pod.links() == {"lo"}
        assert cni.pod.container not in await owned(host)


@pytest.mark.parametrize("plugin", ["weave-net", "weave-ipam"])
async def test_cni_takes_addresses_of_either_family(lab: Lab, tmp_path: Path, plugin: str) -> None:
    ipam = {"subnet": "fd00:32::a21:0/112", "gateway": "10.33.0.254"}
    with OnePodRuntime(tmp_path, lab.hosts[0], plugin) as cni:
        for asked in (["fd00:32::a21:7"], ["10.33.0.7"], ["fd00:32::a21:7/112", "10.33.0.7"]):
            result = cni("ADD", ipam=ipam, runtimeConfig={"ips": asked}).result
            assert [(ip["address"], ip["gateway"]) for ip in result["ips"]] == [
                ("10.33.0.7/16", "10.33.0.254"),
                ("fd00:32::a21:7/112", "fd00:32::a21:fe"),
            ]
            cni("CHECK", ipam=ipam, prevResult=result).assert_empty()
            cni("DEL").assert_empty()
        assert cni.pod.container not in await owned(lab.hosts[0])
        assert cni("ADD", ipam={"subnet": "fd00:99::/64"}).code == 7
        assert cni("ADD", runtimeConfig={"ips": ["fe80::5/64"]}).code == 7


async def test_a_node_with_ipv6_derives_an_mtu_of_zero() -> None:
    async with Lab(1, containers=0) as alone:
        (host,) = alone.hosts
        await host.start_weft("--ipalloc-range6", PREFIX, "--mtu", "0", peers=[])
        assert re.search(r" mtu 14\d\d ", (await host.run("ip", "link", "show", "weave")).stdout)


async def test_a_node_with_ipv6_refuses_a_small_mtu(lab: Lab) -> None:
    argv = (*weft_argv(), "launch", "--ipalloc-range6", PREFIX, "--mtu", "1279")
    done = await lab.hosts[0].run(*argv, check=False, env=weft_environment())
    assert "--mtu: 1279 is too small for IPv6" in done.stderr
    assert done.returncode != 0


@pytest.mark.daily
async def test_addresses_of_both_families_are_restored(tmp_path: Path) -> None:
    async with Lab(1, containers=0) as lab:
        (host,) = lab.hosts
        subnet = ("--ipalloc-default-subnet", "10.32.0.0/16")
        await host.start_weft("--ipalloc-range6", PREFIX, *subnet, peers=[])
        guest = lab.new_guest(host, "web")
        await guest.attach("net:default", "fd00:99::5/64")
        # the gateways of a second bridge are stored, too, and restored in both families
        host.ip("link add blue type bridge", "link set blue up")
        with OnePodRuntime(tmp_path, host) as cni:
            result = cni("ADD", bridge="blue", ipam={"subnet": "10.33.0.0/24"}).result
            gateway = result["ips"][1]["gateway"]
            cni.pod.run("ping", "-c", "1", "-W", "5", gateway)

            async def is_restored() -> bool:
                return (
                    f" {gateway}/120 " in (await host.run("ip", "address", "show", "blue")).stdout
                )

            host.ip(f"address del {gateway}/120 dev blue")
            await until(is_restored, "the IPv6 gateway is restored")
            before = (await ask(host, "GET", "/attach")).json()["Attachments"]
            await host.stop_weft()
            await host.start_weft("--ipalloc-range6", PREFIX, *subnet, peers=[])
            after = (await ask(host, "GET", "/attach")).json()["Attachments"]
            assert [one["Addresses"] for one in after] == [one["Addresses"] for one in before]
            assert [len(one["Addresses"]) for one in after] == [3, 2]
            assert len(await guest.detach("--all")) == 3
        assert all(ident.startswith("weave:expose") for ident in await owned(host))


async def test_mapped_addresses_in_the_http_api(lab: Lab) -> None:
    async def text(method: str, path: str, code: int = 200) -> str:
        response = await ask(lab.hosts[0], method, path)
        assert response.status_code == code, response.text
        return response.text

    assert await text("GET", "/ipinfo/defaultsubnet") == "10.32.0.0/12"
    assert await text("GET", "/ipinfo/defaultsubnet?family=ipv6") == "fd00:32::a20:0/108"
    assert await text("POST", "/ip/api/fd00:32::a22:0/120") == "fd00:32::a22:1/120"
    assert await text("GET", "/ip/api") == "10.34.0.1/24"
    await text("PUT", "/ip/api/fd00:32::a22:9/120", 204)
    await text("DELETE", "/ip/api/fd00:32::a22:1", 204)
    assert await text("GET", "/ip/api?family=ipv6") == "fd00:32::a22:9/120"
    listed = {"containerid": "api", "addrs": ["10.34.0.9/24"], "addrs6": ["fd00:32::a22:9/120"]}
    assert listed in json.loads(await text("GET", "/ip"))["owned"]
    for method, path in (
        ("PUT", "/ip/other/fd00:32::a22:9/120"),
        ("PUT", "/ip/other/fd00:99::1/64"),
        ("PUT", "/ip/other/fd00::32::1/64"),
        ("POST", "/ip/other/fd00:99::/64"),
        ("POST", "/ip/other/fd00:32::a22:1/120"),
        ("POST", "/ip/other?family=6"),
    ):
        await text(method, path, 400)
    await text("DELETE", "/ip/api", 204)
