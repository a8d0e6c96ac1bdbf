"""Tests that the real wireguard-go and Nebula, which benchmarks compare with, work in a lab.

The first run builds both programs with Go.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from bench.rivals import offloads, programs
from bench.rivals.overlays import RIVALS, Rival
from bench.system import load
from bench.system.paths import CONTAINER_MTU
from tests.netns.support import netns
from weftnet.lab.lab import Lab

pytestmark = netns(900)


@pytest.fixture(scope="module", autouse=True)
def _built() -> None:
    programs.build()


@pytest.mark.parametrize("rival", RIVALS, ids=lambda rival: rival.variant)
@pytest.mark.daily
async def test_a_rival_forwards_with_the_offloads_of_its_release(
    rival: Rival, tmp_path: Path
) -> None:
    async with Lab(2) as lab:
        pair = await rival.connect(lab, lab.hosts, CONTAINER_MTU)
        full = await pair.client.ping(pair.server, size=CONTAINER_MTU - 28, dont_fragment=True)
        assert full.ok
        seen = await offloads.observe(pair)
        assert seen.unused() == ([] if rival.has_offloads else [*seen.by_name()])
        rates = await load.requests_in_turns([pair], load.build_tool("tcp_rr", tmp_path), turns=1)
        assert rates["rr"][rival.variant] > 0
        assert rates["crr"][rival.variant] > 0
        await pair.client.offloads(on=False)  # no super-frame reaches the TUN device any more
        assert "TSO" in (await offloads.observe(pair)).unused()
