"""Tests of how the IPAM ring and the Nodes' records show which addresses only pods can have."""

from __future__ import annotations

import random
from ipaddress import ip_address

import msgspec
import pytest

from tests.mesh.loopback import running_nodes
from weftnet.base.address_plan import parse_plan
from weftnet.mesh.gossip.peer_info import RECORD_LEN_MAX
from weftnet.policy.knowledge.node_records import PENDING, NodeRecord, only_pods
from weftnet.policy.rules.addresses import is_within, number_of

PLAN = parse_plan("fd00:32::/96", "both")
FIRST, SECOND = ((number_of(f"10.32.{at}.0"), number_of(f"10.32.{at}.255")) for at in (0, 1))


def test_only_pods_are_in_the_parts_of_nodes_with_a_record() -> None:
    pods = ["10.32.0.2", "fd00:32::a20:2", "10.32.1.7", "192.0.2.9", "2001:db8::9"]
    others = ["10.32.0.1", "fd00:32::a20:3", "2001:db8::1", *pods[:1]]
    record = NodeRecord.decode(
        msgspec.msgpack.encode(NodeRecord.of(others, pods, (), [FIRST], PLAN))
    )
    assert (len(record.others), len(record.strays)) == (8, 3)
    ranges = only_pods([(1, FIRST), (2, SECOND)], {1: record}, PLAN)
    for each in (*pods, "fd00:32::a20:107", "10.32.0.200"):
        assert is_within(number_of(each), ranges), each
    for each in (*others[:3], "fd00:32::a20:1", "10.32.0.3", "10.32.1.8", "fd00:32::a20:108"):
        assert not is_within(number_of(each), ranges), each


@pytest.mark.parametrize("seed", range(20))
def test_a_record_is_what_each_address_gives_by_itself(seed: int) -> None:
    rng, first = random.Random(seed), FIRST[0]
    texts = [f"{at}{one}" for at in ("10.32.0.", "fd00:32::a20:", "2001:db8::") for one in "123456"]
    pods, others = rng.sample(texts, 8), rng.sample(texts, 5)
    allocated = rng.sample(range(first, first + 8), 3)
    owned = [(at, at + rng.randrange(2)) for at in rng.sample(range(first, first + 8), 2)]
    found = {PLAN.ring_address(ip_address(each)) or ip_address(each) for each in pods}
    not_pods = (
        {PLAN.ring_address(ip_address(each)) for each in (*others, *allocated)} - found - {None}
    )
    strays = (each for each in found if not any(low <= int(each) <= high for low, high in owned))
    assert NodeRecord.of(others, pods, (), owned, PLAN, allocated) == NodeRecord(
        b"".join(sorted(each.packed for each in not_pods)),
        tuple(sorted(each.packed for each in strays)),
    )


@pytest.mark.parametrize(
    "shape",
    [None, [], {"others": b"abc"}, {"strays": [b""]}, {"ports": [["a", "../b"]]}, {"request": -1}],
)
def test_malformed_records(shape: object) -> None:
    assert NodeRecord.decode(msgspec.msgpack.encode(shape)) is None


@pytest.mark.anyio
async def test_a_record_gives_way_when_the_peer_information_is_full() -> None:
    async with running_nodes(1) as (running,):
        node = running.node
        node.describe(pods=PENDING * (RECORD_LEN_MAX // 2))
        assert node.own_info().pods
        node.describe(node="n" * (RECORD_LEN_MAX // 2))
        assert not node.own_info().pods
