"""Tests of the address plan, which maps each IPv4 address of the ring to an IPv6 address."""

from __future__ import annotations

from ipaddress import ip_address, ip_interface, ip_network

import pytest

from weftnet.base.address_plan import IPV4_ONLY, AddressPlan, parse_plan
from weftnet.base.errors import OptionError

PLAN = parse_plan("fd00:32::/56")


@pytest.mark.parametrize(
    ("kind", "ipv4", "mapped"),
    [
        (ip_address, "10.32.0.5", "fd00:32::a20:5"),
        (ip_interface, "10.32.0.5/12", "fd00:32::a20:5/108"),
        (ip_network, "10.32.7.0/24", "fd00:32::a20:700/120"),
    ],
)
def test_a_mapped_address_is_the_prefix_and_the_ring_address(kind, ipv4, mapped):
    assert PLAN.mapped(kind(ipv4)) == kind(mapped)
    to_ring = AddressPlan.ring_subnet if kind is ip_network else AddressPlan.ring_address
    assert to_ring(PLAN, kind(mapped)) == to_ring(PLAN, kind(ipv4)) == kind(ipv4)
    assert to_ring(IPV4_ONLY, kind(mapped)) is None


def test_the_rest_of_the_prefix_maps_to_no_ring_address():
    assert PLAN.ring_address(ip_address("fd00:32::1:a20:5")) is None
    assert PLAN.ring_subnet(ip_network("fd00:32::/64")) is None


@pytest.mark.parametrize(
    ("families", "expected"),
    [
        ("", ["10.32.0.5/12", "fd00:32::a20:5/108"]),
        ("ipv4", ["10.32.0.5/12"]),
        ("IPv6", ["fd00:32::a20:5/108"]),
    ],
)
def test_the_families_choose_the_addresses(families, expected):
    plan, ipv4 = parse_plan("fd00:32::/96", families), ip_interface("10.32.0.5/12")
    assert list(map(str, plan.addresses(ipv4))) == expected
    assert plan.networks(ipv4.network) == tuple(ip_interface(e).network for e in expected)


@pytest.mark.parametrize(
    ("range6", "families", "remedy"),
    [
        ("fd00::/97", "", "/96 or shorter"),
        ("fd00::1/64", "", "write fd00::/64"),
        ("fd00::", "", "write one as"),
        ("10.0.0.0/8", "", "write one as"),
        ("fe80::/64", "", "unique local or global"),
        ("::/0", "", "unique local or global"),
        ("", "both", "give --ipalloc-range6"),
        ("fd00::/64", "dual", "ipv4, ipv6, both"),
    ],
)
def test_a_wrong_value_gets_its_remedy(range6, families, remedy):
    with pytest.raises(OptionError, match=remedy):
        parse_plan(range6, families)
