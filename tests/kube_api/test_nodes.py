"""Tests of how a node chooses its peers and contacts among the Nodes of the cluster."""

from __future__ import annotations

import random

import msgspec
import pytest

from weftnet.kube_api.nodes import Candidates, ClusterNode, contacts_of, peers_of, read_node


def test_addresses_of_peers() -> None:
    def made(name: str, *addresses: tuple[str, str]) -> ClusterNode:
        shape = {
            "metadata": {"name": name, "uid": name},
            "status": {"addresses": [{"type": kind, "address": one} for kind, one in addresses]},
        }
        return read_node(msgspec.json.encode(shape))

    nodes = [
        made("n1", ("InternalIP", "10.0.0.1")),
        made("n4", ("ExternalIP", "192.0.2.4"), ("InternalIP", "10.0.0.4")),
        made("n3", ("Hostname", "n3"), ("ExternalIP", "192.0.2.3")),
        made("n2", ("InternalIP", "2001:db8::2"), ("InternalIP", "10.0.0.2")),
        made("n5", ("InternalIP", "2001:db8::5")),
        made("n6"),
        made("twin", ("InternalIP", "10.0.0.1")),
    ]
    n4 = "10.0.0.4|192.0.2.4"
    assert peers_of(nodes, "n1") == ["10.0.0.2", "192.0.2.3", n4]
    assert peers_of(nodes, "n2")[:-1] == ["10.0.0.1", "192.0.2.3", n4, "2001:db8::5"]
    assert peers_of(nodes, "n5") == ["2001:db8::2"]
    assert peers_of([nodes[0], nodes[4]], "n5") == ["10.0.0.1"], "no Node has both families"
    others = [
        made("other-site", ("InternalIP", "10.0.0.4"), ("ExternalIP", "192.0.2.9")),
        made("same-nat", ("InternalIP", "10.0.0.5"), ("ExternalIP", "192.0.2.4")),
        made("two", *(("InternalIP", f"10.0.{at}.6") for at in (1, 0)), ("ExternalIP", "10.0.1.6")),
    ]
    assert peers_of([nodes[1], *others], "n4") == ["192.0.2.9", "10.0.0.5", "10.0.1.6|10.0.0.6"]


@pytest.mark.slow
@pytest.mark.parametrize("count", [2, 65, 66, 1000])
def test_large_cluster_stays_connected(count: int) -> None:
    """With every second node down, the others stay connected through their targets."""
    nodes = [_node(f"n{at:04}", f"10.0.{at // 250}.{at % 250}") for at in range(count)]
    dialled = {one.address: set(peers_of(nodes, one.name)) for one in nodes}
    assert max(map(len, dialled.values())) <= min(count - 1, 64)
    for up in (nodes, nodes[::2], random.Random(1).sample(nodes, max(1, count // 2))):
        left = {one.address for one in up}
        reached, new = set(), {up[0].address}
        while new:
            reached |= new
            ahead = {peer for one in new for peer in dialled[one]}
            back = {one for one in left if dialled[one] & new}
            new = ((ahead | back) & left) - reached
        assert reached == left


def _islands(nodes: list[ClusterNode], dead: set[str]) -> int:
    """Count the groups of nodes that their contacts join, while the ``dead`` addresses fail."""
    groups: list[set[str]] = []
    for one in nodes:
        if one.address not in dead:
            contacts = "|".join(contacts_of(nodes, one.name, dead)).split("|")
            joined = {*one.addresses, *contacts} - dead
            joined = joined.union(*(each for each in groups if each & joined))
            groups = [*(each for each in groups if not each & joined), joined]
    return len(groups)


def _node(name: str, *addresses: str, is_down: bool = False) -> ClusterNode:
    return ClusterNode(name, name, addresses[0], None, is_down=is_down, addresses=addresses)


def test_contacts_join_all_nodes_whichever_fail() -> None:
    nodes = [_node(f"n{at}", f"10.0.0.{at}") for at in range(1, 81)]
    assert {len(contacts_of(nodes, one.name)) for one in nodes} == {3}
    dead: set[str] = set()
    for _ in range(4):
        assert _islands(nodes, dead) == 1
        dead |= set(contacts_of(nodes, "n1", dead))
    assert len(dead) == 12


def test_a_contact_fails_only_with_all_its_addresses() -> None:
    nodes = [_node(f"n{at}", f"10.0.0.{at}", f"192.0.2.{at}") for at in range(1, 81)]
    private = {each.address for each in nodes}
    contacts = contacts_of(nodes, "n1")
    assert contacts_of(nodes, "n1", private) == contacts
    assert len(contacts_of(nodes, "n1", contacts[0].split("|"))) == len(contacts) + 1


def test_nodes_that_are_down_are_no_contacts() -> None:
    nodes = [_node(f"n{at}", f"10.0.0.{at}", is_down=at > 4) for at in range(1, 81)]
    assert contacts_of(nodes, "n1") == ["10.0.0.2", "10.0.0.3", "10.0.0.4"]


def test_one_node_with_both_families_joins_the_contacts_of_each() -> None:
    nodes = [_node(f"a{at}", f"10.0.0.{at}") for at in range(1, 41)]
    nodes += [_node(f"b{at}", f"2001:db8::{at}") for at in range(1, 41)]
    assert _islands([*nodes, _node("both", "10.0.1.1", "2001:db8::1:1")], set()) == 1


def test_the_candidates_give_the_contacts_that_all_nodes_give() -> None:
    rng = random.Random(1)
    nodes: dict[str, ClusterNode] = {}
    candidates = Candidates(nodes)
    for turn in range(4000):
        at = rng.randrange(1500)
        both = (f"10.0.{at // 250}.{at % 250}", f"2001:db8::{at}")
        has, name = rng.choice((both, both[:1], both[1:])), f"n{at}"
        old = nodes.pop(name, None)
        if turn % 7:
            nodes[name] = ClusterNode(name, "", has[0], None, (), turn % 5 == 0, has)
        candidates.node_changed(old, nodes.get(name))
    failing = {ip for one in nodes.values() for ip in one.addresses if rng.random() < 0.95}
    for name in list(nodes)[:6]:
        assert len(few := candidates.of(name)) < 400
        assert contacts_of(few, name, failing) == contacts_of(nodes.values(), name, failing)
