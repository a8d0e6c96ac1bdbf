"""Tests of where the node inserts its accept rules among the operator's rules.

They also cover which of the operator's rules the node names in its messages.
"""

from __future__ import annotations

import re
import time
from ipaddress import IPv4Address, ip_network

import pytest

from tests.host.netns_host import in_netns, sh
from weftnet.host.firewall.chain_analysis import Chain, Scope, judge
from weftnet.host.firewall.chain_flows import Overlay
from weftnet.host.firewall.chain_openings import plan
from weftnet.host.firewall.chain_rules import Table, listed_table, nft_table
from weftnet.host.firewall.docker_rules import isolation_chains, translates_ports
from weftnet.host.firewall.firewall import Firewall
from weftnet.host.firewall.ports import Published
from weftnet.host.firewall.ruleset import HostRules
from weftnet.host.firewall.third_party import find_blockers
from weftnet.linux.packet_filter import nft

FORWARD = Chain("ip", "filter", "FORWARD")
OVERLAY = Overlay("weave", (ip_network("10.32.0.0/12"),), uplinks=("eth0",))
BAN = "-s 198.51.100.8/32"


def table(rules: str, policy: str = "DROP") -> Table:
    """Read rules that are separated by ";"; F stands for FORWARD."""
    lines = [f"-A {each.strip()}".replace("-A F ", "-A FORWARD ") for each in rules.split(";")]
    chains = (f"-N {each}" for each in ("a", "b", "one", "two", "three"))
    return listed_table("\n".join([f"-P FORWARD {policy}", *chains, *lines]))


@pytest.mark.parametrize(
    ("rules", "places"),
    [
        (f"F -j a; a {BAN} -j DROP; a -j RETURN", "FORWARD 1 accept"),
        (f"F {BAN} -j DROP; F -j REJECT", "FORWARD 1 accept"),
        (f"F {BAN} -j DROP; F -j RETURN; F -j ACCEPT", "FORWARD 1 accept"),
        ("F -m socket -j DROP", "FORWARD 1 accept"),
        ('F -m comment --comment "x\n-A FORWARD -j DROP y" -j MARK', "FORWARD 1 accept"),
        # the default's log rules stay with it; others see the overlay's packets
        (f"F {BAN} -j DROP; F -m limit --limit 1/s -j LOG; F -j DROP", "FORWARD 1 accept"),
        (f"F -j LOG; F {BAN} -j DROP", "FORWARD 2 accept"),
        ("F -j b; F -j a; F -j b; a -j LOG", "FORWARD 1 accept"),
        ("F -j LOG; F -j a; a -j LOG; a -j REJECT", "FORWARD 0 accept"),
        # defaults of called chains
        (f"F -j a; a {BAN} -j DROP; a -j DROP", "a 1 return, FORWARD 1 accept"),
        (f"F -j a; F {BAN} -j DROP; a -j DROP", "a 0 return, FORWARD 2 accept"),
        (f"F -g a; a {BAN} -j DROP", "a 1 accept"),
        # shared chains
        (f"F {BAN} -j a; F -j a; a -j LOG; a -j DROP", "FORWARD 1 accept"),
        ("INPUT -j a; F -j a; a -p tcp -j ACCEPT; a -j b; b -j DROP", "FORWARD 0 accept"),
        ("F -p udp -j a; F -j a; a -p tcp -j REJECT; a -j DROP", "FORWARD 2 accept"),
    ],
)
def test_where_the_openings_are_inserted(rules: str, places: str) -> None:
    found = plan(FORWARD, table(rules), OVERLAY).openings
    assert ", ".join(f"{one.chain} {one.at} {one.new[0].verdict}" for one in found) == places


#: The isolation of Docker up to 27, and that of netavark, whose third chain may have no caller.
DOCKER = "F -j one; one -i br-1 ! -o br-1 -j two; two -o br-1 -j DROP; two -j RETURN"
NETAVARK = "three -o podman0 -j DROP; three -j two; two -o podman1 -j DROP"


@pytest.mark.parametrize(
    ("rules", "bridges"),
    [
        (DOCKER, {"br-1"}),
        (NETAVARK, {"podman0", "podman1"}),
        ("F -i guests -j two; two -o br-lan -j DROP", set()),
        (f"F -j three; {NETAVARK}", set()),
        (f"{DOCKER}; two -p tcp -j DROP", set()),
        ("F -o br-1 -j DROP", set()),
    ],
)
def test_isolation_of_runtimes_is_recognised_by_its_form(rules: str, bridges: set[str]) -> None:
    assert set().union(*isolation_chains(table(rules)).values()) == bridges


