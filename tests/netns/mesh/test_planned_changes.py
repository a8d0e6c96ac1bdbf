"""Test that the upgrade, stop and start of a relay lose and double no frame of other hosts."""

from __future__ import annotations

import anyio
import pytest

from tests.netns.support import PASSWORD, netns
from tests.waiting import until
from weftnet.lab.lab import Lab
from weftnet.lab.numbered import BROADCAST, GROUP, Flow, NumberedTraffic, join_group

pytestmark = [*netns(), pytest.mark.alone]

OPTIONS = ("--no-discovery", "--flood-limit=3")


def faults(traffic: NumberedTraffic) -> list[Flow]:
    return [each for each in traffic.flows() if each.lost or each.doubled]


async def test_a_relay_is_upgraded_stopped_and_started() -> None:
    async with Lab(4, topology="ring") as lab:
        await lab.start_weft(*OPTIONS, password=PASSWORD)
        relay, left, _, right = lab.hosts
        others, peers = lab.containers[1:], lab.targets(relay)
        destinations = [BROADCAST, GROUP, *(each.ipv4 for each in others)]

        async def relays() -> bool:
            paths = [await left.path_to(right), await right.path_to(left)]
            return all(each.get("Via") == relay.peer_name for each in paths)

        with join_group(others[0]), join_group(others[1]), join_group(others[2]):
            standby = await relay.stand_by(*OPTIONS, peers=peers)
            await until(relays, "the first host relays")
            with NumberedTraffic(others, destinations, per_s=200) as traffic:
                await relay.hand_over(standby)
                await until(relays, "the new node relays")
                await anyio.sleep(0.5)
            assert faults(traffic) == []
            with NumberedTraffic(others, destinations, per_s=200) as traffic:
                assert await relay.stop_weft() == 0
                await relay.start_weft(*OPTIONS, peers=peers, password=PASSWORD)
                await until(relays, "the first host relays again")
                await anyio.sleep(1)
            assert faults(traffic) == []
