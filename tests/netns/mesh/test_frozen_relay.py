"""Tests that a relay which resumes after a freeze does not repeat the floods that have waited."""

from __future__ import annotations

import signal
import time
from functools import partial

import anyio
import pytest

from tests.lab.numbered import BROADCAST, NumberedTraffic
from tests.netns.support import counters, netns
from tests.waiting import until
from weftnet.lab.lab import Lab

pytestmark = netns()

#: Longer than any router remembers a flooded frame.
FREEZE_S = 6


@pytest.mark.daily
async def test_a_router_that_resumes_discards_the_floods_that_have_waited() -> None:
    async with Lab(4, topology="ring") as lab:
        await lab.start_weft("--no-discovery")
        relay, left, _, right = lab.hosts

        async def relays() -> bool:
            paths = [await left.path_to(right), await right.path_to(left)]
            return all(each.get("Via") == relay.peer_name for each in paths)

        await until(relays, "the first host relays")
        with NumberedTraffic(lab.containers, [BROADCAST], per_s=20) as traffic:
            await until(partial(traffic.is_arriving, time.monotonic()), "the floods arrive")
            relay.kill_router(signal.SIGSTOP)
            try:
                await anyio.sleep(FREEZE_S)
            finally:
                relay.kill_router(signal.SIGCONT)
            await until(partial(traffic.is_arriving, time.monotonic()), "new floods reach all")
        assert [each for each in traffic.flows() if each.doubled] == []
        assert (await counters(relay))["drop_stale_flood"] > 0
