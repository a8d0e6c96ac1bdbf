"""Tests that random changes have the same effect with and without the flow cache.

The tests use this machine's kernel.
"""

from __future__ import annotations

import os

import pytest

from tests.netns.flow_cache.differential import run_rounds
from tests.netns.flow_cache.pair import NetworkPair
from tests.netns.support import netns

pytestmark = [*netns(120 + 10 * int(os.environ.get("WEFT_FLOW_ROUNDS", "0"))), pytest.mark.alone]


@pytest.mark.daily
async def test_random_changes_have_the_same_effect(clusters: NetworkPair) -> None:
    print(run_rounds(clusters, 7))


async def test_random_changes_over_both_underlays(pair: NetworkPair) -> None:
    print(run_rounds(pair, 6))