def test_a_deny_behind_the_default_is_reported() -> None:
    (rule,) = plan(FORWARD, table(f"F -j REJECT; F {BAN} -j DROP"), OVERLAY).unreached
    assert str(rule) == f"{BAN} -j DROP"


@pytest.mark.parametrize(
    ("rules", "scope"),
    [
        ("F -s 10.0.0.0/8 -j DROP", Scope.TOTAL),
        ("F ! -s 192.0.2.0/24 -j a; a -j LOG; a -j DROP", Scope.TOTAL),
        ("F -i weave -j RETURN", Scope.TOTAL),
        ("F -d 10.32.0.7/32 -j DROP", Scope.PARTIAL),
        ("F -m iprange --src-range 10.31.0.0-10.32.0.9 -j DROP", Scope.PARTIAL),
        ("F -p tcp -m tcp --dport 25 -j REJECT", Scope.PARTIAL),
        ("F -i weave -m set --match-set x dst -j DROP", Scope.PARTIAL),
        ("F -d 192.0.2.8/32 -j DROP", Scope.ROUTED),
        ("F -i eth0 -j DROP", Scope.ROUTED),
        ("F -i eth1 -o weave -j DROP", Scope.ROUTED),
        ("F -m set --match-set x src -j DROP", Scope.UNKNOWN),
        (f"F {BAN} -j DROP", None),
        ("F -i eth0 -m conntrack --ctstate NEW -j DROP", None),
        ("F -m conntrack --ctstate INVALID -j DROP", None),
        ("F -j a; a -s 10.32.0.0/12 -j RETURN; a -s 10.32.0.0/16 -j DROP", None),
        ("F -o eth0 -j a; F -o eth0 -j REJECT; a -i weave -j ACCEPT", None),
        # as kube-proxy refuses a Service without endpoints, and kube-router a pod's connection
        ("F -d 10.96.0.5/32 -p tcp -m tcp --dport 80 -j REJECT", None),
        ("a -m mark --mark 1 -j REJECT; F -d 10.32.0.7/32 -j a", Scope.UNKNOWN),
        # as Docker and libvirt guard their own bridges
        ("F ! -i docker0 -o docker0 -j DROP; F ! -d 172.18.0.0/16 -i br-1 -j DROP", None),
        ("F -i virbr0 -j REJECT; F -o virbr0 -j REJECT", None),
    ],
)
def test_denies(rules: str, scope: Scope | None) -> None:
    found = judge(FORWARD, table(rules), OVERLAY).denies.values()
    expected = [(scope, rules.partition(";")[0].partition(" ")[2])] if scope else []
    assert [(each, str(rule)) for each, rule in found] == expected


@in_netns
async def test_what_nft_omits_is_a_condition() -> None:
    sh(
        "nft 'table inet t { chain f { type filter hook forward priority 0; policy drop;"
        " meta nfproto ipv4 reject with icmp type host-prohibited; meta mark 1 drop;"
        " meta mark 2 drop; }; }'"
    )
    # a real omission, and those of an nft that does not know an expression
    *listing, _ = await nft.list_table("inet", "t")
    del listing[-1]["rule"]["expr"][0]
    found = nft_table(listing, await nft.list_rules("inet", "t"))
    (opening,) = plan(Chain("inet", "t", "f"), found, OVERLAY).openings
    assert opening.at == 3


@in_netns
async def test_a_deny_that_iptables_lists_without_its_condition_holds() -> None:
    sh("iptables-nft -P FORWARD DROP")
    sh("nft 'add rule ip filter FORWARD ip saddr { 192.0.2.8, 192.0.2.99 } drop'")
    await Firewall(HostRules()).reconcile()
    listed = sh("nft list chain ip filter FORWARD")
    assert listed.index("192.0.2.99") < listed.index("weft weave")


@in_netns
async def test_verdict_maps() -> None:
    sh(
        "nft 'table inet t { chain no { drop; }; chain f { type filter hook forward priority 0;"
        " ip daddr vmap { 192.0.2.8 : jump no, 192.0.2.9 : accept }; jump no; }; }'"
    )
    firewall = Firewall(HostRules(ranges=OVERLAY.networks))
    await firewall.reconcile()
    assert (firewall.problem, len(firewall.denies)) == ("", 1)
    assert "192.0.2.8" in firewall.denies[0].detail
    assert "weave" not in sh("nft list chain inet t no")


@in_netns
async def test_two_bridges_do_not_compete_for_the_end_of_the_chain() -> None:
    sh("iptables-nft -A FORWARD -j LOG; iptables-nft -P FORWARD DROP")
    firewalls = [Firewall(HostRules(name)) for name in ("weave", "storage")]
    listings = []
    for each in firewalls * 2:
        await each.reconcile()
        listings.append(sh("nft -j list chain ip filter FORWARD"))
    assert listings[1] == listings[3]


