"""Tests of the commands for the host, with a running node on a network that has an IPv6 prefix."""

from __future__ import annotations

import json

import pytest

from tests.netns.support import netns
from tests.waiting import until
from weftnet.lab.host import weft_environment
from weftnet.lab.lab import Lab

pytestmark = netns()

PREFIX = ("--ipalloc-range6", "fd00:32::/56")
MAPPED = "fd00:32::a20:1"


@pytest.mark.daily
async def test_a_host_without_any_ipv4_address() -> None:
    async with Lab(1, containers=0, underlay="ipv6") as lab:
        (host,) = lab.hosts
        doctor = ("doctor", "--json", "--http-addr", host.http_socket)

        async def faults() -> list[str]:
            checks = json.loads(await host.weft_command(*doctor, check=False))
            return [each["Detail"] for each in checks if each["State"] != "ok"]

        async def on_bridge() -> list[str]:
            listing = await host.run("ip", "-br", "addr", "show", "weave", "scope", "global")
            return [word for word in listing.stdout.split() if "/" in word]

        await host.run("ip", "route", "add", "unreachable", "fd00:32:0:7::/64")
        argv = [*host.launch_argv(peers=()), *PREFIX]
        refused = await host.run(*argv, check=False, env=weft_environment(), timeout_s=60)
        assert refused.returncode == 1
        (line,) = (each for each in refused.stderr.splitlines() if each.startswith("weft: "))
        assert line.endswith("or accept it with --allow-overlap fd00:32:0:7::/64")
        await host.run("ip", "route", "del", "fd00:32:0:7::/64")

        host.sysctl({"net/ipv4/ip_forward": 0, "net/ipv6/conf/all/forwarding": 0})
        await host.start_weft(*PREFIX, "--ip-families", "ipv6", "--port-security", peers=())
        assert await host.expose() == [MAPPED]
        assert await on_bridge() == [f"{MAPPED}/108"]
        guest = lab.new_guest(host, "pod")
        (address,) = await guest.attach()
        await host.run("ping", "-c", "1", "-W", "20", address)
        (fault,) = await faults()
        assert fault.startswith("net.ipv6.conf.all.forwarding is 0")
        host.sysctl({"net/ipv6/conf/all/forwarding": 1})
        assert await faults() == []
        assert (await host.report())["FlowCache"]["Enabled"]

        async def has_only_the_number() -> bool:
            return await on_bridge() == ["10.32.0.1/12"]

        await host.stop_weft()
        await host.start_weft(peers=())
        await until(has_only_the_number, "the mapped address is gone with the prefix")
