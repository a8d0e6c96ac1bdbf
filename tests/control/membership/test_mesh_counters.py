"""Tests that the mesh's counters appear in ``weft report``."""

from __future__ import annotations

import io
from contextlib import redirect_stdout

import msgspec

from tests.api.views import node
from tests.sim.mesh.net import SimulatedMesh, name_of
from weftnet.api.views.printable import json_bytes
from weftnet.api.views.report import build
from weftnet.cli.render import print_report
from weftnet.contract.report import from_json
from weftnet.control.membership.mesh_view import PeerViews, membership
from weftnet.mesh.gossip.gossip import UnicastOnly
from weftnet.mesh.interface import Mesh


def report_of(mesh: Mesh) -> tuple[dict, str]:
    """Return the part ``Router`` of the JSON report, and the text of the report."""
    view = node(membership(mesh, PeerViews()))
    decoded, out = msgspec.json.decode(json_bytes(build(view))), io.StringIO()
    with redirect_stdout(out):
        print_report(from_json(decoded))
    return decoded["Router"], out.getvalue()


def test_the_report_counts_ignored_messages_and_lost_unicasts():
    net = SimulatedMesh()
    host = net.add(1)
    channel = host.mesh.channel("Example", UnicastOnly())
    net.add(2).connect(1)
    net.run(5)
    router, text = report_of(host.mesh)
    assert (router["MessagesIgnored"], router["UnicastsLost"]) == (0, 0)
    assert "unicasts lost" not in text

    (conn,) = host.added
    host.core.receive(conn, b"\0\0\0\1\x63", net.now)  # a message with the unknown tag 99
    for _ in range(2):
        assert not channel.send(name_of(7), b"no such peer")
    router, text = report_of(host.mesh)
    assert (router["MessagesIgnored"], router["UnicastsLost"]) == (1, 2)
    assert "mesh messages ignored 1, gossip unicasts lost 2\n" in text
