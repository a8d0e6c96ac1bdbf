"""Tests that all nodes learn all records of the channel WeftPeers.

Neither legacy peers nor faults may prevent this.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from typing import Any

import msgspec
import pytest

from tests.sim.mesh.net import SimulatedMesh, SimulatedMeshHost, name_of
from weftnet.base.ip import Family
from weftnet.contract.features import Feature
from weftnet.contract.warnings import WarningCode
from weftnet.control.membership.mesh_warnings import other_prefixes
from weftnet.mesh import events
from weftnet.mesh.connection.protocol import decode_envelope
from weftnet.mesh.gossip.directory import EARLY_MAX, LAST_CALL_S, PATIENCE_S
from weftnet.mesh.gossip.gossip import GOSSIP_INTERVAL_S
from weftnet.mesh.gossip.gossip_router import GossipRouter
from weftnet.mesh.gossip.peer_info import (
    CHANNEL,
    RECORD_LEN_MAX,
    RECORDS_MAX,
    Message,
    PeerInfo,
    Record,
)
from weftnet.mesh.topology.peer import ConnectionRecord, Peer
from weftnet.mesh.topology.topology import encode_update

NEW = (Family.IPV4,)
#: Time after the last change from which the channel has only digests.
SETTLED_S = 5 + sum(PATIENCE_S) + LAST_CALL_S


@pytest.fixture
def received(monkeypatch: pytest.MonkeyPatch) -> Counter[str]:
    """Count the messages that all routers receive, by channel; bare digests count apart."""
    counts = Counter[str]()
    receive = GossipRouter.receive

    def counting(self: GossipRouter, tag: int, payload: bytes, now: float, conn: int) -> None:
        envelope = decode_envelope(tag, payload)
        message = Message.decode(envelope.data) if envelope.channel == CHANNEL else None
        counts["digest" if message and message.digest else envelope.channel] += 1
        receive(self, tag, payload, now, conn)

    monkeypatch.setattr(GossipRouter, "receive", counting)
    return counts


def _line(net: SimulatedMesh, kinds: str) -> list[SimulatedMeshHost]:
    """Connect new ("n") and old ("o") routers in a line."""
    hosts = [
        net.add(number, families=NEW if kind == "n" else (), discovery=False)
        for number, kind in enumerate(kinds, 1)
    ]
    for host in hosts[1:]:
        host.connect(host.number - 1)
    return hosts


def _agree(hosts: Iterable[SimulatedMeshHost]) -> bool:
    own = {host: info for host in hosts if (info := host.mesh.own_info()) is not None}
    return all(
        host.mesh.peer_infos() == {other.name: own[other] for other in own if other is not host}
        for host in own
    )


def test_records_cross_legacy_peers_and_an_idle_network_sends_none(received: Counter[str]) -> None:
    net = SimulatedMesh()
    hosts = _line(net, "nonoonn")
    assert net.run_until(lambda: _agree(hosts), 30) < 8
    hosts[0].mesh.describe(prefix="fd00:32::/56", mtu=1410)
    assert net.run_until(lambda: _agree(hosts), 30) < 0.5
    net.run(SETTLED_S)
    assert hosts[6].mesh.legacy_peers() == [name_of(number) for number in (2, 4, 5)]
    received.clear()
    net.run(600)
    assert received["topology"]
    assert not received[CHANNEL]


def test_a_newcomer_behind_legacy_peers_gets_all_records() -> None:
    net = SimulatedMesh()
    hosts = _line(net, "nnnnnooo")
    net.run(SETTLED_S)
    late = net.add(9, families=NEW, discovery=False)
    late.connect(8)
    assert net.run_until(lambda: len(late.mesh.peer_infos()) == 5, 30) < 3
    assert net.run_until(lambda: _agree([*hosts, late]), 30) < 3


def test_a_record_goes_with_its_run() -> None:
    net = SimulatedMesh()
    one, _, three = _line(net, "non")
    for mtu in range(1400, 1410):
        three.mesh.describe(mtu=mtu)
    net.run(10)
    again = net.add(3, families=NEW, discovery=False)  # its numbers begin anew
    again.connect(2)
    assert net.run_until(net.agree, 60) < 60
    assert net.run_until(lambda: _agree([one, again]), 30) < 1
    net.add(3, discovery=False).connect(2)  # back to Weave Net
    net.run(60)
    assert one.mesh.peer_infos() == {}
    assert name_of(3) in one.mesh.legacy_peers()


@pytest.mark.parametrize("parted_s", [10, 200])
def test_a_change_during_a_partition_arrives_afterwards(parted_s: float) -> None:
    net = SimulatedMesh()
    hosts = _line(net, "nnonn")
    net.run(SETTLED_S)
    net.part({1, 2}, {3, 4, 5})
    hosts[0].mesh.describe(node="renamed")
    net.run(parted_s)
    net.heal()
    assert net.run_until(lambda: _agree(hosts), 90, every_s=0.5) < 90


def test_features_are_listed_in_the_order_of_their_offers() -> None:
    net = SimulatedMesh()
    one, two = (host.mesh for host in _line(net, "nn"))
    one.describe(features=())
    for feature in (Feature.PATHS, Feature.NETWORKS, Feature.PATHS, Feature.THIN):
        one.offer(feature)
    one.offer(Feature.NETWORKS, when=False)
    one.offer(Feature.LEASES, when=False)
    one.offer(Feature.NETWORKS)
    net.run(SETTLED_S)
    assert two.peer_infos()[one.options.name].features == ("WeftPaths", "WeftThin", "WeftNetworks")


def _lose_change(net: SimulatedMesh, host: SimulatedMeshHost, **fields: Any) -> None:
    """Change a record while its host is cut off, so briefly that no connection notices."""
    net.part(set(), {host.number})
    host.mesh.describe(**fields)
    net.run(0.2)
    net.heal()
    assert not _agree(net.alive())


@pytest.mark.parametrize("kinds", ["nnnnnn", "nonoonn"])
def test_periodic_digests_repair_lost_broadcasts_both_ways(kinds: str) -> None:
    net = SimulatedMesh()
    hosts = _line(net, kinds)
    net.run(SETTLED_S)
    for host in (hosts[0], hosts[-1]):
        _lose_change(net, host, lan=True)
    assert net.run_until(lambda: _agree(hosts), 90) < GOSSIP_INTERVAL_S + 1


@pytest.mark.parametrize("kinds", ["nnnnnnnn", "nnonoonn"])
def test_a_change_that_a_dead_relay_swallows_arrives_with_the_new_routes(kinds: str) -> None:
    net = SimulatedMesh()
    hosts = _line(net, kinds)
    hosts[0].connect(len(hosts))
    net.run(SETTLED_S)
    net.part(set(), {2})
    hosts[0].mesh.describe(node="renamed")
    net.run(2)
    assert not _agree([hosts[0], *hosts[2:]])
    net.heal()
    net.stop(hosts[1])
    assert net.run_until(lambda: _agree(net.alive()), 90) < 4


@pytest.mark.slow
def test_a_dense_mesh_compares_with_few_and_repairs_all(received: Counter[str]) -> None:
    net = SimulatedMesh()
    hosts = [net.add(number, families=NEW) for number in range(1, 21)]
    for host in hosts[1:]:
        host.connect(1)
    net.run(35)
    received.clear()
    net.add(21, families=NEW).connect(1)
    net.run(15)
    assert _agree(net.alive())
    assert received[CHANNEL] + received["digest"] < 7 * len(hosts)
    _lose_change(net, hosts[5], node="renamed")
    assert net.run_until(lambda: _agree(net.alive()), 90, every_s=1) < GOSSIP_INTERVAL_S


def test_the_departure_of_a_distant_legacy_peer_is_a_change() -> None:
    net = SimulatedMesh()
    one, _, old = _line(net, "nno")
    net.run(SETTLED_S)
    one.log.clear()
    net.stop(old)
    net.run(5)
    assert not one.mesh.legacy_peers()
    assert one.seen(events.DirectoryChanged)


def test_keys_of_a_later_release_are_passed_on() -> None:
    net = SimulatedMesh()
    one, two = _line(net, "nn")
    net.run(SETTLED_S)
    later = {**msgspec.to_builtins(one.mesh.own_info(), builtin_types=[bytes]), "colour": [b"x"]}
    encoded = msgspec.msgpack.encode(later | {"number": 99})
    two.core.directory.on_broadcast(one.name, encoded, net.now)
    three = net.add(3, families=NEW, discovery=False)
    three.connect(2)
    net.run(2)
    assert three.core.directory.records[one.name].encoded == encoded


def _encoded(number: int, **fields: Any) -> bytes:
    info = {"name": name_of(number).octets, "uid": number, "number": 1}
    return msgspec.msgpack.encode(info | fields)


@pytest.mark.parametrize(
    "fields",
    [
        {"name": b"short"},
        {"uid": -1},
        {"port": 65536},
        {"prefix": "fd00::/56\n"},
        {"prefix": "\x1b[2J"},
        {"addresses": [bytes(4)] * 9},
        {"padding": bytes(RECORD_LEN_MAX)},
    ],
)
def test_records_out_of_bounds_are_ignored(fields: dict[str, Any]) -> None:
    assert Record.decode(_encoded(1)) is not None
    assert Record.decode(_encoded(1, **fields)) is None


def test_no_peer_makes_us_dial_our_own_host_or_link() -> None:
    unfit = [bytes(4), b"\x7f\0\0\1", b"\xa9\xfe\0\1", bytes(15) + b"\1", b"\xfe\x80" + bytes(14)]
    mapped = bytes(10) + b"\xff\xff\x7f\0\0\1"
    record = Record.decode(_encoded(1, port=1, addresses=[*unfit, mapped, b"x", b"\xc0\0\2\1"]))
    assert record is not None
    assert record.addrs == ("192.0.2.1:1",)


def test_records_of_unknown_peers_are_bounded_and_do_not_count() -> None:
    net = SimulatedMesh()
    one, two = _line(net, "nn")
    net.run(5)
    for number in range(100, 100 + 2 * EARLY_MAX):
        one.core.directory.on_broadcast(name_of(number), _encoded(number), net.now)
    assert list(one.mesh.peer_infos()) == [two.name]
    assert len(one.core.directory._early) == EARLY_MAX


def test_requests_of_one_peer_are_limited(received: Counter[str]) -> None:
    net = SimulatedMesh()
    one, two = _line(net, "nn")
    net.run(SETTLED_S)
    received.clear()
    for _ in range(100):
        two.core.send_unicast(CHANNEL, one.name, Message(ask=True, all=True).encode(), net.now)
        two.sync()
        net.run(0.2)
    assert 100 < received[CHANNEL] <= 100 + 5


@pytest.mark.slow
def test_a_thousand_records_come_in_one_response(received: Counter[str]) -> None:
    net = SimulatedMesh()
    hub = net.add(1, families=NEW, discovery=False)
    gate = net.add(2, discovery=False)
    gate.connect(1)
    net.run(2)
    far = [Peer(name_of(number), uid=number, version=1) for number in range(1000, 2000)]
    for peer in far:  # as if all were behind a legacy peer
        peer.set_connections({gate.name: ConnectionRecord(gate.name, "", False, True)})
        gate.core.peers.set_own_connection(ConnectionRecord(peer.name, "", False, True))
    gate.core.peers.apply_update(encode_update(far))
    gate.core.gossip.send_everything_down(next(iter(gate.core.local)))
    gate.sync()
    for peer in far:
        info = PeerInfo(peer.name.octets, peer.uid, 1)
        hub.core.directory.on_broadcast(peer.name, Record.of(info).encoded, net.now)
    net.run(SETTLED_S)
    received.clear()
    late = net.add(3, families=NEW, discovery=False)
    late.connect(1)
    assert net.run_until(lambda: len(late.mesh.peer_infos()) == 1001, 30) < 1.5
    net.run(SETTLED_S)
    assert received[CHANNEL] < 1000 / RECORDS_MAX + 40
    received.clear()
    net.run(120)
    assert not received[CHANNEL]
    changed = PeerInfo(far[0].name.octets, far[0].uid, 2)
    hub.core.directory.on_broadcast(far[0].name, Record.of(changed).encoded, net.now)
    before = late.bytes_received
    late.core.directory.compare(net.now)
    late.sync()
    net.run(0.05)
    assert late.mesh.peer_info(far[0].name) == changed
    assert late.bytes_received - before < 2000, "a repair sends one bucket, not all records"


def test_hosts_name_the_peers_with_another_prefix_or_none() -> None:
    net = SimulatedMesh()
    hosts = _line(net, "nnonn")
    net.run(5)
    assert not list(other_prefixes(hosts[0].mesh))
    for host, prefix in ((hosts[0], "fd00:32::/56"), (hosts[1], "fd00:32::/56")):
        host.mesh.describe(prefix=prefix)
    net.run(5)
    one, two, _, four, five = (f"{host.name}(host{host.number})" for host in hosts)
    remedy = "add --ipalloc-range6 fd00:32::/56 on every node [ipv6-prefix-missing]"
    assert [each.line for each in other_prefixes(hosts[0].mesh)] == [
        f"{four}, {five} have no IPv6 prefix yet, so containers there get no IPv6 address; {remedy}"
    ]
    assert [each.line for each in other_prefixes(hosts[4].mesh)] == [
        f"{one}, {two} have the IPv6 prefix fd00:32::/56, and this host has none yet; {remedy}"
    ]
    hosts[3].mesh.describe(prefix="fd00:32::/56")
    hosts[4].mesh.describe(prefix="fd00:33::/56")
    net.run(1)
    (ours,), (theirs,) = other_prefixes(hosts[0].mesh), other_prefixes(hosts[4].mesh)
    assert ours.code is theirs.code is WarningCode.IPV6_PREFIX_MISMATCH
    assert ours.text == f"{five} has the IPv6 prefix fd00:33::/56, but this host has fd00:32::/56"
    assert theirs.text.startswith(f"{one}, {two}, {four} have the IPv6 prefix fd00:32::/56")
    hosts[4].mesh.describe(prefix="fd00:32::/56")
    net.run(1)
    assert not list(other_prefixes(hosts[0].mesh))
