"""Tests of which connections use ESP.

Ref: docs/protocol/sleeve.md#the-router-or-esp.
"""

from __future__ import annotations

import pytest

from tests.sim.mesh.net import SimulatedMesh
from weftnet.contract.features import Feature
from weftnet.contract.overlays import FAST, FAST_OFFER
from weftnet.control.membership.mesh_links import MeshLinks
from weftnet.mesh import events

BOTH, BOX, WEAVE_NET = "aes-256-gcm secretbox", "secretbox", ""


@pytest.mark.parametrize(
    ("ours", "theirs", "is_chosen", "begins", "follows"),
    [
        (BOX, BOX, False, False, True),
        (BOTH, BOX, False, False, True),
        (BOX, BOTH, True, True, True),
        (BOX, WEAVE_NET, False, True, True),
        (BOTH, WEAVE_NET, False, True, True),
        (BOTH, BOTH, True, False, False),
    ],
)
def test_a_node_begins_esp_only_for_weave_net_or_its_user_and_follows_a_neighbour(
    ours: str, theirs: str, is_chosen: bool, begins: bool, follows: bool
) -> None:
    net = SimulatedMesh()
    for number, offer in enumerate((ours, theirs), 1):
        features = ((Feature.CIPHERS, offer), (Feature.ECHO, "true")) if offer else ()
        host = net.add(number, password=b"secret", features=features)
        host.mesh.prefer_overlay(FAST, encrypted_too=True)
    host = net.hosts[1]
    host.connect(2)
    net.run(1)
    links, (added,) = MeshLinks(host.mesh, ours, esp=is_chosen), host.seen(events.ConnectionAdded)
    links.added(added)
    assert links.snapshot().connections[0].fast == begins
    offer = events.OverlayControl(added.conn, added.peer, FAST, FAST_OFFER, bytes(64))
    links.handle_neighbour_message(offer)
    assert links.snapshot().connections[0].fast == follows
