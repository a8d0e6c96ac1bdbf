"""Tests of ``weft ping`` between real nodes.

Ref: docs/reference/scripting.md#weft-ping.
"""

from __future__ import annotations

import json
import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from urllib.parse import urlencode

import httpcore2
import pytest

from tests.netns.containers.names import new_container
from tests.netns.mesh.routes import drop, until_route
from tests.netns.stopping import stopped
from tests.netns.support import PASSWORD, http_get, netns
from tests.waiting import until
from tests.weave_net import WEAVE_NET
from weftnet.lab.host import Host, weft_argv
from weftnet.lab.lab import Lab

pytestmark = netns()

#: Faults that only pings meet, so that the routers do not repair them during a test.
PING_BY_VXLAN = "udp dport 6784 @th,128,48 0x027765667401"


async def ping_all(host: Host, **fields: object) -> dict[str, dict]:
    url = f"http://weft/ping?{urlencode({'interval': 0.05, **fields})}"
    async with httpcore2.AsyncConnectionPool(uds=str(host.run_path / "weave.sock")) as api:
        lines = map(json.loads, (await api.request("POST", url)).content.splitlines())
    return {each["Target"]: each for each in lines if each["Type"] == "result"}


async def ping(host: Host, target: str, **fields: object) -> dict:
    (result,) = (await ping_all(host, target=target, **fields)).values()
    print(result)
    return result


async def cause_of(host: Host, target: str) -> dict:
    return (await ping(host, target, count=1, timeout=0.5))["Cause"] or {"Code": None}


async def until_overlay(host: Host, target: str, overlay: str) -> None:
    async def takes_it() -> bool:
        path = (await ping_all(host, timeout=0.3)).get(target, {}).get("Path")
        return bool(path) and path["Overlay"] == overlay

    await until(takes_it, f"pings reach {target} by {overlay}", poll_s=0.2)


@asynccontextmanager
async def dropping(host: Host, rule: str) -> AsyncIterator[None]:
    await drop(host, rule)
    try:
        yield
    finally:
        await host.run("nft", "delete table inet test")


@pytest.fixture(scope="module")
async def shared(anyio_backend: object) -> AsyncIterator[Lab]:
    async with Lab(2, containers=0) as lab:
        await lab.start_weft("--ipalloc-range6=fd00:32::/56", connect_timeout_s=None)
        await until_overlay(lab.hosts[1], "h1", "fastdp")
        yield lab


@pytest.fixture
async def relayed() -> AsyncIterator[Lab]:
    """Start three hosts without containers, of which the last two cannot dial each other."""
    async with Lab(3, containers=0) as lab:
        _, h2, h3 = lab.hosts
        await drop(h3, f"ip saddr {h2.address} meta l4proto tcp")
        await lab.start_weft(connect_timeout_s=None)
        await until_overlay(h2, "h1", "fastdp")
        await until_overlay(h2, "h3", "sleeve")
        yield lab


@pytest.mark.smoke
async def test_ping_all_opens_no_direct_path_but_a_single_ping_does(relayed):
    _, h2, h3 = relayed.hosts
    table = await h2.ask_weft("ping", "--all")
    assert re.search(r"h1 +ok +connection \S+ +fastdp +unencrypted .* ms +0/1 +1438\n", table)
    assert re.search(r"h3 +ok +relayed via h1 +sleeve +unencrypted .* ms +0/1 +1438\n", table)
    assert [(await h2.path_to(h3))["Route"], (await h3.path_to(h2))["Route"]] == ["idle", "idle"]
    first, *_, last, summary = (
        (await h2.ask_weft("ping", h3.address)).split("note:")[0].splitlines()
    )
    assert first.endswith(" ms: relayed via h1, sleeve, unencrypted")
    assert f" ms: direct path {h3.address}:6783, " in last
    assert summary.endswith("MTU 1438")


@pytest.fixture(scope="module")
async def web(shared):
    return await new_container(shared, shared.hosts[0], "web")


async def test_containers(shared, web):
    h1, h2 = shared.hosts
    await until(lambda: http_get(h2, "/status/dns"), "the name is known")
    result = await ping(h2, "web")
    assert (result["Target"], result["Received"]) == (f"web ({web.ipv4}) on h1", 3)
    assert (result["Path"]["Route"], result["MTU"]) == ("connection", 1438)
    assert (await ping(h1, web.ipv4))["Path"]["Route"] == "local"
    assert (await web.run("ip", "-4", "neigh")).stdout == ""
    for host in (h1, h2):
        result = await ping(host, "web.weave.local", ipv=6)
        assert (result["Address"], result["Received"]) == (web.ipv6, 3)
    web.ip("link set ethwe arp off")
    assert (await cause_of(h2, "web"))["Text"].startswith("h1 replies, but no container there")
    web.ip("link set ethwe arp on")
    failed = await h2.run(*weft_argv(), "ping", "wep", f"--http-addr={h2.http_socket}", check=False)
    assert failed.returncode == 1
    assert "did you mean web?" in failed.stderr


async def test_the_sleeve_does_not_vouch_for_vxlan(shared):
    h1, h2 = shared.hosts
    await until_overlay(h2, "h1", "fastdp")
    async with dropping(h1, PING_BY_VXLAN):
        assert "open UDP port 6784" in (await cause_of(h2, "h1"))["Remedy"]
    async with dropping(h2, f"{PING_BY_VXLAN} ip length > 1300"):
        result = await ping(h2, "h1", timeout=0.3)
    assert (result["Cause"]["Code"], result["MTU"]) == ("mtu-black-hole", 1250)


async def test_a_router_that_hangs(shared):
    h1, h2 = shared.hosts
    with stopped(h2, "router"):
        assert (await cause_of(h1, "h2"))["Code"] == "peer-router-down"
        assert (await cause_of(h2, "h1"))["Code"] == "router-down"


async def test_a_relay_of_weave_net_with_a_narrow_return_path_and_a_wrong_password():
    async with Lab(4, containers=0) as lab:
        h1, relay, h3, stranger = lab.hosts
        relay.code = WEAVE_NET
        relay.ip(f"route add {h1.address}/32 dev eth0 mtu 1300")
        await relay.start_weft("--no-discovery", peers=[], password=PASSWORD)
        for host in (h1, h3):
            await host.start_weft("--no-discovery", peers=[relay.address], password=PASSWORD)
        await until_route(h1, h3, "idle", "relayed")
        await until_overlay(h1, "h3", "sleeve")

        async def has_the_mtu() -> bool:
            return (await ping_all(h1))["h3"]["MTU"] == 1214

        await until(has_the_mtu, "the routers have found their MTUs")
        results = await ping_all(h1)
        assert [each["Verdict"] for each in results.values()] == ["ok", "ok"]
        assert (results["h3"]["Path"]["Via"], results["h3"]["Path"]["Encrypted"]) == (["h2"], True)
        old = results["h2"]
        assert (old["Received"], old["Path"], old["MTU"]) == (1, None, None)

        await stranger.start_weft(peers=[h1.address], password=PASSWORD[::-1])

        async def is_explained() -> bool:
            return (await cause_of(stranger, h1.address))["Code"] == "password-mismatch"

        await until(is_explained, "the dialer names the password")
