"""Tests of how the web UI computes traffic rates from counters."""

from __future__ import annotations

from weftnet.ui.meter import Meter, Traffic


def test_traffic_is_the_difference_of_two_readings() -> None:
    meter = Meter()
    assert not meter.is_fresh(100)
    assert meter.read({"a": (1000, 0), "b": (5, 5)}, 100) == {}
    assert meter.is_fresh(130)
    assert not meter.is_fresh(131)
    assert meter.read({"a": (3000, 500), "c": (0, 0)}, 102) == {"a": Traffic(8000, 2000)}
    assert meter.read({"a": (9999, 9999)}, 102.5) == {"a": Traffic(8000, 2000)}  # too soon


def test_a_counter_reset_or_a_stale_reading_gives_no_rate() -> None:
    meter = Meter()
    meter.read({"a": (1000, 1000), "b": (1000, 1000)}, 0)
    assert meter.read({"a": (10, 2000), "b": (1000, 1000)}, 2) == {"b": Traffic(0, 0)}
    assert meter.read({"b": (9000, 9000)}, 60) == {}  # nobody looked for long
    assert meter.read({"b": (9010, 9000)}, 62) == {"b": Traffic(40, 0)}
