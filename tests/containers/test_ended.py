"""Tests that a running node frees the addresses of containers that end without a detach."""

from __future__ import annotations

import resource
import threading
from contextlib import AsyncExitStack
from ipaddress import IPv4Network
from pathlib import Path
from unittest.mock import Mock, call

import anyio
import pytest

from tests.base.fake_clock import FakeClock
from tests.containers.attached_node import RealAttachments, on_a_host, running
from tests.containers.wires import addresses_in, links_here, make_bridge, new_netns
from tests.waiting import until
from weftnet.base.errors import NetlinkError
from weftnet.containers import watch
from weftnet.containers.liveness import sources
from weftnet.containers.liveness.sources import ENDED_S
from weftnet.linux import link_requests as req
from weftnet.linux.devices import index_of


async def check(node: RealAttachments) -> None:
    await node.containers.releases.watches.check()


async def is_left_with(node: RealAttachments, *containers: str) -> None:
    def is_so() -> bool:
        return {record.container for record in node.attachments.registry.records} == set(containers)

    await until(is_so)
    assert set(node.owned()) == {*containers}
    await node.clean()


@pytest.mark.slow
@on_a_host
async def test_every_address_of_a_container_is_released(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sources, "ENDED_S", 0.0)
    make_bridge("blue")
    async with running(tmp_path) as node:
        with new_netns() as alive:
            await node.attach("c1", alive)
            with new_netns() as one:
                await node.attach("c2", one, "net:default", "10.32.1.77/24", "192.168.7.1/24")
                await node.attach("c2", one, "net:10.32.2.0/24", ifname="eth1", bridge="blue")
            await is_left_with(node, "c1")
            with new_netns() as one:  # with the address that others know it by
                await node.attach("c3", one)
                await node.attach("c2", one, ifname="eth2")
                assert addresses_in(one) == ["10.32.1.3/24"]
                assert node.owned()["c2"] == ["10.32.1.2/24"]
        await is_left_with(node)


@pytest.mark.slow
@on_a_host
async def test_a_restarted_container_keeps_its_address(tmp_path: Path) -> None:
    clock = FakeClock()
    async with running(tmp_path, clock=clock.now) as node:
        with new_netns() as one:
            await node.attach("c1", one)
        await until(lambda: len(links_here()) == 2)
        await check(node)
        clock.advance(ENDED_S - 1)
        await check(node)
        assert node.owned() == {"c1": ["10.32.1.1/24"]}
        with new_netns() as one:
            await node.attach("c1", one)
            clock.advance(2)
            await check(node)
            assert node.owned() == {"c1": ["10.32.1.1/24"]}
            await node.clean()
        await until(lambda: len(links_here()) == 2)
        clock.advance(1)
        await check(node)  # it has ended anew
        assert node.owned() == {"c1": ["10.32.1.1/24"]}
        clock.advance(ENDED_S)
        await check(node)
        assert node.owned() == {}
        await node.clean()


@pytest.mark.slow
@on_a_host
async def test_a_release_that_meets_a_change_of_its_container_is_retried(tmp_path, monkeypatch):
    monkeypatch.setattr(sources, "ENDED_S", 0.0)
    async with running(tmp_path) as node:
        async with AsyncExitStack() as change:
            with new_netns() as one:  # the change begins first, since the node sees the end at once
                record = await node.attach("c1", one)
                await change.enter_async_context(node.attachments.registry.lock("c1"))
            await until(lambda: record.host_ifname not in links_here())
            await check(node)
            assert node.owned() == {"c1": ["10.32.1.1/24"]}
        await until(lambda: not node.attachments.registry.records)  # without another check
        assert node.owned() == {}
        await node.clean()


