"""Tests of how the node handles nftables bridge and ebtables rules that drop containers' frames."""

from __future__ import annotations

import socket

import pytest

from tests.host.firewall.programs import owner, watched
from tests.host.netns_host import in_netns, rule_comments, sh
from tests.waiting import until
from weftnet.host.firewall import third_party
from weftnet.host.firewall.chain_analysis import Scope
from weftnet.host.firewall.chain_flows import Overlay
from weftnet.host.firewall.firewall import Firewall
from weftnet.host.firewall.ruleset import HostRules

#: Two containers on the bridge; here their ends are in the same namespace. The kernel may tell the
#: bridge of a port's carrier up to a second late, so the script waits until both ports forward.
CONTAINERS = """
ip link add weave type bridge; ip link set weave up
for n in 1 2; do
    ip link add vethwepl$n type veth peer name c$n; ip link set vethwepl$n master weave up
    ip link set c$n up
done
for try in $(seq 100); do
    if [ "$(bridge link show | grep -c 'state forwarding')" = 2 ]; then break; fi
    sleep 0.05
done
"""
FILTER = "nft add table bridge x; nft add chain bridge x f '{ type filter hook %s priority 0; %s }'"


#: A UDP datagram without content, in a broadcast frame.
FRAME = b"\xff" * 6 + bytes.fromhex(
    "020000000001" "0800" "4500001c000000004011668f0a2000010a200002" "0007000700080000"
)  # fmt: skip


def passes() -> bool:
    """Whether a packet goes from one container to the other."""
    with (
        socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(0x0800)) as ear,
        socket.socket(socket.AF_PACKET, socket.SOCK_RAW) as mouth,
    ):
        ear.bind(("c2", 0x0800))
        ear.settimeout(0.2)
        mouth.bind(("c1", 0))
        mouth.send(FRAME)
        try:
            return ear.recv(100)[: len(FRAME)] == FRAME
        except TimeoutError:
            return False


@pytest.mark.slow
@pytest.mark.parametrize(
    ("rules", "chain"),
    [
        (FILTER % ("forward", "policy drop;"), "bridge x f"),
        (FILTER % ("forward", "") + "; nft add rule bridge x f counter drop", "bridge x f"),
        ("ebtables-nft -P FORWARD DROP", "bridge filter FORWARD"),
        ("ebtables-nft -N a -P DROP; ebtables-nft -A FORWARD -j a", "bridge filter FORWARD"),
    ],
)
@pytest.mark.netns
def test_a_chain_that_drops_everything_is_opened(rules: str, chain: str) -> None:
    @in_netns
    async def run() -> None:
        sh(f"{CONTAINERS}{rules}")
        before = sh("nft -s list ruleset")
        assert not passes()
        (found,) = await third_party.find_blockers(Overlay("weave"))
        assert found.chain == chain
        firewall = Firewall(HostRules())
        for _ in range(2):
            await firewall.reconcile()
            assert (firewall.problem, firewall.opened) == ("", [chain])
            assert passes()
        assert await third_party.find_blockers(Overlay("weave")) == []
        assert "what the host's policy drops" not in rule_comments("ip", "weave")
        # somebody puts a rule before those of the node
        where = chain.removeprefix("bridge ")
        sh(f"nft insert rule bridge {where} drop comment theirs")
        assert not passes()
        await firewall.reconcile()
        assert passes()
        (line,) = (
            each
            for each in sh(f"nft -a list chain bridge {where}").splitlines()
            if "theirs" in each
        )
        sh(f"nft delete rule bridge {where} handle {line.split()[-1]}")
        await third_party.close_chains("weave")
        sh("for family in ip bridge ip6; do nft delete table $family weave; done")
        assert sh("nft -s list ruleset") == before

    run()


@pytest.mark.parametrize(
    ("rule", "hook"),
    [
        ("iifname vethwe* drop", "forward"),
        ("oifname { eth0, vethwepl2 } counter drop", "postrouting"),
        ("ether type ip drop", "prerouting"),
    ],
)
@pytest.mark.netns
def test_a_deliberate_drop_rule_is_reported(rule: str, hook: str) -> None:
    @in_netns
    async def run() -> None:
        sh(f"{CONTAINERS}{FILTER % (hook, '')}; nft add rule bridge x f '{rule}'")
        firewall = Firewall(HostRules())
        await firewall.reconcile()
        assert not passes()
        assert firewall.problem.startswith("bridge x f: the rule '")
        (found,) = await third_party.find_blockers(Overlay("weave"))
        assert (found.scope, found.detail in firewall.problem) == (Scope.TOTAL, True)
        command = firewall.problem.rpartition("run: ")[2]
        sh(command)
        await firewall.reconcile()
        assert (firewall.problem, passes()) == ("", True)

    run()


@pytest.mark.parametrize("hook", ["prerouting", "postrouting", "input", "output"])
@pytest.mark.netns
def test_chains_at_other_hooks(hook: str) -> None:
    """The node does not open them, but has the command that does."""

    @in_netns
    async def run() -> None:
        sh(f"{CONTAINERS}{FILTER % (hook, 'policy drop;')}")
        firewall = Firewall(HostRules())
        await firewall.reconcile()
        assert firewall.problem.startswith("bridge x f: it drops frames ")
        sh(firewall.problem.rpartition("them: ")[2])
        await firewall.reconcile()
        assert (firewall.problem, passes()) == ("", True)
        # so do rules for the protocols that containers need
        sh("nft flush chain bridge x f; nft add rule bridge x f ether type '{ ip, arp }' accept")
        await firewall.reconcile()
        assert (firewall.problem, passes()) == ("", True)

    run()


@in_netns
async def test_what_does_not_concern_the_network_is_not_mentioned() -> None:
    sh(CONTAINERS + FILTER % ("forward", ""))
    for rule in ("iifname vnet0 drop", "oifname != vethwe* drop", "ether type ip6 drop"):
        sh(f"nft add rule bridge x f '{rule}'")
    firewall = Firewall(HostRules())
    await firewall.reconcile()
    assert firewall.problem == ""
    assert await third_party.find_blockers(Overlay("weave")) == []
    # weft doctor names a rule that may be missed some day
    sh("nft add rule bridge x f ip protocol icmp drop")
    await firewall.reconcile()
    assert firewall.problem == ""
    (found,) = await third_party.find_blockers(Overlay("weave"))
    assert (found.scope, firewall.denies) == (Scope.PARTIAL, [found])


@in_netns
async def test_a_table_that_only_its_owner_can_change() -> None:
    sh(CONTAINERS)
    with owner("bridge guard", "f"):
        firewall = Firewall(HostRules())
        await firewall.reconcile()
        assert firewall.problem.startswith("bridge guard f: it drops forwarded packets, and its")


@in_netns
async def test_a_new_rule_is_noticed_at_once() -> None:
    sh(CONTAINERS + FILTER % ("forward", "") + "; iptables-nft -P FORWARD ACCEPT")
    firewall = Firewall(HostRules())
    async with watched(firewall):
        sh("nft add rule bridge x f drop; iptables-nft -A FORWARD -j DROP")
        await until(lambda: len(firewall.opened) == 2, "opened")
