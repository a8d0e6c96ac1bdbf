"""Tests of how the node handles third-party chains that drop the overlay's traffic."""

from __future__ import annotations

import errno
from dataclasses import replace
from pathlib import Path

import pytest

from tests.host.firewall.programs import owner
from tests.host.netns_host import in_netns, rule_comments, sh
from weftnet.base.errors import NftError
from weftnet.control import reset
from weftnet.host.firewall import third_party
from weftnet.host.firewall.chain_flows import Overlay
from weftnet.host.firewall.firewall import Firewall
from weftnet.host.firewall.firewalld import other_zone
from weftnet.host.firewall.ruleset import HostRules
from weftnet.linux.packet_filter import nft

PAIR = ["weft weave out", "weft weave in"]
#: A host's rules for iptables, as `iptables-restore-translate` writes them for nft.
TRANSLATED = (
    "printf '*filter\n:FORWARD DROP [0:0]\n"
    "-A FORWARD -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT\nCOMMIT\n'"
    " | iptables-restore-translate -f /dev/stdin | nft -f -"
)


@in_netns
async def test_a_chain_that_was_written_for_nft() -> None:
    sh(TRANSLATED)
    before = sh("nft list table ip filter")
    (closed,) = await third_party.find_blockers(Overlay("weave"))
    assert closed.chain == "ip filter FORWARD"
    firewall = Firewall(HostRules())
    for _ in range(2):
        await firewall.reconcile()
        assert (firewall.problem, firewall.opened) == ("", ["ip filter FORWARD"])
        assert rule_comments("ip", "filter") == ["", "weft weave", "weft weave"]
    assert await third_party.find_blockers(Overlay("weave")) == []
    await third_party.close_chains("weave")
    assert sh("nft list table ip filter") == before


@in_netns
async def test_iptables_cannot_read_its_chain_any_more() -> None:
    sh("iptables-nft -P FORWARD DROP")
    firewall = Firewall(HostRules())
    await firewall.reconcile()
    sh("nft add rule ip filter FORWARD ct state new accept")
    await firewall.reconcile()
    assert firewall.problem == ""
    assert await third_party.find_blockers(Overlay("weave")) == []
    await third_party.close_chains("weave")
    assert rule_comments("ip", "filter") == [""]


@pytest.mark.parametrize("tool", ["iptables-nft", "iptables-legacy"])
@pytest.mark.netns
def test_rules_that_were_restored_on_top_of_themselves(tool: str) -> None:
    @in_netns
    async def run() -> None:
        # drops by a rule at its end, as Red Hat's own rules do
        sh(f"{tool} -A FORWARD -j REJECT")
        firewall = Firewall(HostRules())
        await firewall.reconcile()
        before = sh(f"{tool} -S FORWARD")
        assert before.count("weft weave") == 2
        kind = tool.removeprefix("iptables-")
        sh(f'rules=$(iptables-{kind}-save); echo "$rules" | iptables-{kind}-restore --noflush')
        assert sh(f"{tool} -S FORWARD").count("weft weave") == 4
        await firewall.reconcile()
        assert sh(f"{tool} -S FORWARD").count("weft weave") == 2

    run()


@pytest.mark.parametrize("tool", ["ip6tables-nft", "ip6tables-legacy"])
@pytest.mark.netns
def test_ipv6_between_containers(tool: str) -> None:
    """Docker drops it by default; what others begin with containers stays dropped."""

    @in_netns
    async def run() -> None:
        sh(f"{tool} -P FORWARD DROP")
        before = sh(f"{tool} -S")
        assert len(await third_party.find_blockers(Overlay("weave"))) == 1
        firewall = Firewall(HostRules())
        for _ in range(2):
            await firewall.reconcile()
            leaves, enters = sh(f"{tool} -S FORWARD").splitlines()[1:]
            assert enters.startswith("-A FORWARD -i weave ")
            assert leaves.startswith("-A FORWARD -o weave ")
        assert firewall.problem == ""
        assert "what the host's policy drops" not in rule_comments("ip", "weave")
        assert "what the host's policy drops" in rule_comments("ip6", "weave")
        assert await third_party.find_blockers(Overlay("weave")) == []
        await third_party.close_chains("weave")
        assert sh(f"{tool} -S") == before

    run()


IPTABLES_JUMPS = (
    "iptables-nft -N a; iptables-nft -N b; iptables-nft -A FORWARD -j a;"
    "iptables-nft -A a -j b; iptables-nft -A a -j NFLOG; iptables-nft -A b -j REJECT"
)
NFT_JUMPS = (
    "nft add table inet t; nft add chain inet t a;"
    "nft add chain inet t f '{ type filter hook forward priority 0; }';"
    "nft add rule inet t f counter jump a; nft add rule inet t a counter drop"
)


