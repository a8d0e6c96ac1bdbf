"""Tests of attachments with IPv6 addresses.

Ref: docs/protocol/addresses.md#ipv6.
"""

from __future__ import annotations

import json
from ipaddress import IPv4Address, ip_address, ip_interface
from pathlib import Path

import anyio
import pytest

from tests.containers.attached_node import RealAttachments, on_a_host, running
from tests.containers.wires import (
    BRIDGE_MTU,
    addresses_in,
    new_netns,
    responds_to_ping,
    run_in,
    sysctl_in,
    with_a_process,
)
from tests.waiting import until
from weftnet.base.address_plan import parse_plan
from weftnet.base.errors import ClaimConflictError, ConfigError
from weftnet.containers.attaching import AttachRequest
from weftnet.containers.liveness.origins import Origin
from weftnet.containers.persistent.default_route import set_default_routes
from weftnet.containers.persistent.entries import EntryStore, PersistentEntry
from weftnet.containers.persistent.operations import PersistentAttachments, Wanted
from weftnet.containers.records import Attachment
from weftnet.containers.service import gateway_use
from weftnet.host.address_spec import FromSubnet, parse_specs
from weftnet.host.addresses.environment import Use
from weftnet.linux.netns import Netns

pytestmark = pytest.mark.root

PREFIX = "fd00:32::/56"
DUAL, IPV6_ONLY = parse_plan(PREFIX), parse_plan(PREFIX, "ipv6")
NUMBER, MAPPED = "10.32.1.1/24", "fd00:32::a20:101/120"


def has(netns: Netns) -> list[str]:
    return addresses_in(netns) + sorted(addresses_in(netns, family="-6"))


def listed(record: Attachment) -> list[str]:
    return list(map(str, record.addresses))


@on_a_host
async def test_a_ring_address_and_its_mapped_address_come_and_go_together(tmp_path: Path) -> None:
    pair = ["10.32.2.7/24", "fd00:32::a20:207/120"]
    async with running(tmp_path, plan=DUAL) as node:
        with new_netns() as netns:
            for asked, removed in (
                (pair[0], pair[1]),
                (pair[1], pair[0]),
                (pair[0], "net:fd00:32::a20:200/120"),
                (pair[1], "net:10.32.2.0/24"),
            ):
                assert listed(await node.attach("web", netns, asked)) == has(netns) == pair
                assert node.owned() == {"web": pair[:1]}
                await node.clean()
                assert await node.detach("web", removed) == pair
                assert node.owned() == {}


@on_a_host
async def test_subnets_of_either_family(tmp_path: Path) -> None:
    async with running(tmp_path, plan=DUAL) as node:
        with new_netns() as netns:
            await node.attach("web", netns, f"net:{PREFIX}")
            record = await node.attach("web", netns, "net:fd00:32::a20:200/120")
            assert listed(record) == has(netns)
            assert has(netns) == [NUMBER, "10.32.2.1/24", MAPPED, "fd00:32::a20:201/120"]
            with pytest.raises(
                ConfigError, match="outside the allocation range fd00:32::a20:0/112"
            ):
                await node.attach("web", netns, "net:fd00:99::/64")
            assert await node.attachments.detach("web", netns=netns) == [
                ip_interface(NUMBER),
                ip_interface(MAPPED),
            ]
            assert node.owned() == {"web": ["10.32.2.1/24"]}
            await node.clean()


@on_a_host
async def test_fixed_addresses(tmp_path: Path) -> None:
    async with running(tmp_path, plan=DUAL) as node:
        with new_netns() as one, new_netns() as two:
            wide = "fd00:32::a20:101/64"
            await node.attach("one", one, wide, "fd00:99::5/64", "192.168.9.1/24")
            await node.attach("one", one)
            assert has(one) == [NUMBER, "192.168.9.1/24", wide, "fd00:99::5/64"]
            with pytest.raises(ClaimConflictError, match=r"is mapped from 10\.32\.1\.1: .* one"):
                await node.attach("two", two, MAPPED)
            with pytest.raises(ClaimConflictError, match="already owned by one"):
                await node.attach("two", two, "net:default", "fd00:99::5/80")
            assert "two" not in node.owned()
            await node.clean()


