"""Tests of clusters with random faults: no address is allocated twice, and none is lost.

:mod:`tests.sim.ipam.test_rules` shows that these tests detect errors. For more runs:
``WEFT_IPAM_LIVES=5000 pytest tests/sim/ipam/test_lives.py``.
"""

from __future__ import annotations

import os

import pytest

from tests.sim.ipam.lives import KINDS, EventPlan, live

pytestmark = [pytest.mark.sim, pytest.mark.timeout(0 if "WEFT_IPAM_LIVES" in os.environ else 120)]

LIVES = int(os.environ.get("WEFT_IPAM_LIVES", "12"))


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
def test_lives(kind: str) -> None:
    for seed in range(LIVES):
        try:
            live(EventPlan(seed, **KINDS[kind]))  # type: ignore[arg-type]
        except BaseException:
            print(f"kind {kind}, seed {seed}")
            raise
