"""Tests of named networks on simulated hosts: subnets, refusals, members and conflicts."""

from __future__ import annotations

from ipaddress import IPv4Address, IPv4Network, IPv6Network

import pytest
from msgspec.structs import replace

from tests.sim.mesh.net import SimulatedMesh
from tests.sim.mesh.networks import RANGE, SimulatedNetworksNode, endpoint, ring_of, start
from weftnet.base.errors import ConfigError
from weftnet.base.ip import Family
from weftnet.ipam.address import Cidr
from weftnet.ipam.store import Allocation
from weftnet.networks import status
from weftnet.networks.subnets import Space

SUBNET = "10.40.0.0/24"
#: Both hosts own a half of SUBNET.
RING = ring_of({"10.32.0.0": 1, "10.40.0.128": 2})
GATEWAY = IPv4Address("10.40.0.1")


def join(first: SimulatedNetworksNode, second: SimulatedNetworksNode) -> None:
    second.host.connect(first.host.number)
    first.net.run(5)


def test_two_hosts_choose_one_subnet_without_a_message():
    first, second = start(SimulatedMesh(), 2, RING)
    made = first.acquire("front").subnet
    assert made.prefixlen == 22
    owner = 1 if made[0] < GATEWAY else 2
    share = ring_of({str(made[256]): 3 - owner, str(made[512]): owner})
    second.core.set_ring(sorted(RING + share))
    assert second.acquire("front").subnet == made


def test_the_choice_avoids_what_other_hosts_use():
    net = SimulatedMesh()
    first, second = start(net, 2)
    seen = set()
    for occupy in (
        lambda subnet: second.acquire("other", str(subnet)),
        lambda subnet: second.acquire("open", str(subnet), isolated=False),
        lambda subnet: second.attach(f"{subnet[1]}/24"),
        lambda subnet: first.core.set_ring(ring_of({"10.32.0.0": 1, str(subnet[0]): 2})),
        lambda subnet: None,
    ):
        subnet = first.acquire("front").subnet
        assert subnet not in seen
        seen.add(subnet)
        first.drop("front")
        net.run(0.1)
        occupy(subnet)
        net.run(0.1)


@pytest.mark.parametrize("other", ["down", "silent", "old", "default subnet"])
def test_the_choice_avoids_the_space_of_absent_peers_and_the_default_subnet(other):
    net, upper = SimulatedMesh(), "10.40.0.0/13"
    if other == "default subnet":
        (node,) = start(net, 1, space=Space(RANGE, Cidr.parse(upper)))
    elif other == "silent":
        node, _ = start(net, 2, RING)
        node.host.mesh.overlay_silent(next(iter(node.host.added)), silent=True)
        net.run(1)
    else:
        (node,) = start(net, 1, RING)
    if other == "old":
        net.add(2).connect(1)
        net.run(1)
    assert not any(node.acquire(name).subnet.overlaps(IPv4Network(upper)) for name in "abcdefghij")


def test_a_small_range_keeps_addresses_for_the_default_network():
    small = Cidr.parse(SUBNET)
    (node,) = start(SimulatedMesh(), 1, space=Space(small, small))
    assert {node.acquire(f"n{each}").subnet.prefixlen for each in range(14)} == {28}
    with pytest.raises(ConfigError, match=f"no subnet of {SUBNET} is left.*ls'.$"):
        node.acquire("more")
    with pytest.raises(ConfigError, match='too few addresses for the network "weave"'):
        node.acquire("more", "10.40.0.0/28")
    node.drop("n3")
    assert node.acquire("more").isolated


