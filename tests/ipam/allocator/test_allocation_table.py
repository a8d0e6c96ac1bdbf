"""Tests that the compact allocation table behaves like a plain dict with rollback."""

from __future__ import annotations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from weftnet.ipam.allocator import allocation_table
from weftnet.ipam.allocator.allocation_table import AllocationTable
from weftnet.ipam.allocator.journal import Journal
from weftnet.ipam.store import Allocation

IDENTS = ["a", "_", "", "weave:expose", "c0ffee0123456789", "C0FFEE0123456789", "é" * 9, "\udc80"]

steps = st.lists(
    st.tuples(
        st.sampled_from(["add", "remove", "seal", "commit", "rollback"]),
        st.integers(0, 40).map(lambda n: n * 64),
        st.sampled_from(IDENTS),
        st.booleans(),
    ),
    max_size=120,
)


@pytest.mark.slow
@settings(max_examples=150, deadline=None)
@given(steps)
def test_behaves_like_a_dict_with_rollback(script: list[tuple[str, int, str, bool]]) -> None:
    journal = Journal()
    table = AllocationTable(journal)
    model: dict[int, Allocation] = {}
    committed: dict[int, Allocation] = {}
    sealed: dict[int, Allocation] = {}
    for op, addr, ident, flag in script:
        if op == "add" and addr not in model:
            model[addr] = Allocation(addr, addr % 33, ident, flag)
            table.add(model[addr])
        elif op == "remove":
            assert table.remove(addr) == model.pop(addr, None)
        elif op == "seal":
            journal.commit()
            committed = sealed
            journal.seal()
            sealed = dict(model)
        elif op == "rollback":
            journal.rollback()
            model, sealed = dict(committed), dict(committed)
        assert len(table) == len(model)
        assert table.at(addr) == model.get(addr)
        assert {one.addr for one in table.of(ident)} == {
            one.addr for one in model.values() if one.ident == ident
        }
    assert {one.addr: one for one in table} == model
    assert sum(len(items) for _, items in table.by_ident()) == len(model)
    assert table.addresses() == set(model)


def test_order_survives_growth_and_compaction() -> None:
    table = AllocationTable(Journal())
    for number in range(1000):
        table.add(Allocation(number, 12, f"{number % 7}", False))
    for number in range(0, 1000, 2):
        table.remove(number)
    for number in range(1000, 1800):
        table.add(Allocation(number, 12, "late", False))
    assert [one.addr for one in table.of("late")] == list(range(1000, 1800))
    assert [one.addr for one in table.of("1")] == [n for n in range(1, 1000, 2) if n % 7 == 1]
    assert [ident for ident, _ in table.by_ident()] == ["1", "3", "5", "0", "2", "4", "6", "late"]


def test_offsets_widen_when_the_texts_outgrow_them(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(allocation_table, "_OFFSET32_MAX", 100)
    table = AllocationTable(Journal())
    added = [Allocation(addr, 24, f"container-{addr}", True) for addr in range(200)]
    for each in added:
        table.add(each)
    assert table._offsets.itemsize == 8
    assert list(table) == added
