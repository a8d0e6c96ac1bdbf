"""Test that upgrades, stops, starts and joins lose and double no frame of other hosts."""

from __future__ import annotations

from contextlib import ExitStack

import anyio
import pytest

from tests.lab.numbered import BROADCAST, GROUP, Flow, NumberedTraffic, join_group
from tests.netns.mesh.routes import until_route
from tests.netns.support import PASSWORD, netns
from tests.waiting import until
from weftnet.lab.lab import Lab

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


@pytest.mark.daily
async def test_a_join_takes_the_network_above_both_limits() -> None:
    options = ("--full-mesh-limit=4", "--flood-limit=4")
    async with Lab(5) as lab:
        first, second, one, joining, other = lab.hosts  # by their names, two lose their connection
        hosts = (first, second, one, other)
        containers = [each.containers[0] for each in hosts]
        destinations = [BROADCAST, GROUP, *(each.ipv4 for each in containers)]
        for host in hosts:
            await host.start_weft(*options, peers=lab.targets(host), password=PASSWORD)
        await lab.converged(*hosts)
        assert "Floods: limited" not in await one.weft_status()

        with ExitStack() as members:
            for each in containers:
                members.enter_context(join_group(each))
            with NumberedTraffic(containers, destinations) as traffic:
                await joining.start_weft(*options, peers=lab.targets(joining), password=PASSWORD)
                await until_route(one, other, "direct")
                await until_route(other, one, "direct")
                assert "Floods: limited" in await one.weft_status()
        assert faults(traffic) == []
