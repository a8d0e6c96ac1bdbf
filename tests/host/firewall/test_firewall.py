"""Tests of installing and repairing the packet filter in a real kernel, next to other rules."""

from __future__ import annotations

from dataclasses import replace
from ipaddress import IPv4Interface, IPv6Interface

import anyio
import pytest

from tests.host.exposing import filter_problems
from tests.host.firewall.programs import watched
from tests.host.firewall.tables import comments_of, listed_comments
from tests.host.netns_host import in_netns, rule_comments, sh
from tests.host.netns_host import ruleset as text
from tests.waiting import until
from weftnet.base.errors import NftError
from weftnet.base.ip import Family
from weftnet.host.firewall import reconciler as module
from weftnet.host.firewall import ruleset, third_party
from weftnet.host.firewall.firewall import Firewall
from weftnet.host.firewall.ports import Port
from weftnet.host.firewall.ruleset import Exposed, HostRules
from weftnet.host.service import HostService, HostSettings
from weftnet.linux.packet_filter import nft
from weftnet.linux.packet_filter.nft import Command

EXPOSED = (Exposed(IPv4Interface("10.32.0.1/12")),)
FULL = HostRules(
    exposed=(*EXPOSED, Exposed(IPv4Interface("10.2.0.1/16"), masquerade=False)),
    no_masq_local=True,
    docker_bridge="docker0",
    joined=("docker0",),
)
THIRD_PARTY = """
nft add table ip other
nft add chain ip other c '{ type nat hook postrouting priority 90; }'
nft add rule ip other c counter comment '"mine"'
nft add set ip other local-containers '{ type ipv4_addr; }'
nft add table inet weave
nft add table bridge other
"""


@in_netns
async def test_the_kernel_accepts_every_rule() -> None:
    for rules in (
        HostRules(),
        FULL,
        HostRules(strict=frozenset(Family), expect_npc=True, no_masq_local=True),
    ):
        table = ruleset.table(rules)
        await nft.transact(table.replace())
        listing = await nft.list_table("ip", "weave")
        assert listed_comments(listing) == comments_of(table)
    await nft.transact(ruleset.table(FULL).replace())
    found = await nft.list_table("ip", "weave")
    assert nft.elements(found, ruleset.PLAIN_SET) == ["10.2.0.1"]


@in_netns
async def test_the_kernel_accepts_every_rule_for_ipv6() -> None:
    routers = (("192.0.2.7", 7000), ("2001:db8::7", 7000))
    mapped = Exposed(IPv6Interface("fd00:32::a20:1/108"))
    rules = replace(
        FULL, exposed=(*FULL.exposed, mapped), other_routers=routers, revoked_flows=True
    )
    table = ruleset.table(rules, Family.IPV6)
    await nft.transact(table.replace())
    assert listed_comments(await nft.list_table("ip6", "weave")) == comments_of(table)
    assert "2001:db8::7 . 7001" in text()
    # a network without IPv6 does not need the kernel's NAT for it
    await nft.transact(ruleset.table(HostRules(exposed=EXPOSED), Family.IPV6).replace())
    assert "type nat" not in text()


@in_netns
async def test_applying_the_same_rules_changes_nothing() -> None:
    firewall = Firewall(FULL)
    await firewall.reconcile()
    before = text()
    await firewall.apply(FULL)
    assert text() == before
    assert await firewall.reconcile() is False


@pytest.mark.slow
@in_netns
async def test_damage_right_after_the_installation_is_repaired() -> None:
    """The damage comes before the firewall has read the notifications of its own transaction."""
    rules = HostRules(exposed=FULL.exposed, joined=("lan",))
    firewall, transact = Firewall(rules), nft.transact
    await firewall.reconcile()
    before = text()
    for damage in (
        "nft flush chain ip weave joined; nft delete chain ip weave joined",
        "nft delete set ip weave exposed-without-masquerade",
        "nft flush set ip weave exposed-without-masquerade",
        "nft flush chain ip weave input",
    ):

        async def damaged(commands: list[Command], damage: str = damage) -> None:
            await transact(commands)
            sh(damage)

        firewall = Firewall(firewall.rules)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(nft, "transact", damaged)
            await firewall.reconcile()
        assert await firewall.reconcile() is True, damage
        assert text() == before
        assert await firewall.reconcile() is False