@pytest.mark.parametrize("rules", [IPTABLES_JUMPS, NFT_JUMPS])
@pytest.mark.netns
def test_a_jump_target_that_drops_is_found(rules: str) -> None:
    @in_netns
    async def run() -> None:
        sh(rules)
        assert len(await third_party.find_blockers(Overlay("weave"))) == 1
        firewall = Firewall(HostRules())
        await firewall.reconcile()
        assert len(firewall.opened) == 1
        assert await third_party.find_blockers(Overlay("weave")) == []

    run()


@pytest.mark.parametrize("hook", ["prerouting", "postrouting"])
@pytest.mark.parametrize("policy", ["accept", "drop"])
@pytest.mark.netns
def test_packets_that_do_not_get_as_far_as_the_forward_hook(hook: str, policy: str) -> None:
    """The node does not change such chains, but has the command that lets containers through."""

    @in_netns
    async def run() -> None:
        chain = f"{{ type filter hook {hook} priority 0; policy {policy}; }}"
        sh(f"nft add table inet x; nft add chain inet x c '{chain}'")
        if policy == "accept":
            side = "iifname" if hook == "prerouting" else "oifname"
            sh(f"nft add rule inet x c {side} weave drop")
        firewall = Firewall(HostRules())
        await firewall.reconcile()
        assert firewall.problem.startswith("inet x c: ")
        (found,) = await third_party.find_blockers(Overlay("weave"))
        assert found.detail in firewall.problem
        sh(firewall.problem.rpartition(": ")[2])
        await firewall.reconcile()
        assert firewall.problem == ""

    run()


@in_netns
async def test_nft_rules_that_were_loaded_twice() -> None:
    sh("nft add table ip x; nft add chain ip x f '{ type filter hook forward priority 0; }'")
    sh("nft add rule ip x f counter drop")
    firewall = Firewall(HostRules())
    await firewall.reconcile()
    sh('rules=$(nft list table ip x); echo "$rules" | nft -f -')
    assert len(rule_comments("ip", "x")) == 6
    await firewall.reconcile()
    assert rule_comments("ip", "x") == [*PAIR, "", ""]


@in_netns
async def test_a_refusal_does_not_keep_other_chains_closed() -> None:
    sh("nft add table ip x; nft add chain ip x f '{ type filter hook forward priority 0; }'")
    sh("nft add rule ip x f drop")
    with owner("inet a", "f") as program:
        firewall = Firewall(HostRules())
        await firewall.reconcile()
        assert firewall.problem == (
            "inet a f: it drops forwarded packets, and its table belongs to another program;"
            " make that program accept packets from and to weave"
        )
        assert firewall.opened == ["ip x f"]
        assert [each.chain for each in await third_party.find_blockers(Overlay("weave"))] == [
            "inet a f"
        ]
        program.run("insert rule inet a f iifname weave accept")
        program.run("insert rule inet a f oifname weave counter accept")
        await firewall.reconcile()
        assert firewall.problem == ""
        assert await third_party.find_blockers(Overlay("weave")) == []


COMMAND = (
    "firewall-cmd --permanent --zone=trusted --add-interface=weave"
    " && firewall-cmd --zone=trusted --add-interface=weave"
)


@pytest.mark.slow
@pytest.mark.netns
def test_firewalld_is_configured_by_firewall_cmd(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    asked = tmp_path / "asked"
    tool = tmp_path / "firewall-cmd"
    tool.write_text(
        f'#!/bin/sh\necho "$@" >> {asked}\necho internal\necho "not running" >&2\nexit 252\n'
    )
    tool.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=":")

    @in_netns
    async def run() -> None:
        with owner("inet firewalld", "filter_FORWARD") as firewalld:
            firewall = Firewall(HostRules())
            await firewall.reconcile()
            assert f"(not running); run '{COMMAND}'" in firewall.problem
            (found,) = await third_party.find_blockers(Overlay("weave"))
            assert COMMAND in found.remedy
            tool.write_text(tool.read_text().replace("exit 252", "exit 0"))
            asked.unlink()
            await firewall.reconcile()
            assert " && ".join(f"firewall-cmd {line}" for line in _lines(asked)) == COMMAND
            # what firewalld does for an interface of the zone
            firewalld.run("insert rule inet firewalld filter_FORWARD iifname weave accept")
            asked.unlink()
            await firewall.reconcile()
            assert (firewall.problem, firewall.opened) == ("", [])
            assert not asked.exists()
            assert await third_party.find_blockers(Overlay("weave")) == []
            assert await other_zone("weave") == "internal"
            asked.unlink()
            await reset.remove("weave")
            assert _lines(asked) == [
                "--permanent --zone=trusted --remove-interface=weave",
                "--zone=trusted --remove-interface=weave",
            ]

    run()


