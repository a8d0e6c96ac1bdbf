"""Tests that no actions of operators give two running containers the same address.

In the end the cluster must have recovered. For more runs: ``WEFT_IPAM_LIVES=1000 pytest
tests/sim/ipam/test_operators.py``.
"""

from __future__ import annotations

import os

import pytest

from tests.sim.ipam.operators import ACTIONS, History, operate

pytestmark = [pytest.mark.sim, pytest.mark.timeout(0 if "WEFT_IPAM_LIVES" in os.environ else 120)]

HISTORIES = int(os.environ.get("WEFT_IPAM_LIVES", "4"))


@pytest.mark.slow
@pytest.mark.parametrize("kind", [*ACTIONS, "all"])
def test_histories(kind: str) -> None:
    for seed in range(HISTORIES):
        try:
            operate(History(seed, kind))
        except BaseException:
            print(f"kind {kind}, seed {seed}")
            raise