@in_netns
async def test_the_first_nat_chain_joins_the_chains_that_are_there() -> None:
    """To delete a base chain would drop the packets in all netfilter queues."""
    firewall = Firewall(HostRules())
    await firewall.reconcile()
    first_line = sh("nft -a list table ip weave").splitlines()[0]
    assert "# handle" in first_line
    firewall.rules = replace(firewall.rules, exposed=FULL.exposed)
    await firewall.reconcile()
    assert "masquerade" in sh("nft list chain ip weave postrouting")
    assert await firewall.reconcile() is False
    assert sh("nft -a list table ip weave").splitlines()[0] == first_line


DAMAGE = [
    "nft delete table ip weave",
    "nft flush table ip weave",
    "nft flush chain ip weave postrouting",
    "nft flush set ip weave local-containers",
    "nft insert rule ip weave forward drop",
    "nft add chain ip weave forward '{ policy drop; }'",
    "nft add element ip weave local-containers { 192.0.2.1 }",
    "nft flush ruleset",
    "nft delete table bridge weave",
    "nft flush set bridge weave ports",
]
PORTS = {
    "vethwepl0000001": Port("02:00:00:00:00:01", (IPv4Interface("10.1.0.1/24"),)),
    "vethwepl0000002": Port(
        "02:00:00:00:00:02", (IPv4Interface("10.2.0.1/24"), IPv4Interface("10.1.0.2/16"))
    ),
    "vethwepl0000003": Port(),
}


async def restored(firewall: Firewall, count: int) -> None:
    """Wait for the end of the check that makes this repair, as it would repair later damage too."""
    await until(lambda: firewall.statistics.restored == count, f"repair {count}")
    assert not await firewall.is_damaged()  # This call waits for a running check.


@pytest.mark.slow
@in_netns
async def test_any_damage_is_repaired() -> None:
    firewall = Firewall(FULL)
    await firewall.apply(replace(firewall.rules, ports=PORTS))
    async with watched(firewall):
        before = text()
        for number, damage in enumerate(DAMAGE, 1):
            sh(damage)
            with anyio.fail_after(20):  # The periodic check would come later.
                await restored(firewall, number)
            assert text() == before, damage
    assert firewall.statistics.failures == 0


@in_netns
async def test_damage_before_the_watch_began_is_repaired() -> None:
    firewall = Firewall(FULL)
    await firewall.reconcile()
    before = text()
    sh("nft flush chain ip weave input")
    assert await firewall.reconcile() is True
    assert text() == before


@pytest.mark.slow
@in_netns
async def test_lost_notifications_cause_a_repair_only_after_damage() -> None:
    """A large ruleset of another program overflows the socket."""
    load = (
        "(echo add table ip big; echo add chain ip big c;"
        " seq -f 'add rule ip big c mark %g drop' 20000; echo {}) | nft -f -"
    )
    firewall = Firewall(FULL)
    await firewall.reconcile()
    before = sh("nft list table ip weave")
    for last, is_damage in (("", False), ("flush chain ip weave input", True), ("", False)):
        sh(load.format(last) + "; nft delete table ip big")
        assert await firewall.reconcile() is is_damage
        assert sh("nft list table ip weave") == before


@in_netns
async def test_third_party_tables_survive() -> None:
    sh(THIRD_PARTY)
    before = sh("nft list ruleset")
    async with watched(Firewall(FULL)):
        sh("nft delete table ip weave")
        await until(lambda: "masquerade from" in text(), "restored")
        await until(
            lambda: sh("nft list ruleset").startswith(before),
            "third-party ones as before, ours behind",
        )
    sh("for family in ip bridge ip6; do nft delete table $family weave; done")
    assert sh("nft list ruleset") == before


@in_netns
async def test_a_leftover_of_our_name_is_replaced() -> None:
    sh("nft add table ip weave; nft add chain ip weave old")
    sh("nft add chain ip weave forward '{ type filter hook output priority 0; policy drop; }'")
    await Firewall(HostRules()).reconcile()
    assert "old" not in text()
    assert "hook forward" in text()


@in_netns
async def test_isolation_comes_and_goes() -> None:
    firewall = Firewall(HostRules())
    await firewall.reconcile()
    before = rule_comments("bridge", "weave")
    await firewall.apply(replace(firewall.rules, ports=PORTS))
    assert rule_comments("bridge", "weave") == [
        *before,
        "IGMP queries of switches",
        "IPv4 multicast of other subnets, forward",
        "IPv4 multicast of other subnets, output",
    ]
    await firewall.apply(
        replace(firewall.rules, ports={"vethwepl0000001": PORTS["vethwepl0000001"]})
    )
    assert rule_comments("bridge", "weave") == before
    assert await firewall.reconcile() is False


