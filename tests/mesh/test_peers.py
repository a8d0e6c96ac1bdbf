"""Tests of the table of peers: recorded merges, encoding, garbage collection and short IDs."""

from __future__ import annotations

import random
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.golden import load
from weftnet.base.errors import RemoteProtocolError
from weftnet.base.names import PeerName
from weftnet.mesh.topology import peers as peers_module
from weftnet.mesh.topology.peer import ConnectionRecord, Peer
from weftnet.mesh.topology.peers import SHORT_IDS, VERSION_END, Peers, ShortIDs
from weftnet.mesh.topology.topology import PeerRecord, decode_update, encode_update

VECTORS = load("topology_gossip")


def _peer_of_update(fields: dict[str, Any]) -> Peer:
    peer = Peer(
        PeerName(bytes.fromhex(fields["NameByte"])),
        fields["NickName"],
        int(fields["UID"]),
        int(fields["Version"]),
        fields["ShortID"] if fields["HasShortID"] else None,
    )
    records = [
        ConnectionRecord(
            PeerName(bytes.fromhex(item["NameByte"])),
            item["RemoteTCPAddr"],
            item["Outbound"],
            item["Established"],
        )
        for item in fields["connections"]
    ]
    peer.set_connections({record.remote: record for record in records})
    return peer


def _peer_of_state(fields: dict[str, Any]) -> Peer:
    peer = Peer(
        PeerName.parse(fields["name"]),
        fields["nickname"],
        int(fields["uid"]),
        int(fields["version"]),
        fields["short_id"] if fields["has_short_id"] else None,
    )
    records = [
        ConnectionRecord(
            PeerName.parse(item["remote"]), item["addr"], item["outbound"], item["established"]
        )
        for item in fields["connections"]
    ]
    peer.set_connections({record.remote: record for record in records})
    return peer


def _same(record: PeerRecord, peer: Peer) -> bool:
    theirs = (peer.name, peer.nick, peer.uid, peer.version, peer.short_id)
    return record.summary == theirs and record.connections() == peer.connections


def _state(peers: Peers) -> dict[str, Any]:
    return {
        str(peer.name): (
            peer.nick,
            peer.uid,
            peer.version,
            peer.short_id,
            dict(peer.connections),
        )
        for peer in peers
    }


def _expected(listed: list[dict[str, Any]]) -> dict[str, Any]:
    found = [_peer_of_state(fields) for fields in listed]
    return {
        str(peer.name): (
            peer.nick,
            peer.uid,
            peer.version,
            peer.short_id,
            dict(peer.connections),
        )
        for peer in found
    }


@pytest.mark.parametrize("vector", VECTORS["vectors"], ids=lambda vector: vector["name"])
def test_updates_both_ways(vector: dict[str, Any]) -> None:
    expected = [
        _peer_of_update(fields) for fields in vector["peers" if "peers" in vector else "decoded"]
    ]
    records = decode_update(bytes.fromhex(vector["bytes"]))
    assert len(records) == len(expected)
    assert all(_same(record, peer) for record, peer in zip(records, expected, strict=True))
    again = decode_update(encode_update(expected))
    assert all(_same(record, peer) for record, peer in zip(again, expected, strict=True))
    # ours are 65, 66, 67 where that process happened to use 64 and so on: equal but for the ids
    assert len(encode_update(expected)) == len(bytes.fromhex(vector["bytes"]))


def _table(listed: list[dict[str, Any]]) -> Peers:
    (ours,) = [fields for fields in listed if fields["is_ourself"]]
    peers = Peers(_peer_of_state(ours), random.Random(1))
    for fields in listed:
        if not fields["is_ourself"]:
            peers.acquire_or_add(_peer_of_state(fields))[0].references = 0
    return peers


