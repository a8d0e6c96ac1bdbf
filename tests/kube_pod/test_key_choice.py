"""Tests of how a node reads from its cluster whether that uses host keys."""

from __future__ import annotations

import msgspec
import pytest

from weftnet.kube_api.nodes import ClusterNode
from weftnet.kube_api.peer_list import Member, PeerList
from weftnet.kube_pod.key_choice import cluster_has_keys

PEER = "ce:00:00:00:00:01"
NODES = {
    "new": {},
    "open": {"peer": PEER},
    "key": {"peer": PEER, "host_key": f"{PEER} {'ab' * 32} locked"},
    "none": {"peer": PEER, "host_key": f"{PEER} none"},
    "weave": {"is_legacy": True},
    "rolled-back": {"peer": PEER, "host_key": f"{PEER} {'ab' * 32} locked", "is_legacy": True},
}


def node(kind):
    return ClusterNode(kind, "uid", "192.0.2.1", True, **NODES[kind])


@pytest.mark.parametrize(
    ("own", "others", "listed", "has_keys"),
    [
        ("new", "new", [], None),
        ("new", "new key", [], True),
        ("new", "open key", [False], True),
        ("key", "", [], True),
        ("open", "key", [False], True),
        ("new", "open", [True], False),
        ("open", "", [], False),
        ("new", "weave", [], False),
        ("rolled-back", "rolled-back", [True], False),
        ("new", "none", [], False),
        ("none", "", [True], False),
        ("none", "none key", [], False),
        ("none", "key new", [], True),
        ("new", "new", [True], True),
        ("new", "new", [False], False),
    ],
)
def test_the_routers_of_a_cluster_decide(own, others, listed, has_keys):
    entries = [Member(PEER, "gone", has_key=each) for each in listed]
    assert cluster_has_keys(node(own), map(node, others.split()), entries) is has_keys


@pytest.mark.parametrize("has_key", [False, True])
def test_the_config_map_keeps_whether_a_peer_has_a_key(has_key):
    written = PeerList(entries={PEER: Member(PEER, "n1", "uid", 1414, has_key)})
    body = msgspec.json.encode(written.body(PeerList()))
    assert PeerList.read(body).entries == written.entries
