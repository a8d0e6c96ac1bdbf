"""Tests that the gossip channel WeftNetworks keeps its released format."""

from __future__ import annotations

import pytest

from tests.fuzz.networks import seeds
from tests.tree import ROOT
from weftnet.mesh.gossip.table import Record
from weftnet.networks.wire import CODEC

RECORDED = ROOT / "tests/fuzz/corpus/networks"


def test_records_and_messages_are_encoded_as_they_were_recorded():
    encoded = seeds()
    assert encoded == {name: (RECORDED / name).read_bytes() for name in encoded}


@pytest.mark.parametrize("name", ["kind_1", "kind_2"], ids=["claim", "usage"])
def test_a_record_whose_key_does_not_match_its_body_is_dropped(name):
    record = CODEC.decode_record((RECORDED / name).read_bytes())
    assert CODEC.is_durable(record)
    misfiled = Record(record.origin, record.kind, "10.99.0.0/24", record.version, record.body)
    assert CODEC.decode_record(misfiled.encode()) is None
