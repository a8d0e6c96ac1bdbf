"""Tests of the simulated neighbours that the mesh benchmark connects to a real node."""

from __future__ import annotations

import pytest

from bench.mesh import node_cost
from tests.bench.pages import assert_fills_page
from weftnet.mesh.connection.connection import READ_TIMEOUT_S
from weftnet.mesh.gossip.gossip import GOSSIP_INTERVAL_S


@pytest.mark.anyio
@pytest.mark.netns
@pytest.mark.daily
@pytest.mark.timeout(400)
async def test_idle_neighbours_stay_connected_past_the_read_timeout() -> None:
    assert node_cost.INTERVALS * GOSSIP_INTERVAL_S > READ_TIMEOUT_S
    figures = await node_cost.run(["part", "300"])  # raises if a neighbour is lost
    assert_fills_page("node-cost", figures, but=["_1000_", "_5000_"])
