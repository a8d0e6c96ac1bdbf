"""Test that all containers reach each other soon after any fault of their hosts.

For a longer run: WEFT_FAULTS_S=600, with WEFT_FAULTS_SEED=... for another order of faults, and
WEFT_FAULTS_LIMIT_S=5 on an idle machine, where repairs are fast.
"""

from __future__ import annotations

import os
import random
import time

import pytest

from tests.netns.addresses import PATIENCE_S, RANGE, clean, seeds, until_one_ring, until_up
from tests.netns.host.faults import HostFaults
from tests.netns.support import netns
from weftnet.lab.lab import Lab

SECONDS = float(os.environ.get("WEFT_FAULTS_S", "20"))
SEED = int(os.environ.get("WEFT_FAULTS_SEED", "1"))
LIMIT_S = float(os.environ.get("WEFT_FAULTS_LIMIT_S") or PATIENCE_S)

pytestmark = netns(SECONDS + 240)


@pytest.mark.daily
async def test_all_containers_reach_each_other_soon_after_anything() -> None:
    print(f"WEFT_FAULTS_SEED={SEED}")
    async with Lab(3, containers=0) as lab:
        options = (*RANGE, *seeds(lab.hosts))
        await lab.start_weft(*options, connect_timeout_s=None)
        await until_one_ring(lab.hosts)
        faults = HostFaults(lab, options, SEED)
        await faults.begin()
        rng, slowest_s = random.Random(SEED), 0.0
        deadline = time.monotonic() + SECONDS
        while time.monotonic() < deadline:
            print(time.strftime("%T"), "; ".join(await faults.strike(rng.choice((1, 1, 2, 4)))))
            for host in lab.hosts:
                await until_up(host)
            slowest_s = max(slowest_s, await faults.until_together(LIMIT_S))
        print(f"slowest {slowest_s:.1f} s", dict(sorted(faults.counts.items())))
        for host in lab.hosts:
            audit = await host.audit()
            assert clean(audit), audit
