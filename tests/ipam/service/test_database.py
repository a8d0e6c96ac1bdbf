"""Tests that IPAM's database tables load exactly what was committed, in the same order."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from tests.ipam.memory_store import MemoryStore
from weftnet.base.errors import ConfigError
from weftnet.base.names import PeerName
from weftnet.ipam.address import Cidr, Range
from weftnet.ipam.database import IpamStore
from weftnet.ipam.store import Allocation, Identity, IpamChange, RingEntry, StoredIpam
from weftnet.state.store import StateStore

NAME = PeerName.parse("ce:01:00:00:00:01")
IDENTITY = Identity(NAME, Cidr.parse("10.32.0.0/12").range)

_addr = st.integers(0, 0xFFFFFFFF)
_entry = st.builds(RingEntry, st.integers(0, 20), st.integers(0, (1 << 48) - 1), _addr, _addr)
_holding = st.builds(
    Allocation,
    st.integers(0, 20) | _addr,
    st.integers(0, 32),
    st.text(st.characters(codec="utf-8", exclude_characters="\0"), max_size=20),
    st.booleans(),
)


def _unique(items: list[RingEntry] | list[Allocation]) -> tuple[object, ...]:
    return tuple({item[0]: item for item in items}.values())


_change = st.builds(
    IpamChange,
    reset=st.booleans(),
    identity=st.sampled_from([None, IDENTITY, Identity(NAME, Range(256, 512))]),
    seeds=st.none() | st.lists(st.builds(PeerName, st.binary(min_size=6, max_size=6))).map(tuple),
    tokens_gone=st.lists(st.integers(0, 20)).map(tuple),
    entries=st.lists(_entry).map(_unique),
    addrs_gone=st.lists(st.integers(0, 20)).map(tuple),
    allocations=st.lists(_holding).map(_unique),
)


@pytest.fixture
def state(tmp_path: Path) -> Iterator[StateStore]:
    with StateStore.open(f"{tmp_path}/weft-") as store:
        yield store


def everything(stored: StoredIpam) -> tuple[object, ...]:
    return stored.identity, stored.seeds, stored.entries, tuple(stored.allocations)


@pytest.mark.slow
@settings(
    max_examples=50, deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture]
)
@given(st.lists(_change, max_size=6))
def test_the_same_as_in_memory(state: StateStore, changes: list[IpamChange]) -> None:
    with state.change() as connection:
        for table in ("ipam_ring", "ipam_seed", "ipam_owned", "setting"):
            connection.execute(f"DELETE FROM {table}")
    ours, memory = IpamStore(state), MemoryStore()
    for change in changes:
        ours.commit(change)
        memory.commit(change)
        assert everything(ours.load()) == everything(memory.load())
    assert everything(IpamStore(state).load()) == everything(memory.load())


def test_a_fresh_file_holds_nothing(state: StateStore) -> None:
    assert everything(IpamStore(state).load()) == (None, (), (), ())


def test_order_goes_on_after_a_restart(tmp_path: Path) -> None:
    for number in (30, 10, 20):
        with StateStore.open(f"{tmp_path}/weft-") as state:
            store = IpamStore(state)
            store.commit(IpamChange(allocations=(Allocation(number, 24, f"c{number}", True),)))
            store.commit(IpamChange(allocations=(Allocation(30, 24, "moved", False),)))
            found = [(held.addr, held.ident) for held in store.load().allocations]
    assert found == [(30, "moved"), (10, "c10"), (20, "c20")]


def test_a_change_that_fails_changes_nothing(state: StateStore) -> None:
    store = IpamStore(state)
    store.commit(IpamChange(identity=IDENTITY, entries=(RingEntry(1, 2, 3, 4),)))
    before = everything(store.load())
    with state.change() as connection:
        connection.execute("PRAGMA max_page_count = 1")
    many = tuple(Allocation(addr, 12, "x" * 200, True) for addr in range(5000))
    with pytest.raises(ConfigError, match=r"--db-prefix: cannot write .*full"):
        store.commit(IpamChange(entries=(RingEntry(5, 6, 7, 8),), allocations=many))
    assert everything(store.load()) == before


@pytest.mark.parametrize(("key", "value"), [("ipam_name", "nobody"), ("ipam_range", "10.0.0.1/8")])
def test_inconsistent_stored_state_is_refused(state: StateStore, key: str, value: str) -> None:
    store = IpamStore(state)
    store.commit(IpamChange(identity=IDENTITY))
    with state.change() as connection:
        connection.execute("UPDATE setting SET value = ? WHERE key = ?", (value, key))
    with pytest.raises(ConfigError, match="is damaged"):
        store.load()


@pytest.mark.parametrize(
    "statement",
    [
        "UPDATE ipam_seed SET peer = -1",
        "UPDATE ipam_ring SET peer = 1 << 48",
        "UPDATE ipam_ring SET token = -1",
        "UPDATE ipam_ring SET version = 1 << 32",
        "UPDATE ipam_ring SET free = -1",
        "UPDATE ipam_owned SET address = 1 << 32",
        "UPDATE ipam_owned SET prefix_len = 33",
        "UPDATE ipam_owned SET is_container = 256",
    ],
)
def test_numbers_out_of_range_are_refused(state: StateStore, statement: str) -> None:
    store = IpamStore(state)
    entry, holding = RingEntry(1, 2, 3, 4), Allocation(5, 12, "c1", True)
    store.commit(
        IpamChange(identity=IDENTITY, seeds=(NAME,), entries=(entry,), allocations=(holding,))
    )
    store.load()
    with state.change() as connection:
        connection.execute(statement)
    with pytest.raises(ConfigError, match=r"is damaged: .*move it away"):
        store.load()
