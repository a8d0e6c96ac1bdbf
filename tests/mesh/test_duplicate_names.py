"""Tests of detecting another running router that has this node's peer name.

Records from this node's own earlier runs must not be mistaken for such a router.
"""

from __future__ import annotations

import random

from weftnet.base.go import gob
from weftnet.base.names import PeerName
from weftnet.mesh import events
from weftnet.mesh.connection.features import Features
from weftnet.mesh.connection.framing import frame
from weftnet.mesh.connection.intro import encode_header
from weftnet.mesh.connection.protocol import Envelope, Tag, encode_envelope
from weftnet.mesh.core import MeshCore
from weftnet.mesh.duplicate_names import GRACE_S, GROWTHS, DuplicateNames
from weftnet.mesh.options import MeshOptions
from weftnet.mesh.topology.topology import CHANNEL

UID = 77


def test_records_of_an_earlier_run_may_arrive_in_any_order() -> None:
    duplicates = DuplicateNames()
    assert not any(duplicates.observe(UID, version, 0.1 * version) for version in range(1, 20))
    # late, and again, but never newer
    assert not any(duplicates.observe(UID, version, 100.0) for version in range(1, 20))


def test_growing_versions_prove_another_router_once() -> None:
    duplicates = DuplicateNames()
    assert not duplicates.observe(UID, 1, 0.0)
    reported = [duplicates.observe(UID, 2 + step, GRACE_S + step) for step in range(10)]
    assert reported == [step == GROWTHS - 1 for step in range(10)]  # once


def test_uids_are_counted_separately_and_up_to_a_limit() -> None:
    duplicates = DuplicateNames()
    for uid in range(10_000):
        assert not duplicates.observe(uid, 1, 0.0)
    assert not duplicates.observe(1, 2, 10.0)
    assert not duplicates.observe(2, 2, 10.0)
    assert duplicates.observe(1, 3, 11.0)


NAME = PeerName.parse("ce:02:00:00:00:02")


def test_two_routers_with_one_name_learn_it_by_gossip() -> None:
    """Both are connected to others only, never to each other."""
    neighbour = PeerName.parse("ce:01:00:00:00:01")
    ends = [_connected(NAME, nick, uid, neighbour) for nick, uid in (("one", 1), ("other", 2))]
    reported: list[events.NameCollision] = []
    for second in range(30):
        for (core, ident), (other, _) in (ends, ends[::-1]):
            update = encode_envelope(Envelope(CHANNEL, neighbour, other.peers.encode([NAME])))
            core.receive(ident, frame(bytes((Tag.GOSSIP,)) + update), float(second))
            reported += [
                each for each in core.take_events() if isinstance(each, events.NameCollision)
            ]
    assert {each.peer for each in reported} == {NAME}
    assert sorted(each.nick for each in reported) == ["one", "other"]
    assert {each.addr for each in reported} == {""}


def _connected(name: PeerName, nick: str, uid: int, neighbour: PeerName) -> tuple[MeshCore, int]:
    core = MeshCore(MeshOptions(name, nick, uid), 0.0, random.Random(uid))
    ident = core.accepted("192.0.2.1:40000", 0.0)
    features = Features(neighbour, "neighbour", 9, 9, 9, False, ("sleeve",))
    core.receive(ident, encode_header(2, 2) + b"\0", 0.0)
    core.receive(ident, frame(gob.string_map_stream(features.to_map())), 0.0)
    return core, ident
