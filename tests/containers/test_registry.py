"""The registry of attachments: records change only through the handle of their container's lock."""

from __future__ import annotations

from pathlib import Path

import pytest
from msgspec.structs import replace

from tests.containers.attached_node import on_a_host, running
from tests.containers.wires import new_netns


@on_a_host
async def test_a_handle_is_valid_only_for_its_container_while_locked(tmp_path: Path) -> None:
    async with running(tmp_path) as node:
        registry = node.attachments.registry
        with new_netns() as netns:
            record = await node.attach("c1", netns)
            async with registry.lock("c2") as other:
                with pytest.raises(RuntimeError, match="lock of container c1"):
                    await other.forget(record)
            async with registry.lock("c1") as expired:
                assert registry.is_changing("c1")
            with pytest.raises(RuntimeError, match="lock of container c1"):
                await expired.put(replace(record, label="late"))
            assert registry.records == await registry.stored() == [record]


@on_a_host
async def test_a_staged_record_is_hidden_and_can_be_rolled_back(tmp_path: Path) -> None:
    async with running(tmp_path) as node:
        registry = node.attachments.registry
        with new_netns() as netns:
            record = await node.attach("c1", netns)
            async with registry.lock("c1") as locked:
                for staged in (replace(record, label="new"), replace(record, ifname="net1")):
                    await locked.stage(staged)
                    assert staged in await registry.stored()
                    assert registry.records == [record]
                    await locked.roll_back(staged)
                    assert await registry.stored() == [record]
