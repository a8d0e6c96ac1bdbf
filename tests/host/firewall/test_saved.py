"""Tests of a node's rules when the host's tools save and reload them, and of chain priorities."""

from __future__ import annotations

import json
import random
import re
import subprocess
from contextlib import closing
from ipaddress import ip_address, ip_interface, ip_network

import pytest

from tests.host.netns_host import in_netns, sh
from tests.policy.chance import Chance, both
from tests.policy.kernel import CLUSTERS, PODS, STEPS, PolicyRounds
from weftnet.base.address_plan import parse_plan
from weftnet.base.ip import Family
from weftnet.contract.networks import NamedNetwork
from weftnet.control import reset
from weftnet.host.firewall.firewall import Firewall
from weftnet.host.firewall.network_spans import Isolation
from weftnet.host.firewall.ports import Port, Published
from weftnet.host.firewall.ruleset import DIVERSION_TABLE, Exposed, HostRules
from weftnet.linux.packet_filter.table_watch import delete_tables
from weftnet.policy.domains.interception import Diverted, Interception
from weftnet.policy.rules.modes import Modes

pytestmark = pytest.mark.slow

SUBNETS = {n: tuple(map(ip_interface, (f"10.32.{n}.2/24", f"fd00:{n}::2/64"))) for n in (1, 2)}
NAMED = [
    NamedNetwork(
        "a", ip_network("10.32.1.0/24"), foreign_addresses=frozenset({ip_address("10.32.1.1")})
    ),
    NamedNetwork("b", ip_network("10.32.4.0/22"), internal=True),
]
EVERYTHING = HostRules(
    exposed=tuple(Exposed(each, n == 1) for n in SUBNETS for each in SUBNETS[n]),
    no_masq_local=True,
    other_routers=(("192.0.2.2", 7000), ("2001:db8::2", 7000)),
    docker_bridge="docker0",
    docker_driver=True,
    has_prefix=True,
    joined=("docker0",),
    unmanaged_ports=("eth1", "star*", "@at", 'quo"te'),
    uplinks=("eth1",),
    ports={f"vethwepl{n}": Port(f"02:00:00:00:00:0{n}", SUBNETS[n]) for n in SUBNETS}
    | {"vethwepl3": Port("02:00:00:00:00:03")},
    published=(
        *(Published("tcp", None, 8080, each.ip, 80) for each in SUBNETS[1]),
        *(Published("udp", None, 5000, each.ip, 6000, 3) for each in SUBNETS[1]),
        *(Published("sctp", None, 7000, each.ip, 7000, 3) for each in SUBNETS[2]),
        Published("tcp", ip_address("127.0.0.1"), 81, SUBNETS[1][0].ip, 80),
        Published("tcp", None, 82, ip_address("fd00:32::a20:9"), 80),
    ),
    outbound=(ip_network("fd00:32::a20:0/108"),),
    port_security=True,
    revoked_flows=True,
    isolation=Isolation.of(parse_plan("fd00:32::/56"), ip_network("10.32.0.0/12"), NAMED),
    network_addresses=(ip_interface("10.32.4.9/22"), ip_interface("fd00:32::a20:409/118")),
    anycast=(ip_address("10.32.4.1"),),
)
TOOLS = ("iptables-nft", "ip6tables-nft", "ebtables-nft", "iptables-legacy", "ip6tables-legacy")
HOST = f"""
ip link set lo up; ip link add weave type bridge; ip link add docker0 type bridge
ip addr add 172.17.0.1/16 dev docker0
iptables-nft -t raw -A PREROUTING -d 172.17.0.2 ! -i docker0 -j DROP
iptables-nft -N DOCKER-ISOLATION-STAGE-2
for name in br-1 drop 7 br+; do iptables-nft -A DOCKER-ISOLATION-STAGE-2 -o $name -j DROP; done
for tool in {" ".join(TOOLS)}; do $tool -P FORWARD DROP; done
"""
#: Priorities of the kernel's hooks: linux/netfilter_ipv4.h, _ipv6.h and _bridge.h.
IP_HOOKS = {-450, -400, -300, -225, -200, -150, -100, 0, 50, 100, 225, 300}
BRIDGE_HOOKS = {-300, -200, -1, 0, 100, 200, 300}
#: net/netfilter/ipvs/ip_vs_core.c
IPVS = {"input": {98, 99}, "output": {-99, -98}, "forward": {99, 100}}


