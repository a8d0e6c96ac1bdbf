"""Tests that a gateway address that the bridge released returns while containers use it."""

from __future__ import annotations

import subprocess
from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager
from ipaddress import IPv4Interface, IPv4Network
from pathlib import Path

import anyio
import httpx
import pytest

from tests.containers.attached_node import RealAttachments, hosted, on_a_host, running
from tests.containers.wires import new_netns
from tests.host.netns_host import sh
from tests.http_clients import async_unix_transport
from tests.waiting import until
from weftnet.api.app import Services, build_app
from weftnet.api.http_addr import listen_all
from weftnet.api.server import ApiServer
from weftnet.base.errors import ClaimConflictError
from weftnet.containers.attaching import AttachRequest
from weftnet.host.address_spec import FromSubnet
from weftnet.ipam.idents import EXPOSE_IDENT, GATEWAY_IDENT
from weftnet.linux.link_requests import Route
from weftnet.linux.netns import Netns

GATEWAY = IPv4Interface("10.32.1.1/24")


def by_hand(netns: Netns) -> None:
    command = ["ip", "route", "add", "default", "via", str(GATEWAY.ip)]
    netns.run(lambda: subprocess.run(command, check=True))


async def attach_by_runtime(node: RealAttachments, container: str, netns: Netns) -> None:
    route = Route(IPv4Network("0.0.0.0/0"), GATEWAY.ip)
    request = AttachRequest(container, netns, addresses=(FromSubnet(None),), routes=(route,))
    await node.attachments.attach(request)


@asynccontextmanager
async def client_of(services: Services, path: Path) -> AsyncIterator[httpx.AsyncClient]:
    server = ApiServer(build_app(None, services))
    client = httpx.AsyncClient(transport=async_unix_transport(path), base_url="http://weft")
    with ExitStack() as held:
        async with anyio.create_task_group() as tasks, client:
            tasks.start_soon(server.serve, listen_all(str(path), held))
            yield client
            server.stop()


@on_a_host
async def test_a_gateway_is_kept_for_the_bridge_while_containers_need_it(tmp_path: Path) -> None:
    """Weave Net's script allocates and releases the bridge's address through ``/ip``."""
    sh("ip addr flush dev weave")
    path = f"/ip/{EXPOSE_IDENT}"
    async with (
        running(tmp_path) as node,
        hosted(node) as host,
        client_of(Services(ipam=node.ipam, host=host), tmp_path / "api") as api,
    ):
        await host.addresses.reconcile()
        assert (await api.post(path)).text == str(GATEWAY)
        with new_netns() as one, new_netns() as two, new_netns() as three:
            with Netns.open(f"/proc/self/fd/{one.fileno()}") as named:
                await node.attach("c1", named)
            assert (await api.delete(f"{path}/{GATEWAY.ip}")).is_success  # nobody needs it
            assert GATEWAY_IDENT not in node.owned()
            by_hand(one)
            await attach_by_runtime(node, "c2", two)
            for container in ("c2", "c1"):  # known by its record, and by its routes
                assert (await api.post(path)).text == str(GATEWAY)
                assert (await api.delete(f"{path}/{GATEWAY.ip}")).is_success
                assert (await api.put(f"{path}/{GATEWAY}")).is_success
                assert (await api.delete(path)).is_success
                with pytest.raises(ClaimConflictError):
                    await node.attach("c3", three, str(GATEWAY))
                await host.addresses.reconcile()
                assert node.owned()[EXPOSE_IDENT] == [str(GATEWAY)]
                assert host.view().closed == (str(GATEWAY),)
                await node.detach(container)
            await host.addresses.hide_address(GATEWAY)
            await until(lambda: node.owned() == {})
            await node.attach("c3", three, str(GATEWAY))


@on_a_host
async def test_the_user_frees_the_gateway_of_a_deleted_bridge(tmp_path: Path) -> None:
    sh("ip link add storage type bridge")
    async with (
        running(tmp_path) as node,
        hosted(node) as host,
        client_of(Services(ipam=node.ipam, host=host), tmp_path / "api") as api,
    ):
        gateway = await host.addresses.allocate("storage", IPv4Network("10.32.9.0/24"), None)
        sh("ip link del storage")
        await host.addresses.reconcile()
        (unattached,) = (await node.audit()).unattached
        assert str(gateway) in unattached
        assert (await api.delete("/ip/weave:expose:storage")).is_success
        await node.clean()
