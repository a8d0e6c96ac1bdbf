"""Tests of removing what a stopped Weave Net left behind, while similar third-party rules stay."""

from __future__ import annotations

import re
from functools import partial
from ipaddress import IPv4Network

import anyio
import pytest
from pyroute2 import IPSet

from tests import weave_host
from tests.host.netns_host import in_netns, sh
from tests.migration.weave_rules import FILTER, NAT
from tests.native.namespace import in_new_netns
from tests.waiting import until
from weftnet.base.errors import NetlinkError, NftError
from weftnet.control import reset
from weftnet.doctor import examination as doctor
from weftnet.doctor.check import WARN
from weftnet.doctor.examination import DoctorOptions
from weftnet.host.firewall.firewall import Firewall
from weftnet.host.firewall.ruleset import HostRules
from weftnet.migration import leftovers
from weftnet.migration.leftovers import clean_up

#: Somebody else's.
OTHERS = """
-N KUBE-FORWARD
-A INPUT -p udp -m udp --dport 53 -j ACCEPT
-A INPUT -i docker0 -p udp -m udp --dport 67 -j ACCEPT
-A INPUT -d 127.0.0.1/32 -p tcp -m tcp --dport 6784 -j ACCEPT
-A FORWARD -i weave -j ACCEPT
-A FORWARD -o weave -s 192.0.2.1/32 -j DROP
-A FORWARD -o weave2 -j DROP
-A FORWARD -m comment --comment "-j WEAVE" -j KUBE-FORWARD
"""


def install(tool: str, table: str, rules: str) -> None:
    for line in rules.replace("\\\n", "").strip().splitlines():
        sh(f"{tool} -w -t {table} {line}")


@pytest.mark.slow
@pytest.mark.parametrize("tool", ["iptables-nft", "iptables-legacy"])
@in_new_netns
def test_its_rules_go_and_others_stay(tool: str) -> None:
    install(tool, "filter", OTHERS)
    sh(f"{tool} -t nat -A POSTROUTING -s 172.17.0.0/16 -j MASQUERADE")
    sh(f"{tool} -t mangle -A FORWARD -j ACCEPT")
    before = state(tool)
    install(tool, "filter", FILTER)
    install(tool, "nat", NAT)
    install(tool, "mangle", "-N WEAVE-CANARY")
    assert reset.clean("weave") == [f"rules of Weave Net in {tool}"]
    assert state(tool) == before
    assert reset.clean("weave") == []


def state(tool: str) -> list[str]:
    return [sh(f"{tool} -t {table} -S") for table in leftovers.TABLES]


@in_new_netns
def test_nothing_changes_without_weave_nets_chains() -> None:
    install("iptables-nft", "filter", "-A FORWARD -o weave -j DROP")
    before = sh("nft list ruleset")
    assert reset.clean("weave") == []
    assert sh("nft list ruleset") == before
    assert sh("cat /proc/net/ip_tables_names") == ""


@in_new_netns
def test_sets() -> None:
    with IPSet() as ipset:
        for name in ("weaver-no-masq-local", "weave-k?Z;25^M}|1s7P3|H9i;*;MhG", "mine", "weaver"):
            ipset.create(name, stype="hash:net")
    assert anyio.run(leftovers.find_rules) == [
        "ipset weaver-no-masq-local",
        "ipset weave-k?Z;25^M}|1s7P3|H9i;*;MhG",
    ]
    checks = doctor.examine(DoctorOptions("weave", IPv4Network("10.32.0.0/12")))
    (check,) = (check for check in checks if check.name == "Weave Net")
    assert check.state == WARN
    reset.clean("another")
    assert len(anyio.run(leftovers.find_rules)) == 2
    reset.clean("weave")
    with IPSet() as ipset:
        assert {each.get_attr("IPSET_ATTR_SETNAME") for each in ipset.list()} == {"mine", "weaver"}


def test_any_text_is_planned() -> None:
    assert leftovers.plan("", "weave") == []
    assert leftovers.plan('-N WEAVE\n-A FORWARD -j\n-A "\n-A X !\n-A FORWARD', "weave") == [
        ["-F", "WEAVE"],
        ["-X", "WEAVE"],
    ]


