"""Tests of containers on bridges that the user made: gateways, masquerading, and their removal."""

from __future__ import annotations

import json
from collections.abc import Iterator
from functools import partial
from ipaddress import IPv4Interface
from unittest.mock import Mock

import pytest

from tests.netns.host.hosted import OUTSIDE, SILENCE_S, HostServiceThread, HostWithoutRouter
from tests.waiting import until, until_sync
from weftnet.base.errors import NftError
from weftnet.contract.warnings import NodeWarning
from weftnet.host.addresses.kernel import add_gateway
from weftnet.host.addresses.reconciler import withdraw
from weftnet.host.service import HostSettings
from weftnet.lab.lab import Lab
from weftnet.lab.namespaces import Namespace
from weftnet.linux.packet_filter import nft

pytestmark = [pytest.mark.netns, pytest.mark.timeout(120)]

BRIDGES = {"storage": "10.41.0.1/16", "blue": "10.42.0.1/16"}


@pytest.fixture
def world() -> Iterator[HostWithoutRouter]:
    with HostWithoutRouter() as made:
        yield made


def expose(served: HostServiceThread) -> None:
    """Give each bridge the gateway address of its containers."""
    for bridge, address in BRIDGES.items():
        served.call(served.service.addresses.add, bridge, IPv4Interface(address))


def filter_warnings(served: HostServiceThread) -> list[NodeWarning]:
    return [each for each in served.service.view().warnings if each.subject in BRIDGES]


def containers(world: HostWithoutRouter) -> dict[str, Namespace]:
    found = {}
    for number, (bridge, address) in enumerate(BRIDGES.items()):
        world.sh(f"ip link add {bridge} type bridge && ip link set {bridge} up")
        gateway = IPv4Interface(address)
        own = f"{gateway.ip + 1}/{gateway.network.prefixlen}"
        found[bridge] = world.container(number, own)
        world.sh(f"ip link set vethwepl{number} master {bridge}")
        world.sh(f"ip route add default via {gateway.ip}", found[bridge])
    return found


def test_the_default_route_leads_out(world: HostWithoutRouter) -> None:
    pods = containers(world)
    server = world.listen(world.outside, OUTSIDE, 80)
    # as on a host with Docker: what nobody accepts is not forwarded
    world.sh("iptables -P FORWARD DROP")
    served = world.serve()
    expose(served)
    for pod in pods.values():
        assert world.source_seen(server, pod, OUTSIDE, 80) == "192.0.2.1"
    # started again, the node finds the bridges by their addresses, and watches over the rules
    served.stop()
    served = world.serve()
    world.sh("nft flush ruleset && iptables -P FORWARD DROP")
    for pod in pods.values():
        until_sync(partial(world.connect, pod, OUTSIDE, 80, 1), "outbound access again")
    served.stop()
    world.sh("ip link del storage")  # what was there for it goes all the same
    world.serve(settings=HostSettings(packet_filter=False)).call(withdraw)
    tables = json.loads(world.sh("nft -j list tables"))["nftables"]
    names = {each["table"]["name"] for each in tables if "table" in each}
    assert not {f"weave-{bridge}" for bridge in BRIDGES} & names
    assert "weft storage" not in world.sh("iptables -S FORWARD")
    assert not world.connect(pods["blue"], OUTSIDE, 80, SILENCE_S)


def test_rules_that_are_refused(world: HostWithoutRouter, monkeypatch: pytest.MonkeyPatch) -> None:
    """The runtime gets the error, and operators see a warning until the rules are applied."""
    containers(world)
    served = world.serve()
    address = IPv4Interface(BRIDGES["storage"])
    with monkeypatch.context() as patch:
        refusal = NftError("change", "nftables", "no memory")
        patch.setattr(nft, "transact", Mock(side_effect=refusal))
        with pytest.raises(NftError, match="no memory"):
            served.call(served.service.addresses.add, "storage", address)
        (warning,) = filter_warnings(served)
        assert warning.text.startswith("packet filter of bridge storage: ")
    until_sync(lambda: not filter_warnings(served), "the rules")
    assert "masquerade" in world.sh("nft list table ip weave-storage")


def test_third_party_packet_filters(world: HostWithoutRouter) -> None:
    containers(world)
    expose(world.serve(settings=HostSettings(packet_filter=False)))
    assert "10.41.0.1/16" in world.sh("ip -4 addr show dev storage")
    assert world.sh("nft list ruleset") == ""


def test_an_address_of_the_nodes_own_bridge_that_nobody_exposed(world: HostWithoutRouter) -> None:
    """An address that somebody adds by hand gets rules only as a container's gateway."""
    pod = world.container(1, "10.32.0.2/12", gateway="10.32.0.1")
    server = world.listen(world.outside, OUTSIDE, 80)
    served = world.serve()
    address = IPv4Interface("10.32.0.1/12")
    world.sh(f"ip addr add {address} dev weave")
    for _ in range(2):
        served.call(served.service.addresses.route, "weave", address)
    assert [each.address for each in served.service.exposed] == [address]
    assert world.source_seen(server, pod, OUTSIDE, 80) == "192.0.2.1"


@pytest.mark.anyio
async def test_a_node_takes_over_what_an_earlier_run_gave() -> None:
    """The node starts although there are routes into its range, and repairs the rules."""

    def give() -> None:
        add_gateway("storage", IPv4Interface(BRIDGES["storage"]))

    async def has_rules() -> bool:
        done = await host.run("nft", "list", "table", "ip", "weave-storage", check=False)
        return "masquerade" in done.stdout

    async with Lab(1, containers=0) as lab:
        (host,) = lab.hosts
        host.ip("link add storage type bridge", "link set storage up")
        host.call(give)
        await host.start_weft(peers=[])
        for _ in range(2):
            await until(has_rules, "rules of the other bridge")
            await host.run("nft", "flush", "ruleset")
