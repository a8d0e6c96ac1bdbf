"""The wait of a new pod for other nodes, between two nodes of a real mesh."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import anyio
import pytest

from tests.mesh.loopback import HOST, running_nodes
from tests.waiting import until
from weftnet.policy.knowledge import channel as module
from weftnet.policy.knowledge.channel import PodChannel
from weftnet.policy.knowledge.pod_addresses import Attached

pytestmark = pytest.mark.anyio

PODS = [Attached("vethwepl1", ("10.32.0.1",), "x/a", "uid-a")]


@asynccontextmanager
async def _channels() -> AsyncIterator[list[PodChannel]]:
    async with running_nodes(2) as nodes:
        channels = [PodChannel(each.node, lambda: None) for each in nodes]
        await nodes[1].node.connect([HOST.format(1)])
        await until(lambda: all(len(each.node.routes.frame_routes()) == 2 for each in nodes))
        yield channels


async def _waits(channel: PodChannel) -> bool:
    """Return whether a pod's start waits, and cancel it."""
    with anyio.move_on_after(0.1) as scope:
        await channel.until_confirmed(PODS)
    return scope.cancelled_caught


async def test_a_confirmation_ends_the_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "CONFIRM_S", 60)
    async with _channels() as (one, other):
        with anyio.fail_after(15):
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(one.until_confirmed, PODS)
                requests = await other.due(lambda _: False)
                other.confirm(requests)
    assert [each.addresses for each in requests] == [PODS[0].addresses]


async def test_the_pod_after_a_cancelled_one_waits_too() -> None:
    async with _channels() as (one, _):
        assert [await _waits(one), await _waits(one)] == [True, True]


async def test_a_node_that_does_not_confirm_delays_one_pod(monkeypatch: pytest.MonkeyPatch) -> None:
    async with _channels() as (one, _):
        with monkeypatch.context() as patch:
            patch.setattr(module, "CONFIRM_S", 0.01)
            await one.until_confirmed(PODS)
        assert not await _waits(one)


async def test_a_new_neighbour_gets_the_addresses_of_hosts() -> None:
    async with running_nodes(2) as nodes:
        one, other = (PodChannel(each.node, lambda: None) for each in nodes)
        one.announce_host(("192.0.2.1",), ["10.32.0.1"])
        one.restore({}, {"10.32.0.3": "192.0.2.3"})  # a host that is down
        await nodes[1].node.connect([HOST.format(1)])
        await until(lambda: len(other.received.hosts) == 2)
        assert other.received.hosts == {"10.32.0.1": "192.0.2.1", "10.32.0.3": "192.0.2.3"}