@pytest.mark.parametrize(
    ("name", "subnet", "more", "error"),
    [
        ("front", "10.41.0.0/24", {}, f"has the subnet {SUBNET} on host1"),
        ("front", "10.32.0.0/12", {}, f"has the subnet {SUBNET} on host1"),
        ("front", SUBNET, {"gateway": GATEWAY + 1}, f"has the gateway {GATEWAY} on host1"),
        ("front", "", {"internal": True}, "has internal=false on host1"),
        ("front", "", {"ip_range": IPv4Network("10.41.0.0/25")}, "IP range"),
        ("back", "10.40.0.0/16", {}, 'of the network "front" on host1'),
        ("back", "10.42.0.0/25", {}, 'of the network "open" on host1'),
        ("back", "10.41.0.0/24", {"gateway": GATEWAY}, "not a host address"),
        ("back", "", {"gateway": GATEWAY}, "give a subnet too"),
        ("back", "10.41.0.0/31", {}, "too small"),
        ("back", "10.41.0.0/30", {"gateway": IPv4Address("10.41.0.1")}, "give a /29"),
        ("back", "172.20.0.0/24", {}, "give a part of 10.32.0.0/12"),
        ("a\nb", "", {}, "cannot name a network"),
        ("", "", {}, "cannot name a network"),
    ],
)
def test_refusals(name, subnet, more, error):
    first, second = start(SimulatedMesh(), 2)
    first.acquire("front", SUBNET, gateway=GATEWAY)
    first.acquire("open", "10.42.0.0/24", isolated=False)
    first.net.run(0.1)
    with pytest.raises(ConfigError, match=error):
        second.acquire(name, subnet, **more)
    assert not second.core.own
    assert second.acquire("front").gateway == GATEWAY


def test_open_networks_are_never_refused_and_are_named_if_they_share_a_subnet():
    first, second = start(SimulatedMesh(), 2)
    first.acquire("a", SUBNET, isolated=False)
    first.acquire("wide", isolated=False)
    first.net.run(0.1)
    assert str(second.acquire("a", "10.41.0.0/24", isolated=False).subnet) == "10.41.0.0/24"
    assert str(second.acquire("a").subnet) == "10.41.0.0/24"
    second.acquire("b", SUBNET, isolated=False)
    assert second.acquire("b", SUBNET, "podman", isolated=False, internal=True).internal
    second.drop("b", "podman")
    assert not second.acquire("wide").isolated
    assert f"a, b share {SUBNET}" in second.warnings()
    assert "weave, wide share 10.32.0.0/12" in second.warnings()
    assert "conflict" not in second.warnings()


def test_an_open_network_is_remembered_until_the_last_node_is_updated():
    net = SimulatedMesh()
    (node,) = start(net, 1, RING)
    net.add(2, families=[Family.IPV4]).connect(1)
    net.run(2)
    node.acquire("shop", isolated=False)
    node.drop("shop")
    assert not node.core.networks
    net.stop(net.hosts[2])
    node = SimulatedNetworksNode(net, 1, before=node)
    node.core.set_ring(RING)
    net.run(30)
    assert not node.acquire("shop").isolated
    node.drop("shop")
    SimulatedNetworksNode(net, 2, 1)
    net.run(5)
    assert node.acquire("shop").isolated


def test_foreign_addresses_members_and_the_gateway_of_a_host_without_the_network():
    net = SimulatedMesh()
    first, second = start(net, 2, RING)
    second.attach("10.40.0.200/12")
    second.core.allocated((), [Allocation(int(GATEWAY) + 200, 25, "weave:expose", False)])
    second.acquire("other")
    first.acquire("front", SUBNET, gateway=IPv4Address("10.40.0.254"))
    first.core.allocated((), [Allocation(int(GATEWAY), 28, "from an IP range", False)])
    net.run(0.1)
    assert set(map(str, first.core.get("front").foreign_addresses)) == {
        "10.40.0.200",
        "10.40.0.201",
    }
    assert first.is_member("front", "10.40.0.254")
    assert not first.is_member("front", "10.40.0.130")
    assert not first.core.get("front").gateway_held
    second.attach("10.40.0.254/24")
    second.core.set_interface("10.40.0.200/12", [])
    net.run(0.1)
    assert first.core.get("front").gateway_held
    assert first.is_member("front", "10.40.0.200")


