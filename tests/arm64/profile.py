"""A pytest plugin that lowers Hypothesis's number of examples, because emulation is slow."""

from __future__ import annotations

from typing import Any

from hypothesis import HealthCheck, settings

EXAMPLES = 8


def pytest_collection_modifyitems(items: list[Any]) -> None:
    """Limit each test itself: a profile would not reach those that have settings of their own."""
    for item in items:
        # where Hypothesis keeps the settings of a function, and of a state machine
        for owner, name in (
            (item.function, "_hypothesis_internal_use_settings"),
            (item.cls, "settings"),
        ):
            if isinstance(own := getattr(owner, name, None), settings):
                slow = [*own.suppress_health_check, HealthCheck.too_slow]
                setattr(
                    owner, name, settings(own, max_examples=EXAMPLES, suppress_health_check=slow)
                )
