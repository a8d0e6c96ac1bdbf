"""Tests that a gateway address that is hidden during an attach goes to no other container."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, closing
from pathlib import Path
from typing import Any

import anyio
import anyio.from_thread
import pytest

from tests.containers.attached_node import (
    DEFAULT_SUBNET,
    RealAttachments,
    hosted,
    on_a_host,
    running,
)
from tests.containers.wires import new_netns
from tests.host.exposing import DEFAULT
from tests.host.netns_host import sh
from tests.waiting import until
from weftnet.cni import gateway
from weftnet.cni.request import CniRequest
from weftnet.cni.service import CniService, CniSettings
from weftnet.containers.attaching import AttachRequest
from weftnet.containers.persistent import operations
from weftnet.containers.persistent.default_route import set_default_routes
from weftnet.ipam.idents import EXPOSE_IDENT, GATEWAY_IDENT
from weftnet.linux.netns import Netns

GATEWAY = "10.32.1.1/24"


@asynccontextmanager
async def exposed(
    directory: Path, **options: Any
) -> AsyncIterator[tuple[RealAttachments, Callable[[str], Awaitable[None]]]]:
    """Yield an exposed node, and a function that makes the CNI ADD of ``c1`` in a subnet."""

    async def add(subnet: str) -> None:
        variables = {"CNI_COMMAND": "ADD", "CNI_CONTAINERID": "c1", "CNI_IFNAME": "ethwe"}
        variables["CNI_NETNS"] = f"/proc/self/fd/{netns.fileno()}"
        config = {"cniVersion": "1.0.0", "name": "weave", "ipam": {"subnet": subnet}}
        request = CniRequest("weave-net", variables, json.dumps(config).encode())
        response = await cni._front.handle(request, None)
        assert response.status == 0, response

    sh("ip addr flush dev weave")
    settings = CniSettings(directory / "cni.sock", directory, directory / "net.d")
    async with running(directory, **options) as node, hosted(node) as host:
        await host.addresses.expose(DEFAULT)
        cni = CniService(settings, node.attachments, node.containers.liveness, node.records, host)
        with closing(cni), new_netns() as netns:
            yield node, add


@pytest.mark.parametrize("subnet", [DEFAULT_SUBNET, "10.32.1.128/25"])
@on_a_host
async def test_the_gateway_of_an_add_returns_closed(tmp_path: Path, subnet: str) -> None:
    async with exposed(tmp_path) as (node, add):
        attach = node.attachments.attach

        async def hide_first(request: AttachRequest) -> object:
            await node.host.addresses.hide(DEFAULT)
            await node.host.addresses.reconcile()
            return await attach(request)

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(node.attachments, "attach", hide_first)
            await add(subnet)
        await node.host.addresses.reconcile()
        assert node.owned().get(EXPOSE_IDENT) == [GATEWAY]
        assert node.host.view().closed == (GATEWAY,)
        await node.detach("c1", everything=True)
        await node.host.addresses.hide(DEFAULT)
        await until(lambda: node.owned() == {})


@on_a_host
async def test_an_add_after_a_hide_does_not_choose_the_cached_gateway(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(gateway, "_CACHE_S", 60.0)
    async with exposed(tmp_path) as (node, add):
        await add(DEFAULT_SUBNET)
        await node.detach("c1")
        await node.host.addresses.hide(DEFAULT)
        await add(DEFAULT_SUBNET)
        (record,) = node.attachments.registry.records
        assert node.owned().get(EXPOSE_IDENT) == [f"{record.routes[0].gateway}/24"]


@pytest.mark.slow
@on_a_host
async def test_a_failed_attach_frees_the_address_on_a_busy_node(tmp_path: Path) -> None:
    async with exposed(tmp_path) as (node, _):
        with node.host.addresses.attaching():
            await node.host.addresses.hide(DEFAULT)
            await anyio.sleep(1.5)  # until the rounds that the hide has caused are over
            assert node.owned() == {GATEWAY_IDENT: [GATEWAY]}
        with node.host.addresses.attaching():
            await until(lambda: node.owned() == {})


@on_a_host
async def test_the_gateway_of_a_persistent_attachment_returns_closed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def hide_first(*args: Any) -> bool:
        anyio.from_thread.run(node.host.addresses.hide, DEFAULT)
        return set_default_routes(*args)

    monkeypatch.setattr(operations, "set_default_routes", hide_first)
    async with exposed(tmp_path, persistent=(("c1", "ethwe"),)) as (node, _):
        with new_netns() as one, Netns.open(f"/proc/self/fd/{one.fileno()}") as named:
            request = AttachRequest("c1", named, addresses=tuple(DEFAULT))
            await node.containers.persistent.attach(request, operations.Wanted())
            await node.host.addresses.reconcile()
            assert node.host.view().closed == (GATEWAY,)
