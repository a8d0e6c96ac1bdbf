"""Tests of the tables that keep the overlay closed after a flush, next to the operator's nft."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import anyio
import pytest

from tests.host.firewall.test_saved import check_ruleset, feed
from tests.host.netns_host import in_netns, sh
from tests.waiting import until
from weftnet.host.firewall.firewall import remove_rules
from weftnet.host.firewall.reconciler import FirewallKeeper
from weftnet.host.firewall.ruleset import HostRules
from weftnet.linux.packet_filter.nft_chains import has_owner

pytestmark = pytest.mark.slow

HOST = """
ip link set lo up; ip link add weave up type bridge
ip link add vethwepl1 up master weave type veth peer far
ip addr add 10.32.0.1/24 dev weave; ip addr add fd00::1/64 dev weave nodad; ip link set far up
ip neigh add 10.32.0.2 lladdr 02:00:00:00:00:02 dev weave
ip neigh add fd00::2 lladdr 02:00:00:00:00:02 dev weave
nft 'table ip own { chain late { type filter hook postrouting priority 95
    ip protocol icmp mark != 0 counter; }; }'
"""


def is_guarded() -> bool:
    is_owned = all(has_owner(family, "weave-flush-guard ") for family in ("inet", "bridge"))
    return is_owned and sh("nft list ruleset").count("meta mark set") >= 8


@asynccontextmanager
async def node() -> AsyncIterator[FirewallKeeper]:
    keeper = FirewallKeeper()
    async with anyio.create_task_group() as tasks:
        await tasks.start(keeper.run)
        await keeper.apply(HostRules(port_security=True))
        assert is_guarded()
        yield keeper
        tasks.cancel_scope.cancel()


@in_netns
async def test_saved_rules_load_while_the_guard_exists_and_at_boot() -> None:
    sh(HOST)
    async with node():
        sh("for to in 10.32.0.2 fd00::2; do ping -c1 -W0.01 $to || true; done")
        saved = sh("nft list ruleset")
        assert '"vethwepl1" . 10.32.0.1 . 10.32.0.2' in saved
        assert "mark != 0x00000000 counter packets 0 " in saved
        check_ruleset(saved)
        for reload in (f"flush ruleset\n{saved}", saved, "flush ruleset"):
            feed("nft -f -", reload)
            await until(is_guarded)
            assert "table bridge weave {" in sh("nft list ruleset")
    assert "flush" not in sh("nft list tables")
    feed("nft -f -", saved)
    assert "guard" not in sh("nft list tables")
    await remove_rules("weave")
    assert "weave" not in sh("nft list tables")


@in_netns
async def test_the_canary_returns_only_after_all_tables_even_if_a_second_flush_comes() -> None:
    rounds = 0

    async def restore() -> None:
        nonlocal rounds
        rounds += 1
        assert not is_guarded()
        if rounds == 1:
            sh("nft flush ruleset")

    async with node() as keeper:
        keeper.guard.restorers.append(restore)
        sh("nft flush ruleset")
        await until(is_guarded)
        assert rounds == 2
        await keeper.apply(HostRules())
        assert "flush" not in sh("nft list tables"), "open networks need no guard"


@in_netns
async def test_the_rules_of_another_bridge_leave_the_guard_in_place() -> None:
    async with node() as keeper:
        await keeper.apply(HostRules("other"))
        assert is_guarded()
        sh("nft flush ruleset")
        await until(is_guarded)
