"""Tests that discovered addresses follow the peers' records, and that each is parsed only once."""

from __future__ import annotations

import random

import pytest

from weftnet.base.names import PeerName
from weftnet.mesh.targets import Discovery
from weftnet.mesh.topology.peer import ConnectionRecord, Peer

US, *OTHERS = (PeerName.from_int(number) for number in range(1, 10))


def _connect(peer: Peer, addrs: dict[PeerName, str]) -> Peer:
    peer.set_connections(
        {name: ConnectionRecord(name, addr, True, True) for name, addr in addrs.items()}
    )
    return peer


@pytest.mark.parametrize("seed", range(5))
def test_addresses_follow_the_records_and_are_parsed_once(seed: int) -> None:
    rng = random.Random(seed)
    parsed: list[ConnectionRecord] = []
    discovery = Discovery(US, lambda record: parsed.append(record) or record.addr)
    peers: dict[PeerName, Peer] = {}
    neighbours: set[PeerName] = set()
    for _ in range(300):
        name, change = rng.choice(OTHERS), rng.randrange(4)
        if change == 0:
            neighbours ^= {name}
        elif change == 1:
            peers.pop(name, None)
        elif change == 2:
            addrs = {end: f"{end}/{rng.randrange(3)}" for end in rng.sample([US, *OTHERS], 3)}
            _connect(peers.setdefault(name, Peer(name)), addrs)
        discovery.update(neighbours, peers.values(), full=False)
        assert discovery.found == {
            record.addr: record.remote
            for peer in peers.values()
            for record in peer.connections.values()
            if record.remote not in {US, *neighbours}
        }
    assert len(set(map(id, parsed))) == len(parsed)


def test_a_full_node_learns_of_peers_that_move_and_go() -> None:
    two, three = OTHERS[:2]
    discovery = Discovery(US, lambda record: record.addr)
    neighbour, far = Peer(two), Peer(three)
    for addr in ("here", "there", "here"):
        discovery.update([two], [_connect(neighbour, {three: addr}), far], full=True)
        assert list(discovery.found.items())[-1] == (addr, three)
    discovery.update([two], [_connect(neighbour, {})], full=True)
    assert discovery.found == {}
