"""Tests of the search for NAT rules that take containers' packets, with the real tools."""

from __future__ import annotations

from ipaddress import ip_network

import pytest

from tests.host.netns_host import in_netns, sh
from weftnet.host.firewall.chain_flows import Overlay
from weftnet.host.firewall.translations import find_translations

OVERLAY = Overlay("weave", (ip_network("10.32.0.0/12"),), uplinks=("ens3",))
_FORWARD = "-p tcp --dport 80 -j REDIRECT --to-ports 8080"
_TPROXY = "-p tcp -j TPROXY --on-port 1"
#: Rules as Docker and kube-proxy write them, and an operator's that name an interface.
_INTENDED = (
    "-N docker",
    "-A PREROUTING -m addrtype --dst-type LOCAL -j docker",
    "-A docker ! -i docker0 -p tcp --dport 80 -j DNAT --to-destination 172.17.0.2",
    "-A POSTROUTING -s 172.17.0.0/16 ! -o docker0 -j MASQUERADE",
    "-A PREROUTING -d 10.96.0.1 -p tcp --dport 443 -j DNAT --to-destination 192.0.2.1",
    "-N marked",
    "-A POSTROUTING -j marked",
    "-A marked -m mark ! --mark 0x4000/0x4000 -j RETURN",
    "-A marked -j MASQUERADE",
    f"-A PREROUTING -i ens3 {_FORWARD}",
    "-A POSTROUTING -o ens3 -j MASQUERADE",
)


def _mangle(*rules: str) -> str:
    return ";".join(f"iptables-nft -t mangle -A PREROUTING {each}" for each in rules)


def _nft(kind: str, hook: str, rule: str) -> str:
    return f"nft 'table ip t {{ chain c {{ type {kind} hook {hook} priority 0; {rule}; }}; }}'"


@pytest.mark.parametrize(
    ("command", "with_node", "without_node"),
    [
        (f"iptables-nft -t nat -A PREROUTING {_FORWARD}", "REDIRECT", "REDIRECT"),
        (f"iptables-legacy -t nat -A PREROUTING {_FORWARD}", "REDIRECT", "REDIRECT"),
        (f"iptables-nft -t nat -A PREROUTING -i weave {_FORWARD}", "", "REDIRECT"),
        ("iptables-nft -t nat -A POSTROUTING -j MASQUERADE", "", "MASQUERADE"),
        ("iptables-nft -t nat -A POSTROUTING -s 10.0.0.0/8 -j SNAT --to 192.0.2.1", "", "SNAT"),
        (_nft("nat", "prerouting", "udp dport 53 dnat to 192.0.2.53"), "dnat", "dnat"),
        (_nft("nat", "prerouting", "fib daddr type local tcp dport 80 redirect to :81"), "", ""),
        (_nft("nat", "prerouting", "dnat to tcp dport map { 80 : 192.0.2.1 }"), "dnat", "dnat"),
        (_nft("nat", "prerouting", "dnat to ip daddr map { 192.0.2.9 : 192.0.2.1 }"), "", ""),
        (_mangle(f"-i weave ! -d 10.32.0.0/12 {_TPROXY}"), "TPROXY", "TPROXY"),
        (_mangle("-d 10.0.0.0/8 -j RETURN", "-m mark --mark 9 -j RETURN", _TPROXY), "TP", "TP"),
        (_mangle("-i weave -j RETURN", _TPROXY), "", ""),
        (_mangle(f"-i ens3 {_TPROXY}"), "", ""),
        (_nft("nat", "postrouting", "masquerade"), "", "masquerade"),
        (_nft("filter", "prerouting", "tcp dport 80 tproxy to :1 accept"), "tproxy", "tproxy"),
        (_nft("filter", "prerouting", "tcp dport 25 drop"), "", ""),
        (";".join(f"iptables-nft -t nat {each}" for each in _INTENDED), "", ""),
    ],
)
@in_netns
async def test_which_rules_are_named(command: str, with_node: str, without_node: str) -> None:
    sh(command)
    for spares_bridged, expected in ((True, with_node), (False, without_node)):
        found = await find_translations(OVERLAY, spares_bridged=spares_bridged)
        assert [expected in each.detail for each in found] == [True] * bool(expected), found
        option = "ifname ens3" if command.startswith("nft") else " ens3"
        assert all(each.remedy.endswith(option) or "TPROXY" in each.detail for each in found)
