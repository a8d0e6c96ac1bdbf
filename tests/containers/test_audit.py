"""Tests that ``weft audit`` reports leftovers, and reports nothing that is correct."""

from __future__ import annotations

import threading
from pathlib import Path

import anyio

from tests.containers.attached_node import RealAttachments, on_a_host, running
from tests.containers.wires import interface, make_bridge, new_netns, run_in
from weftnet.cni.records import IpamRecord
from weftnet.containers.attaching import AttachRequest
from weftnet.containers.audit import Audit, audit
from weftnet.containers.watch import PortWatch
from weftnet.ipam.idents import expose_ident, exposed_bridge
from weftnet.ipam.service import IpamService


def addresses(node: RealAttachments) -> IpamService:
    assert node.ipam is not None
    return node.ipam


@on_a_host
async def test_an_address_that_another_ipam_gave_out_of_the_range(tmp_path: Path) -> None:
    async with running(tmp_path) as node:
        with new_netns() as one:
            request = AttachRequest(
                "c1",
                one,
                fixed=(interface("10.32.5.2/24"),),
                network="local",
                memo='{"ipam_type":"host-local"}',
            )
            await node.attachments.attach(request)
            await node.clean()
        with new_netns() as one:  # one of the node's own that is not held is a fault
            await node.attach("c2", one, "10.32.5.3/24")
            await addresses(node).delete("c2")
            assert (await node.audit()).problems == ["c2 ethwe: 10.32.5.3/24 not held for it"]


@on_a_host
async def test_gateways_of_bridges(tmp_path: Path) -> None:
    assert [exposed_bridge(each) for each in (expose_ident(), expose_ident("b1"), "c1:e0")] == [
        "",
        "b1",
        None,
    ]
    async with running(tmp_path) as node:
        given = await addresses(node).allocate(expose_ident("storage"))
        said = f"{given} allocated to bridge storage, which does not have it"
        assert await node.audit() == Audit(unattached=[said])
        make_bridge("storage", str(given))
        await node.clean()


@on_a_host
async def test_addresses_of_other_plugins_containers(tmp_path: Path) -> None:
    async with running(tmp_path) as node:
        await addresses(node).allocate("c1:net1")
        assert len((await node.audit()).leaks) == 1
        node.records.given.put(
            IpamRecord(container="c1", ifname="net1", network="n", ident="c1:net1", addresses=())
        )
        await node.clean()


@on_a_host
async def test_a_detach_in_progress_is_no_leak(tmp_path):
    async with running(tmp_path) as node:
        with new_netns() as one:
            await node.attach("c1", one, "10.32.5.3/24")
            async with node.attachments.registry.lock("c1"):
                node.attachments.host.attacher.detach("c1", "ethwe")
                await addresses(node).delete("c1")
                assert await node.audit() == Audit()
            kept = "10.32.5.3/24 of c1 ethwe, which has ended, is freed soon"
            found = await node.audit()
            assert (found.leaks, found.notes) == ([], [kept])
            found = await audit(node.attachments, "weave", overdue={("c1", "ethwe")})
            assert found.leaks == ["record of c1 ethwe has no interface"]


@on_a_host
async def test_an_interface_that_has_left_an_ended_container_is_no_problem(tmp_path):
    """The kernel deletes a host end only some time after the other end has become invisible."""
    async with running(tmp_path) as node:
        with new_netns() as one:
            await node.attach("c1", one, "10.32.5.3/24")
            run_in(one, "ip", "link", "set", "ethwe", "netns", str(threading.get_native_id()))
        await node.clean()


@on_a_host
async def test_a_repair_in_progress_hides_no_fault(tmp_path):
    async with running(tmp_path) as node:
        with new_netns() as one:
            await node.attach("c1", one, "10.32.5.3/24")
            await addresses(node).delete("c1")
            watch = PortWatch(node.attachments.registry, node.attachments.host)

            async def repair_without_pause():
                while True:
                    await watch._repair(node.attachments.registry.records)

            async with anyio.create_task_group() as tasks:
                tasks.start_soon(repair_without_pause)
                assert (await node.audit()).problems == ["c1 ethwe: 10.32.5.3/24 not held for it"]
                tasks.cancel_scope.cancel()