@pytest.mark.parametrize("case", VECTORS["merge_cases"], ids=lambda case: case["name"])
def test_merges(case: dict[str, Any]) -> None:
    peers = _table(case["before"])
    version = peers.ourself.version
    merge = peers.apply_update(bytes.fromhex(case["update_bytes"]))
    assert case["error"] is None
    assert _state(peers) == _expected(case["after"])
    assert sorted(str(name) for name in merge.names) == sorted(case["names_in_update"])
    assert sorted(str(name) for name in merge.changed) == sorted(case["names_new_or_changed"])
    assert merge.self_modified == (peers.ourself.version != version)
    peers.collect()
    assert _state(peers) == _expected(case["after_garbage_collect"])


@pytest.mark.parametrize("case", VECTORS["decode_errors"], ids=lambda case: str(len(case["bytes"])))
def test_truncated_updates(case: dict[str, Any]) -> None:
    update = bytes.fromhex(case["bytes"])
    if case["error"] is None:
        decode_update(update)
        return
    peers = Peers(Peer(PeerName.from_int(1)), random.Random(1))
    with pytest.raises(RemoteProtocolError) as caught:
        peers.apply_update(update)
    assert str(caught.value) == case["error"]
    assert len(peers) == 1


TWENTY = bytes.fromhex(
    next(vector["bytes"] for vector in VECTORS["vectors"] if vector["name"] == "twenty_peers")
)


@given(st.integers(0, len(TWENTY) - 1), st.integers(0, 255))
def test_a_damaged_update_is_merged_or_refused_whole(position: int, value: int) -> None:
    update = bytearray(TWENTY)
    update[position] = value
    peers = Peers(Peer(PeerName.from_int(1), uid=1), random.Random(1))
    try:
        peers.apply_update(bytes(update))
    except RemoteProtocolError:
        assert len(peers) == 1
    peers.collect()
    assert [peer.name for peer in peers] == [PeerName.from_int(1)]


def _described(number: int, version: int, *remotes: int, uid: int = 7, short: int = 0) -> Peer:
    peer = Peer(PeerName.from_int(number), f"host{number}", uid, version, short or number)
    records = [
        ConnectionRecord(PeerName.from_int(remote), f"192.0.2.{remote}:6783", True, True)
        for remote in remotes
    ]
    peer.set_connections({record.remote: record for record in records})
    return peer


def test_a_repeated_update_changes_nothing() -> None:
    peers = Peers(Peer(PeerName.from_int(1), uid=1), random.Random(1))
    update = encode_update([_described(2, 3, 1, 3), _described(3, 4, 2)])
    assert len(peers.apply_update(update).changed) == 2
    generation = peers.generation
    merge = peers.apply_update(update)
    assert (len(merge.names), len(merge.changed), peers.generation) == (2, 0, generation)


def test_encoding_follows_every_change() -> None:
    peers = Peers(_described(1, 0), random.Random(1))
    other = Peers(_described(9, 0), random.Random(1))
    names = [PeerName.from_int(1)]
    for remote in (2, 3):
        record = ConnectionRecord(PeerName.from_int(remote), "192.0.2.1:6783", True, False)
        peers.set_own_connection(record)
        other.apply_update(peers.encode(names))
        copy = other.get(PeerName.from_int(1))
        assert copy is not None
        assert copy.connections == peers.ourself.connections
        assert copy.version == peers.ourself.version == remote - 1
    peers.drop_own_connection(PeerName.from_int(2))
    other.apply_update(peers.encode([*names, PeerName.from_int(77)]))
    assert other.get(PeerName.from_int(1)).neighbours == {PeerName.from_int(3)}  # type: ignore[union-attr]
    assert peers.encode([PeerName.from_int(77)]) == b""


def test_the_highest_version_does_not_wrap() -> None:
    peers = Peers(_described(1, 5), random.Random(1))
    stale = encode_update([_described(1, VERSION_END, uid=6)])
    assert peers.apply_update(stale).self_modified
    assert peers.ourself.version == VERSION_END
    assert not peers.apply_update(stale).self_modified
    peers.bump_version()
    assert peers.ourself.version == VERSION_END


