"""Tests of the Sans-IO core of control's link to the router, and of the deltas that it sends."""

from __future__ import annotations

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.control.router_link.fake_router import READY, report
from weftnet.contract.ipc import (
    SCHEMA_VERSION,
    BridgeRepaired,
    BroadcastRoute,
    ConnectionSpec,
    MessageReader,
    NeedSnapshot,
    OverlayEstablished,
    OverlayMessage,
    PathMtuChanged,
    PeerSpec,
    ReportRequest,
    RouterHello,
    Snapshot,
    SnapshotDelta,
    UnicastRoute,
    decode_for_router,
    encode,
)
from weftnet.control.router_link.link_core import (
    Action,
    BecameReady,
    Close,
    LinkCore,
    OverlayEvent,
    ReportArrived,
    RouterEvent,
    RouterJoined,
    RouterLost,
    Send,
    diff,
)

STATE = Snapshot(seq=1, name=b"oneof6", nick="us")
HELLO = encode(RouterHello(SCHEMA_VERSION, 77, 1))


def _sent(actions: list[Action]) -> list[object]:
    """Return the messages that the actions write."""
    reader = MessageReader()
    bodies = [
        body for action in actions if isinstance(action, Send) for body in reader.feed(action.data)
    ]
    return [decode_for_router(body) for body in bodies]


def _connected() -> tuple[LinkCore, int]:
    core = LinkCore(STATE)
    session = core.open()
    core.receive(session, HELLO)
    return core, session


def test_a_session_counts_only_after_its_hello() -> None:
    core = LinkCore(STATE)
    session = core.open()
    assert core.router_pid is None
    assert core.replace(Snapshot(1, b"oneof6", "us", peers=(PeerSpec(b"2ndof6", "x"),))) == []
    actions = core.receive(session, HELLO)
    (snapshot,) = _sent(actions)
    assert isinstance(snapshot, Snapshot)
    assert (snapshot.seq, len(snapshot.peers)) == (2, 1)
    assert core.router_pid == 77


def test_deltas_are_numbered_without_a_gap() -> None:
    core, _ = _connected()
    for count in range(1, 4):
        peers = tuple(PeerSpec(bytes([0, 0, 0, 0, 0, n]), "x") for n in range(count))
        (delta,) = _sent(core.replace(Snapshot(1, b"oneof6", "us", peers=peers)))
        assert isinstance(delta, SnapshotDelta)
        assert delta.seq == 1 + count
    assert core.replace(core.snapshot) == []


def test_per_packet_reasons_are_sent_only_when_they_change() -> None:
    core, _ = _connected()
    state = Snapshot(1, b"oneof6", "us", per_packet=("", "a limit"))
    assert _sent(core.replace(state)) == [SnapshotDelta(2, per_packet=("", "a limit"))]
    assert core.replace(state) == []


def test_changes_for_a_slow_router_are_merged_into_one() -> None:
    names = [bytes([0, 0, 0, 0, 0, n]) for n in range(5)]

    def state(count: int, *cut: bytes) -> Snapshot:
        peers = tuple(PeerSpec(name, "x") for name in names)
        links = tuple(ConnectionSpec(name, "10.0.0.2", 6783, conn=1) for name in names[:count])
        return Snapshot(1, b"oneof6", "us", peers=peers, connections=links, cut=cut)

    core, session = _connected()
    core.replace(state(5))
    core.pause(session)
    assert core.replace(state(4, names[4])) == []
    assert core.replace(state(3, names[3])) == []
    assert core.replace(state(2)) == []
    (delta,) = _sent(core.resume(session))
    assert isinstance(delta, SnapshotDelta)
    assert (delta.seq, delta.connections_gone) == (3, tuple(names[2:]))
    assert delta.cut == tuple(names[3:])  # each is reported once
    assert core.resume(session) == []
    (delta,) = _sent(core.replace(state(1)))
    assert isinstance(delta, SnapshotDelta)
    assert (delta.seq, delta.connections_gone, delta.cut) == (4, (names[1],), ())


def test_a_new_nickname_takes_a_snapshot_and_a_new_name_is_refused() -> None:
    core, _ = _connected()
    (snapshot,) = _sent(core.replace(Snapshot(1, b"oneof6", "renamed")))
    assert isinstance(snapshot, Snapshot)
    assert (snapshot.seq, snapshot.nick) == (2, "renamed")
    with pytest.raises(ValueError, match="name of a running router"):
        core.replace(Snapshot(1, b"2ndof6", "us"))


