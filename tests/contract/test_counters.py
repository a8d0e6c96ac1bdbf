"""Tests that the Python list of counters equals the list in the C header."""

from __future__ import annotations

import re
from pathlib import Path

from weftnet.contract.counters import COUNTER_NAMES, DROP_REASONS, Counter

HEADER = Path(__file__).parents[2] / "native" / "include" / "weft_counters.h"


def test_same_names_in_the_same_order_as_the_header() -> None:
    pairs = re.findall(r"\bX\((\w+),\s*(\w+)\)", HEADER.read_text(encoding="ascii"))
    assert pairs, "the header's list was not found"
    assert tuple(name for _, name in pairs) == COUNTER_NAMES
    assert [c_name for c_name, _ in pairs] == [counter.name for counter in Counter]


def test_the_value_of_a_counter_is_its_name_in_lower_case() -> None:
    for counter in Counter:
        assert counter.value == counter.name.lower()


def test_drop_reasons() -> None:
    assert Counter.DROP_NO_ROUTE in DROP_REASONS
    assert Counter.FDB_FULL not in DROP_REASONS
    assert all(reason.value.startswith("drop_") for reason in DROP_REASONS)
