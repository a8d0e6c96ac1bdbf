"""Tests of the message exchange that renews a key.

Ref: docs/protocol/members.md#key-renewal.
"""

from __future__ import annotations

import hmac
import math
import random

import pytest
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey

from weftnet.crypto.renewal import FIRST_S, GRACE_S, INTERVAL_S, LIFETIME_S, Phase, Renewal

KEY = bytes(range(32))


def pair(*, agreed: bool = True) -> list[Renewal]:
    return [Renewal.begin(KEY, 0.0, initiates=each, agreed=agreed) for each in (True, False)]


def exchange(ends: list[Renewal], now: float, delivered: int = 4) -> None:
    message = ends[0].timeout(now)
    for side in (1, 0, 1, 0)[:delivered]:
        message = ends[side].receive(message, now)
    for end in ends:
        end.timeout(now + GRACE_S)


def test_messages_and_key_are_those_of_the_protocol_page() -> None:
    end, private = pair()[1], X25519PrivateKey.generate()
    ours = private.public_key().public_bytes_raw()
    response = end.receive(b"\6" + ours + bytes(32), 1.0)
    assert response[:33] == b"\7" + ours
    theirs = response[33:]
    assert end.receive(b"\x08" + ours + theirs, 1.0) == b"\x09" + ours + theirs
    shared = private.exchange(X25519PublicKey.from_public_bytes(theirs))
    text = b"weftnet key renewal 1" + ours + theirs + shared
    assert end.current.secret == hmac.digest(KEY, text, "sha256")


@pytest.mark.parametrize("seed", range(20))
def test_lost_repeated_and_reordered_messages_keep_the_ends_in_sync(seed: int) -> None:
    """A message arrives only while its receiver has the key that sealed it."""
    rng, ends, now = random.Random(seed), pair(), 0.0
    in_flight: list[tuple[float, int, bytes, bytes]] = []
    keys, publics = set(), set()
    while ends[1].current.number < 24:
        in_flight.sort()
        now, side = min((end.deadline, side) for side, end in enumerate(ends))
        if in_flight and in_flight[0][0] < now:
            now, side, key, message = in_flight.pop(0)
            opens = any(each.secret == key for each in ends[side].accepted)
            reply = ends[side].receive(message, now) if opens else b""
        else:
            reply = ends[side].timeout(now)
        for _ in range(rng.choice((0, 0, 1, 3)) if reply else 0):
            delay_s = rng.random() * rng.choice((0.1, 30, 2 * INTERVAL_S))
            in_flight.append((now + delay_s, 1 - side, bytes(ends[side].current.secret), reply))
        for sender, receiver in (ends, ends[::-1]):
            assert sender.current.secret in [each.secret for each in receiver.accepted]
            assert now < sender.expires_at
        keys.add(bytes(ends[1].current.secret))
        publics |= set(ends[1].publics) - {b""}
    assert (len(keys), len(publics)) == (25, 48)


@pytest.mark.parametrize("delivered", range(5))
def test_an_end_that_still_has_the_old_key_expires_within_a_day(delivered: int) -> None:
    ends = pair()
    exchange(ends, FIRST_S, delivered)
    assert [end.expires_at == LIFETIME_S for end in ends] == [delivered < 4, delivered < 3]
    assert LIFETIME_S <= 24 * 3600


def test_keys_expire_only_with_a_peer_that_is_known_to_renew() -> None:
    ends = pair(agreed=False)
    assert [end.expires_at for end in ends] == [math.inf] * 2
    exchange(ends, FIRST_S)
    assert [end.expires_at for end in ends] == [FIRST_S + LIFETIME_S] * 2


def test_old_and_private_keys_are_overwritten() -> None:
    ends = pair()
    ends[0].timeout(FIRST_S)
    assert ends[0].private is not None
    buffers = [ends[0].private.secret, *(end.current.secret for end in ends)]
    before = set(map(bytes, buffers))
    assert "bytearray" not in repr(ends)
    exchange(ends, FIRST_S + 1)
    assert before.isdisjoint(map(bytes, buffers))


def test_a_public_key_of_low_order_and_a_reflected_message_change_nothing() -> None:
    initiator, responder = pair()
    request = initiator.timeout(FIRST_S)
    assert responder.receive(b"\6" + bytes(64), FIRST_S) == b""
    assert initiator.receive(b"\7" + request[1:], FIRST_S) == b""
    assert initiator.receive(request, FIRST_S) == responder.timeout(INTERVAL_S) == b""
    assert (initiator.phase, responder.phase) == (Phase.REQUESTED, Phase.IDLE)


def test_connections_that_began_together_renew_at_different_times() -> None:
    pairs = [pair() for _ in range(200)]
    assert len({int(ends[0].deadline) for ends in pairs}) > 10
    for ends in pairs:
        exchange(ends, FIRST_S)
    assert len({ends[0].deadline // 60 for ends in pairs}) > 10
    assert max(ends[0].deadline for ends in pairs) <= FIRST_S + INTERVAL_S
