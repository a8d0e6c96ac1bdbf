"""Tests that A and AAAA records, received over IPv4 or IPv6, reach the nftables sets."""

from __future__ import annotations

import socket
from contextlib import closing
from itertools import product
from pathlib import Path

from tests.host.netns_host import sh
from tests.native.namespace import in_new_netns
from tests.policy.chance import both
from tests.policy.domains.packets import POD, RESOLVER, passing, resolved, udp
from weftnet.base.ip import Family
from weftnet.linux.packet_filter.packet_queue import QueuedPacket
from weftnet.policy.domains.interception import Diverted, Interception
from weftnet.policy.domains.journal import Journal
from weftnet.policy.domains.learned import Subject
from weftnet.policy.domains.reader import ResponseReader
from weftnet.policy.domains.resolvers import Resolvers
from weftnet.policy.domains.sets import DomainSets
from weftnet.policy.rules.model import Domains

PEER = Domains(("*.a.io",))
PODS, RESOLVERS = both(POD), both(RESOLVER)
ENDPOINTS = frozenset((each, 53) for each in RESOLVERS)


def reading(*addresses: str) -> tuple[DomainSets, ResponseReader]:
    sets = DomainSets()
    sets.set_subjects(dict.fromkeys(addresses, Subject("pod", frozenset({PEER}), addresses)))
    reader = ResponseReader(sets.learned, lambda _: "")
    reader.resolvers = Resolvers(ENDPOINTS)
    return sets, reader


@in_new_netns
def test_a_record_counts_for_its_own_family_whichever_it_came_by(tmp_path: Path) -> None:
    sh("ip link set lo up")
    for each in (*PODS, *RESOLVERS):
        sh(f"ip addr add {each} dev lo" + " nodad" * (":" in each))
    sets, reader = reading(*PODS)
    with closing(Interception()) as interception:
        interception.divert(Diverted(frozenset(PODS[:1]), ENDPOINTS))
        assert sh("nft list tables").split() == ["table", "ip", "weave-domain-responses"]
        interception.divert(Diverted(frozenset(PODS), ENDPOINTS, sets.patterns))
        for by, kind in product(range(2), repeat=2):
            family = Family.of(PODS[by]).af
            with (
                socket.socket(family, socket.SOCK_DGRAM) as server,
                socket.socket(family, socket.SOCK_DGRAM) as pod,
            ):
                server.bind((RESOLVERS[by], 53))
                pod.bind((PODS[by], 4000))
                pod.settimeout(10)
                target = both(f"192.0.2.{by}")[kind]
                server.sendto(response := resolved("www.a.io", target), pod.getsockname())
                reader.add(interception.queue.packets(), 0)
                assert reader.take_turn(0)
                sets.update()
                assert (PODS[kind], target) in sets[PEER, Family.of(target)].elements
                reader.end_commit(reader.begin_commit())
                interception.queue.decide(reader.take_verdicts())
                assert pod.recv(999) == response
    assert [len(sets[PEER, each].elements) for each in Family] == [2, 2]
    Journal(tmp_path).write(list(sets.learned), reader.resolvers)
    assert Journal(tmp_path).load() == (reader.resolvers, list(sets.learned))


def test_a_pod_learns_nothing_of_a_family_that_it_lacks() -> None:
    sets, reader = reading(POD)
    reader.add([QueuedPacket(1, False, udp(resolved("www.a.io", "2001:db8::1")))], 0)
    assert not reader.take_turn(0)
    assert (len(sets.learned), passing(reader)) == (0, [1])


def test_a_repetition_by_the_other_family_is_held_too() -> None:
    _, reader = reading(*PODS)
    response = resolved("www.a.io", "2001:db8::1")
    reader.add(
        [QueuedPacket(at, False, udp(response, PODS[at], RESOLVERS[at])) for at in (0, 1)], 0
    )
    assert reader.take_turn(0)
    assert passing(reader) == []
    reader.end_commit(reader.begin_commit())
    assert passing(reader) == [0, 1]
