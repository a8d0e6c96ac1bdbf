"""The confirmations of a new pod that nodes wait for, and those that they owe."""

from __future__ import annotations

import msgspec
import pytest

from weftnet.base.names import PeerName
from weftnet.policy.knowledge.announcements import decode_confirmation, encode_confirmation
from weftnet.policy.knowledge.confirmations import (
    AwaitedConfirmations,
    ConfirmationRequest,
    OwedConfirmations,
)

ONE, TWO = PeerName.from_int(1), PeerName.from_int(2)


def test_each_request_needs_all_peers() -> None:
    awaited = AwaitedConfirmations()
    first, second = awaited.begin([ONE, TWO]), awaited.begin([ONE, TWO])
    assert not awaited.confirmed(ONE, first)
    assert not awaited.confirmed(TWO, second)
    assert awaited.confirmed(TWO, first)
    assert not awaited.is_complete(second)
    assert (awaited.end(first), awaited.end(second)) == (set(), {ONE})


def test_a_silent_peer_delays_one_pod() -> None:
    awaited = AwaitedConfirmations()
    missed = awaited.begin([ONE])
    awaited.end(missed)
    assert awaited.is_complete(awaited.begin([ONE]))
    assert not awaited.confirmed(ONE, missed)  # late, but alive
    assert not awaited.is_complete(awaited.begin([ONE]))


def test_a_cancelled_wait_makes_no_peer_silent() -> None:
    awaited = AwaitedConfirmations()
    cancelled = awaited.begin([ONE])
    awaited.cancel(cancelled)
    assert not awaited.is_complete(awaited.begin([ONE]))
    assert not awaited.confirmed(ONE, cancelled)


def test_a_silent_peer_that_left_and_came_back_is_waited_for() -> None:
    awaited = AwaitedConfirmations()
    awaited.end(awaited.begin([ONE]))
    awaited.begin([])
    assert not awaited.is_complete(awaited.begin([ONE]))


def test_request_is_due_when_earlier_updates_are_enforced() -> None:
    owed = OwedConfirmations()
    early, late = ConfirmationRequest(ONE, 1, ()), ConfirmationRequest(ONE, 2, ())
    owed.add(early)
    assert owed.take_due() == []  # no rules at all yet
    owed.updates += 1
    owed.add(late)
    owed.enforced = 0
    assert owed.take_due() == [early]
    owed.enforced = 1
    assert (owed.take_due(), owed.take_due()) == ([late], [])


@pytest.mark.parametrize("shape", [[], [1], [2, 5], [1, -5], [1, "5"], {"a": 1}])
def test_only_confirmations_count(shape: object) -> None:
    assert decode_confirmation(msgspec.msgpack.encode(shape)) is None
    assert decode_confirmation(encode_confirmation(5)[:-1]) is None
    assert decode_confirmation(encode_confirmation(5)) == 5
