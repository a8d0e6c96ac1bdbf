"""An address that containers have as gateway stays reserved, though the bridge released it."""

from __future__ import annotations

import subprocess
from ipaddress import IPv4Interface, IPv4Network
from pathlib import Path

import anyio
import pytest

from tests.containers.attached_node import Node, on_a_host, running
from tests.containers.wires import new_netns
from tests.waiting import until
from weftnet.base.errors import ClaimConflictError
from weftnet.containers.attaching import AttachRequest
from weftnet.host.address_spec import FromSubnet
from weftnet.ipam.addresses import EXPOSE_IDENT, GATEWAY_IDENT
from weftnet.ipam.node_addresses import IpamAddresses
from weftnet.linux.link_requests import Route
from weftnet.linux.netns import Netns

GATEWAY = IPv4Interface("10.32.1.1/24")


def by_hand(netns: Netns) -> None:
    command = ["ip", "route", "add", "default", "via", str(GATEWAY.ip)]
    netns.run(lambda: subprocess.run(command, check=True))


async def attach_by_runtime(node: Node, container: str, netns: Netns) -> None:
    route = Route(IPv4Network("0.0.0.0/0"), GATEWAY.ip)
    request = AttachRequest(container, netns, addresses=(FromSubnet(None),), routes=(route,))
    await node.attachments.attach(request)


@on_a_host
async def test_a_gateway_is_kept_for_the_bridge_while_containers_need_it(tmp_path: Path) -> None:
    async with running(tmp_path) as node, anyio.create_task_group() as tasks:
        assert node.ipam is not None
        gateways, addresses = node.ipam.gateways, IpamAddresses(node.ipam)
        node.attachments.registry.watch(lambda _: gateways.request_check())
        tasks.start_soon(gateways.run)
        assert await addresses.allocate(EXPOSE_IDENT) == GATEWAY
        with new_netns() as one, new_netns() as two, new_netns() as three:
            with Netns.open(f"/proc/self/fd/{one.fileno()}") as named:
                await node.attach("c1", named)
            await addresses.free(EXPOSE_IDENT, GATEWAY.ip)  # nobody needs it
            assert GATEWAY_IDENT not in node.owned()
            by_hand(one)
            await attach_by_runtime(node, "c2", two)
            for container in ("c2", "c1"):  # known by its record, and by its routes
                assert await addresses.allocate(EXPOSE_IDENT) == GATEWAY
                await addresses.delete(EXPOSE_IDENT)
                await gateways.release_unused()
                assert node.owned()[GATEWAY_IDENT] == [str(GATEWAY)]
                with pytest.raises(ClaimConflictError):
                    await node.attach("c3", three, str(GATEWAY))
                (note,) = (await node.audit()).notes
                assert str(GATEWAY.ip) in note
                await node.detach(container)
            await until(lambda: node.owned() == {})
            await node.attach("c3", three, str(GATEWAY))
        tasks.cancel_scope.cancel()