def test_number_of_peers_is_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(peers_module, "PEERS_MAX", 4)
    peers = Peers(_described(1, 0), random.Random(1))
    with pytest.raises(RemoteProtocolError, match="more than"):
        peers.apply_update(encode_update([_described(2, 1, 3, 4, 5)]))
    assert len(peers) == 1
    peers.apply_update(encode_update([_described(2, 1, 3, 4)]))
    assert len(peers) == 4


def test_references_protect_from_collection() -> None:
    peers = Peers(_described(1, 0), random.Random(1))
    peer, _ = peers.acquire_or_add(_described(2, 0))
    assert peers.collect().removed == ()
    again, _ = peers.acquire_or_add(_described(2, 9, uid=99))
    assert again is peer
    assert peer.uid == 7
    peers.release(peer)
    peers.release(peer)
    assert peers.collect().removed == (peer,)
    assert peers.acquire(PeerName.from_int(2)) is None


def test_a_lower_name_takes_our_short_id() -> None:
    peers = Peers(_described(5, 0, short=100), random.Random(1))
    merge = peers.apply_update(encode_update([_described(2, 1, 5, short=100)]))
    assert merge.self_modified
    assert peers.ourself.short_id != 100
    assert peers.ourself.version == 1
    assert peers.short_ids.owner(100) == PeerName.from_int(2)
    higher = peers.apply_update(
        encode_update([_described(9, 1, 5, short=peers.ourself.short_id or 0)])
    )
    assert not higher.self_modified


def test_short_id_sequence() -> None:
    recorded = load("peer_names")
    ourself = PeerName.parse(recorded["ourself_in_sequence"])
    table = ShortIDs()
    for step in recorded["short_id_ownership_sequence"]:
        act = table.add if step["op"] == "add" else table.delete
        lost = act(step["short_id"], PeerName.parse(step["peer"]))
        assert (lost == ourself) == step["local_peer_must_pick_new_id"]
        owner = table.owner(step["short_id"])
        assert (str(owner) if owner else "") == step["owner_after"]


def test_the_last_free_short_id_is_found_and_then_none() -> None:
    table = ShortIDs()
    for number in range(SHORT_IDS):
        if number != 2017:
            table.add(number, PeerName.from_int(1))
    assert table.choose(random.Random(1)) == 2017
    table.add(2017, PeerName.from_int(1))
    assert table.choose(random.Random(1)) is None


def test_in_a_large_mesh_only_neighbours_of_legacy_peers_replace_a_short_id() -> None:
    peers = Peers(_described(5, 0, short=100), random.Random(1))
    crowd = [Peer(PeerName.from_int(10 + n)) for n in range(peers_module.COMPETING_PEERS_MAX)]
    merge = peers.apply_update(encode_update([*crowd, _described(2, 1, 5, short=100)]))
    assert not merge.self_modified
    assert not peers.replace_lost_short_id()
    assert (peers.ourself.short_id, peers.ourself.version) == (100, 0)
    peers.next_to_legacy_peer = True
    assert peers.replace_lost_short_id()
    assert peers.short_ids.owner(peers.ourself.short_id or 0) == peers.ourself.name
    assert not peers.replace_lost_short_id()


@pytest.mark.slow
@given(st.sampled_from([0, 3, 126]), st.lists(st.tuples(st.integers(3, 7), st.booleans())))
def test_a_growing_list_is_read_as_it_was_sent(count: int, steps: list[tuple[int, bool]]) -> None:
    table = Peers(Peer(PeerName.from_int(1)), random.Random(1))
    sender = Peer(PeerName.from_int(2), uid=2)
    names = map(PeerName.from_int, range(10, 10 + count))
    listed = {name: ConnectionRecord(name, "10.0.0.1:6783", True, True) for name in names}
    for number, established in steps:
        name = PeerName.from_int(number)
        listed[name] = ConnectionRecord(name, "10.0.0.2:40000", False, established)
        sender.set_connections(dict(listed))
        sender.version += 1
        table.apply_update(update := encode_update([sender]))
        assert table.get(sender.name).connections == listed
        assert table.encode([sender.name]) == update