@on_a_host
async def test_ipv6_only_survives_the_loss_of_the_state_file(tmp_path: Path) -> None:
    with new_netns() as one, new_netns() as two:
        async with running(tmp_path, plan=IPV6_ONLY) as node:
            assert listed(await node.attach("one", one)) == has(one) == [MAPPED]
            await node.clean()
        fresh = tmp_path / "fresh"
        async with running(fresh, plan=IPV6_ONLY) as node:
            assert node.owned() == {"one": [NUMBER]}
            assert listed(await node.attach("two", two)) == ["fd00:32::a20:102/120"]
            assert await anyio.to_thread.run_sync(responds_to_ping, two, "fd00:32::a20:101")
            await node.clean()
            assert node.ipam is not None
            await node.ipam.delete("two")
            assert (await node.audit()).problems == [
                "two ethwe: fd00:32::a20:102/120 not held for it"
            ]
        async with running(fresh) as node:  # the prefix is gone
            assert await node.detach("one", everything=True) == [MAPPED]
            assert node.owned() == {}


@on_a_host
async def test_attaching_again_adds_the_mapped_address_but_not_to_a_pod(tmp_path: Path) -> None:
    with new_netns() as web, new_netns() as pod:
        add = AttachRequest("pod", pod, addresses=(FromSubnet(None),), network="weave")
        async with running(tmp_path) as node:
            await node.attach("web", web)
            await node.attachments.attach(add)
        async with running(tmp_path, plan=DUAL) as node:
            assert has(web) == [NUMBER]
            await node.attach("web", web)
            assert has(web) == [NUMBER, MAPPED]
            await node.attachments.attach(add)
            await node.attach("pod", pod)
            with pytest.raises(ConfigError, match="restart the container"):
                await node.attach("pod", pod, "fd00:32::a20:102/120")
            assert has(pod) == ["10.32.1.2/24"]
            await node.clean()


@on_a_host
async def test_a_restarted_container_gets_what_it_had(tmp_path: Path) -> None:
    # the container never had the mapped address of its second number
    had = [NUMBER, "10.32.2.1/24", MAPPED, "fd00:99::5/64"]
    key = ("web", "ethwe")
    with new_netns() as first, new_netns() as second, new_netns() as third:
        async with running(tmp_path) as node:
            await node.attach("web", first, had[1])
        async with running(tmp_path, plan=DUAL) as node:
            record = await node.attach("web", first, "net:default", had[3])
            entries = {key: PersistentEntry(Origin(socket="/none"), "", ()).following(record)}
            persistent = PersistentAttachments(
                node.attachments, EntryStore(node.state), entries, node.containers.liveness
            )
            for netns in (second, third):
                again = AttachRequest("web", netns, addresses=tuple(parse_specs(had[3:])))
                assert (await persistent.attach(again, Wanted()))[0].addresses == record.addresses
                assert sorted(has(netns)) == had
                await node.clean()
                assert node.ipam is not None
                await node.ipam.delete("web")  # the next start has to claim its numbers again


@on_a_host
async def test_a_node_that_gives_no_mapped_addresses_refuses_one(tmp_path: Path) -> None:
    async with running(tmp_path, plan=parse_plan(PREFIX, "ipv4")) as node:
        with new_netns() as netns:
            for asked in (MAPPED, f"net:{PREFIX}"):
                with pytest.raises(ConfigError, match="--ip-families"):
                    await node.attach("web", netns, asked)
            assert node.owned() == {}


@on_a_host
async def test_settings_of_a_runtime_do_not_keep_ipv6_out(tmp_path: Path) -> None:
    async with running(tmp_path, plan=DUAL) as node:
        with new_netns() as netns:
            settings = ("all.disable_ipv6=1", "default.disable_ipv6=1", "default.addr_gen_mode=3")
            run_in(netns, "sysctl", *(f"net.ipv6.conf.{each}" for each in settings))
            await node.attach("web", netns)
            assert sysctl_in(netns, "ipv6/conf/ethwe/addr_gen_mode") == "0"
            for state in ("down", "up"):
                run_in(netns, "ip", "link", "set", "ethwe", state)
            assert has(netns) == [NUMBER, MAPPED]


