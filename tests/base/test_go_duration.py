"""Tests of the parser for Go's duration syntax, which options of Weave Net use."""

from __future__ import annotations

import pytest

from weftnet.base.go.durations import parse_duration


@pytest.mark.parametrize(
    ("text", "seconds"),
    [("5s", 5), ("500ms", 0.5), ("1m30s", 90), ("1.5h", 5400), (".5s", 0.5), ("5µs", 5e-6)],
)
def test_durations(text: str, seconds: float) -> None:
    assert parse_duration(text) == pytest.approx(seconds)


@pytest.mark.parametrize("text", ["", "5", "0s", "-5s", "5 s", "s", "5x", "5s ", "9" * 400 + "s"])
def test_what_is_no_duration(text: str) -> None:
    assert parse_duration(text) is None
