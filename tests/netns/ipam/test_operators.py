"""Test that operators' actions never allocate an address twice or leave a host disconnected.

For a longer run: WEFT_OPERATORS_S=1800, with WEFT_OPERATORS_SEED=... for other random choices.
tests/sim/ipam/test_operators.py does the same with simulated hosts.
"""

from __future__ import annotations

import os
import time

import pytest

from tests.netns.addresses import RANGE, until_one_ring
from tests.netns.ipam.operators import Operators
from tests.netns.support import netns
from weftnet.lab.lab import Lab

SECONDS = float(os.environ.get("WEFT_OPERATORS_S", "20"))
SEED = int(os.environ.get("WEFT_OPERATORS_SEED", "1"))

pytestmark = netns(SECONDS + 300)


@pytest.mark.daily
async def test_no_address_twice_and_no_host_alone() -> None:
    async with Lab(4, containers=0) as lab:
        await lab.start_weft(*RANGE, connect_timeout_s=None)
        operators = Operators(lab, RANGE, SEED)
        await operators.begin()
        await until_one_ring(lab.hosts)
        deadline = time.monotonic() + SECONDS
        while time.monotonic() < deadline:
            print(time.strftime("%T"), await operators.work(), flush=True)
            operators.check()
            await operators.until_whole()
        print(dict(sorted(operators.counts.items())))
