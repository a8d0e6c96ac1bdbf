"""Tests of the channel WeftLeases.

A node that takes the Lease for an address uses this channel to query the peer that owns the address
in the IPAM ring.
"""

from __future__ import annotations

from unittest.mock import AsyncMock, Mock

import anyio
import pytest

from tests.sim.mesh.net import SimulatedMesh, name_of
from weftnet.base.ip import Family
from weftnet.kube_pod.addressing.owners import Owners

pytestmark = pytest.mark.anyio

ADDRESS = 0x0A200005


def make_owners(net: SimulatedMesh, number: int, *, owns: bool) -> Owners:
    host, ipam = net.add(number, families=[Family.IPV4]), Mock()
    host.connect(*({1} - {number}))
    ipam.owns.return_value = owns
    ipam.address_state.return_value = Mock(is_held_down=False, used=[7], cooling_down=[8])
    return Owners(host.mesh, ipam, Mock(save=AsyncMock()))


async def test_a_query_returns_the_response_of_the_owner():
    net = SimulatedMesh()
    asking, owner = make_owners(net, 1, owns=False), make_owners(net, 2, owns=True)
    net.run(5)

    async def run_network() -> None:
        while True:
            net.run(0.1)
            await anyio.sleep(0.001)

    async with anyio.create_task_group() as tasks:
        tasks.start_soon(owner.run)
        tasks.start_soon(run_network)
        response = await asking.query(owner.peer, ADDRESS)
        assert (response.is_certain, response.used, response.resting) == (True, (7,), (8,))
        assert not (await asking.query(asking.peer, ADDRESS)).is_certain
        assert await asking.query(name_of(9), ADDRESS) is None, "that peer is unreachable"
        tasks.cancel_scope.cancel()
