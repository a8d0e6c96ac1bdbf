"""Tests of exposed addresses in a network with an IPv6 prefix, on a real bridge."""

from __future__ import annotations

from contextlib import AbstractAsyncContextManager
from ipaddress import IPv4Interface, IPv6Interface
from tempfile import TemporaryDirectory
from typing import Any

import anyio.lowlevel
import anyio.to_thread
import pytest

from tests.containers.fake_addresses import FakeAddresses
from tests.host.exposing import BRIDGE, DEFAULT, Elsewhere, running
from tests.host.netns_host import in_netns, rule_comments, ruleset, sh
from tests.waiting import until
from weftnet.base.address_plan import parse_plan
from weftnet.base.errors import NetlinkError
from weftnet.contract.warnings import WarningCode
from weftnet.control import reset
from weftnet.host.address_spec import Access, parse_specs
from weftnet.host.addresses.kernel import add_exposed
from weftnet.host.addresses.reconciler import BridgeAddresses, withdraw
from weftnet.host.firewall.ports import Port
from weftnet.host.firewall.ruleset import Exposed
from weftnet.host.service import HostService, HostSettings
from weftnet.ipam.idents import EXPOSE_IDENT
from weftnet.state.store import StateStore

PREFIX = "fd00:32::/56"
NUMBER, MAPPED = "10.32.0.1/12", "fd00:32::a20:1/108"
MASQUERADE = "masquerade from fd00:32::a20:0/108"


def node(
    addresses: FakeAddresses, prefix: str = PREFIX, families: str = "", **settings: Any
) -> AbstractAsyncContextManager[HostService]:
    addresses.plan = parse_plan(prefix, families)
    return running(addresses, plan=addresses.plan, **settings)


def on_bridge(bridge: str = "weave") -> set[str]:
    lines = sh(f"ip -o addr show dev {bridge} scope global").splitlines()
    return {line.split()[3] for line in lines}


def exposed(host: HostService) -> dict[str, bool]:
    return {str(each.address): each.masquerade for each in host.exposed}


async def has(host: HostService, *addresses: str) -> None:
    await until(lambda: on_bridge() == set(exposed(host)) == set(addresses), f"{addresses}")


@pytest.mark.slow
@in_netns
async def test_a_ring_address_and_its_mapped_address_come_and_go_together() -> None:
    sh(BRIDGE)
    addresses = FakeAddresses()
    async with node(addresses) as host:
        clean = ruleset()
        for word in ("net:default", NUMBER, MAPPED, "net:fd00:32::a20:0/108"):
            specs = parse_specs([word])
            assert list(map(str, await host.addresses.expose(specs))) == [NUMBER, MAPPED]
            assert on_bridge() == {NUMBER, MAPPED}
            assert addresses.held[EXPOSE_IDENT] == [IPv4Interface(NUMBER)]
            assert MASQUERADE in rule_comments("ip6", "weave")
            assert list(map(str, await host.addresses.hide(specs))) == [NUMBER, MAPPED]
            assert (on_bridge(), ruleset(), addresses.held[EXPOSE_IDENT]) == (set(), clean, [])


@pytest.mark.slow
@in_netns
async def test_an_exposed_host_follows_the_prefix() -> None:
    sh(f"{BRIDGE}; echo 0 > /proc/sys/net/bridge/bridge-nf-call-ip6tables")
    sh("ip addr add fd99::1/64 dev weave nodad")  # the user's own
    addresses = FakeAddresses()
    async with node(addresses, "") as host:
        await host.addresses.expose(DEFAULT, Access.ROUTED)
    assert "nf_call_ip6tables 0" in sh("ip -d link show weave")
    for prefix, families, wanted in (
        (PREFIX, "", [NUMBER, MAPPED]),
        ("fd77::/96", "", [NUMBER, "fd77::a20:1/108"]),
        ("fd77::/96", "ipv4", [NUMBER]),
        (PREFIX, "ipv6", [MAPPED]),
        ("", "", [NUMBER]),
    ):
        async with node(addresses, prefix, families) as host:
            host.set_ports({})
            await until(lambda: exposed(host) == dict.fromkeys(wanted, False), f"{wanted}")  # noqa: B023
            await until(lambda: on_bridge() == {*wanted, "fd99::1/64"}, f"{wanted}")  # noqa: B023
            await host.addresses.expose(DEFAULT, Access.ROUTED)  # waits for the rules
            assert addresses.held[EXPOSE_IDENT] == [IPv4Interface(NUMBER)]
    assert "nf_call_ip6tables 1" in sh("ip -d link show weave")
    assert "fd00" not in ruleset()


