"""Tests of IPAM's gossip and unicast messages, with bytes from Weave Net and with hostile input."""

from __future__ import annotations

from typing import Any

import pytest

from tests.golden import load
from tests.ipam.shapes import claims_map, entries_of, peer, range_of, seeds_of, sorted_values
from weftnet.base.go import gob
from weftnet.ipam import wire
from weftnet.ipam.address import Range
from weftnet.ipam.ring.paxos import Claims, NodeId, ProposalId
from weftnet.ipam.ring.paxos import seeds_of as seeds_of_value
from weftnet.ipam.store import RingEntry
from weftnet.ipam.wire import GossipState, RingState

VECTORS = load("ipam_gossip")


def ring_state(item: dict[str, Any]) -> RingState:
    return RingState(range_of(item), peer(item["peer"]), tuple(entries_of(item)), seeds_of(item))


def wanted_state(case: dict[str, Any]) -> GossipState:
    return GossipState(
        case["now"],
        {peer(name): nick for name, nick in (case["nicknames"] or {}).items()},
        None if case["paxos"] is None else claims_map(case["paxos"]),
        None if case["ring"] is None else ring_state(case["ring"]),
    )


def comparable(state: GossipState) -> tuple[object, ...]:
    paxos = None if state.paxos is None else sorted_values(dict(state.paxos))
    return state.now, dict(state.nicknames), paxos, state.ring


@pytest.mark.parametrize("case", VECTORS["gossip"], ids=lambda case: case["name"])
def test_state(case: dict[str, Any]) -> None:
    wanted = comparable(wanted_state(case))
    found = wire.decode_state(bytes.fromhex(case["bytes"]))
    assert comparable(found) == wanted
    again = wire.decode_state(wire.encode_state(found))
    assert comparable(again) == wanted


@pytest.mark.parametrize("case", VECTORS["gossip"], ids=lambda case: case["name"])
def test_our_bytes_have_the_same_form(case: dict[str, Any]) -> None:
    """Which fields are present is part of the form: an empty map is not no map."""
    theirs = bytes.fromhex(case["bytes"])
    ours = wire.encode_state(wire.decode_state(theirs))
    value, wanted = gob.Decoder(ours).next(), gob.Decoder(theirs).next()
    wanted.setdefault("Nicknames", {})  # we always send some
    assert _sorted(value) == _sorted(wanted)


