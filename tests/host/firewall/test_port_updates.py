"""Tests of updates of the nftables bridge table as containers come and go, in a real kernel."""

from __future__ import annotations

import random
import socket
from dataclasses import replace
from ipaddress import ip_interface, ip_network
from unittest.mock import patch

import pytest

from tests.host.firewall.tables import content, filled_table
from tests.host.netns_host import in_netns, sh
from tests.native.namespace import in_new_netns
from tests.policy.kernel import transact
from weftnet.base.address_plan import IPV4_ONLY
from weftnet.contract.networks import NamedNetwork
from weftnet.host.firewall import drops
from weftnet.host.firewall.firewall import Firewall
from weftnet.host.firewall.layout import Layout
from weftnet.host.firewall.network_spans import Isolation
from weftnet.host.firewall.ports import Port
from weftnet.host.firewall.ruleset import HostRules
from weftnet.linux.packet_filter import nft
from weftnet.linux.packet_filter.packet_queue import NfqueueSocket, Verdict

SECURED = HostRules(port_security=True, has_prefix=True)


def with_ports(*numbers):
    """Return rules with a port for each number, whose first digit is its subnet."""
    ports = {
        f"vethwepl{n}": Port(
            f"02:00:00:00:00:{n}",
            (ip_interface(f"10.0.{n // 10}.{n}/24"), ip_interface(f"fd00:{n // 10}::{n}/64")),
        )
        for n in numbers
    }
    return replace(SECURED, ports=ports)


def in_ipv4(*numbers):
    """Return the rules of :func:`with_ports` without IPv6; a port that ends in 0 has no address."""
    ports = {
        name: Port(one.mac, () if name.endswith("0") else one.addresses[:1])
        for name, one in with_ports(*numbers).ports.items()
    }
    return HostRules(port_security=True, ports=ports)


@in_new_netns
def _installed(rules, found):
    transact(filled_table(rules))
    found += content("bridge")


def fresh(rules):
    """Return the content of a new table for these rules, which another namespace gets."""
    _installed(rules, found := [])
    assert found
    return found


@in_netns
async def test_a_queued_packet_survives_the_start_and_the_end_of_a_container():
    """DNS responses wait in such a queue under a policy with domain names."""
    sh("ip link set lo up; iptables-nft -A OUTPUT -p udp -j NFQUEUE --queue-num 7")
    firewall = Firewall(SECURED)
    with NfqueueSocket(7, 16, 1 << 16) as queue, socket.socket(type=socket.SOCK_DGRAM) as sock:
        sock.settimeout(10)
        sock.bind(("127.0.0.1", 0))
        for others in ((), (12, 21)):
            await firewall.apply(with_ports(*others))
            sock.sendto(b"held", sock.getsockname())
            (held,) = queue.packets()
            await firewall.apply(with_ports(*others, 11))
            await firewall.apply(with_ports(*others))
            queue.decide([Verdict(held.id)])
            assert sock.recv(9) == b"held"


@pytest.mark.slow
@in_netns
async def test_each_update_leaves_what_a_new_table_would_have():
    firewall = Firewall(SECURED)
    for numbers in ((), (11,), (11, 12), (12, 21), (12, 21, 22), (13, 31), (13,), ()):
        await firewall.apply(rules := with_ports(*numbers))
        assert not await firewall.reconcile()
        updated = content("bridge")
        assert updated == fresh(rules)


@pytest.mark.slow
@in_netns
async def test_an_update_hides_no_change_of_another_program():
    firewall = Firewall(SECURED)
    await firewall.apply(with_ports(11))
    wanted = content("bridge")
    for change in (
        "delete table bridge weave",
        "add table bridge weave { flags dormant; }",
        "add chain bridge weave port-security { policy drop; }",
        "add chain bridge weave other { type filter hook forward priority 0; policy drop; }",
    ):
        await firewall.apply(with_ports(12))
        sh(f"nft '{change}'")
        await firewall.apply(with_ports(11))
        await firewall.reconcile()
        assert content("bridge") == wanted, change
        assert "dormant" not in sh("nft list table bridge weave")


@pytest.mark.slow
@in_netns
async def test_secured_ports_come_and_go_without_nft():
    firewall = Firewall(in_ipv4())
    await firewall.apply(in_ipv4())
    with patch.object(nft, "_run", wraps=nft._run) as runs:
        for numbers in ((11,), (10, 11, 12), (10, 12), (13,), (), (14,)):
            runs.reset_mock()
            await firewall.apply(rules := in_ipv4(*numbers))
            runs.assert_not_called()
            assert not await firewall.reconcile()
            updated = content("bridge")
            assert updated == fresh(rules)
        for change in ("flush set bridge weave secured", "add element bridge weave secured { p }"):
            sh(f"nft '{change}'")
            assert await firewall.reconcile()
            assert content("bridge") == updated


@in_netns
async def test_containers_of_several_subnets_come_and_go_without_nft():
    firewall = Firewall(in_ipv4())
    await firewall.apply(in_ipv4(11, 21))
    with patch.object(nft, "_run", side_effect=AssertionError):
        await firewall.apply(rules := in_ipv4(12, 21, 31))
    assert content("bridge") == fresh(rules)


@in_netns
async def test_the_counters_of_drops_outlast_every_update():
    firewall = Firewall(SECURED)
    await firewall.apply(with_ports(11, 21))
    sh("""ip link add weave up type bridge
    ip link add vethwepl11 up master weave type veth peer far
    ip link set far up; ip addr add 10.9.0.1/24 dev far; ping -c1 -W0.1 10.9.0.2 || true
    ip link del far""")
    counted = drops.read("weave", {"vethwepl11": "web"})
    assert counted.port_security["web"] > 0
    for rules in (with_ports(11), in_ipv4(11, 12), with_ports(11, 21)):
        await firewall.apply(rules)
        assert drops.read("weave", {"vethwepl11": "web"}) == counted


def test_the_rules_of_ports_follow_each_change():
    rng, kept, numbers, isolation = random.Random(1), Layout(), set(), None
    network = NamedNetwork("second", ip_network("10.0.2.0/24"))
    isolated = Isolation.of(IPV4_ONLY, ip_network("10.0.0.0/16"), [network])
    kinds = set()
    for _ in range(300):
        numbers ^= {rng.choice((11, 12, 21, 31))}
        if rng.random() < 0.1:
            isolation = None if isolation else isolated
        ports = with_ports(*numbers).ports
        ports |= in_ipv4(*numbers - {12}).ports
        rules = HostRules(ports=ports, isolation=isolation, port_security=rng.random() < 0.5)
        assert kept.tables(rules) == Layout().tables(rules)
        kinds.add("output" in kept.tables(rules)[0].chains)
    assert kinds == {False, True}
