"""Tests of the nftables sets for isolated networks, as networks and containers come and go."""

from __future__ import annotations

import random
from dataclasses import replace
from ipaddress import IPv4Interface, IPv4Network, IPv6Address
from unittest import mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.host.firewall.tables import content
from tests.host.netns_host import in_netns, sh
from weftnet.base.address_plan import parse_plan
from weftnet.contract.networks import NamedNetwork
from weftnet.host.firewall import layout
from weftnet.host.firewall.firewall import Firewall
from weftnet.host.firewall.layout import Layout
from weftnet.host.firewall.network_spans import Isolation, merged, solicited, without
from weftnet.host.firewall.ports import Port
from weftnet.host.firewall.ruleset import HostRules
from weftnet.linux.packet_filter import nft

PLAN, RANGE = parse_plan("fd00:32::/56"), IPv4Network("10.32.0.0/12")
SUBNETS = list(RANGE.subnets(new_prefix=24))


def some_rules(chance: random.Random, count: int) -> HostRules:
    """Return rules for networks that are often adjacent, and have holes."""
    networks = [
        NamedNetwork(
            str(each),
            each,
            internal=not number % 2,
            foreign_addresses=frozenset(
                each[n] for n in chance.sample(range(6), chance.randrange(3))
            ),
            foreign_ranges=((each[chance.randrange(99, 102)], each[255]),),
        )
        for number, each in enumerate(chance.sample(SUBNETS[: 2 * count], count))
    ]
    ports = {
        f"vethwepl{n}": Port(
            f"02:00:00:00:00:0{chance.randrange(9)}",
            PLAN.addresses(IPv4Interface((chance.choice(networks).subnet[9 + n], 24))),
        )
        for n in range(chance.randrange(5))
    }
    return HostRules(isolation=Isolation.of(PLAN, RANGE, networks), ports=ports)


@given(st.lists(st.integers(0, 30)))
def test_spans_hold_all_but_the_holes(holes):
    spans = tuple(without((5, 25), holes))
    assert {n for a, b in spans for n in range(a, b + 1)} == set(range(5, 26)) - set(holes)
    assert merged((n, n) for a, b in spans for n in range(a, b + 1)) == spans


def test_solicited_node_groups_wrap_around():
    base = int(IPv6Address("ff02::1:ff00:0"))
    last = base + 0xFFFFFF
    assert solicited(((0xAFFFFFF, 0xB000001),)) == ((base, base + 1), (last, last))
    assert solicited(((5, 0xB000001),)) == ((base, last),)


def test_the_rules_do_not_depend_on_the_networks():
    chance = random.Random(1)
    few, many = (Layout().tables(some_rules(chance, count)) for count in (2, 2000))
    assert [each.chains for each in few] == [each.chains for each in many]
    only_open = Isolation.of(PLAN, RANGE, (), [NamedNetwork("old", SUBNETS[1], isolated=False)])
    assert "named" not in str(Layout().tables(HostRules(isolation=only_open)))


@pytest.mark.slow
@in_netns
async def test_changes_by_netlink_leave_what_nft_would():
    chance, firewall = random.Random(1), Firewall(HostRules())
    await firewall.apply(some_rules(chance, 3))
    with mock.patch.object(nft, "transact", side_effect=AssertionError):
        for _ in range(30):
            await firewall.apply(rules := some_rules(chance, 3))
    assert not await firewall.reconcile()
    written = [content(each) for each in ("bridge", "ip", "ip6")]
    await Firewall(rules).reconcile()
    assert written == [content(each) for each in ("bridge", "ip", "ip6")]


@pytest.mark.slow
@in_netns
async def test_changes_by_nft_leave_what_a_new_table_would_have():
    chance, firewall = random.Random(1), Firewall(HostRules())
    await firewall.apply(rules := some_rules(chance, 3))
    handle = sh("nft -a list table bridge weave").splitlines()[0]
    for each in (some_rules(chance, 300), rules, replace(rules, isolation=None), rules):
        await firewall.apply(each)
        assert not await firewall.reconcile()
    assert sh("nft -a list table bridge weave").splitlines()[0] == handle
    updated = [content(each) for each in ("bridge", "ip", "ip6")]
    await Firewall(rules).reconcile()
    assert updated == [content(each) for each in ("bridge", "ip", "ip6")]


def elements_of(contents: layout.Contents, rules: HostRules):
    return {place: each for place, each in contents.elements(rules).items() if each}


def test_reused_elements_equal_new_ones_when_only_the_networks_change():
    chance, contents = random.Random(1), layout.Contents()
    ports = {
        f"vethwepl{n}": Port(f"02:00:00:00:00:0{n}", PLAN.addresses(IPv4Interface((each[9], 24))))
        for n, each in enumerate(SUBNETS[:6])
    }
    for _ in range(100):
        rules = replace(some_rules(chance, 3), ports=ports)
        assert elements_of(contents, rules) == elements_of(layout.Contents(), rules)


def test_a_new_network_computes_only_its_own_ports():
    def rules(count: int) -> HostRules:
        networks = [NamedNetwork(str(each), each) for each in SUBNETS[:count]]
        ports = {
            f"vethwepl{n}": Port("02:00:00:00:00:01", PLAN.addresses(IPv4Interface((each[9], 24))))
            for n, each in enumerate(SUBNETS[:count])
        }
        own = tuple(IPv4Interface((each[1], 24)) for each in SUBNETS[:count])
        isolation = Isolation.of(PLAN, RANGE, networks)
        return HostRules(isolation=isolation, ports=ports, network_addresses=own)

    contents = layout.Contents()
    elements_of(contents, rules(200))
    with mock.patch.object(layout, "of_member", wraps=layout.of_member) as computed:
        elements_of(contents, rules(201))
    assert computed.call_count == 1
