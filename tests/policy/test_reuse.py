"""Tests of what happens to the access and connections of an address when another pod reuses it.

The tests use an API server and a real kernel.
"""

from __future__ import annotations

import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from ipaddress import ip_network

import anyio
import pytest
from msgspec.structs import replace

from tests.cluster.server import PODS
from tests.host.netns_host import in_netns, ruleset, sh
from tests.policy.chance import both
from tests.policy.served import LOCAL, PolicyOnRealKernel, running, serving
from tests.waiting import until
from weftnet.base.ip import Family, pack
from weftnet.linux.packet_filter.conntrack import flow_addresses
from weftnet.policy import stale_flows
from weftnet.policy.knowledge.announcements import Kind, encode
from weftnet.policy.knowledge.node_records import PodRanges
from weftnet.policy.knowledge.pod_addresses import Attached
from weftnet.policy.rules.addresses import number_of, range_of

pytestmark = pytest.mark.slow

WEB = Attached("", both("10.32.9.9"), "x/web", "uid-web")
HEIR = replace(WEB, pod="unwatched/heir", uid="uid-heir")
OTHER = Attached("vethwepl2", both("10.32.9.8"), "unwatched/other", "uid-other")


def connect(pod: Attached) -> None:
    for each in pod.addresses:
        sh(f"ip route replace local {each} dev lo")
        with socket.socket(Family.of(each).af, socket.SOCK_DGRAM) as sender:
            sender.sendto(b"", (each, 9))
    assert flows(pod) == 2


def flows(pod: Attached) -> int:
    return len(flow_addresses().intersection(map(pack, pod.addresses)))


def is_allowed() -> bool:
    return WEB.addresses[0] in ruleset()


@asynccontextmanager
async def connected() -> AsyncIterator[PolicyOnRealKernel]:
    """Run a node whose pod allows WEB, and which has connections of it."""
    sh("nft flush ruleset")
    with serving() as api:
        async with running(api) as node:
            node.pod("a")
            node.pod("web", *WEB.addresses, app="web")
            peer = {"podSelector": {"matchLabels": {"app": "web"}}}
            node.policy("p", podSelector={}, ingress=[{"from": [peer]}])
            await until(is_allowed, "it is allowed")
            connect(WEB)
            yield node


@in_netns
async def test_a_pod_that_the_api_still_shows_leaves_nothing() -> None:
    for messages in (
        encode([], withdrawn=[WEB], kind=Kind.EVENT),
        encode([], withdrawn=[WEB], kind=Kind.STATE),
        encode([HEIR], kind=Kind.EVENT),
    ):
        async with connected() as node:
            node.receive(messages)
            await until(lambda: not flows(WEB), "its connections are deleted", timeout_s=10)
            assert not is_allowed()


@in_netns
async def test_a_returning_node_takes_nothing_from_a_moved_pod() -> None:
    old = replace(WEB, uid="before")
    async with connected() as node:
        for messages in (
            encode([old]),
            encode([], withdrawn=[old], kind=Kind.EVENT),
        ):
            node.receive(messages)
            await node.service.next_round()
            assert is_allowed()
    assert flows(WEB) == 2


@in_netns
async def test_without_gossip_connections_stay_until_the_address_has_another_pod() -> None:
    async with connected() as node:
        node.api.collections[PODS].remove(WEB.pod)
        await until(lambda: not is_allowed(), "it is not watched any more")
        await anyio.sleep(0.1)
        assert flows(WEB) == 2
        node.pod("heir", *WEB.addresses)
        await until(lambda: not flows(WEB), "its connections are deleted", timeout_s=10)


@in_netns
async def test_unwatched_pods_cause_no_round_and_are_flushed_in_a_batch() -> None:
    async with connected() as node:
        connect(OTHER)
        await anyio.sleep(0.3)
        await node.service.next_round()
        rounds = []
        node.service.applied.connect(rounds.append)
        node.receive(encode([OTHER], kind=Kind.EVENT))
        node.receive(encode([], withdrawn=[OTHER], kind=Kind.EVENT))
        await anyio.sleep(0.1)
        assert (rounds, flows(OTHER)) == ([], 2)
    assert (flows(OTHER), flows(WEB)) == (0, 2)


@in_netns
async def test_a_new_pod_with_the_address_of_a_host_is_not_that_host() -> None:
    async with connected() as node:
        node.service.change_nodes({"gone": (("192.0.2.1",), OTHER.addresses)})
        for kind in (Kind.STATE, Kind.EVENT):
            node.receive(encode([OTHER], kind=kind))
            await node.service.next_round()
            assert (OTHER.addresses[0] in node.service.rounds.rules.aliases) is (kind is Kind.STATE)


@in_netns
async def test_a_node_that_returns_takes_no_address_from_a_container() -> None:
    async with connected() as node:
        free, in_ring = "10.32.9.1", "10.32.9.2"
        shown = (free, in_ring, *LOCAL.addresses, *WEB.addresses)
        node.service.set_ranges(PodRanges(only_pods=((number_of(in_ring),) * 2,)))
        node.service.change_nodes({"ghost": (("192.0.2.1",), shown)})
        await node.service.next_round()
        assert node.service.rounds.rules.aliases.keys() & shown == {free}


@in_netns
async def test_a_start_walks_the_table_only_for_an_address_that_may_have_connections() -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(stale_flows, "BATCH_S", 0.1)
        patch.setattr(stale_flows, "_PAUSE_FACTOR", 0)
        async with connected() as node:
            service, address = node.service, OTHER.addresses[0]
            service.clean.set_owned(tuple(range_of(ip_network(e)) for e in both("10.32.9.0/24")))
            await until(lambda: address in service.clean, "the table is scanned")
            assert "10.32.8.1" not in service.clean
            service.set_attached([LOCAL, OTHER])
            connect(OTHER)
            await service.delete_stale_flows([*WEB.addresses, *OTHER.addresses])
            assert (flows(WEB), flows(OTHER)) == (0, 2)
            service.set_attached([LOCAL])
            assert address not in service.clean
            await until(lambda: address in service.clean, "it is clean again")
            assert not flows(OTHER)
            service.clean.set_owned(())
            assert address not in service.clean


@in_netns
async def test_a_restart_deletes_only_the_connections_of_replaced_pods() -> None:
    adopted = Attached(LOCAL.port, both(*LOCAL.addresses))
    with serving() as api:
        async with running(api, local=adopted) as node:
            for name, each in (("a", adopted), ("other", OTHER), ("web", WEB)):
                node.pod(name, *each.addresses)
            node.policy("p", podSelector={}, ingress=[{"from": [{"podSelector": {}}]}])
            await until(is_allowed, "it is allowed")
        for each in (adopted, OTHER, WEB):
            connect(each)
        api.collections[PODS].remove(WEB.pod)
        node.pod("heir", *WEB.addresses)
        async with running(api, local=adopted):
            await until(lambda: not flows(WEB), "its connections are deleted", timeout_s=10)
    assert (flows(adopted), flows(OTHER)) == (2, 2)