@in_netns
async def test_port_security_is_taken_by_the_kernel_and_watched() -> None:
    firewall = Firewall(HostRules(port_security=True))
    await firewall.reconcile()
    empty = sh("nft list table bridge weave")
    await firewall.apply(
        replace(firewall.rules, ports={"vethwepl0000001": PORTS["vethwepl0000001"]})
    )
    assert rule_comments("bridge", "weave")[-10:-4] == [
        "frames of another's MAC",
        "stacked VLAN tags",
        "ARP of another's MAC",
        "ARP of another's address",
        "who has no address asks for one",
        "packets of another's address",
    ]
    assert 'elements = { "vethwepl0000001" . 10.1.0.1 }' in text()
    async with watched(firewall):
        before = sh("nft list table bridge weave")
        sh("nft flush set bridge weave own-macs")
        await until(lambda: firewall.statistics.restored == 1, "restored")
        assert sh("nft list table bridge weave") == before
    await firewall.apply(replace(firewall.rules, ports={}))
    assert sh("nft list table bridge weave") == empty


@in_netns
async def test_a_new_container_starts_no_check_and_hides_no_damage() -> None:
    firewall = Firewall(HostRules(port_security=True, no_masq_local=True))
    await firewall.reconcile()
    async with watched(firewall):
        checks = firewall.statistics.reconciles
        await firewall.apply(replace(firewall.rules, ports=PORTS))
        await anyio.sleep(0.5)
        assert firewall.statistics.reconciles == checks
        sh("nft flush chain ip weave input")
        await firewall.apply(replace(firewall.rules, ports={}))
        await until(lambda: firewall.statistics.restored == 1, "restored")


@in_netns
async def test_a_refused_transaction_changes_nothing() -> None:
    await Firewall(FULL).reconcile()
    before = text()
    bad: Command = {"add": {"rule": {"family": "ip", "table": "none", "chain": "x"}}}
    with pytest.raises(NftError):
        await nft.transact([*ruleset.table(HostRules()).replace(), bad])
    assert text() == before


@in_netns
async def test_what_could_not_be_installed_is_tried_again() -> None:
    firewall = Firewall(HostRules())
    await firewall.reconcile()
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PATH", "/nonexistent")
        with pytest.raises(NftError):
            await firewall.apply(replace(firewall.rules, exposed=EXPOSED))
    assert "masquerade to 10.32.0.0/12" not in rule_comments("ip", "weave")
    assert await firewall.reconcile() is False  # no other program changed it
    assert "masquerade to 10.32.0.0/12" in rule_comments("ip", "weave")
    assert firewall.problem == ""


# ---- third-party chains that drop ----


@pytest.mark.slow
@pytest.mark.parametrize("tool", ["iptables-nft", "iptables-legacy"])
@pytest.mark.netns
def test_iptables_drops(tool: str) -> None:
    @in_netns
    async def run() -> None:
        sh(f"{tool} -P FORWARD DROP; {tool} -A FORWARD -s 192.0.2.1 -j ACCEPT")
        before = sh(f"{tool} -S")
        firewall = Firewall(FULL)
        await firewall.reconcile()
        assert len(firewall.opened) == 1
        lines = sh(f"{tool} -S FORWARD").splitlines()
        assert [line.split()[2:4] for line in lines[2:]] == [["-o", "weave"], ["-i", "weave"]]
        assert "what the host's policy drops" in rule_comments("ip", "weave")
        await firewall.reconcile()
        assert sh(f"{tool} -S FORWARD").splitlines() == lines
        sh(f"{tool} -F FORWARD")
        await firewall.reconcile()
        assert len(sh(f"{tool} -S FORWARD").splitlines()) == 3
        await third_party.close_chains("weave")
        sh(f"{tool} -A FORWARD -s 192.0.2.1 -j ACCEPT")
        assert sh(f"{tool} -S") == before
        # the policy goes, and so does what it made necessary
        await firewall.reconcile()
        sh(f"{tool} -P FORWARD ACCEPT")
        await firewall.reconcile()
        assert "weave" not in sh(f"{tool} -S")
        assert "what the host's policy drops" not in rule_comments("ip", "weave")

    run()


