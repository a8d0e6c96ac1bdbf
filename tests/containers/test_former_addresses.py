"""Tests that attachments get their former addresses back by name, on a real state file."""

from __future__ import annotations

from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.containers.attached_node import RealAttachments, on_a_host, running
from tests.containers.wires import new_netns
from tests.waiting import until
from weftnet.containers.attaching import AttachRequest
from weftnet.host.address_spec import FromSubnet
from weftnet.linux.devices import is_missing
from weftnet.linux.netns import Netns


@pytest.mark.parametrize("has_label", [True, False], ids=["by name", "by id"])
@on_a_host
async def test_addresses_return_after_a_stop_and_a_power_cut(
    tmp_path: Path, has_label: bool
) -> None:
    async def attach(node: RealAttachments, name: str, run: int, netns: Netns):
        container, label = (f"{name}{run}", name) if has_label else (name, "")
        request = AttachRequest(container, netns, addresses=(FromSubnet(None),), label=label)
        return await node.attachments.attach(request)

    with ExitStack() as first_boot:
        async with running(tmp_path) as node:
            before = {
                name: await attach(node, name, 1, first_boot.enter_context(new_netns()))
                for name in ("stopped", "blog", "shop")
            }
            await node.detach(before["stopped"].container)
    await until(lambda: all(is_missing(each.host_ifname) for each in before.values()))
    with ExitStack() as second_boot:
        async with running(tmp_path) as node:
            after = {
                name: await attach(node, name, 2, second_boot.enter_context(new_netns()))
                for name in ("new", "shop", "blog", "stopped")
            }
    for name, record in before.items():
        assert after[name].addresses == record.addresses
