"""Tests that VXLAN packets bypass connection tracking unless the host's rules need it."""

from __future__ import annotations

import json
import socket

import pytest

from tests.host.netns_host import in_netns, rule_comments, sh
from weftnet.base.ip import Family
from weftnet.host.firewall import firewall as firewall_module
from weftnet.host.firewall.firewall import Firewall
from weftnet.host.firewall.ruleset import HostRules

WATCH = """
nft add table ip watch
nft delete table ip watch
nft add table ip watch
nft add chain ip watch c '{ type filter hook input priority 10; }'
nft add rule ip watch c ct state untracked counter
"""
SO_NO_CHECK = 11
RULES = ["VXLAN from routers", "VXLAN to routers"]
CLOSED = {
    "policy": "iptables-nft -P INPUT DROP",
    "last rule": "iptables-nft -A INPUT -i lo -j ACCEPT; iptables-nft -A INPUT -j REJECT",
    "another chain": "iptables-nft -N IN; iptables-nft -A INPUT -j IN; iptables-nft -A IN -j DROP",
    "what leaves": "iptables-nft -P OUTPUT DROP",
    "nft": "nft add table inet fw; nft add chain inet fw i '{ type filter hook input priority 0;"
    " policy drop; }'",
    "legacy": "iptables-legacy -P INPUT DROP",
}
OPEN = {
    "nothing": "true",
    "some ports": "iptables-nft -A INPUT -p tcp --dport 25 -j DROP",
    "what is forwarded": "iptables-nft -P FORWARD DROP",
    "accepts first": "iptables-nft -A INPUT -j ACCEPT; iptables-nft -A INPUT -j DROP",
}


def untracked(source: int, target: int) -> bool:
    """Return whether the kernel leaves a datagram between two ports of this host without state."""
    sh(WATCH)
    with (
        socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as one,
        socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as other,
    ):
        one.setsockopt(socket.SOL_SOCKET, SO_NO_CHECK, 1)
        one.bind(("127.0.0.1", source))
        other.bind(("127.0.0.2", target))
        other.settimeout(20)
        one.sendto(b"x", ("127.0.0.2", target))
        assert other.recv(9) == b"x"
    objects = json.loads(sh("nft -j list chain ip watch c"))["nftables"]
    (rule,) = (each["rule"] for each in objects if "rule" in each)
    return bool(rule["expr"][-1]["counter"]["packets"])


@in_netns
async def test_only_vxlan_is_not_tracked() -> None:
    sh("ip link set lo up")
    sh("nft add table ip user; nft add chain ip user c '{ type filter hook input priority 0; }'")
    sh("nft add rule ip user c ct state established accept")  # so that the kernel tracks at all
    assert not untracked(40001, 6784)  # the test can fail
    await Firewall(HostRules()).reconcile()
    assert not untracked(6783, 6783)
    assert untracked(40000, 6784)
    assert not untracked(40000, 5353)


@in_netns
async def test_vxlan_over_ipv6_is_known_by_its_header() -> None:
    def is_untracked(port: int, data: bytes) -> bool:
        sh(WATCH.replace(" ip ", " ip6 "))
        with socket.socket(socket.AF_INET6, socket.SOCK_DGRAM) as own:
            own.bind(("::1", port))
            own.settimeout(20)
            own.sendto(data, ("::1", port))
            assert own.recv(99) == data
        return "packets 1 " in sh("nft list chain ip6 watch c")

    sh("ip link set lo up; iptables-nft -P INPUT DROP")
    await Firewall(HostRules()).reconcile()
    vxlan = bytes.fromhex("08000000 00100200")
    assert is_untracked(6784, vxlan)
    assert not is_untracked(6784, b"a reply to a client")
    assert not is_untracked(6783, vxlan)
    sh("iptables-nft -P INPUT ACCEPT; ip6tables-legacy -P INPUT DROP")
    assert await firewall_module.tracked_families("weave") == {Family.IPV6}


@pytest.mark.parametrize("how", CLOSED)
@pytest.mark.netns
def test_a_host_that_refuses_by_default_tracks(how: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(firewall_module, "RECONCILE_S", 0)

    @in_netns
    async def run() -> None:
        firewall = Firewall(HostRules())
        await firewall.reconcile()
        assert set(RULES) <= set(rule_comments("ip", "weave"))
        sh(CLOSED[how])
        assert await firewall.reconcile() is False
        assert not set(RULES) & set(rule_comments("ip", "weave"))
        assert firewall.statistics.restored == 0

    run()


@pytest.mark.parametrize("how", OPEN)
@pytest.mark.netns
def test_other_rules_change_nothing(how: str) -> None:
    @in_netns
    async def run() -> None:
        sh(OPEN[how])
        assert not await firewall_module.tracked_families("weave")

    run()
