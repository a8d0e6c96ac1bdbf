"""Tests that an attachment's record changes only through the handle of its container's lock."""

from __future__ import annotations

import random
from ipaddress import ip_interface
from pathlib import Path

import pytest
from msgspec.structs import replace

from tests.containers.attached_node import on_a_host, running
from tests.containers.wires import new_netns
from weftnet.containers.records import Attachment
from weftnet.containers.registry import AttachmentRegistry, ports_of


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


@on_a_host
async def test_indexes_and_followers_agree_with_the_records(tmp_path: Path) -> None:
    rng = random.Random(1)
    async with running(tmp_path) as node:
        registry = AttachmentRegistry(node.store, node.attachments.host)
        followed: list[list[Attachment]] = []
        registry.follow(lambda one: one.bridge == "blue", followed.append)
        registry.open([])
        assert followed == [[]]
        for _ in range(300):
            container, ifname, ident, port, mac = (rng.choice("abc") for _ in range(5))
            texts = rng.sample(["10.0.1.1/24", "10.0.1.2/24", "10.0.1.2/16", "fd00::1/64"], 2)
            record = Attachment(container, ifname, ident, rng.choice(["weave", "blue"]), port)
            record = replace(record, mac=mac, addresses=tuple(map(ip_interface, texts)))
            before, calls = registry.get(*record.key), len(followed)
            async with registry.lock(container) as locked:
                if before is not None and rng.random() < 0.6:
                    await locked.forget(record := before)
                else:
                    locked.publish(record)
            is_concerned = "blue" in (record.bridge, before and before.bridge)
            assert len(followed) == calls + is_concerned
            records = registry.records
            assert set(followed[-1]) == {one for one in records if one.bridge == "blue"}
            assert registry.ports().keys() == ports_of(records).keys()
            for name, known in registry.ports().items():  # a rename gives two records one port
                assert {name: known} in [ports_of([one]) for one in records]
                assert registry.at_port(name).host_ifname == name
            for index, values_of in (
                (registry.by_container, lambda one: [one.container]),
                (registry.by_ident, lambda one: [one.ident]),
                (registry.by_bridge, lambda one: [one.bridge]),
                (registry.by_mac, lambda one: [one.mac]),
                (registry.by_ip, lambda one: [each.ip for each in one.addresses]),
                (registry.by_subnet, lambda one: [each.network for each in one.addresses]),
            ):
                pairs = {(value, one) for one in records for value in values_of(one)}
                assert {(value, one) for value in index for one in index[value]} == pairs
                assert index.keys() == {value for value, _ in pairs}