@in_netns
async def test_chains_of_nft_that_drop() -> None:
    sh(
        "nft add table inet strict;"
        "nft add chain inet strict f '{ type filter hook forward priority 0; policy drop; }';"
        "nft add rule inet strict f ip saddr 192.0.2.1 accept;"
        "nft add table inet late;"
        "nft add chain inet late f '{ type filter hook forward priority 10; }';"
        "nft add rule inet late f reject"
    )
    before = text()
    firewall = Firewall(HostRules())
    async with watched(firewall):
        assert firewall.opened == ["inet late f", "inet strict f"]
        ours = ["weft weave out", "weft weave in"]
        assert rule_comments("inet", "strict") == ["", *ours]
        assert rule_comments("inet", "late") == [*ours, ""]
    await third_party.close_chains("weave")
    sh("for family in ip bridge ip6; do nft delete table $family weave; done")
    assert text() == before


@in_netns
async def test_a_policy_that_changes_is_noticed() -> None:
    sh("iptables-nft -P FORWARD ACCEPT")
    firewall = Firewall(HostRules())
    async with watched(firewall):
        assert firewall.opened == []
        sh("iptables-nft -P FORWARD DROP")
        await until(lambda: firewall.opened == ["ip filter FORWARD"], "opened")
        assert "-i weave" in sh("iptables-nft -S FORWARD")


@in_netns
async def test_a_backend_opens_only_its_own_chains() -> None:
    sh("iptables-nft -P FORWARD DROP; iptables-legacy -P FORWARD DROP")
    before = sh("iptables-nft -S; iptables-legacy -S")
    for backend, tool in (("nft", "iptables-nft"), ("legacy", "iptables-legacy")):
        firewall = Firewall(HostRules(), third_party.Backend(backend))
        await firewall.reconcile()
        assert len(firewall.opened) == 1
        assert "weave" in sh(f"{tool} -S")
        await third_party.close_chains("weave")
        assert sh("iptables-nft -S; iptables-legacy -S") == before


@in_netns
async def test_backend_none_removes_old_rules_and_installs_none() -> None:
    sh("iptables-nft -P FORWARD DROP; iptables-legacy -P FORWARD DROP; nft add table ip other")
    before = sh("nft list ruleset; iptables-legacy -S")
    await Firewall(FULL).reconcile()  # of a process before
    sh("ip link add weave type bridge")
    host = HostService(
        HostSettings(HostRules(no_masq_local=True), backend=third_party.Backend.NONE)
    )
    async with anyio.create_task_group() as tasks:
        await tasks.start(host.run)
        assert sh("nft list ruleset; iptables-legacy -S") == before
        await host.addresses.add("weave", EXPOSED[0].address)
        await host.apply_ports(PORTS)
        await host.addresses.route("storage", IPv4Interface("10.41.0.1/16"))
        assert host.view().counters["reconciles"] == 0
        assert sh("nft list ruleset; iptables-legacy -S") == before
        tasks.cancel_scope.cancel()
    assert filter_problems(host) == []


@in_netns
async def test_one_reconciler_repairs_the_tables_of_all_bridges() -> None:
    reconciler = module.FirewallKeeper()
    async with anyio.create_task_group() as tasks:
        await tasks.start(reconciler.run)
        await reconciler.apply(FULL)
        await reconciler.apply(HostRules("storage", EXPOSED))
        before = sorted(text().splitlines())
        sh("nft flush ruleset")
        await until(lambda: sorted(text().splitlines()) == before, "both restored")
        tasks.cancel_scope.cancel()


@in_netns
async def test_rules_that_failed_are_never_reported_as_applied() -> None:
    firewall = Firewall(HostRules(port_security=True))
    await firewall.reconcile()
    rules = replace(firewall.rules, ports=PORTS)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PATH", "/nonexistent")
        for _ in range(2):
            with pytest.raises(NftError):
                await firewall.apply(rules)
    await firewall.apply(rules)
    assert "vethwepl0000001" in text()
    assert firewall.problem == ""


@pytest.mark.slow
@in_netns
async def test_repairs_slow_down_in_a_conflict() -> None:
    pause_s = 0.7
    firewall = Firewall(HostRules())
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(module, "_RETRY_S", pause_s)
        await conflict(firewall, pause_s)


async def conflict(firewall: Firewall, pause_s: float) -> None:
    async with watched(firewall):
        for number in range(1, 21):
            sh("nft delete table ip weave")
            await restored(firewall, number)
        assert firewall.has_conflict
        sh("nft delete table ip weave")
        before = anyio.current_time()
        await restored(firewall, 21)
        assert anyio.current_time() - before > pause_s


@in_netns
async def test_missing_nft_is_reported() -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PATH", "/nonexistent")
        firewall = Firewall(HostRules())
        async with watched(firewall):
            assert "nft: not found; install nft" in firewall.problem
    await firewall.reconcile()
    assert firewall.problem == ""