@in_new_netns
def test_rules_that_were_moved_to_nft() -> None:
    """Weave Net's are among them, and iptables refuses the whole table."""
    theirs = """\
-A INPUT -p udp -m udp --dport 53 -j ACCEPT
-A FORWARD -i weave -j ACCEPT
-A FORWARD -o weave -s 192.0.2.1/32 -j DROP
-A FORWARD -j KUBE-FORWARD
"""
    weaves = """\
-A INPUT -i docker0 -p udp -m udp --dport 53 -j ACCEPT
-A INPUT -i docker0 -p tcp -m tcp --dport 53 -j ACCEPT
-A FORWARD -i weave -j WEAVE-NPC-EGRESS
-A FORWARD -o weave -j DROP
-A FORWARD -i weave -o weave -j ACCEPT
-A FORWARD -i weave ! -o weave -j ACCEPT
-A FORWARD -o weave -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
-A WEAVE-NPC-EGRESS -m state --state RELATED,ESTABLISHED -j ACCEPT
"""
    load(f":KUBE-FORWARD - [0:0]\n{theirs}")
    before = sh("nft list ruleset")
    sh("nft flush ruleset")
    load(f":KUBE-FORWARD - [0:0]\n:WEAVE-NPC-EGRESS - [0:0]\n{weaves}{theirs}")
    assert anyio.run(leftovers.find_rules) == ["rules in table ip filter, by nft"]
    assert reset.clean("weave") == ["rules of Weave Net in table ip filter"]
    assert sh("nft list ruleset") == before
    assert reset.clean("weave") == []


def load(rules: str) -> None:
    text = f"*filter\n:INPUT ACCEPT [0:0]\n:FORWARD ACCEPT [0:0]\n{rules}COMMIT\n"
    sh(f"printf '{text}' | iptables-restore-translate -f /dev/stdin | nft -f -")


@pytest.mark.slow
@pytest.mark.parametrize("tool", ["iptables-nft", "iptables-legacy"])
@pytest.mark.parametrize("listing", [weave_host.HOST, weave_host.NODE], ids=["host", "kubernetes"])
@in_new_netns
def test_captured_rules_of_weave_net_are_all_removed(tool: str, listing: str) -> None:
    foreign = "src 192.0.2.1/32 dst 192.0.2.9/32 dir out mark 0x20000 mask 0x20000 tmpl proto esp"
    sh(f"ip xfrm policy add {foreign} reqid 7")
    policies = sh("ip xfrm policy")
    weave_host.add_sets()
    weave_host.add_rules(listing, tool)
    weave_host.add_ipsec(tool)
    reset.clean("weave")
    assert not re.findall(r"(?m)^-[AN].*", "".join(state(tool)))
    assert sh("ipset list -name") == ""
    assert sh("ip xfrm policy") == policies


@pytest.mark.slow
@in_new_netns
def test_a_set_that_others_use_is_named_and_the_rest_goes() -> None:
    weave_host.add_sets()
    sh("iptables -A INPUT -m set --match-set weaver-no-masq-local src -j ACCEPT")
    with pytest.raises(NetlinkError, match="ipsets weaver-no-masq-local: a rule still uses"):
        reset.clean("weave")
    assert sh("ipset list -name").split() == ["weaver-no-masq-local"]


@pytest.mark.slow
@in_netns
async def test_ipsec_waits_for_the_router_and_masquerade_for_the_nodes_own() -> None:
    weave_host.add_rules(weave_host.HOST)
    weave_host.add_ipsec()
    router_ready = anyio.Event()
    refused = Firewall(HostRules(docker_bridge="far too long for an interface"))
    with pytest.raises(NftError):
        await refused.reconcile()
    assert refused.problem
    async with anyio.create_task_group() as tasks:
        run = partial(clean_up, "weave", router_ready, [refused.applied.wait], filters=True)
        tasks.start_soon(run)
        await anyio.sleep(0.5)
        assert "WEAVE-IPSEC-OUT-MARK" in sh("iptables-save")
        router_ready.set()
        await until(lambda: sh("ip xfrm policy") == "", "the policy goes")
        await anyio.sleep(0.5)
        assert "0x20000" not in sh("iptables-save")
        assert "MASQUERADE" in sh("iptables-save")
        await refused.apply(HostRules())
    assert "WEAVE" not in sh("iptables-save")