def _lines(path: Path) -> list[str]:
    return path.read_text().splitlines()


@in_netns
async def test_a_table_of_another_program_is_not_a_lack_of_privilege() -> None:
    with owner("ip x", "f"):
        rule = {"family": "ip", "table": "x", "chain": "f", "expr": [{"accept": None}]}
        with pytest.raises(NftError, match="another program owns") as refusal:
            await nft.transact([{"add": {"rule": rule}}])
        assert refusal.value.errno == errno.EPERM
        assert "run as root" not in str(refusal.value)


# ---- Docker's rules against direct access ----

DOCKER = (
    "ip link add docker0 type bridge; ip link set docker0 up;"
    "ip addr add 172.17.0.1/16 dev docker0; ip addr add fd17::1/64 dev docker0 nodad"
)


@pytest.mark.slow
@pytest.mark.parametrize(
    "tool", ["iptables-nft", "iptables-legacy", "ip6tables-nft", "ip6tables-legacy"]
)
@pytest.mark.netns
def test_joined_containers_of_docker_are_opened(tool: str) -> None:
    container, subnet = "172.17.0.2/32", "172.17.0.0/16"
    if tool.startswith("ip6"):
        container, subnet = "fd17::2/128", "fd17::/64"

    @in_netns
    async def run() -> None:
        rule = f"-A PREROUTING -d {container} ! -i docker0 -j DROP"
        sh(f"{DOCKER}; {tool} -t raw {rule}")
        before = sh(f"{tool} -t raw -S PREROUTING")
        await Firewall(HostRules()).reconcile()
        assert sh(f"{tool} -t raw -S PREROUTING") == before
        firewall = Firewall(HostRules(joined=("docker0",)))
        for _ in range(2):
            await firewall.reconcile()
            _, accept, drop = sh(f"{tool} -t raw -S PREROUTING").splitlines()
            assert accept.startswith(f"-A PREROUTING -d {subnet} -i weave ")
            assert drop == rule
        assert firewall.problem == ""
        # the bridge is no longer joined
        await firewall.apply(replace(firewall.rules, joined=()))
        await firewall.reconcile()
        assert sh(f"{tool} -t raw -S PREROUTING") == before

    run()


@in_netns
async def test_only_docker_can_open_its_nft_rules() -> None:
    sh(
        f"{DOCKER}; nft add table ip docker-bridges; nft add chain ip docker-bridges raw-PREROUTING"
        " '{ type filter hook prerouting priority raw; }'; nft add rule ip docker-bridges"
        " raw-PREROUTING ip daddr 172.17.0.2 iifname != docker0 counter drop"
    )
    firewall = Firewall(HostRules(joined=("docker0",)))
    await firewall.reconcile()
    assert "trusted_host_interfaces=weave" in firewall.problem
    sh(
        "nft flush chain ip docker-bridges raw-PREROUTING; nft add rule ip docker-bridges"
        " raw-PREROUTING ip daddr 172.17.0.2 'iifname != { docker0, weave }' counter drop"
    )
    await firewall.reconcile()
    assert firewall.problem == ""


@in_netns
async def test_a_raw_table_that_iptables_cannot_read() -> None:
    sh(f"{DOCKER}; iptables-nft -t raw -A PREROUTING -d 172.17.0.2 ! -i docker0 -j DROP")
    sh("nft add rule ip raw PREROUTING ct state new accept")
    firewall = Firewall(HostRules())
    await firewall.reconcile()
    assert firewall.problem == ""
    await firewall.apply(replace(firewall.rules, joined=("docker0",)))
    await firewall.reconcile()
    assert (firewall.problem, rule_comments("ip", "raw")) == ("", ["weft weave", "", ""])


@in_netns
async def test_the_operators_denies_next_to_those_of_docker_hold() -> None:
    raw, deny = "iptables-nft -t raw", "-p tcp -m tcp --dport 23 -j DROP"
    sh(f"{DOCKER}; {raw} -A PREROUTING {deny}")
    sh(f"{raw} -A PREROUTING -d 172.17.0.2 ! -i docker0 -j DROP")
    sh(f"{raw} -A PREROUTING -s 198.51.100.8 -j DROP")
    firewall = Firewall(HostRules(joined=("docker0",)))
    await firewall.reconcile()
    assert firewall.problem == ""
    assert "weft weave" in sh(f"{raw} -S PREROUTING 2")
    sh(f"{raw} -D PREROUTING {deny}; {raw} -A PREROUTING {deny}")
    await firewall.reconcile()
    assert f"would lift '{deny}'" in firewall.problem
    assert "weft weave" not in sh(f"{raw} -S")
