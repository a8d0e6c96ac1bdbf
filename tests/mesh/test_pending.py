"""Tests that ``Pending`` matches responses to requests by peer, and forgets finished requests."""

from __future__ import annotations

import anyio
import pytest

from weftnet.base.names import PeerName
from weftnet.mesh.gossip.pending import Pending

pytestmark = pytest.mark.anyio

PEER, OTHER, UNREACHABLE = map(PeerName.from_int, (2, 3, 4))


class RecordingChannel:
    """A stand-in for a GossipChannel, which records the ID of each request."""

    def __init__(self) -> None:
        self.ids: list[int] = []

    def send(self, peer: PeerName, data: bytes) -> bool:
        self.ids.append(int.from_bytes(data))
        return peer != UNREACHABLE


def encode(request_id: int) -> bytes:
    return request_id.to_bytes(8)


async def test_responses_are_matched_by_peer_and_id():
    pending, responses = Pending(channel := RecordingChannel(), timeout_s=60), {}

    async def request(name: str) -> None:
        responses[name] = await pending.request(PEER, encode)

    async with anyio.create_task_group() as tasks:
        for name in ("first", "second"):
            tasks.start_soon(request, name)
            await anyio.wait_all_tasks_blocked()
        first, second = channel.ids
        pending.resolve(PEER, second, "two")
        pending.resolve(OTHER, first, "from another peer")
        pending.resolve(PEER, first + 1, "with another ID")
        await anyio.wait_all_tasks_blocked()
        assert responses == {"second": "two"}
        pending.resolve(PEER, first, "one")
    assert responses == {"first": "one", "second": "two"}
    assert len(pending) == 0


async def test_a_request_to_an_unreachable_peer_ends_at_once():
    pending = Pending(RecordingChannel(), timeout_s=60)
    with anyio.fail_after(10):
        assert await pending.request(UNREACHABLE, encode) is None
    assert len(pending) == 0


async def test_a_request_times_out_and_its_late_response_is_ignored():
    pending = Pending(channel := RecordingChannel(), timeout_s=0.01)
    assert await pending.request(PEER, encode) is None
    pending.resolve(PEER, channel.ids[0], "late")
    assert len(pending) == 0


async def test_a_cancelled_request_is_forgotten():
    pending = Pending(RecordingChannel(), timeout_s=60)
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(pending.request, PEER, encode)
        await anyio.wait_all_tasks_blocked()
        assert len(pending) == 1
        tasks.cancel_scope.cancel()
    assert len(pending) == 0
