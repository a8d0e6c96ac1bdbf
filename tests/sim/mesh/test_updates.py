"""Tests that topology records travel from their origin to all neighbours.

Ref: docs/protocol/mesh.md#topology-triggers.
"""

from __future__ import annotations

import pytest

from tests.sim.mesh import thin
from tests.sim.mesh.net import SimulatedConnection, SimulatedMesh, SimulatedMeshHost
from weftnet.base.ip import Family
from weftnet.mesh.gossip.topology_gossip import BACKUP_DELAY_S
from weftnet.mesh.topology import peers
from weftnet.mesh.topology.topology import PeerRecord, decode_update

pytestmark = pytest.mark.slow

SIZE = 16


class StallingNet(SimulatedMesh):
    """A full mesh in which what host 1 sends to the ``stalled`` hosts is lost without notice."""

    def __init__(self, **options: object) -> None:
        super().__init__()
        self.stalled: set[int] = set()
        thin.start(self, 1, full_mesh_limit=64, **options)
        thin.grow(self, range(2, SIZE + 1), full_mesh_limit=64)
        self.run(15)  # the next periodic gossip is far away

    def deliver(
        self, link: SimulatedConnection, sender: SimulatedMeshHost, sender_conn: int, data: bytes
    ) -> None:
        if sender.number != 1 or link.other(sender, sender_conn)[0].number not in self.stalled:
            super().deliver(link, sender, sender_conn, data)

    def spread_change(self) -> float:
        """Change the record of host 1; return the time until all hosts have it."""
        host = self.hosts[1]
        host.core.peers.bump_version()
        host.core.gossip.topology.add_updates([host.name])
        host.core.gossip.send_waiting()
        host.sync()
        return self.run_until(self.agree, 10, every_s=0.1)


def test_each_host_gets_few_copies_of_a_record(monkeypatch: pytest.MonkeyPatch) -> None:
    net, received = StallingNet(), []

    def count(update: bytes) -> list[PeerRecord]:
        received.extend(records := decode_update(update))
        return records

    monkeypatch.setattr(peers, "decode_update", count)
    assert net.spread_change() < 0.2
    net.run(5)
    assert SIZE - 1 <= len(received) <= 3 * (SIZE - 1)


def test_a_record_passes_any_dead_connection() -> None:
    net = StallingNet()
    for number in range(2, SIZE + 1):
        net.stalled = {number}
        assert net.spread_change() < BACKUP_DELAY_S + 0.3


def test_a_record_spreads_although_half_the_connections_are_dead() -> None:
    net = StallingNet()
    net.stalled = set(range(2, SIZE // 2 + 2))
    assert net.spread_change() < 5 * BACKUP_DELAY_S


def test_the_record_of_weave_net_is_forwarded_at_once() -> None:
    net = StallingNet(features=())
    net.stalled = set(range(2, SIZE // 2 + 2))  # as if it had chosen the others
    assert net.spread_change() < 0.5


@pytest.mark.parametrize("gets_established", [True, False])
def test_a_pending_connection_is_announced_late(gets_established: bool) -> None:
    net = StallingNet()
    net.without_datagrams.add(Family.IPV4)
    net.undialable.add(SIZE + 1)
    newcomer = thin.start(net, SIZE + 1, 1, discovery=False)
    net.run(1.4)
    assert newcomer.name not in net.hosts[2].core.peers.get(net.hosts[1].name).neighbours
    if gets_established:
        net.without_datagrams.clear()
    net.run(0.4 if gets_established else 2)
    assert newcomer.name in net.hosts[2].core.peers.get(net.hosts[1].name).neighbours
