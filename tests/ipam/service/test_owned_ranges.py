"""Tests that the incrementally updated list of this peer's ranges equals the list from the ring."""

from __future__ import annotations

import itertools

import pytest
from hypothesis import given
from hypothesis import strategies as st

from weftnet.base.names import PeerName
from weftnet.ipam.address import Range
from weftnet.ipam.owned_ranges import OwnedTokens
from weftnet.ipam.store import IpamChange, RingEntry

US, THEM = 1, 2
UNIVERSE = Range(100, 200)


def _tokens(entries: dict[int, RingEntry]) -> set[int]:
    """Every address of ours, one by one."""
    ours = set()
    order = sorted(entries)
    for address in range(*UNIVERSE):
        below = [token for token in order if token <= address]
        if order and entries[below[-1] if below else order[-1]].peer == US:
            ours.add(address)
    return ours


_entry = st.builds(
    RingEntry, st.integers(100, 199), st.sampled_from([US, THEM]), st.integers(0, 3), st.just(0)
)
_change = st.builds(
    IpamChange,
    reset=st.booleans(),
    tokens_gone=st.lists(st.integers(100, 199), max_size=3).map(tuple),
    entries=st.lists(_entry, max_size=4, unique_by=lambda entry: entry.token).map(tuple),
)


@pytest.mark.slow
@given(st.lists(_entry, max_size=4, unique_by=lambda entry: entry.token), st.lists(_change))
def test_changes_are_followed(start: list[RingEntry], changes: list[IpamChange]) -> None:
    known = {entry.token: entry for entry in start}
    owned = OwnedTokens(PeerName.from_int(US), UNIVERSE, start)
    for change in [IpamChange(), *changes]:
        before = owned.ranges()
        moved = owned.apply(change)
        known = {} if change.reset else known
        for token in change.tokens_gone:
            known.pop(token, None)
        known |= {entry.token: entry for entry in change.entries}
        ranges = owned.ranges()
        assert {each for found in ranges for each in range(*found)} == _tokens(known)
        assert all(one.end < other.start for one, other in itertools.pairwise(ranges))
        assert moved or ranges == before


def test_a_change_of_free_counts_changes_no_range() -> None:
    owned = OwnedTokens(PeerName.from_int(US), UNIVERSE, [RingEntry(100, US, 0, 100)])
    assert not owned.apply(IpamChange(entries=(RingEntry(100, US, 1, 99),)))
    assert owned.apply(IpamChange(entries=(RingEntry(150, THEM, 0, 50),)))
    assert owned.ranges() == [Range(100, 150)]
