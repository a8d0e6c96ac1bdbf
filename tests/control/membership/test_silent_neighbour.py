"""Tests of how control reacts when the router reports that its only neighbour is silent."""

from __future__ import annotations

from tests.sim.mesh.net import SimulatedMesh, SimulatedMeshHost
from weftnet.contract.ipc import OverlayMessage
from weftnet.contract.overlays import ECHO, LinkState
from weftnet.control.control import cni_problem
from weftnet.control.membership.mesh_links import MeshLinks
from weftnet.mesh import events


def with_silent_neighbour() -> tuple[SimulatedMeshHost, MeshLinks]:
    net = SimulatedMesh()
    net.add(2)
    host = net.add(1)
    host.connect(2)
    net.run(5)
    links, added = MeshLinks(host.mesh, ""), host.seen(events.ConnectionAdded)[-1]
    links.added(added)
    links.handle_router_message(
        OverlayMessage(added.peer.octets, added.conn, LinkState.SILENT, overlay=ECHO)
    )
    net.run(2)
    assert host.mesh.routes.frame_hop(added.peer) is None
    return host, links


def test_the_node_stays_ready() -> None:
    host, _ = with_silent_neighbour()
    assert cni_problem(True, None, host.mesh) is None
