"""The fuzz target for the gossip channel WeftNetworks."""

from __future__ import annotations

from contextlib import suppress
from ipaddress import IPv6Network

from tests.sim.mesh.net import SimulatedMesh, name_of
from tests.sim.mesh.networks import SimulatedNetworksNode, endpoint
from weftnet.base.errors import ConfigError
from weftnet.mesh.gossip.replication import Message
from weftnet.networks.wire import CODEC

_SUBNET = "10.40.0.0/24"


def networks(data: bytes) -> None:
    """Give a node a record or a message; it goes on to isolate its own network."""
    node = SimulatedNetworksNode(SimulatedMesh(), 1)
    node.acquire("front", _SUBNET)
    if (record := CODEC.decode_record(data)) is not None:
        assert CODEC.decode_record(record.encode()) == record
        node.core.table.merge(record)
    node.core.replication.on_broadcast(name_of(2), data, node.net.now)
    node.core.replication.on_unicast(node.name, data, node.net.now)
    node.core.poll()
    assert set(node.core.own) <= set(node.core.catalogue.enforced.values())
    assert node.warnings().replace("\n", "").isprintable()
    for name in (*node.core.catalogue.by_name, "new"):
        with suppress(ConfigError):
            node.acquire(name)


def seeds() -> dict[str, bytes]:
    """Return a record of each kind, a broadcast of all, and a pull."""
    node = SimulatedNetworksNode(SimulatedMesh(), 2)
    node.acquire("front", _SUBNET, internal=True)
    node.attach("10.40.0.8/24")
    node.attach("10.40.0.9/12")
    node.core.set_endpoints([endpoint(1)])
    records = {f"kind_{each.kind}": each.encode() for each in node.core.table.of(node.name)}
    pull = Message(buckets=node.core.table.buckets.sums(), start=1)
    other = SimulatedNetworksNode(SimulatedMesh(), 2)
    other.acquire("home", "172.20.0.0/16", subnet6=IPv6Network("fd00:1::/64"), allows_custom=True)
    custom = {"custom": other.core.table.of(other.name)[0].encode()}
    return custom | {
        **records,
        "broadcast": Message((*records.values(),)).encode(),
        "pull": pull.encode(),
    }