@pytest.mark.slow
@pytest.mark.netns
def test_a_long_ban_list(tmp_path) -> None:
    first = IPv4Address("198.18.0.0")
    bans = "".join(f"-A bans -{'sd'[n % 2]} {first + n} -j DROP\n" for n in range(20_000))
    rules = f"*filter\n:FORWARD DROP\n:bans -\n-A FORWARD -j bans\n{bans}COMMIT\n"
    (tmp_path / "rules").write_text(rules)

    @in_netns
    async def run() -> None:
        sh(f"iptables-nft-restore {tmp_path}/rules")
        firewall = Firewall(HostRules(ranges=OVERLAY.networks))
        await firewall.reconcile()
        total_s, loop_s = time.process_time(), time.thread_time()
        await firewall.reconcile()
        total_s, loop_s = time.process_time() - total_s, time.thread_time() - loop_s
        assert loop_s < total_s / 4
        assert total_s < firewall.recheck_delay_s
        assert (firewall.problem, len(firewall.denies)) == ("", 3)
        assert "(and 9997 more)" in firewall.denies[-1].detail

    run()


#: The conditions of the node's rules that leave Docker's published ports to a default.
GUARDED = ["-m mark --mark 0x0 ", "-m conntrack ! --ctstate DNAT "]
DOCKER_28 = "-N DOCKER-FORWARD; -A FORWARD -j DOCKER-FORWARD"


@pytest.mark.slow
@pytest.mark.netns
@pytest.mark.parametrize("tool", ["iptables-nft", "iptables-legacy"])
def test_a_default_in_dockers_user_chain_stays_for_published_ports(tool: str) -> None:
    in_netns(_open_dockers_user_chain)(tool)


async def _open_dockers_user_chain(tool: str) -> None:
    assert not await translates_ports()
    rules = (
        "-t nat -N DOCKER",
        "-N DOCKER-USER",
        "-A FORWARD -j DOCKER-USER",
        "-A DOCKER-USER -j DROP",
    )
    sh(";".join(f"{tool} {each}" for each in rules))
    assert await translates_ports()
    firewall = Firewall(HostRules())
    for has_docker, expected in ((False, [""]), (True, GUARDED)):
        await firewall.apply(HostRules(has_docker=has_docker))
        assert not firewall.problem
        assert re.findall("-o weave (.*)-m comment", sh(f"{tool} -S")) == expected


@pytest.mark.slow
@pytest.mark.netns
@pytest.mark.parametrize(
    ("rules", "table", "expected"),
    [
        ("-P FORWARD DROP", "filter", GUARDED),  # as with Docker's nftables back end
        ("-N DOCKER; -A FORWARD -o docker0 -j DOCKER; -P FORWARD DROP", "filter", [""]),
        (f"{DOCKER_28}; -N late; -A FORWARD -j late; -A late -j DROP", "filter", [""]),
        (f"-N first; -A FORWARD -j first; -A first -j DROP; {DOCKER_28}", "filter", GUARDED),
        (f"{DOCKER_28}; -t mangle -P FORWARD DROP", "mangle", GUARDED[1:]),
    ],
)
def test_a_default_that_closes_dockers_ports_closes_ours(
    rules: str, table: str, expected: list[str]
) -> None:
    async def check() -> None:
        sh(";".join(f"iptables-nft {each}" for each in rules.split(";")))
        firewall = Firewall(HostRules(has_docker=True))
        await firewall.reconcile()
        assert not firewall.problem
        assert re.findall("-o weave (.*)-m comment", sh(f"iptables-nft -t {table} -S")) == expected

    in_netns(check)()


@in_netns
async def test_a_default_of_nftables_stays_for_published_ports() -> None:
    sh("nft 'table inet own { chain c { type filter hook forward priority 0; policy drop; }; }'")
    port = Published("tcp", None, 8080, IPv4Address("10.32.0.2"), 80, is_guarded=True)
    firewall = Firewall(HostRules(has_docker=True, published=(port,)))
    await firewall.reconcile()
    assert (firewall.problem, await find_blockers(OVERLAY)) == ("", [])
    inbound = re.findall(r'oifname "weave" (\w+ \w+)', sh("nft list table inet own"))
    assert inbound == ["meta mark", "ct status"]
    assert "meta mark set 0x00001000" in sh("nft list chain ip weave guard")


@in_netns
async def test_dockers_protection_of_an_overlapping_bridge_is_not_to_be_deleted() -> None:
    sh("iptables-nft -t raw -A PREROUTING -d 10.32.0.2 ! -i br-1 -j DROP")
    (found,) = await find_blockers(OVERLAY)
    assert found.remedy.startswith("keep the rule, which protects br-1")
