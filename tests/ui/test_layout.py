"""Tests of where the web UI's picture of the network places hosts and their labels."""

from __future__ import annotations

import itertools
import math

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from weftnet.ui.layout import NAMED_MAX, WIDTH, arrange, grouped
from weftnet.ui.mesh_map import apart


@pytest.mark.parametrize("size", [0, 1, 2, 3, 12, 13, 40, 56, 57, 100, 299])
def test_hosts_do_not_touch(size: int) -> None:
    layout = arrange([f"host{index}" for index in range(size)])
    assert len(layout.places) == size
    for place in layout.places:
        assert 0 < place.x < WIDTH
        assert 0 < place.y < layout.height
    least = 26 if size <= NAMED_MAX else 14
    for one, other in itertools.combinations(layout.places, 2):
        assert math.dist((one.x, one.y), (other.x, other.y)) > least


def test_names_have_a_row_each() -> None:
    for size in range(1, NAMED_MAX + 1):
        places = arrange([f"host{index}" for index in range(size)]).places
        for side in (True, False):
            rows = sorted(place.y for place in places if (place.cos > 0) is side)
            assert all(other - one > 25 for one, other in itertools.pairwise(rows))


@pytest.mark.parametrize(
    ("names", "titles"),
    [
        ([f"rack{rack}-{one:02}" for rack in (1, 2) for one in range(30)], ["rack1", "rack2"]),
        (
            [f"ip-10-0-{net}-{one}.example.com" for net in (3, 4) for one in range(25)],
            ["ip-10-0-3", "ip-10-0-4"],
        ),
        ([f"node{one}" for one in range(100, 148)], [f"node{100 + 4 * n} …" for n in range(12)]),
    ],
)
def test_groups(names: list[str], titles: list[str]) -> None:
    found = grouped(names)
    assert [title for title, _ in found] == titles
    assert [name for _, members in found for name in members] == names


@settings(deadline=None)
@given(st.lists(st.text(max_size=9), min_size=1, max_size=60))
def test_every_name_is_in_a_group(names: list[str]) -> None:
    found = grouped(sorted(names))
    assert [name for _, members in found for name in members] == sorted(names)
    assert all(members for _, members in found)


@settings(deadline=None)
@given(st.lists(st.floats(0, 300), max_size=7))
def test_labels_do_not_overlap(wanted: list[float]) -> None:
    found = apart(sorted(wanted), 40, 10, 290)
    assert len(found) == len(wanted)
    assert all(other - one > 39.9 for one, other in itertools.pairwise(found))
    assert all(9.9 < each < 290.1 for each in found)
