"""Tests of the delay before the supervisor restarts a child process that has died."""

from __future__ import annotations

from weftnet.cli.launch.supervisor import RestartDelay


def test_at_once_then_doubling_up_to_ten_seconds() -> None:
    delay = RestartDelay()
    delays = [round(delay.after(1.0), 3) for _ in range(10)]
    assert delays == [0, 0.1, 0.2, 0.4, 0.8, 1.6, 3.2, 6.4, 10, 10]


def test_a_long_uptime_resets_the_delay() -> None:
    delay = RestartDelay()
    for _ in range(5):
        delay.after(0.0)
    assert delay.after(29.9) > 1
    assert delay.after(30.0) == 0
    assert delay.after(1.0) == 0.1