@on_a_host
async def test_groups_are_reached_through_the_overlay(tmp_path: Path) -> None:
    async with running(tmp_path, plan=DUAL) as node:
        with new_netns() as netns:
            run_in(netns, "ip", "link", "add", "eth0", "up", "type", "bridge")
            run_in(netns, "ip", "address", "add", "fd00:99::2/64", "dev", "eth0", "nodad")
            await node.attach("web", netns)
            assert " dev ethwe " in run_in(netns, "ip", "route", "get", "ff05::7")


@on_a_host
async def test_a_reused_address_is_announced(tmp_path: Path) -> None:
    def known_mac(netns: Netns) -> str:
        (entry,) = json.loads(run_in(netns, "ip", "-j", "neigh", "show", "fd00:32::a20:101"))
        return str(entry["lladdr"])

    async with running(tmp_path, plan=IPV6_ONLY) as node:
        with new_netns() as old, new_netns() as new, new_netns() as peer:
            await node.attach("old", old, MAPPED)
            await node.attach("peer", peer)
            # up long before it gets the address, so the kernel has no cause to announce it
            record = await node.attach("new", new)
            assert await anyio.to_thread.run_sync(responds_to_ping, peer, "fd00:32::a20:101")
            await node.detach("old")
            await node.attach("new", new, MAPPED)
            # nothing asks for the address, so only an advertisement with "override" changes this
            await until(lambda: known_mac(peer) == record.mac)


async def _set_mtu(node: RealAttachments, mtus: list[int], mtu: int) -> None:
    mtus.append(mtu)
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(node.containers.mtus.run)
        await until(lambda: node.state.setting("container_mtu") == str(mtu))
        await anyio.wait_all_tasks_blocked()
        tasks.cancel_scope.cancel()


@on_a_host
async def test_no_mtu_below_1280(tmp_path: Path) -> None:
    mtus: list[int] = []
    async with running(tmp_path, plan=DUAL, default_mtu=lambda: mtus[-1]) as node:
        with with_a_process() as netns:
            await _set_mtu(node, mtus, BRIDGE_MTU)
            small = AttachRequest("web", netns, addresses=(FromSubnet(None),), mtu=1279)
            with pytest.raises(ConfigError, match="IPv6 needs at least 1280"):
                await node.attachments.attach(small)
            assert node.owned() == {}
            await node.attach("web", netns)
            await _set_mtu(node, mtus, 1200)
            assert sysctl_in(netns, "ipv6/conf/ethwe/mtu") == "1280"
            assert has(netns) == [NUMBER, MAPPED]
            (warning,) = node.containers.view().warnings
            assert "IPv6 needs an MTU of 1280" in warning.text
            await _set_mtu(node, mtus, 1400)
            assert sysctl_in(netns, "ipv6/conf/ethwe/mtu") == "1400"
            assert node.containers.view().warnings == ()


@on_a_host
async def test_default_routes_follow_the_bridge_in_both_families(tmp_path: Path) -> None:
    def gateways(netns: Netns) -> list[object]:
        shown = (
            run_in(netns, "ip", "-j", each, "route", "show", "default") for each in ("-4", "-6")
        )
        return [ip_address(route["gateway"]) for text in shown for route in json.loads(text)]

    on_bridge = [ip_interface("10.32.1.254/24"), ip_interface("fd00:32::a20:1fe/120")]
    async with running(tmp_path, plan=DUAL) as node:
        with with_a_process() as netns:
            record = await node.attach("web", netns)
            assert not set_default_routes(netns, record, on_bridge)
            assert gateways(netns) == [each.ip for each in on_bridge]
            assert set_default_routes(netns, record, on_bridge[1:])
            assert gateways(netns) == [on_bridge[1].ip]
            assert (
                await gateway_use(node.attachments, "weave", IPv4Address("10.32.1.254")) is Use.USED
            )
            assert (
                await gateway_use(node.attachments, "weave", IPv4Address("10.32.1.253"))
                is Use.UNUSED
            )
