"""Tests of how the web UI formats numbers and names."""

from __future__ import annotations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from weftnet.ui.formatting import latency, letters, natural, rate, shortened


@pytest.mark.parametrize(
    ("bits", "text"),
    [
        *((0, "idle"), (19_999, "idle"), (20_000, "20 kbit/s"), (999_400, "999 kbit/s")),
        *((999_600, "1.0 Mbit/s"), (9_960_000, "10 Mbit/s"), (1.25e9, "1.2 Gbit/s")),
        (5e15, "5000 Tbit/s"),
    ],
)
def test_rates(bits: float, text: str) -> None:
    assert rate(bits) == text


def test_latencies() -> None:
    assert [latency(each) for each in (0.035, 0.35, 1.24, 122.4)] == [
        *("0.035 ms", "0.35 ms", "1.2 ms", "122 ms"),
    ]


def test_names_are_sorted_in_natural_order() -> None:
    names = ["h10", "h2", "H1", "a", "rack2-1", "rack10-1", "rack2-10", "7"]
    assert sorted(names, key=natural) == [
        *("7", "a", "H1", "h2", "h10", "rack2-1", "rack2-10", "rack10-1"),
    ]


@settings(deadline=None)
@given(st.lists(st.text()))
def test_any_names_can_be_sorted(names: list[str]) -> None:
    keys = [natural(name) for name in sorted(names, key=natural)]
    assert keys == sorted(natural(name) for name in names)


@settings(deadline=None)
@given(st.text(), st.integers(1, 40))
def test_shortened_names_keep_both_ends(name: str, length: int) -> None:
    short = shortened(name, length)
    assert letters(short) <= length or short == "…"
    if short != name:
        head, _, tail = short.partition("…") if "…" not in name else ("", "", "")
        assert name.startswith(head)
        assert name.endswith(tail)


def test_a_long_name_loses_its_domain_first() -> None:
    assert shortened("worker-17.eu.example.com", 20) == "worker-17"
    assert shortened("db.example.com", 20) == "db.example.com"
    assert shortened("192.168.100.200", 13) == "192.16…0.200"
    assert shortened("東京本番サーバー一号", 13) == "東京本…ー一号"