@pytest.mark.slow
@in_netns
async def test_ipv6_only() -> None:
    sh(f"{BRIDGE}; sysctl -w net.ipv4.ip_forward=0 net.ipv6.conf.all.forwarding=0")
    addresses = FakeAddresses()
    async with node(addresses, families="ipv6") as host:
        assert not [each for each in host.view().warnings if "forward" in each.code]
        assert await host.addresses.expose(DEFAULT) == [IPv6Interface(MAPPED)]
        assert on_bridge() == {MAPPED}
        assert "10.32" not in ruleset()
        # Without containers, only a host that does not masquerade is taken for a gateway.
        assert not [each for each in host.view().warnings if "forward" in each.code]
        await host.addresses.expose(DEFAULT, Access.ROUTED)
        settings = [each.subject for each in host.view().warnings if "forward" in each.code]
        assert settings == ["net.ipv6.conf.all.forwarding"]
    sh(f"ip link del weave; {BRIDGE}")
    async with node(addresses, families="ipv6") as host:
        await has(host, MAPPED)
        assert await host.addresses.hide(DEFAULT) == [IPv6Interface(MAPPED)]
        assert (on_bridge(), addresses.held[EXPOSE_IDENT]) == (set(), [])


@in_netns
async def test_the_ipv4_gateway_stays_for_older_containers() -> None:
    sh(BRIDGE)
    addresses = FakeAddresses()
    async with node(addresses) as host:
        await host.addresses.expose(DEFAULT)
    async with node(addresses, families="ipv6") as host:
        host.set_ports({"vethwepl1": Port("", (IPv4Interface("10.32.0.7/12"),))})
        stale = WarningCode.STALE_BRIDGE_ADDRESS
        await until(lambda: stale in {each.code for each in host.view().warnings}, "named")
        assert on_bridge() == {NUMBER, MAPPED}
        host.set_ports({})
        await has(host, MAPPED)
        assert addresses.held[EXPOSE_IDENT] == [IPv4Interface(NUMBER)]


@in_netns
async def test_an_address_is_kept_if_containers_are_known_before_the_bridge_is_checked() -> None:
    sh(f"{BRIDGE}; ip addr add {NUMBER} dev weave")
    addresses, number = FakeAddresses(), IPv4Interface(NUMBER)
    await addresses.claim(EXPOSE_IDENT, number)
    await anyio.to_thread.run_sync(lambda: add_exposed("weave", number, of_range=True))
    addresses.plan = parse_plan(PREFIX, "ipv6")
    host = HostService(HostSettings(packet_filter=False), addresses)
    await host.addresses.adopt({number: False})
    host.set_ports({})
    await host.addresses.reconcile()
    assert host.exposed == [Exposed(IPv6Interface(MAPPED), masquerade=False)]
    assert (on_bridge(), addresses.held[EXPOSE_IDENT]) == ({MAPPED}, [number])


@pytest.mark.slow
@in_netns
async def test_a_reboot_keeps_addresses_outside_the_range_and_the_choice_of_masquerade() -> None:
    sh(BRIDGE)
    addresses = FakeAddresses()
    wanted = {NUMBER: False, MAPPED: False, "fd01::1/64": False, "fd02::1/64": True}
    with TemporaryDirectory() as directory, StateStore.open(f"{directory}/weft-") as state:
        async with node(addresses, state=state) as host:
            routed = parse_specs(["net:default", "fd01::1/64", "10.9.0.1/24"])
            await host.addresses.expose(routed, Access.ROUTED)
            await host.addresses.expose(parse_specs(["fd02::1/64", "fd03::1/64", "10.9.0.1/24"]))
            await host.addresses.hide(parse_specs(["fd03::1/64"]))
        sh(f"ip link delete weave; nft flush ruleset; {BRIDGE}")
        async with node(addresses, state=state) as host:
            await has(host, *wanted, "10.9.0.1/24")
            assert exposed(host) == wanted | {"10.9.0.1/24": True}


