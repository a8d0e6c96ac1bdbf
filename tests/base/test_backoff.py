"""Tests of the back-off delays between retries."""

import random

from weftnet.base.backoff import Backoff


def test_delays_double_up_to_the_limit_and_start_again_after_a_reset():
    backoff = Backoff(0.5, 3.0)
    assert [backoff.next_delay() for _ in range(5)] == [0.5, 1.0, 2.0, 3.0, 3.0]
    backoff.reset()
    assert backoff.next_delay() == 0.5


def test_jitter_shortens_a_delay_by_at_most_half():
    backoff = Backoff(8.0, 8.0, random.Random(1))
    delays = [backoff.next_delay() for _ in range(200)]
    assert 4.0 <= min(delays) < 4.5
    assert 7.5 < max(delays) <= 8.0
