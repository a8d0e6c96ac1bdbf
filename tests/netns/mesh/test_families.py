"""Tests of real nodes on hosts with IPv4, IPv6 or both, including a node of an earlier release."""

from __future__ import annotations

import socket
from typing import Any

import anyio
import pytest

from tests.weave_net import WEAVE_NET
from weftnet.base.ip import Family
from weftnet.lab.host import Host
from weftnet.lab.lab import Lab

pytestmark = [pytest.mark.netns, pytest.mark.anyio]

V4, V6 = Family
_DROP_DATAGRAMS = """table ip lab {
    chain input { type filter hook input priority 0; udp dport 6783-6784 drop; }
}"""


async def _warnings(host: Host, code: str) -> list[str]:
    """Wait for warnings with this code, and return their texts."""
    with anyio.fail_after(30):
        while True:
            details: list[dict[str, Any]] = (await host.report())["WarningDetails"]
            if found := [each["Text"] for each in details if each["Code"] == code]:
                return found


async def test_weave_net_never_dials_what_an_ipv6_connection_shows() -> None:
    """The legacy peer's host has IPv6 too, so it would get as far as to dial."""
    async with Lab(4, underlay=("both", "both", "ipv6", "ipv6")) as lab:
        hub, old, six, other_six = lab.hosts
        old.code = WEAVE_NET
        await hub.start_weft(peers=[])
        async with anyio.create_task_group() as tasks:
            for host, peer in (
                (old, hub.underlay[V4]),
                (six, f"[{hub.underlay[V6]}]:6783"),
                (other_six, hub.underlay[V6]),
            ):
                tasks.start_soon(lambda h, p: h.start_weft(peers=[p]), host, peer)
        for host, count in ((hub, 3), (six, 2), (other_six, 2)):
            await host.wait_established(count)
        await lab.wait_connected()

        report = (await old.report())["Router"]
        links = [link for peer in report["Peers"] for link in peer["Connections"]]
        hidden = [link for link in links if "/" in link["Address"]]
        assert len(hidden) == 6
        assert not any(link["Outbound"] for link in hidden)
        assert [each["Address"] for each in report["Connections"]] == [f"{hub.address}:6783"]
        assert old.weft is not None
        assert "dial failed" not in old.weft.stderr()
        assert f"-> [{hub.underlay[V6]}]:6783" in await six.weft_status("peers")

        def connect(ip: str) -> socket.socket:
            return socket.create_connection((ip, 6783), timeout=10)

        with six.call(lambda: connect(hub.underlay[V6])) as stranger:
            assert stranger.recv(5) == b"weave"
            assert 1200 < stranger.getsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG) <= 1220
        hub.ip("addr add fe80::1/64 dev eth0 nodad")
        with six.call(lambda: connect("fe80::1%eth0")) as on_link:
            assert on_link.recv(5) == b""

        await six.forget(f"[{hub.underlay[V6].upper()}]:6783")
        assert not await six.weft_status("targets")
        await hub.stop_weft()
        (text,) = await _warnings(six, "no-ipv4-relay")
        assert old.underlay[V4] in text


@pytest.mark.daily
@pytest.mark.usefixtures("short_timers")
async def test_ipv6_takes_over_from_ipv4_without_datagrams_and_prefixes_are_compared() -> None:
    async with Lab(2, underlay="both") as lab:
        one, two = lab.hosts
        await one.run("nft", _DROP_DATAGRAMS)
        await one.start_weft("--ipalloc-range6", "fd00:32::/56", peers=[])
        await two.start_weft("--ipalloc-range6", "fd00:33::/56", peers=[one.underlay[V4]])
        for host, other in ((one, two), (two, one)):
            (text,) = await _warnings(host, "ipv6-prefix-mismatch")
            assert f"({other.name}) has the IPv6 prefix" in text
        await two.wait_established(1)
        assert (await two.connections())[0]["Address"].startswith(f"[{one.underlay[V6]}]:")
        await lab.wait_connected()