def test_two_names_with_one_subnet_are_apart_at_every_moment_of_healing():
    net = SimulatedMesh()
    first, second = start(net, 2, RING, connected=False)
    first.acquire("red", SUBNET)
    net.run(1)
    second.acquire("blue", SUBNET)

    def leaks() -> bool:
        return first.is_member("red", "10.40.0.130") or second.is_member("blue", "10.40.0.2")

    second.host.connect(1)
    assert net.run_until(leaks, 5) == 5
    assert second.is_member("blue", "10.40.0.130")
    assert not first.acquire("red").conflict
    assert 'remove "blue" on host2' in first.warnings()
    for node, name in ((first, "blue"), (second, "blue"), (second, "red")):
        with pytest.raises(ConfigError, match='remove "blue" on host2'):
            node.acquire(name)
    second.drop("blue")
    second.acquire("red")
    net.run(0.1)
    assert first.is_member("red", "10.40.0.130")
    assert not first.warnings()


def test_new_containers_move_to_the_winner_of_a_name():
    net = SimulatedMesh()
    first, second = start(net, 2, RING, connected=False)
    winner = first.acquire("front").subnet
    net.run(1)
    loser = second.acquire("front").subnet
    second.attach(f"{loser[1]}/22")
    join(first, second)
    with pytest.raises(ConfigError, match=f"has the subnet {winner} on host1"):
        second.acquire("front", str(loser))
    assert second.acquire("front").subnet == winner
    net.run(1)
    assert len(second.core.catalogue.enforced) == 2
    second.core.set_interface(f"{loser[1]}/22", [])
    net.run(1)
    assert not first.warnings()


@pytest.mark.parametrize("name", ["shop", "other"])
def test_an_updated_host_keeps_its_open_network_next_to_an_isolated_one(name):
    first, second = start(SimulatedMesh(), 2, RING, connected=False)
    first.acquire("shop", SUBNET)
    second.acquire(name, SUBNET, isolated=False)
    second.attach("10.40.0.130/24")
    join(first, second)
    assert not second.core.catalogue.enforced
    assert first.core.get("shop").isolated
    assert first.is_member("shop", "10.40.0.130") is (name == "shop")
    assert bool(first.core.get("shop").conflict) is (name != "shop")


def test_a_join_elsewhere_ranks_no_networks():
    first, second = start(SimulatedMesh(), 2, RING)
    first.acquire("front")
    first.net.run(0.1)
    ranked = first.core.catalogue.by_name
    second.acquire("front")
    first.net.run(0.1)
    assert first.core.get("front").hosts == {first.name, second.name}
    assert first.core.catalogue.by_name is ranked


def test_a_name_that_is_created_again_at_once_gets_its_subnet():
    (node,) = start(SimulatedMesh(), 1)
    subnet = node.acquire("front").subnet
    node.core.allocated((), [Allocation(int(subnet[36]), 22, "weave:network", False)])
    node.drop("front")
    assert node.acquire("front").subnet == subnet


def custom(node: SimulatedNetworksNode, name: str, subnet: str, **more):
    return node.acquire(name, subnet, allows_custom=True, **more)


def test_a_custom_subnet_has_one_slot_and_is_enforced_only_by_its_hosts():
    net = SimulatedMesh()
    first, second, third = start(net, 3, RING)
    made = custom(first, "dns", "172.20.0.0/24")
    assert (made.slot.window, made.gateway) == (made.subnet, made.subnet[1])
    assert made.slot.ring_subnet.subnet_of(IPv4Network(RANGE))
    net.run(1)
    assert second.acquire("dns").slot == made.slot
    net.run(1)
    assert [len(each.core.catalogue.enforced) for each in (first, second, third)] == [1, 1, 0]
    assert first.is_member("dns", "172.20.0.9")
    for subnet in ("172.20.0.0/16", str(made.slot.ring_subnet)):
        with pytest.raises(ConfigError, match='of the network "dns" on host1, host2'):
            custom(third, "other", subnet)