def _messages(stream: bytes) -> list[tuple[int, bytes]]:
    """Type id, negative for a definition, and body of each message; ids fit in a byte."""
    found = []
    while stream:
        length, stream = stream[0], stream[1:]
        if length > gob.SHORT_MAX:
            size = 256 - length
            length, stream = int.from_bytes(stream[:size], "big"), stream[size:]
        number = stream[1]
        assert stream[0] == 0xFF
        found.append((-(number + 1) // 2 if number & 1 else number // 2, stream[2:length]))
        stream = stream[length:]
    return found


@pytest.mark.parametrize("case", VECTORS["gossip"], ids=lambda case: case["name"])
def test_type_definitions_match_weave_nets(case: dict[str, Any]) -> None:
    """Byte for byte, but for the numbers of the types."""
    theirs = _messages(bytes.fromhex(case["bytes"]))
    ours = _messages(wire.encode_state(wire.decode_state(bytes.fromhex(case["bytes"]))))
    ids = {-one: -other for (one, _), (other, _) in zip(ours, theirs, strict=True) if one < 0}
    assert len(ids) == len(ours) - 1
    for (_, body), (_, wanted) in zip(ours[:-1], theirs[:-1], strict=True):
        assert len(body) == len(wanted)
        for at, (byte, other) in enumerate(zip(body, wanted, strict=True)):
            assert byte == other or (body[at - 1] == 0xFF and ids[byte // 2] == other // 2)


def _sorted(value: Any) -> Any:
    if isinstance(value, dict):
        return sorted((str(key), _sorted(item)) for key, item in value.items())
    return value


@pytest.mark.parametrize("case", VECTORS["unicast"])
def test_unicast(case: dict[str, Any]) -> None:
    payload = bytes.fromhex(case["payload"])
    if case["kind"] == "ring update":
        assert payload[0] == wire.RING_UPDATE
        assert wire.decode_state(payload[1:]).ring == ring_state(case["ring"])
        assert wire.encode_ring_update(payload[1:]) == payload
        return
    where = range_of(case)
    assert wire.decode_range(payload[1:]) == where
    ours = (
        wire.encode_space_request(where)
        if case["kind"] == "space request"
        else wire.encode_denial(where)
    )
    assert ours[0] == payload[0]
    assert wire.decode_range(ours[1:]) == where


@pytest.mark.parametrize("case", load("ipam_ring")["merge"], ids=lambda case: case["name"])
def test_a_ring_by_itself(case: dict[str, Any]) -> None:
    found = wire.decode_ring(bytes.fromhex(case["incoming_gob"]))
    assert found == ring_state(case["incoming"])


@pytest.mark.parametrize("run", load("ipam_paxos")["runs"], ids=lambda run: run["name"])
def test_claims_by_themselves(run: dict[str, Any]) -> None:
    for step in run["steps"]:
        if step["op"] == "deliver":
            found = wire._paxos(gob.Decoder(bytes.fromhex(step["message_gob"])).next())
            assert sorted_values(found) == claims_map(step["message"])


@pytest.mark.parametrize("case", VECTORS["normalize_consensus"])
def test_seeds_of_a_decision(case: dict[str, Any]) -> None:
    agreed = map(peer, case["consensus_value"] or ())
    assert seeds_of_value(agreed) == tuple(map(peer, case["ring_seeds"] or ()))


def _struct_of(*fields: str) -> bytes:
    """A stream with one struct of these unsigned fields, of which the first is sent, a 1."""
    kind = gob.define_struct(gob.FIRST_TYPE_ID, "T", [(field, gob.UINT) for field in fields])
    return kind + gob.message(gob.FIRST_TYPE_ID, gob.encode_fields([b"\1"]))


def test_unknown_fields_are_skipped() -> None:
    assert wire.decode_state(_struct_of("Future", "Now")) == GossipState()
    assert wire.decode_range(_struct_of("Future", "End")) == Range(0, 0)


def test_a_struct_without_any_known_field_is_refused() -> None:
    for read in (wire.decode_state, wire.decode_range, wire.decode_ring):
        with pytest.raises(gob.GobError, match="none of the fields"):
            read(_struct_of("Future", "now"))


def test_an_empty_map_of_claims_is_sent() -> None:
    data = wire.encode_state(GossipState(1, {1: "one"}, {}))
    assert wire.decode_state(data).paxos == {}
    assert wire.decode_state(wire.encode_state(GossipState(1, {1: "one"}))).paxos is None


def test_extreme_values_round_trip() -> None:
    top = NodeId((1 << 48) - 1, (1 << 64) - 1)
    state = GossipState(
        -5,
        {(1 << 48) - 1: "é" * 255},
        {top: Claims()},
        RingState(Range(0, 1 << 31), 0, (RingEntry(0, 0, (1 << 32) - 1, 0),), (0,)),
    )
    assert wire.decode_state(wire.encode_state(state)) == state


BAD_STATES = {
    "peer of 49 bits": GossipState(nicknames={1 << 48: "x"}),
    "long nickname": GossipState(nicknames={1: "x" * 256}),
    "negative range": GossipState(ring=RingState(Range(9, 3), 1)),
    "more entries than addresses": GossipState(
        ring=RingState(Range(0, 1), 1, (RingEntry(0, 1, 0, 0), RingEntry(1, 1, 0, 0)))
    ),
    "token of 33 bits": GossipState(
        ring=RingState(Range(0, 99), 1, (RingEntry(1 << 32, 1, 0, 0),))
    ),
    "version of 33 bits": GossipState(
        ring=RingState(Range(0, 99), 1, (RingEntry(1, 1, 1 << 32, 0),))
    ),
    "end of 33 bits": GossipState(ring=RingState(Range(0, 1 << 32), 1)),
    "too many seeds": GossipState(
        ring=RingState(Range(0, 9), 1, (), tuple(range(wire.PEERS_MAX + 1)))
    ),
    "too many nicknames": GossipState(nicknames=dict.fromkeys(range(wire.PEERS_MAX + 1), "")),
    "too many voters": GossipState(
        paxos=dict.fromkeys((NodeId(1, uid) for uid in range(wire.PEERS_MAX + 1)), Claims())
    ),
    "round of 64 bits": GossipState(
        paxos={NodeId(1, 1): Claims(promise=ProposalId(1 << 63, NodeId(1, 1)))}
    ),
}


@pytest.mark.parametrize("name", BAD_STATES)
def test_out_of_range_values_are_refused(name: str) -> None:
    with pytest.raises(gob.GobError):
        wire.decode_state(wire.encode_state(BAD_STATES[name]))


@pytest.mark.parametrize("field", ["Token", "Peer", "Version", "Free"])
@pytest.mark.parametrize(
    ("kind", "value"), [(gob.INT, gob.encode_int(-1)), (gob.STRING, gob.encode_string("x"))]
)
def test_entries_of_other_types_are_refused(field: str, kind: int, value: bytes) -> None:
    def ring(kind: int, value: bytes) -> bytes:
        entries = gob.encode_uint(1) + gob.encode_fields((value,))
        return (
            gob.define_struct(65, "Ring", [("End", gob.UINT), ("Entries", 66)])
            + gob.define_slice(66, 67, "entries")
            + gob.define_struct(67, "", [(field, kind)])
            + gob.message(65, gob.encode_fields((gob.encode_uint(9), entries)))
        )

    assert sum(wire.decode_ring(ring(gob.UINT, gob.encode_uint(1))).entries[0]) == 1
    with pytest.raises(gob.GobError, match="bad ring entry"):
        wire.decode_ring(ring(kind, value))


def test_other_values_are_refused() -> None:
    for data in (b"", b"\0", gob.uint_value(3), gob.string_value("x"), b"\xff" * 40):
        with pytest.raises(gob.GobError):
            wire.decode_state(data)
        with pytest.raises(gob.GobError):
            wire.decode_range(data)


def test_too_many_bytes_are_refused_unread() -> None:
    with pytest.raises(gob.GobError, match="gossip of"):
        wire.decode_state(bytes(wire.BYTES_MAX + 1))


def test_a_backward_range_is_refused() -> None:
    data = wire.encode_space_request(Range(5, 4))
    with pytest.raises(gob.GobError):
        wire.decode_range(data[1:])


def test_every_truncation_is_refused() -> None:
    for case in VECTORS["gossip"]:
        data = bytes.fromhex(case["bytes"])
        for length in range(0, len(data), 7):
            with pytest.raises(gob.GobError):
                wire.decode_state(data[:length])


def test_repeated_parts_of_a_state_are_decoded_once() -> None:
    def state(sender: int, free: int, count: int = 40, nick: str = "host") -> GossipState:
        entries = tuple(RingEntry(10 * n, n + 1, 1, free if n == 30 else 5) for n in range(count))
        nicks = dict.fromkeys(range(1, count + 1), nick)
        return GossipState(sender, nicks, None, RingState(Range(0, 1000), sender, entries))

    repeats = gob.Repeats()
    states = [state(1, 5), state(2, 5), state(1, 6), state(1, 6, 39), state(1, 6, 41, "other")]
    decoded = [wire.decode_state(wire.encode_state(each), repeats) for each in states]
    assert decoded == states
    assert decoded[0].nicknames is decoded[1].nicknames
    with pytest.raises(gob.GobError):
        wire.decode_state(wire.encode_state(states[-1])[:-9], repeats)


def test_only_the_size_of_a_message_limits_the_entries_of_a_ring() -> None:
    entries = tuple(RingEntry(n, 1, 0, 0) for n in range(65_537))
    state = GossipState(ring=RingState(Range(0, 1 << 20), 1, entries))
    assert wire.decode_state(wire.encode_state(state)) == state