def test_readiness_belongs_to_the_connection() -> None:
    core, session = _connected()
    assert core.receive(session, encode(READY)) == [BecameReady(77, READY)]
    assert (core.ready, core.router_pid) == (READY, 77)
    assert core.closed(session) == [RouterLost(77, was_ready=True)]
    assert (core.ready, core.router_pid) == (None, None)
    assert core.closed(session) == []


def test_the_newer_router_wins() -> None:
    core, old = _connected()
    core.receive(old, encode(READY))
    new = core.open()
    actions = core.receive(new, encode(RouterHello(SCHEMA_VERSION, 78, 2)))
    assert actions[:2] == [
        Close(old, "replaced by router with pid 78"),
        RouterLost(77, was_ready=True),
    ]
    assert isinstance(_sent(actions)[0], Snapshot)
    assert core.receive(old, encode(READY)) == []
    assert core.closed(old) == []
    assert core.router_pid == 78


def test_another_schema_is_refused_with_a_plain_message() -> None:
    core = LinkCore(STATE)
    session = core.open()
    (close,) = core.receive(session, encode(RouterHello(SCHEMA_VERSION + 1, 1, 1)))
    assert isinstance(close, Close)
    assert close.fault
    assert f"schema {SCHEMA_VERSION + 1}, control {SCHEMA_VERSION}" in close.reason
    assert "install the same release" in close.reason
    assert core.router_pid is None


def test_reports_and_requests() -> None:
    core, session = _connected()
    ident, actions = core.request_report(5)
    assert _sent(actions) == [ReportRequest(ident, 5)]
    assert core.receive(session, encode(report(ident))) == [ReportArrived(report(ident))]
    other, _ = core.request_report(5)
    assert other != ident
    core.closed(session)
    assert core.request_report(5)[1] == []


def test_events_and_snapshot_requests_may_share_a_chunk() -> None:
    core, session = _connected()
    repaired = BridgeRepaired("port was gone", 1)
    actions = core.receive(session, encode(repaired) + encode(NeedSnapshot(1, 3)))
    assert actions[0] == RouterEvent(repaired)
    assert _sent(actions) == [STATE]


def test_only_a_measured_path_mtu_that_differs_from_the_last_is_an_event() -> None:
    core, session = _connected()
    connect = [(65473, 0), (1438, 1500), (1438, 1500)]
    values = [*connect, *connect, (1200, 1500), (1200, 1500), (1438, 1500)]
    reports = [PathMtuChanged(bytes(6), *each) for each in values]
    actions = core.receive(session, b"".join(map(encode, reports)))
    assert actions == [RouterEvent(reports[-3]), RouterEvent(reports[-1])]


def test_a_second_hello_closes() -> None:
    core, session = _connected()
    actions = core.receive(session, HELLO)
    assert actions == [Close(session, "sent hello twice", fault=True), RouterLost(77, False)]


def test_a_fresh_router_never_gets_keys_that_another_may_have_used() -> None:
    names = (b"2ndof6", b"3rdof6")
    sealed = ConnectionSpec(names[0], "10.0.0.2", 6783, conn=1, cipher="secretbox", key=b"k" * 32)
    clear = ConnectionSpec(names[1], "10.0.0.3", 6783, conn=2)
    core = LinkCore(
        Snapshot(
            seq=1,
            name=b"oneof6",
            nick="us",
            peers=tuple(PeerSpec(name, "x") for name in names),
            connections=(sealed, clear),
            unicast=tuple(UnicastRoute(name, name) for name in names),
            broadcast=(BroadcastRoute(b"oneof6", names),),
        )
    )
    seen = []
    for instance in (1, 1, 2):
        session = core.open()
        *_, send, joined = core.receive(session, encode(RouterHello(SCHEMA_VERSION, 77, instance)))
        (snapshot,) = _sent([send])
        assert isinstance(snapshot, Snapshot)
        assert isinstance(joined, RouterJoined)
        seen.append((joined.fresh, snapshot.seq, snapshot.connections))
    both = (sealed, clear)
    assert seen == [(True, 1, both), (False, 1, both), (True, 2, (clear,))]
    assert core.snapshot.unicast == (UnicastRoute(names[1], names[1]),)
    assert core.snapshot.broadcast == (BroadcastRoute(b"oneof6", names[1:]),)


def test_overlay_messages_pass_in_both_directions() -> None:
    core, session = _connected()
    said = OverlayMessage(b"2ndof6", 3, 3, b"\x05\x9e")
    assert _sent(core.send_overlay(said)) == [said]
    for event in (said, OverlayEstablished(b"2ndof6", 3)):
        assert core.receive(session, encode(event)) == [OverlayEvent(event)]


