"""Tests that ``BridgeRepair`` notices changes of a real bridge, and repairs them."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import anyio
import anyio.to_thread

from tests.advertisement import TRACES, advertise
from tests.host.netns_host import in_netns, sh
from tests.waiting import until
from weftnet.capture.bridge import BridgeLayout
from weftnet.router.bridge_repair import BridgeRepair, open_port
from weftnet.router.pipeline.stages import PortRef

LAYOUT = BridgeLayout("weave", "7a:9f:eb:b6:0c:6e", 1410, "tap")


@asynccontextmanager
async def watching() -> AsyncIterator[list[str]]:
    """Run a BridgeRepair; yield the repairs that it reports."""
    repairs: list[str] = []
    port_ref = PortRef(await anyio.to_thread.run_sync(open_port, LAYOUT, 1 << 16))

    def note(what: str, _: int) -> None:
        repairs.append(what)

    watching = BridgeRepair(LAYOUT, port_ref, 1 << 16, note, lambda: None, list)
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(watching.run)
        yield repairs
        tasks.cancel_scope.cancel()
    port_ref.port.close()


@in_netns
async def test_settings_of_the_port() -> None:
    async with watching() as repairs:
        for number, tool in enumerate(
            (
                "bridge link set dev vethwe-bridge bcast_flood off",
                "ip link set vethwe-bridge type bridge_slave isolated on",
            )
        ):
            sh(tool)
            waited = await until(lambda wanted=number + 1: len(repairs) == wanted, tool)
            assert waited < 5.0  # type: ignore[misc]
    assert repairs == ["vethwe-bridge: bcast_flood on", "vethwe-bridge: isolated off"]


@in_netns
async def test_a_renamed_bridge_keeps_its_containers() -> None:
    async with watching() as repairs:
        sh("ip link add c1 type veth peer name p1; ip link set p1 master weave up")
        sh("ip link set weave down name other up")
        waited = await until(lambda: len(repairs) == 1, "the name is back")
        assert waited < 5.0
        sh("ip link set vethwe-bridge down name other up")
        waited = await until(lambda: len(repairs) == 2, "the name is back")
        assert waited < 5.0
        ports = sh("ip -br link show master weave")
        assert "p1" in ports
        assert "vethwe-bridge" in ports
        assert "other" not in sh("ip link")
    assert all("other renamed to" in each for each in repairs)


@in_netns
async def test_an_accepted_router_advertisement_triggers_a_repair() -> None:
    """No event reports the setting itself."""
    sh("echo 0 > /proc/sys/net/ipv6/conf/default/accept_dad")
    async with watching() as repairs:
        sh("ip link add c1 type veth peer name p1; ip link set p1 master weave up")
        sh("ip link set c1 up; echo 0 > /proc/sys/net/ipv6/conf/c1/accept_ra")
        await anyio.sleep(0.2)  # else it may be repaired because of these links
        sh("echo 2 > /proc/sys/net/ipv6/conf/weave/accept_ra")
        advertise("c1")
        with anyio.fail_after(10):  # after 15 s the kernel reports on the bridge's ports anyway
            waited = await until(lambda: repairs == ["weave: accept_ra 0"], "mended")
            assert waited < 5.0
        assert sh(TRACES) == ""
