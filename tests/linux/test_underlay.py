"""Tests of which underlay addresses a host offers to its peers, on a real kernel."""

from __future__ import annotations

import json

import pytest

from weftnet.lab.lab import Lab
from weftnet.linux.underlay import fit_addresses, is_recursive, underlay_addresses

pytestmark = [pytest.mark.netns, pytest.mark.anyio]


async def test_only_stable_addresses_of_the_best_interfaces_are_offered() -> None:
    async with Lab(1, containers=0) as lab:
        host = lab.new_node("alone")

        def offered(*in_use: str) -> list[str]:
            return host.call(lambda: underlay_addresses(in_use))

        host.sysctl({"net/ipv6/conf/default/use_tempaddr": 2})
        host.ip(
            "link add one type veth peer name two",
            "link add docker0 type bridge",
            *(f"link set {name} up" for name in ("one", "two", "docker0")),
            "addr add 172.17.0.1/16 dev docker0",
            "addr add fd17::1/64 dev docker0 nodad",
            "addr add fe80::1/64 dev one nodad",
        )
        assert offered() == []
        host.ip(
            "addr add fd01::1/64 dev one nodad mngtmpaddr",
            "addr add fd01:1::1/64 dev one nodad preferred_lft 0",
        )
        (listed,) = json.loads((await host.run("ip", "-j", "addr", "show", "one")).stdout)
        (temporary,) = (each["local"] for each in listed["addr_info"] if each.get("temporary"))
        assert offered() == offered(temporary) == ["fd01::1"]

        host.ip(
            "addr add 10.1.0.1/24 dev one",
            "addr add 10.1.0.99/24 dev one",
            "addr add 10.2.0.1/24 dev two",
            "addr add fd02::1/64 dev two nodad",
            "route add default via 10.2.0.254",
        )
        assert offered() == ["10.2.0.1", "fd02::1"]
        assert offered("10.1.0.99") == ["10.1.0.99", "fd01::1"]
        assert offered("fd01::1") == ["10.1.0.1", "fd01::1"]

        for bridge, address in (("br0", "10.3.0.1"), ("weave", "10.32.0.1")):
            host.ip(
                f"link add {bridge} up type bridge",
                f"link add nic-{bridge} link one up master {bridge} type macvlan",
                f"addr add {address}/24 dev {bridge}",
            )
        for_a_token = host.call(lambda: fit_addresses((), "weave"))
        assert for_a_token == ["10.2.0.1", "fd02::1", "10.1.0.1", "fd01::1", "10.3.0.1"]

        # a bridge with a NIC and the default route is the host's uplink
        assert host.call(lambda: is_recursive("weave", "10.32.0.9"))
        host.ip("route replace default via 10.32.0.254")
        assert not host.call(lambda: is_recursive("weave", "10.32.0.9"))