def test_keys_are_not_shown() -> None:
    shown = repr(ConnectionSpec(b"2ndof6", "10.0.0.2", 6783, cipher="secretbox", key=b"K" * 32))
    assert "KKK" not in shown
    assert "secretbox" in shown


@given(st.lists(st.binary(max_size=80), max_size=5), st.booleans())
def test_any_bytes_close_or_wait_and_never_raise(chunks: list[bytes], greeted: bool) -> None:
    core, session = _connected() if greeted else (LinkCore(STATE), 0)
    if not greeted:
        session = core.open()
    closed = False
    for chunk in chunks:
        actions = core.receive(session, chunk)
        assert not (closed and actions), "a closed session does nothing any more"
        closed = closed or any(isinstance(action, Close) for action in actions)
    if closed:
        assert core.router_pid is None


@given(st.integers(1, 50))
def test_byte_by_byte_is_the_same(step: int) -> None:
    stream = HELLO + encode(READY) + encode(NeedSnapshot(0, 0))
    whole, pieces = LinkCore(STATE), LinkCore(STATE)
    expected = whole.receive(whole.open(), stream)
    session = pieces.open()
    got: list[Action] = []
    for start in range(0, len(stream), step):
        got += pieces.receive(session, stream[start : start + step])
    assert got == expected


_NAMES = st.sampled_from([bytes([0, 0, 0, 0, 0, n]) for n in range(1, 6)])
_PEERS = st.dictionaries(_NAMES, st.sampled_from(["a", "b"])).map(
    lambda peers: tuple(PeerSpec(name, nick) for name, nick in sorted(peers.items()))
)
_CONNECTIONS = st.dictionaries(_NAMES, st.sampled_from([1, 2])).map(
    lambda ports: tuple(
        ConnectionSpec(name, "10.0.0.1", port) for name, port in sorted(ports.items())
    )
)
_UNICAST = st.dictionaries(_NAMES, _NAMES).map(
    lambda routes: tuple(UnicastRoute(*route) for route in sorted(routes.items()))
)
_BROADCAST = st.dictionaries(_NAMES, st.tuples(_NAMES)).map(
    lambda routes: tuple(BroadcastRoute(*route) for route in sorted(routes.items()))
)
_STATES = st.builds(
    Snapshot,
    seq=st.just(5),
    name=st.just(b"oneof6"),
    nick=st.just("us"),
    peers=_PEERS,
    connections=_CONNECTIONS,
    unicast=_UNICAST,
    broadcast=_BROADCAST,
)


def _apply(old: Snapshot, delta: SnapshotDelta) -> Snapshot:
    """Apply a delta to a snapshot by the rules of weftnet/contract/ipc.py."""
    peers = {peer.name: peer for peer in old.peers} | {peer.name: peer for peer in delta.peers}
    connections = {each.peer: each for each in old.connections}
    connections |= {each.peer: each for each in delta.connections}
    for name in delta.peers_gone:
        del peers[name]
    for name in delta.connections_gone:
        del connections[name]
    return msgspec.structs.replace(
        old,
        seq=delta.seq,
        peers=tuple(peers[name] for name in sorted(peers)),
        connections=tuple(connections[name] for name in sorted(connections)),
        unicast=old.unicast if delta.unicast is None else delta.unicast,
        broadcast=old.broadcast if delta.broadcast is None else delta.broadcast,
    )


@pytest.mark.slow
@given(_STATES, _STATES)
def test_old_plus_delta_is_new(old: Snapshot, new: Snapshot) -> None:
    delta = diff(old, new)
    if delta is None:
        assert old == new
        return
    assert delta.seq == 6
    assert _apply(old, delta) == msgspec.structs.replace(new, seq=6)
    assert not set(delta.peers) & set(old.peers), "unchanged peers travel for nothing"
    assert not set(delta.connections) & set(old.connections)


@given(_STATES)
def test_equal_states_need_no_delta(state: Snapshot) -> None:
    assert diff(state, msgspec.structs.replace(state, seq=99)) is None


def test_identity_cannot_change() -> None:
    state = Snapshot(1, b"oneof6", "us")
    for other in (Snapshot(1, b"2ndof6", "us"), Snapshot(1, b"oneof6", "them")):
        with pytest.raises(ValueError, match="name or nickname"):
            diff(state, other)
