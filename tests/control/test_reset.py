"""Tests of removing what a killed router has left of its fast path and flow cache."""

from __future__ import annotations

import pytest

from tests.host.netns_host import in_netns, sh
from weftnet.control import reset


@in_netns
async def test_guards_of_a_killed_router_go_with_its_devices() -> None:
    sh("ip link add vethwe-vx6784 type vxlan external dstport 6784; ip link set lo up")
    sh("tc qdisc add dev lo clsact")
    guard = (
        "tc filter add dev lo egress prio 30566 handle 6784 bpf da bytecode '1,6 0 0 4294967295'"
    )
    sh(guard)
    sh(guard.replace("6784", "6790"))  # of another router
    removed = await reset.remove("weave")
    assert "link vethwe-vx6784" in removed
    left = sh("tc filter show dev lo egress")
    assert "handle 0x1a86" in left
    assert "handle 0x1a80" not in left


def hook(device: str, udp_port: int) -> None:
    """Give a device the filters of a router's flow cache."""
    sh(f"tc qdisc replace dev {device} clsact")
    for side in ("ingress", "egress"):
        place = f"dev {device} {side} prio 30566 handle {1 << 16 | udp_port}"
        sh(f"tc filter add {place} bpf da bytecode '1,6 0 0 4294967295'")


@pytest.mark.parametrize("keep", [reset.Keep.NOTHING, reset.Keep.CONTAINERS, reset.Keep.LINKS])
@pytest.mark.netns
def test_filters_of_the_flow_cache_go(keep: reset.Keep) -> None:
    @in_netns
    async def check() -> None:
        for bridge, port, udp_port in (("weave", "vethwepl1", 6784), ("other", "vethwepl2", 6790)):
            sh(f"ip link add {bridge} type bridge")
            sh(f"ip link add {port} master {bridge} type veth peer name eth{udp_port}")
            hook(port, udp_port)
        hook("lo", 6784)
        hook("eth6790", 6784)
        sh("tc filter add dev lo egress prio 1 handle 72320 bpf da bytecode '1,6 0 0 4294967295'")
        await reset.remove("weave", keep)
        left = {line.split()[4] for line in sh("tc qdisc show").splitlines() if "clsact" in line}
        assert left == {"vethwepl2", "lo"}
        filters = sh("tc filter show dev lo ingress; tc filter show dev lo egress")
        assert "pref 1 " in filters
        assert "pref 30566" not in filters

    check()