def feed(command: str, text: str) -> None:
    done = subprocess.run(command.split(), input=text, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr[:2000]


def check_ruleset(saved: str) -> None:
    """Check the priorities of the node's chains, and that ``saved`` loads on an empty host."""
    feed("unshare --net nft -f -", saved)
    for each in json.loads(sh("nft -j list chains"))["nftables"]:
        if "hook" in (chain := each.get("chain", {})) and chain["table"].startswith("weave"):
            of_ip = IP_HOOKS | IPVS.get(chain["hook"], set())
            assert chain["prio"] not in (BRIDGE_HOOKS if chain["family"] == "bridge" else of_ip)


def state() -> list[str]:
    tables = [f"nft -s list table {family} weave" for family in ("ip", "ip6", "bridge")]
    others = [f"{tool}-save | grep -e ^-A | sort" for tool in TOOLS]
    return [sh(each) for each in (*tables, *others)]


@pytest.mark.parametrize("by_nft", [True, False])
@pytest.mark.netns
def test_a_node_starts_on_its_saved_rules(by_nft: bool) -> None:
    @in_netns
    async def run() -> None:
        sh(HOST)
        await Firewall(EVERYTHING).reconcile()
        before = state()
        saved = {f"{tool}-restore": sh(f"{tool}-save") for tool in TOOLS}
        if by_nft:
            saved = {"nft -f -": sh("nft list ruleset")}
            check_ruleset(*saved.values())
        sh("nft flush ruleset")
        for command, text in saved.items():
            feed(f"unshare --net {command}", text)
            feed(command, text)
        firewall = Firewall(EVERYTHING)
        await firewall.reconcile()
        assert (firewall.problem, state()) == ("", before)
        assert not await firewall.reconcile()
        await reset.remove_rules("weave")
        assert not re.search("weave|vethwe", sh("nft list ruleset; iptables-legacy-save"))

    run()


@in_netns
async def test_chains_with_other_priorities_are_replaced() -> None:
    """The kernel cannot change a chain's priority in place."""
    for table in ("ip weave", "bridge weave", "bridge weave_npc"):
        sh(f"nft 'table {table} {{ chain forward {{ type filter hook forward priority 0; }}; }}'")
    await Firewall(EVERYTHING).reconcile()
    chance = Chance(random.Random(1))
    chance.start(PODS, tuple(Family))
    PolicyRounds(Modes()).apply(chance)
    check_ruleset(sh("nft list ruleset"))


@in_netns
async def test_network_policy() -> None:
    chance = Chance(random.Random(1))
    for number, families in enumerate(CLUSTERS):
        chance.start(PODS, *families)
        control = PolicyRounds(Modes(audit=number == 2, own_node=number % 2 == 0))
        for _ in range(STEPS // 2):
            chance.step()
            control.apply(chance)
            check_ruleset(sh("nft list ruleset"))


@in_netns
async def test_the_diversion_of_dns_responses() -> None:
    sh("ip link set lo up")
    with closing(Interception()) as interception:
        resolvers = frozenset((each, 53) for each in both("10.32.0.53"))
        patterns = frozenset({"*.a.io", "*.b.io", "www.example.net"})
        interception.divert(Diverted(frozenset(both("10.32.0.1")), resolvers, patterns))
        saved = sh("nft list ruleset")
        if sh("nft -c 'table ip t { chain c { queue; }; }' || echo the kernel lacks nft_queue"):
            saved = re.sub(r"(queue|xt target) .*", "accept", saved)
        check_ruleset(saved)
        for reload in ("flush ruleset", f"flush ruleset\n{saved}", saved):
            assert not interception.repair()
            feed("nft -f -", reload)
            assert interception.repair()
            assert sh("nft list ruleset").count("goto hold") == saved.count("goto hold")
            assert "10.32.0.53 . 53" in sh("nft list ruleset")
    delete_tables(DIVERSION_TABLE)
    assert not sh("nft list tables")
