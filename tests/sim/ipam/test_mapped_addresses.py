"""Tests that no IPv4 or IPv6 address is allocated twice in clusters that have lost nodes."""

from __future__ import annotations

import random
from collections import Counter
from ipaddress import IPv4Interface, IPv4Network

import pytest

from tests.sim.ipam.lives import EventPlan, live
from weftnet.base.address_plan import parse_plan
from weftnet.ipam.address import Cidr
from weftnet.ipam.mapping import AddressMapping

pytestmark = pytest.mark.sim


@pytest.mark.parametrize("kind", ["takeover", "twice"])
@pytest.mark.parametrize("seed", range(4))
def test_no_address_of_either_family_twice_after_a_take_over(kind: str, seed: int) -> None:
    net = live(EventPlan(seed, takeover=True, twice=kind == "twice"))
    universe = IPv4Network(tuple(net.universe))
    mapping = AddressMapping(parse_plan("fd00:32::/56"), universe, universe)
    rng = random.Random(seed)
    nodes = net.alive()
    wanted = [
        IPv4Interface((one, universe.prefixlen)) for one in rng.sample([*universe.hosts()], 8)
    ]
    # all nodes ask for each at the same time, in one family or the other
    for index, address in enumerate(wanted):
        for node in nodes:
            ring_address = mapping.ring_address(rng.choice(mapping.addresses(address)))
            assert ring_address is not None
            cidr = Cidr(int(ring_address.ip), ring_address.network.prefixlen)
            node.ask("claim", f"fixed-{node.number}-{index}", cidr)
            node.allocate(f"any-{node.number}-{index}")
    net.run(60.0)
    net.check()
    given = Counter(
        address
        for node in nodes
        for addr in node.stored()
        for address in mapping.addresses(IPv4Interface((addr, universe.prefixlen)))
    )
    assert set(given.values()) == {1}
    assert {mapping.plan.mapped(address) for address in wanted} <= given.keys()