def test_a_large_custom_subnet_allocates_around_its_ip_range():
    (node,) = start(SimulatedMesh(), 1, ring_of({"10.32.0.0": 1}))
    made = custom(node, "big", "172.28.0.0/16", ip_range=IPv4Network("172.28.85.0/24"))
    assert str(made.slot.window) == "172.28.80.0/20"
    assert not made.foreign_ranges
    with pytest.raises(ConfigError, match=r"allocates from 172\.28\.80\.0/20"):
        custom(node, "big", "172.28.0.0/16", ip_range=IPv4Network("172.28.5.0/24"))


@pytest.mark.parametrize(
    ("subnet", "more", "error"),
    [
        ("172.20.0.0/24", {}, "outside the address range"),
        ("11.0.0.0/24", {"allows_custom": True}, "a private subnet"),
        (SUBNET, {"subnet6": IPv6Network("fd00:1::/124")}, "give a /120"),
        (SUBNET, {"subnet6": IPv6Network("ff02::/64")}, "not for hosts"),
        (SUBNET, {"subnet6": IPv6Network("fd00:9::/80")}, "overlaps fd00:9::/64"),
        ("10.32.0.0/12", {"subnet6": IPv6Network("fd00:1::/64")}, "not isolated"),
    ],
)
def test_refused_custom_subnets(subnet, more, error):
    (node,) = start(SimulatedMesh(), 1, RING)
    node.acquire("first", subnet6=IPv6Network("fd00:9::/64"))
    with pytest.raises(ConfigError, match=error):
        node.acquire("new", subnet, **more)


def test_both_sides_of_a_partition_give_a_custom_subnet_the_same_slot():
    first, second = start(SimulatedMesh(), 2, RING, connected=False)
    assert custom(first, "dns", "172.20.0.0/24").slot == custom(second, "dns", "172.20.0.0/24").slot
    join(first, second)
    assert not first.warnings()


def test_what_another_name_has_borrowed_is_foreign():
    first, second = start(SimulatedMesh(), 2, ring_of({"10.32.0.0": 1}), connected=False)
    first.acquire("a", SUBNET)
    second.acquire("b", SUBNET)
    second.attach("10.40.0.239/24")
    assert not second.is_member("b", "10.40.0.36")
    join(first, second)
    assert first.is_member("a", "10.40.0.36")
    assert not first.is_member("a", "10.40.0.239")


@pytest.mark.parametrize(
    ("other", "count"),
    [({}, 1), ({"unique": False}, 1), ({"network": "other"}, 0), ({"label": "wiki-db-2"}, 0)],
)
def test_one_container_name_on_two_hosts_is_one_warning_unless_both_are_replicas(other, count):
    net = SimulatedMesh()
    first, second = start(net, 2)
    both = [replace(endpoint(1), label="wiki-db-1", network=each, unique=True) for each in "ab"]

    def warnings(own, theirs):
        first.core.set_endpoints(own)
        second.core.set_endpoints(theirs)
        net.run(1)
        found = list(status.duplicate_names(second.core.endpoints, second.host.mesh))
        hosts = {str(each.host.mesh.options.name) for each in (first, second)}
        assert all(set(each.about) == hosts for each in found)
        return [each.line for each in found]

    found = warnings(both, [replace(each, **other) for each in both])
    assert len(found) == count
    for each in found:
        assert '"wiki-db-1" on host2 is an unused copy' in each
        assert "lead to the container on host1" in each
        assert "scale: 0" in each
    second.host.mesh.overlay_silent(next(iter(second.host.added)), silent=True)
    assert not warnings(both, both)  # the first host has just failed
    second.host.mesh.overlay_silent(next(iter(second.host.added)), silent=False)
    replicas = [replace(each, unique=False) for each in both]
    assert not warnings(replicas, replicas)
