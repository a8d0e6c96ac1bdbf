"""Tests of which DNS responses the node learns from, and when it lets a response reach the pod."""

from __future__ import annotations

import json

import pytest

from tests.policy.domains.packets import (
    FIN,
    POD,
    RESOLVER,
    SYN,
    framed,
    passing,
    resolved,
    tcp,
    udp,
)
from weftnet.linux.packet_filter.packet_queue import QueuedPacket, Verdict
from weftnet.policy.domains.learned import LearnedAddresses, Subject
from weftnet.policy.domains.reader import (
    BURST_S,
    CROWDED,
    HOLD_S,
    QUEUED_MAX,
    QUEUED_SHARE,
    ResponseReader,
)
from weftnet.policy.domains.resolvers import Resolvers, find_resolvers, read_service, read_slice
from weftnet.policy.rules.model import Domains

QUIET = "10.32.0.2"
#: A pod of a tenant has this address, which a slice still lists.
REUSED = "10.32.0.54"
WANTED, UNWANTED = resolved("www.a.io", "192.0.2.1"), resolved("b.io", "192.0.2.2")


def resolvers(name: str = "kube-dns", app: str = "", *configured: str) -> Resolvers:
    service = {
        "metadata": {"name": name, "labels": {"k8s-app": app}},
        "spec": {
            "clusterIPs": ["10.96.0.10", "fd00::10"],
            "ports": [{"name": "dns", "port": 53}, {"name": "metrics", "port": 9153}],
        },
    }
    backends = {
        "metadata": {"name": "x", "labels": {"kubernetes.io/service-name": name}},
        "endpoints": [{"addresses": [RESOLVER]}, {"addresses": [REUSED]}],
        "ports": [{"name": "dns", "port": 53}, {"name": "metrics", "port": 9153}],
    }
    found = read_service(json.dumps(service).encode())
    assert found is not None
    return find_resolvers([found], [read_slice(json.dumps(backends).encode())], configured)


def test_which_service_is_the_clusters_dns() -> None:
    for each in (resolvers(), resolvers("coredns", "kube-dns"), resolvers("my", "", "10.96.0.10")):
        assert each.backends == {(RESOLVER, 53), (REUSED, 53)}
    assert resolvers("my").backends == frozenset()


@pytest.fixture
def reader() -> ResponseReader:
    learned = LearnedAddresses()
    peers = frozenset({Domains(("*.a.io",))})
    learned.set_subjects({each: Subject(each, peers) for each in (POD, QUIET)})
    namespaces = {RESOLVER: "kube-system", REUSED: "shop"}
    made = ResponseReader(learned, lambda address: namespaces.get(address, ""))
    made.resolvers = resolvers("kube-dns", "", "192.0.2.53")
    return made


@pytest.mark.parametrize(
    ("source", "is_local", "counts"),
    [
        (RESOLVER, False, True),
        (REUSED, False, False),
        ("192.0.2.53", False, True),
        ("192.0.2.54", True, False),
        ("10.96.0.10", True, True),
        ("169.254.20.10", True, True),
        ("169.254.20.10", False, False),
    ],
)
def test_whose_responses_count(
    reader: ResponseReader, source: str, is_local: bool, counts: bool
) -> None:
    reader.add([QueuedPacket(1, is_local, udp(WANTED, source=source))], 0)
    assert reader.take_turn(0) is counts
    assert reader.take_verdicts() == ([] if counts else [Verdict(1, passes=False)])
    reader.add([QueuedPacket(2, is_local, udp(UNWANTED, source=source))], 0)
    reader.take_turn(0)
    assert passing(reader) == [2]


def turn(reader: ResponseReader, number: int, message: bytes, pod: str = POD) -> list[int]:
    reader.add([QueuedPacket(number, False, udp(message, pod))], 0)
    reader.take_turn(0)
    return passing(reader)


def test_a_response_waits_for_the_commit_that_has_its_addresses(reader: ResponseReader) -> None:
    assert turn(reader, 1, UNWANTED) == [1]
    assert turn(reader, 2, WANTED) == []
    first = reader.begin_commit()
    assert turn(reader, 3, WANTED) == []
    assert turn(reader, 4, UNWANTED, QUIET) == [4]
    assert turn(reader, 5, resolved("cdn.a.io", "192.0.2.3")) == []
    reader.end_commit(first)
    assert passing(reader) == [2, 3]
    reader.end_commit(reader.begin_commit())
    assert passing(reader) == [5]
    assert turn(reader, 6, WANTED) == [6]


