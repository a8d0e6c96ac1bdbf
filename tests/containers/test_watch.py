"""Tests that the node repairs a container's port when another program changes the port."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest
from msgspec.structs import replace

from tests.containers.attached_node import BRIDGE_ADDRESS, RealAttachments, on_a_host, running
from tests.containers.wires import BRIDGE_MTU, ip_json, make_bridge, new_netns, responds_to_ping
from tests.waiting import until
from weftnet.containers import watch as attachment_watch
from weftnet.containers.watch import OFTEN, PortEvents, Repairs, list_ports
from weftnet.host.needed_settings import sysctl
from weftnet.linux.links import Link, find_link
from weftnet.linux.netns import Netns


def run(*argv: str) -> None:
    subprocess.run(argv, check=True)


def ip(*words: str) -> None:
    run("ip", *words)


def state(port: str) -> tuple[str, bool, bool, int]:
    """Bridge, up, hairpin and MTU of a port."""
    (found,) = ip_json("-d", "link", "show", port)
    data = found["linkinfo"].get("info_slave_data", {})
    up = "UP" in found["flags"]
    return found.get("master", ""), up, data.get("hairpin", False), found["mtu"]


WRONG = (
    ("nomaster",),
    ("down",),
    ("type", "bridge_slave", "hairpin", "off"),
    ("mtu", "576"),
    ("nomaster", "down", "mtu", "576"),
)


@pytest.mark.parametrize("bridge", ["weave", "blue"])
@on_a_host
async def test_a_changed_port_is_repaired(tmp_path: Path, bridge: str) -> None:
    make_bridge("blue", "10.32.7.254/24")
    async with running(tmp_path) as node:
        with new_netns() as one:
            made = await node.attach("c1", one, "net:10.32.7.0/24", bridge=bridge)
            for number, words in enumerate(WRONG, 1):
                ip("link", "set", made.host_ifname, *words)
                await until(lambda: state(made.host_ifname) == (bridge, True, True, BRIDGE_MTU))
                await until(lambda n=number: node.containers.view().repairs >= n)
            assert (await node.audit()).problems == []
            if bridge == "blue":
                assert responds_to_ping(one, "10.32.7.254")
            await node.detach("c1", everything=True)


@on_a_host
async def test_a_repair_does_not_restore_an_outdated_record(tmp_path: Path) -> None:
    async with running(tmp_path) as node:
        attachments = node.containers.attachments
        with new_netns() as one:
            port = (await node.attach("c1", one)).host_ifname
            (compared,) = attachments.registry.records
            async with attachments.registry.lock("c1") as locked:
                ip("link", "set", port, "mtu", "1300")
                await locked.put(replace(compared, mtu=1300))
            watch = attachment_watch.PortWatch(attachments.registry, attachments.host)
            assert await watch._repair([compared]) == []
            assert state(port) == ("weave", True, True, 1300)
            await node.detach("c1", everything=True)


@on_a_host
async def test_a_port_on_another_bridge_is_left_there(tmp_path: Path) -> None:
    make_bridge("blue")
    async with running(tmp_path) as node:
        with new_netns() as one, new_netns() as other:
            made = await node.attach("c1", one)
            witness = await node.attach("c2", other)
            ip("link", "set", made.host_ifname, "master", "blue")
            ip("link", "set", witness.host_ifname, "down")
            await until(lambda: state(witness.host_ifname)[1])
            assert state(made.host_ifname)[0] == "blue"


@on_a_host
async def test_a_change_without_notification_is_found_by_the_periodic_check(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(attachment_watch, "CHECK_INTERVAL_S", 0.2)
    async with running(tmp_path) as node:
        with new_netns() as one:
            made = await node.attach("c1", one)
            setting = f"net.ipv6.conf.{made.host_ifname}.accept_ra"
            run("sysctl", "-q", "-w", f"{setting}=2")
            await until(lambda: sysctl(setting) == "0")


@contextmanager
def many(count: int) -> Iterator[list[Netns]]:
    with ExitStack() as held:
        yield [held.enter_context(new_netns()) for _ in range(count)]


@on_a_host
async def test_a_notification_checks_only_its_port(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with running(tmp_path) as node:
        with many(10) as namespaces:
            for number, netns in enumerate(namespaces):
                made = await node.attach(f"c{number}", netns)

            def refuse() -> list[Link]:
                raise AssertionError("all ports are listed")

            monkeypatch.setattr(attachment_watch, "list_ports", refuse)
            ip("link", "set", made.host_ifname, "down")
            await until(lambda: state(made.host_ifname)[1])


@on_a_host
async def test_notifications_name_the_port_and_its_state(tmp_path: Path) -> None:
    async with running(tmp_path) as node:
        with new_netns() as one, new_netns() as other:
            first = await node.attach("c1", one)
            second = await node.attach("c2", other)
            with PortEvents() as events:
                ip("link", "set", first.host_ifname, "mtu", "1000")
                received = await events.wait()
            assert received is not None
            assert not any(each.is_deleted for each in received)
            update = {each.link.name: each.link for each in received}
            assert update[first.host_ifname].mtu == 1000
            assert second.host_ifname not in update
            assert "weave" not in update
            listed = {port.name: port for port in list_ports()}
            assert listed.keys() == {first.host_ifname, second.host_ifname}
            whole = find_link(node.attacher.host, second.host_ifname)
            assert whole is not None
            assert listed[second.host_ifname] == whole


@pytest.mark.slow
@on_a_host
async def test_a_bridge_made_again_has_all_its_ports_back(tmp_path: Path) -> None:
    async with running(tmp_path) as node:
        with many(30) as namespaces:
            for number, netns in enumerate(namespaces):
                await node.attach(f"c{number}", netns)
            ip("link", "del", "weave")
            make_bridge("weave", BRIDGE_ADDRESS)
            node.containers.links_changed()
            await until(node.is_clean)
            assert responds_to_ping(namespaces[0], "10.32.1.2")


@on_a_host
async def test_repeatedly_undone_repairs_raise_a_warning(tmp_path: Path) -> None:
    async with running(tmp_path) as node:
        with new_netns() as one:
            port = (await node.attach("c1", one)).host_ifname
            for _ in range(OFTEN):
                assert warnings(node) == ()
                before = node.containers.view().repairs
                ip("link", "set", port, "nomaster")
                await until(lambda n=before: node.containers.view().repairs > n)
            (text,) = warnings(node)
            assert f"port {port} of container c1: " in text
            assert "NetworkManager" in text


def warnings(node: RealAttachments) -> tuple[str, ...]:
    return tuple(map(str, node.containers.view().warnings))


def test_repeated_repairs_are_rate_limited_and_expire() -> None:
    repairs = Repairs()
    for second in range(OFTEN):
        assert repairs.due_at("port1", second) == second
        repairs.note("port1", "c1", "port1 set up", second)
        repairs.note("port2", "c2", "port2 set up", 30 * second)
    last = OFTEN - 1
    assert repairs.due_at("port1", last) == last + 5
    assert repairs.due_at("port2", 30 * last) == 30 * last
    assert len(repairs.warnings(last)) == 1
    assert repairs.warnings(last + 60) == ()
    assert repairs.count == 2 * OFTEN
