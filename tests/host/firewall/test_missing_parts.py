"""Tests that a kernel without some part of nftables loses only the feature that needs the part."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from ipaddress import IPv4Address, IPv4Interface, IPv4Network

import anyio
import pytest

from tests.containers.fake_addresses import FakeAddresses
from tests.host.firewall.kernels import lacking
from tests.host.netns_host import in_netns, rule_comments, ruleset, sh
from weftnet.base.errors import NftError
from weftnet.contract.networks import NamedNetwork
from weftnet.contract.warnings import WarningCode
from weftnet.host.firewall.firewall import Firewall
from weftnet.host.firewall.layout import Layout
from weftnet.host.firewall.ports import Port, Published
from weftnet.host.firewall.ruleset import Exposed, HostRules
from weftnet.host.service import HostService, HostSettings
from weftnet.linux.packet_filter import nft, nft_parts, table_owner
from weftnet.linux.packet_filter.nft_parts import Part
from weftnet.linux.packet_filter.tables import transaction

EXPOSED = HostRules(exposed=(Exposed(IPv4Interface("10.32.0.1/12")),))
OPEN = Port("02:00:00:00:00:01", (IPv4Interface("10.32.0.9/12"),))
MEMBER = Port("02:00:00:00:00:02", (IPv4Interface("10.40.1.9/24"),))


@asynccontextmanager
async def serving(settings: HostSettings) -> AsyncIterator[HostService]:
    sh("ip link add weave type bridge")
    host = HostService(settings, FakeAddresses())
    async with anyio.create_task_group() as tasks:
        await tasks.start(host.run)
        yield host
        tasks.cancel_scope.cancel()


def warned(host: HostService, code: WarningCode = WarningCode.NFTABLES_PART_MISSING) -> str:
    return "\n".join(each.text for each in host.view().warnings if each.code is code)


def test_the_usual_rules_need_no_fib() -> None:
    needed = nft_parts.needed(transaction(Layout().tables(EXPOSED)))
    tables = {Part.IPV4, Part.IPV6, Part.BRIDGE}
    assert needed == tables | {Part.CT, Part.NAT, Part.MASQ, Part.COUNTER}


@in_netns
async def test_a_complete_kernel_takes_every_probe() -> None:
    for part in Part:
        assert part in nft_parts.needed(nft_parts.probe(part))
        await nft.transact(nft_parts.probe(part), check=True)
    assert ruleset() == ""


@in_netns
async def test_a_refusal_names_only_missing_parts_that_it_needs() -> None:
    with lacking("limit", "bridge"):
        with pytest.raises(NftError, match=r"the kernel lacks CONFIG_NFT_LIMIT$"):
            await nft.transact(nft_parts.probe(Part.LIMIT))
        with pytest.raises(NftError, match="No such file"):
            await nft.transact([{"delete": {"table": {"family": "ip", "name": "absent"}}}])


@pytest.mark.slow
@in_netns
async def test_other_rules_are_applied_and_new_parts_noticed() -> None:
    rules = replace(EXPOSED, joined=("lan",), revoked_flows=True, no_masq_local=True)
    firewall = Firewall(rules)
    with lacking("bridge", "ip6", "fib", "reject") as kernel, pytest.MonkeyPatch.context() as patch:
        patch.setattr(table_owner, "_PROBE_S", 0.0)
        await firewall.reconcile()
        assert firewall.missing == {Part.BRIDGE, Part.IPV6, Part.FIB_IPV4, Part.REJECT_IPV4}
        rules = replace(rules, ports={"vethwepl1": OPEN, "vethwepl2": MEMBER})
        await firewall.apply(rules)
        assert await firewall.reconcile() is False
        assert "masquerade from 10.32.0.0/12" in rule_comments("ip", "weave")
        assert sh("nft list chain ip weave revoked").count("drop") == 1
        with pytest.raises(NftError, match="CONFIG_NF_TABLES_IPV6"):
            await firewall.apply(replace(rules, has_prefix=True))
        await firewall.apply(rules)
        kernel.lack()
        await firewall.reconcile()
    assert (firewall.missing, firewall.problem) == (set(), "")
    completed = ruleset()
    await Firewall(rules).reconcile()
    assert ruleset() == completed


@pytest.mark.slow
@pytest.mark.netns
@pytest.mark.parametrize(
    ("part", "option"), [("bridge", "CONFIG_NF_TABLES_BRIDGE"), ("fib", "CONFIG_NFT_FIB_IPV4")]
)
def test_only_members_of_isolated_networks_are_refused(part: str, option: str) -> None:
    @in_netns
    async def run() -> None:
        with lacking(part) as kernel:
            async with serving(HostSettings()) as host:
                host.set_networks([NamedNetwork("front", IPv4Network("10.40.1.0/24"))])
                await host.require_rules(up_to_date=True)
                async with host.admitting("vethwepl1", OPEN):
                    assert host.protection_problem() == ""
                with pytest.raises(NftError, match=f"10.40.1.0/24: the kernel lacks {option}"):
                    async with host.admitting("vethwepl2", MEMBER):
                        pass
                assert option in warned(host)
                assert host.can_isolate() is (part != "bridge")
                assert await host.filter.own.reconcile() is False
                kernel.lack()
                async with host.admitting("vethwepl2", MEMBER):
                    assert "vethwepl2" in sh("nft list set bridge weave member-ports")
                assert (warned(host), host.can_isolate()) == ("", True)

    run()


@in_netns
async def test_port_security_admits_no_container_without_the_bridge_family() -> None:
    with lacking("bridge") as kernel:
        async with serving(HostSettings(HostRules(port_security=True))) as host:
            with pytest.raises(NftError, match=r"port security: .* CONFIG_NF_TABLES_BRIDGE"):
                await host.require_rules()
            assert "port security" in host.protection_problem()
            assert "port security" in warned(host, WarningCode.PACKET_FILTER_FAILED)
            kernel.lack()
            await host.require_rules()
            assert host.protection_problem() == ""


@in_netns
async def test_without_fib_no_port_is_published() -> None:
    """The rules could not tell whether the host has the port's address."""
    given = Published("tcp", IPv4Address("192.0.2.1"), 8080, IPv4Address("10.32.0.9"), 80)
    with lacking("fib"):
        async with serving(HostSettings()) as host:
            host.set_published([given])
            with pytest.raises(NftError, match=r"publish ports: .* CONFIG_NFT_FIB_IPV4"):
                await host.apply_published()
            assert "dport 8080" not in ruleset()
