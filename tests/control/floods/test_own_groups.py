"""A record never lists too few groups, and changes at a bounded rate."""

from __future__ import annotations

import random

from weftnet.control.floods import BURST, NARROWING_S, OwnGroups


def test_joins_are_published_at_once_and_leaves_later() -> None:
    own = OwnGroups()
    for count in range(BURST + 1):
        own.update(frozenset(range(count)), 0)
        assert own.published == set(range(count))
    own.update(frozenset(), 1)
    assert (own.published, own.deadline) == (set(range(BURST)), NARROWING_S)
    own.update(frozenset({99}), 2)
    assert own.published is None
    own.update(frozenset({99}), own.deadline)
    assert own.published == {99}


def test_no_container_makes_the_record_change_without_bound() -> None:
    own, rng, changes, minutes = OwnGroups(), random.Random(1), 0, 10
    for tick in range(minutes * 60 * 20):
        wanted = None if rng.random() < 0.001 else frozenset(rng.sample(range(9), rng.randrange(3)))
        before = own.published
        own.update(wanted, tick / 20)
        changes += own.published != before
        assert own.published is None or (wanted is not None and wanted <= own.published)
    assert minutes < changes <= BURST + 10 * minutes
