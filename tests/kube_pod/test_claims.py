"""Tests of the Sans-IO logic for the Kubernetes Leases that claim addresses."""

from __future__ import annotations

import random

from msgspec.structs import replace

from weftnet.base.names import PeerName
from weftnet.ipam.address import Cidr, parse_address
from weftnet.kube_api.leases import Lease
from weftnet.kube_pod.addressing import claims
from weftnet.kube_pod.addressing.claims import EXCLUSIVE_S, RESERVED_S, VACANT_MAX, Claim

HELD = Claim(parse_address("10.33.0.2"), PeerName.from_int(7), "n1", "a/db-1", "u", is_fixed=True)


def test_a_claim_is_read_as_it_was_written() -> None:
    for claim in (HELD, HELD.vacated(5), replace(HELD, is_fixed=False, is_reserved=True)):
        assert Claim.of(claim.lease()) == claim
    assert HELD.lease().name == "weft-10.33.0.2"
    assert Claim.of(Lease("weft-10.33.0.2")) is Claim.of(Lease("weft-ring")) is None


def test_a_fixed_address_outlasts_its_pod() -> None:
    vacant = HELD.vacated(100)
    assert vacant.excludes("a/rival", 101, is_asked_for=True)
    assert not vacant.excludes("a/db-1", 101, is_asked_for=True)
    assert not vacant.excludes("a/rival", 100 + EXCLUSIVE_S, is_asked_for=True)
    assert vacant.excludes("a/rival", 99 + RESERVED_S, is_asked_for=False)
    assert vacant.expires == 100 + RESERVED_S
    resting = replace(vacant, is_fixed=False)
    assert not resting.excludes("a/rival", 101, is_asked_for=False)
    assert resting.expires == 130


def test_a_namespace_keeps_only_its_newest_vacant_leases() -> None:
    many = [HELD.vacated(number) for number in range(1, 1000)]
    dropped = claims.surplus([*many, HELD, replace(HELD, pod="b/db-0").vacated(0)])
    assert {each.since for each in dropped} == set(range(1, 1000 - VACANT_MAX))


def test_a_few_batches_cover_a_pool() -> None:
    for subnet, count in (("10.40.0.0/16", 8), ("10.40.0.64/30", 2)):
        pool = range(*Cidr.parse(subnet).host_range)
        found = list(claims.batches(pool, random.Random(1)))
        assert len(found) == count
        assert sorted(addr for batch in found[1:] for addr in batch) == list(pool)
        assert claims.BLOCK not in map(claims.around, found)
    listed = list(range(256, 0, -1))
    assert [addr for batch in claims.batches(listed, random.Random()) for addr in batch] == listed