def test_a_busy_pod_delays_no_other_and_late_responses_are_dropped(reader: ResponseReader) -> None:
    reader.add([QueuedPacket(number, False, udp(WANTED)) for number in range(400)], 0)
    assert turn(reader, 400, UNWANTED, QUIET) == [400]
    assert reader.is_busy
    reader.take_turn(HOLD_S)
    assert set(reader.take_verdicts()) == {Verdict(each, passes=False) for each in range(400)}
    assert (reader.read, reader.late) == (2, 400)


def test_only_new_addresses_wait_for_a_commit_that_fails(reader: ResponseReader) -> None:
    turn(reader, 1, WANTED)
    reader.end_commit(reader.begin_commit())
    new = resolved("www.a.io", "192.0.2.9")
    assert turn(reader, 2, new) == [1]
    reader.begin_commit()
    reader.take_turn(HOLD_S)
    assert turn(reader, 3, new) + turn(reader, 4, WANTED) + turn(reader, 5, UNWANTED) == [4, 5]
    reader.end_commit(reader.begin_commit())
    assert passing(reader) == [3]


def test_busy_pods_do_not_fill_the_queue(reader: ResponseReader) -> None:
    for pod in range(100, 120):
        reader.add([QueuedPacket(0, False, udp(WANTED, f"10.32.0.{pod}"))] * (QUEUED_MAX + 1), 0)
    assert 20 * (QUEUED_MAX + 1) - reader.over_limit == CROWDED + 4 * QUEUED_SHARE
    assert passing(reader) == []
    assert 1 in turn(reader, 1, UNWANTED, QUIET)


@pytest.mark.parametrize("busy_pods", [1, 3])
def test_busy_pods_do_not_fill_a_local_resolvers_send_buffer(
    reader: ResponseReader, busy_pods: int
) -> None:
    def admitted(pods: list[str], count: int, now: float, *, is_local: bool = True) -> int:
        before = reader.over_limit
        reader.add([QueuedPacket(0, is_local, udp(UNWANTED, pod)) for pod in pods] * count, now)
        return len(pods) * count - (reader.over_limit - before)

    busy = [f"10.32.1.{number}" for number in range(busy_pods)]
    queued = admitted(busy, 1, 0) + admitted(busy, 300, BURST_S)
    # half of the default buffer holds 128 datagrams with a truesize of 832
    assert 100 <= queued < 128
    assert admitted([QUIET], 300, BURST_S) == 300
    assert admitted(busy, 10, BURST_S, is_local=False) == 10 * busy_pods
    while reader.is_busy:
        reader.take_turn(BURST_S)
    assert admitted(busy, 300, BURST_S) == 300 * busy_pods


def test_a_full_pod_gets_only_known_addresses(
    reader: ResponseReader, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("weftnet.policy.domains.learned.ENTRIES_MAX", 1)
    turn(reader, 1, WANTED)
    turn(reader, 2, resolved("www.a.io", "192.0.2.9"))
    turn(reader, 3, WANTED, QUIET)
    reader.end_commit(reader.begin_commit())
    assert (turn(reader, 4, WANTED), reader.over_limit) == ([1, 3, 4], 1)


def verdicts(reader: ResponseReader, packet: bytes) -> list[Verdict]:
    reader.add([QueuedPacket(1, False, packet)], 0)
    reader.take_turn(0)
    return reader.take_verdicts()


def test_what_cannot_be_read_does_not_pass(reader: ResponseReader) -> None:
    assert verdicts(reader, udp(WANTED)[:-1]) == [Verdict(1, passes=False)]
    for harmless in (b"", framed(UNWANTED)):
        assert verdicts(reader, tcp(harmless, 101)) == [Verdict(1)]
    for payload in (framed(WANTED), framed(WANTED)[:-1], WANTED, bytes(4)):
        assert verdicts(reader, tcp(payload, 101))[0].replacement
    assert not reader.has_pending


def test_a_retransmitted_segment_waits_too(reader: ResponseReader) -> None:
    for packet in (tcp(b"", 100, SYN), tcp(framed(WANTED)[:2], 101), tcp(b"", 100, SYN)):
        assert verdicts(reader, packet) == [Verdict(1)]
    assert verdicts(reader, tcp(WANTED, 103, FIN)) == []
    reader.take_turn(HOLD_S)
    assert verdicts(reader, tcp(WANTED, 103, FIN)) == [Verdict(1, passes=False)]
    reader.end_commit(reader.begin_commit())
    assert passing(reader) == [1]