@on_a_host
async def test_a_release_waits_for_a_port_repair(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    repair, begun, resumed = watch.repair_host_end, threading.Event(), threading.Event()

    def slow_repair(*args, **kwargs):
        begun.set()
        resumed.wait(30)
        return repair(*args, **kwargs)

    monkeypatch.setattr(sources, "ENDED_S", 0.0)
    monkeypatch.setattr(watch, "repair_host_end", slow_repair)
    async with running(tmp_path) as node:
        with new_netns() as one:
            record = await node.attach("c1", one)
            await anyio.run_process(("ip", "link", "set", record.host_ifname, "down"))
            await until(begun.is_set)
        await until(lambda: record.host_ifname not in links_here())
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(check, node)
            await until(lambda: node.attachments.registry.is_changing("c1"))
            assert node.owned() == {"c1": ["10.32.1.1/24"]}
            resumed.set()
        assert node.attachments.registry.records == []
        assert node.owned() == {}
        await node.clean()


@on_a_host
async def test_a_container_whose_port_was_renamed_has_not_ended(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Keep the address of a running container, since others would get it otherwise."""
    monkeypatch.setattr(sources, "ENDED_S", 0.0)
    async with running(tmp_path) as node:
        with new_netns() as one:
            await node.attach("c1", one)
            port = node.attachments.registry.records[0].host_ifname
            rename = ("ip", "link", "set", port, "down", "name", "renamed", "up")
            await anyio.run_process(rename)
            await check(node)
            assert port in links_here()
            assert "renamed" not in links_here()
            assert node.owned() == {"c1": ["10.32.1.1/24"]}
            await node.clean()


@on_a_host
async def test_a_renamed_port_that_cannot_be_named_again_keeps_its_container(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_: object) -> None:
        raise NetlinkError("rename", "port", "injected")

    monkeypatch.setattr(sources, "ENDED_S", 0.0)
    async with running(tmp_path) as node:
        with new_netns() as one:
            await node.attach("c1", one)
            port = node.attachments.registry.records[0].host_ifname
            await anyio.run_process(("ip", "link", "set", port, "down", "name", "renamed", "up"))
            with monkeypatch.context() as broken:
                broken.setattr(sources, "restore_names", refuse)
                with new_netns() as other:  # its release does not depend on the renamed port
                    ended = await node.attach("c2", other)
                await until(lambda: ended.host_ifname not in links_here())
                await check(node)
            assert node.owned() == {"c1": ["10.32.1.1/24"]}


@on_a_host
async def test_a_node_without_descriptors_releases_no_running_container(tmp_path: Path) -> None:
    clock, limits = FakeClock(), resource.getrlimit(resource.RLIMIT_NOFILE)
    async with running(tmp_path, clock=clock.now) as node:
        with new_netns() as one:
            record = await node.attach("c1", one)
            resource.setrlimit(resource.RLIMIT_NOFILE, (3, limits[1]))
            try:
                for _ in range(3):
                    await check(node)
                    clock.advance(ENDED_S)
            finally:
                resource.setrlimit(resource.RLIMIT_NOFILE, limits)
            assert record.host_ifname in links_here()
            assert node.owned() == {"c1": ["10.32.1.1/24"]}


@on_a_host
async def test_recovery_keeps_a_port_that_a_dump_skips(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with new_netns() as one:
        async with running(tmp_path) as node:
            await node.attach("c1", one)
        empty = req.list_links(master=1)  # loopback has no ports
        monkeypatch.setattr(req, "list_links", lambda **_: empty)
        async with running(tmp_path) as node:
            assert node.owned() == {"c1": ["10.32.1.1/24"]}


@on_a_host
async def test_simultaneous_ends_share_one_list_of_links(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Without notifications, a missing port may have been renamed."""
    monkeypatch.setattr(watch.PortWatch, "_follow_presence", lambda *_: None)
    clock = FakeClock()
    async with running(tmp_path, clock=clock.now) as node:
        for number in range(6):
            with new_netns() as one:
                await node.attach(f"c{number}", one)
        await until(lambda: len(links_here()) == 2)
        await check(node)
        clock.advance(ENDED_S)
        monkeypatch.setattr(req, "list_links", dumps := Mock(wraps=req.list_links))
        await check(node)
        assert node.owned() == {}
        assert dumps.call_args_list.count(call()) == 1


async def ask_for_more(node: RealAttachments, container: str, *, check_alive: bool) -> None:
    addresses = node.attachments.allocations.allocator
    assert addresses is not None
    await addresses.allocate(container, IPv4Network("10.32.2.0/24"), is_container=check_alive)


@on_a_host
async def test_check_alive_ends_with_the_container_and_a_persistent_address_does_not(
    tmp_path: Path,
) -> None:
    clock = FakeClock()
    async with running(tmp_path, clock=clock.now, persistent=(("c3", "ethwe"),)) as node:
        for container in ("c1", "c2", "c3"):
            with new_netns() as one:
                await node.attach(container, one)
                await ask_for_more(node, container, check_alive=container != "c2")
        await until(lambda: len(links_here()) == 2)
        for later_s in (0, ENDED_S + 1, 3 * ENDED_S):
            clock.advance(later_s)
            await check(node)
        assert node.owned() == {"c2": ["10.32.2.2/24"], "c3": ["10.32.1.3/24"]}


@on_a_host
async def test_check_alive_ends_also_while_the_node_is_down(tmp_path: Path) -> None:
    with new_netns() as one:
        async with running(tmp_path) as node:
            await node.attach("c1", one)
            await ask_for_more(node, "c1", check_alive=True)
    await until(lambda: len(links_here()) == 2)
    async with running(tmp_path) as node:
        assert node.owned() == {}


@on_a_host
async def test_an_ended_container_is_found_without_reading_other_ports(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sources, "ENDED_S", 0.0)
    async with running(tmp_path) as node:
        with new_netns() as alive:
            await node.attach("alive", alive)
            await node.containers.ports.check_all()
            await check(node)
            with new_netns() as ending:
                record = await node.attach("ending", ending)
                spies = {
                    one: Mock(wraps=getattr(sources, one)) for one in ("has_link", "marked_keys")
                }
                for name, spy in spies.items():
                    monkeypatch.setattr(sources, name, spy)
            await is_left_with(node, "alive")
            assert spies["has_link"].call_args_list == [call(record)]
            spies["marked_keys"].assert_not_called()


@on_a_host
async def test_an_end_is_found_although_its_notification_is_lost(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sources, "ENDED_S", 0.0)
    monkeypatch.setattr(watch, "_BUFFER_LEN", 1)
    async with running(tmp_path) as node:
        with new_netns() as one:
            port = (await node.attach("c1", one)).host_ifname
            host = node.attacher.host
            # without an await, so that the socket's buffer is full before the deletion
            for mtu in range(1000, 1020):
                host.one(req.set_mtu(index_of(port), port, mtu))
            host.one(req.delete_link(index_of(port), port))
            await is_left_with(node)
