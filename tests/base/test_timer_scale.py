"""Tests of the factor by which tests can shorten long timers."""

from __future__ import annotations

import pytest

from weftnet.base.timer_scale import VARIABLE, scaled


@pytest.mark.parametrize(("text", "seconds"), [("", 60), ("1", 60), ("0.25", 15), ("0.1", 6)])
def test_it_shortens_a_timer(monkeypatch: pytest.MonkeyPatch, text: str, seconds: float) -> None:
    monkeypatch.setenv(VARIABLE, text)
    assert scaled(60) == seconds


@pytest.mark.parametrize("text", ["0", "-1", "2", "nan", "inf", "0,5", "fast"])
def test_a_bad_factor_is_named(monkeypatch: pytest.MonkeyPatch, text: str) -> None:
    monkeypatch.setenv(VARIABLE, text)
    with pytest.raises(SystemExit, match=f"{VARIABLE}: '{text}' is not a number from 0.1 to 1"):
        scaled(60)
