"""Tests of the multicast membership queries that the router sends, and of their timing."""

from __future__ import annotations

import math

from scapy.layers.inet import IP
from scapy.layers.inet6 import ICMPv6MLQuery2, IPv6
from scapy.layers.l2 import Ether

from weftnet.lab.frames import bad_checksums, checksum
from weftnet.router.floods import Querier, Step, igmp_query, mld_query


def steps(querier: Querier, until: float) -> list[tuple[float, Step | None]]:
    found = []
    while (now := querier.deadline) <= until:
        assert querier.poll(now - 0.01) is None
        found.append((now, querier.poll(now)))
    return found


def test_the_igmp_query_takes_part_in_no_election() -> None:
    frame = igmp_query()
    ip = Ether(frame)[IP]
    assert (ip.src, ip.dst, ip.ttl, ip.proto, ip.len) == ("0.0.0.0", "224.0.0.1", 1, 2, 36)
    assert (bad_checksums(frame), checksum(frame[38:]), frame[38]) == ([], 0, 0x11)


def test_the_mld_query_loses_every_election() -> None:
    frame = Ether(mld_query())
    assert (frame[IPv6].src, frame[IPv6].hlim) == ("fe80::ffff:ffff:ffff:ffff", 1)
    frame[ICMPv6MLQuery2].cksum = None
    assert bytes(frame) == mld_query()


def test_rounds() -> None:
    querier = Querier()
    querier.listener_left(0)
    assert querier.deadline == math.inf
    querier.start(0)
    assert steps(querier, 2) == [(0, Step.QUERY), (1.5, Step.QUERY)]
    assert not querier.has_learned
    querier.start(2)
    assert steps(querier, 125) == [(3, Step.SWEEP), (125, Step.QUERY)]
    assert querier.has_learned
    querier.stop()
    assert (querier.has_learned, steps(querier, 1000)) == (False, [])


def test_leaves_cause_rounds_at_a_bounded_rate() -> None:
    querier, sweeps = Querier(), []
    querier.start(0)
    for tenths in range(200):
        querier.listener_left(tenths / 10)
        sweeps += [at for at, step in steps(querier, tenths / 10) if step is Step.SWEEP]
    assert sweeps == [3, 11, 19]
