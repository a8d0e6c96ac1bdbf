"""Tests of the mesh's replicated table, with a channel, a feature and a codec defined in this file.

The part before the first test is all that a new user of the table has to write.
"""

from __future__ import annotations

import enum
import math

import msgspec
import pytest

from tests.sim.mesh.net import SimulatedMesh, name_of
from weftnet.base.ip import Family
from weftnet.base.names import PeerName
from weftnet.mesh import events
from weftnet.mesh.gossip import replication, table
from weftnet.mesh.gossip.replication import Message, Replication
from weftnet.mesh.gossip.table import Codec, Record, Table
from weftnet.mesh.topology.departures import LEAVE_S


class ExampleFeature(enum.StrEnum):
    """In the product, a new feature is a member of ``weftnet.contract.features.Feature``."""

    NOTES = "ExampleNotes"


class Note(msgspec.Struct, frozen=True):
    text: str


#: The kinds of records. A pinned note is durable, so it stays while its origin is unreachable.
PLAIN, PINNED = 1, 2


def decode_note(kind: int, _key: str, body: bytes) -> Note | None:
    return msgspec.json.decode(body, type=Note) if kind in (PLAIN, PINNED) else None


CODEC = Codec(msgspec.json.encode, decode_note, durable_kinds=frozenset({PINNED}))


class Notes:
    """A simulated host that shares notes. In a node, a task with a Trigger would call ``poll``."""

    def __init__(self, net: SimulatedMesh, number: int, *peers: int, **options) -> None:
        self.net = net
        self.host = net.add(number, families=[Family.IPV4], **options)
        self.over_limit: list[PeerName] = []
        self._poll_at = math.inf
        self.table = Table(
            self.host.name,
            CODEC,
            clock=lambda: net.now,
            on_change=lambda _before, _record: self._wake(),
            on_limit=self.over_limit.append,
        )
        self.replication = Replication(
            self.host.mesh,
            self.table,
            channel="ExampleNotes",
            feature=ExampleFeature.NOTES,
            has_path=lambda _peer: False,
            wake=self._wake,
        )
        self.host.on_event = self._on_event
        self.host.connect(*peers)

    def write(self, kind: int = PLAIN, **texts: str) -> None:
        """Replace this host's notes of one kind."""
        self.table.announce(kind, {key: Note(text) for key, text in texts.items()})

    def read(self, number: int) -> dict[str, str]:
        """Return the notes of a host, as far as this host knows them."""
        records = self.table.of(name_of(number))
        return {record.key: record.value.text for record in records if record.value}

    def _on_event(self, event: events.Event) -> None:
        if isinstance(event, events.RoutesChanged | events.PeersGone | events.DirectoryChanged):
            self.replication.peers_changed()

    def _wake(self, at: float = 0.0) -> None:
        if (at := max(at, self.net.now)) < self._poll_at:
            self._poll_at = at
            self.net.later(at - self.net.now + 1e-6, self._poll, at)

    def _poll(self, at: float) -> None:
        if self.host.alive and at == self._poll_at:
            self._poll_at = math.inf
            self._wake(self.replication.poll())


def test_a_new_table_is_replicated_across_a_peer_that_lacks_its_channel():
    net = SimulatedMesh()
    first = Notes(net, 1, discovery=False)
    first.write(greeting="hello", farewell="bye")
    net.add(2, families=[Family.IPV4], discovery=False).connect(1)
    third = Notes(net, 3, 2, discovery=False)
    net.run(5)
    assert third.read(1) == {"greeting": "hello", "farewell": "bye"}
    assert set(third.replication.capable) == {name_of(1)}
    assert third.replication.unaware == {name_of(2)}
    first.write(greeting="good morning")
    net.run(0.1)
    assert third.read(1) == {"greeting": "good morning"}


def start(net: SimulatedMesh, count: int, **options) -> list[Notes]:
    """Start the hosts 1 to ``count``, and let them connect."""
    hosts = [Notes(net, number, *({1} - {number}), **options) for number in range(1, count + 1)]
    net.run(5)
    return hosts


def test_a_change_sends_one_record_and_a_new_host_gets_each_record_once(received, monkeypatch):
    monkeypatch.setattr(replication, "PART_BYTES", 20_000)
    net = SimulatedMesh()
    hosts = start(net, 4)
    notes = {f"note{number}": "x" * 100 for number in range(1000)}
    hosts[0].write(**notes)
    net.run(10)
    one_copy = sum(received) / 3
    received.clear()
    hosts[0].write(**notes, last="x")
    net.run(10)
    assert sum(received) < 1500
    late = Notes(net, 5, 2)
    net.run(5)
    assert late.read(1) == notes | {"last": "x"}
    assert sum(received) < 1.3 * one_copy


@pytest.mark.slow
def test_a_thin_mesh_repairs_a_lost_broadcast():
    net = SimulatedMesh()
    hosts = start(net, 20, full_mesh_limit=8)
    assert hosts[7].host.mesh.is_thin
    hosts[7].write(PINNED, note="text")
    hosts[7].table.unsent.clear()
    net.run(3)
    assert [host.read(8) for host in hosts] == [{"note": "text"}] * 20


def test_a_lost_deletion_of_the_last_record_is_repaired():
    net = SimulatedMesh()
    hosts = start(net, 4)
    hosts[0].write(PINNED, note="text")
    net.run(10)
    assert all(host.read(1) for host in hosts)
    hosts[0].write(PINNED)
    hosts[0].table.unsent.clear()
    net.run(3)
    assert not any(host.table for host in hosts)


def test_only_durable_records_are_stored_and_outlast_their_origin():
    net = SimulatedMesh()
    first, second = start(net, 2)
    second.write(PLAIN, plain="a")
    second.write(PINNED, pinned="b")
    net.run(1)
    assert [record.key for record in first.table.unsaved.values()] == ["pinned"]
    net.stop(second.host)
    net.run(LEAVE_S - 2)
    assert first.read(2) == {"plain": "a", "pinned": "b"}
    net.run(10)
    assert first.read(2) == {"pinned": "b"}


def test_a_record_of_an_unknown_kind_is_kept_and_a_damaged_one_is_dropped():
    net = SimulatedMesh()
    first, _ = start(net, 2)
    of_later_release = Record(name_of(2), 99, "later", 1, b"any format")
    damaged = Record(name_of(2), PLAIN, "damaged", 1, b"no JSON")
    message = Message((of_later_release.encode(), damaged.encode()))
    first.replication.on_broadcast(name_of(2), message.encode(), net.now)
    assert first.table.of(name_of(2)) == [of_later_release]


def test_records_over_the_limit_are_left_out_and_reported_once(monkeypatch):
    monkeypatch.setattr(table, "ORIGIN_BYTES_MAX", 3000)
    net = SimulatedMesh()
    first, second = start(net, 2)
    second.write(**{f"note{number}": "text" for number in range(100)})
    second.write(PINNED, pinned="has a limit of its own")
    net.run(1)
    assert first.read(2) == second.read(2)
    assert "pinned" in first.read(2)
    assert 1 < len(first.read(2)) < 30
    assert (first.over_limit, second.over_limit) == ([], [name_of(2)])