@in_netns
async def test_a_restored_address_counts_as_exposed_only_with_its_rules() -> None:
    sh(f"{BRIDGE}; ip addr add {NUMBER} dev weave")
    begun, applied = anyio.Event(), anyio.Event()

    async def apply_rules(_: str) -> None:
        begun.set()
        await anyio.wait_all_tasks_blocked()
        applied.set()

    owner = BridgeAddresses("weave", None, None, apply_rules, anyio.lowlevel.checkpoint)
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(owner.reconcile)
        await begun.wait()
        await owner.route("weave", IPv4Interface(NUMBER))
        assert applied.is_set()


@in_netns
async def test_a_lost_mapped_address_is_restored() -> None:
    sh(BRIDGE)
    async with node(FakeAddresses()) as host:
        await host.addresses.expose(DEFAULT)
        for fault in ("ip link set weave down; ip link set weave up", "ip -6 addr flush dev weave"):
            sh(fault)
            await has(host, NUMBER, MAPPED)


@in_netns
async def test_a_mapped_address_is_removed_if_a_peer_reallocates_its_ring_address() -> None:
    sh(BRIDGE)
    addresses = Elsewhere()
    async with node(addresses) as host:
        await host.addresses.expose(DEFAULT)
        addresses.is_lost = True
        await host.addresses.expose(DEFAULT)
        assert on_bridge() == {"10.32.0.2/12", "fd00:32::a20:2/108"}


@in_netns
async def test_nested_subnets_share_the_mapped_address() -> None:
    sh(BRIDGE)
    async with node(FakeAddresses(default="10.32.0.0/16")) as host:
        await host.addresses.expose(parse_specs(["net:10.32.7.0/24"]))
        await host.addresses.add("weave", IPv4Interface("10.32.7.1/16"), Access.MASQUERADED)
        assert on_bridge() == {"10.32.7.1/24", "10.32.7.1/16", "fd00:32::a20:701/112"}
        await host.addresses.hide_address(IPv4Interface("10.32.7.1/16"))
        assert on_bridge() == {"10.32.7.1/24", "fd00:32::a20:701/120"}


@pytest.mark.slow
@in_netns
async def test_addresses_outside_the_range_have_no_mapped_address() -> None:
    sh(BRIDGE)
    addresses, given = FakeAddresses(), ["10.2.0.1/24", "fd99::1/64"]
    async with node(addresses) as host:
        assert (
            list(map(str, await host.addresses.expose(parse_specs(given), Access.ROUTED))) == given
        )
    async with node(addresses, "") as host:
        assert exposed(host) == dict.fromkeys(given, False)
        assert list(map(str, await host.addresses.hide(parse_specs(given)))) == given
        assert on_bridge() == set()


@in_netns
async def test_a_bridge_without_ipv6_keeps_ipv4_and_says_why() -> None:
    sh(f"{BRIDGE}; echo 1 > /proc/sys/net/ipv6/conf/weave/disable_ipv6")
    addresses = FakeAddresses()
    await addresses.allocate(EXPOSE_IDENT)
    async with node(addresses) as host:
        await until(lambda: on_bridge() == {NUMBER}, "IPv4")
        (warning,) = (one for one in host.view().warnings if one.code is WarningCode.IPV6_DISABLED)
        with pytest.raises(NetlinkError, match="IPv6 is disabled on this host"):
            await host.addresses.expose(DEFAULT)
        sh(warning.remedy.split("'")[1])
        sh("ip link set weave alias changed")
        await has(host, NUMBER, MAPPED)


@pytest.mark.slow
@in_netns
async def test_gateways_of_another_bridge_and_reset() -> None:
    sh(f"{BRIDGE}; ip link add br7 type bridge; ip addr add fd99::1/64 dev br7")
    sh("ip6tables-nft -P FORWARD DROP")
    before = ruleset()
    async with node(FakeAddresses()) as host:
        await host.addresses.expose(parse_specs(["net:10.33.0.0/24"]))
        await host.addresses.add("br7", IPv4Interface("10.32.0.1/24"))
        assert on_bridge("br7") == {"10.32.0.1/24", "fd00:32::a20:1/120", "fd99::1/64"}
        assert "masquerade from fd00:32::a20:0/120" in rule_comments("ip6", "weave-br7")
    await withdraw()
    assert (on_bridge("br7"), len(on_bridge())) == ({"fd99::1/64"}, 2)
    await reset.remove("weave")
    assert "weave" not in ruleset()
    assert ruleset() == before
