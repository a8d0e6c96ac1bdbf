"""Tests of the nftables transactions that are generated for each desired state, without a kernel.

The transactions must not touch a third-party table.
"""

from __future__ import annotations

import json
import random
from ipaddress import IPv4Interface
from typing import Any

import pytest

from tests.host.firewall.tables import bridge_table, comments_of
from weftnet.base.errors import ConfigError
from weftnet.base.ip import Family
from weftnet.host.firewall import direct_access, multicast, ruleset, third_party
from weftnet.host.firewall.chain_analysis import Chain, Scope, judge, third_party_chains
from weftnet.host.firewall.chain_flows import Overlay
from weftnet.host.firewall.chain_openings import edits, plan
from weftnet.host.firewall.chain_rules import listed_table
from weftnet.host.firewall.layout import Layout
from weftnet.host.firewall.ports import Port
from weftnet.host.firewall.ruleset import Exposed, HostRules
from weftnet.linux import uapi
from weftnet.linux.packet_filter import nft_events
from weftnet.linux.packet_filter.tables import transaction

OVERLAY = Exposed(IPv4Interface("10.32.0.1/12"))
PLAIN = Exposed(IPv4Interface("10.2.0.1/16"), masquerade=False)


def comments(rules: HostRules, chain: str) -> list[str]:
    found = comments_of(ruleset.table(rules))
    return [comment for name, comment in found if name == chain]


def rule(rules: HostRules, comment: str) -> list[Any]:
    (found,) = (
        each["add"]["rule"]["expr"]
        for each in ruleset.table(rules).replace()
        if each.get("add", {}).get("rule", {}).get("comment") == comment
    )
    assert isinstance(found, list)
    return found


def port(*addresses: str) -> Port:
    return Port(addresses=tuple(map(IPv4Interface, addresses)))


def test_the_table_is_replaced_in_one_transaction() -> None:
    first, second, third, *rest = ruleset.table(HostRules()).replace()
    table = {"table": {"family": "ip", "name": "weave"}}
    assert [first, second, third] == [{"add": table}, {"delete": table}, {"add": table}]
    assert all(list(each) == ["add"] for each in rest)
    assert "flush" not in json.dumps(rest)


@pytest.mark.parametrize("bridge", ["weave", "filter", "br0"])
def test_only_tables_of_ours_are_touched(bridge: str) -> None:
    rules = HostRules(
        bridge=bridge,
        exposed=(OVERLAY,),
        no_masq_local=True,
        joined=("docker0",),
        unmanaged_ports=("eth1", "veth7"),
        uplinks=("eth1",),
        ports={"vethwepl1": port("10.1.0.1/24", "10.2.0.1/24")},
        port_security=True,
    )
    for command in transaction(Layout().tables(rules)):
        (content,) = command.values()
        ((kind, what),) = content.items()
        assert what["name" if kind == "table" else "table"] == rules.table
        assert rules.table == ("weave" if bridge == "weave" else f"weave-{bridge}")


def test_a_joined_bridge_keeps_its_sources() -> None:
    assert comments(HostRules(exposed=(OVERLAY,)), "joined") == []
    rules = HostRules(bridge="br0", exposed=(OVERLAY, PLAIN), joined=("docker0",))
    assert comments(rules, "joined") == [
        "masquerade to 10.32.0.0/12 all the same",
        "joined bridges keep their sources",
    ]
    assert rule(rules, "joined bridges keep their sources") == [
        {"match": {"op": "==", "left": {"meta": {"key": "oifname"}}, "right": "br0"}},
        {"snat": {"addr": {"payload": {"protocol": "ip", "field": "saddr"}}}},
    ]


TO_ROUTERS = ("weave replies to ports of routers", "count weave to routers", "weave to routers")


def test_nothing_is_exposed_at_first() -> None:
    assert comments(HostRules(), "postrouting") == []
    assert comments(HostRules(), "forward") == [
        "overlay to overlay",
        *TO_ROUTERS,
        "overlay to elsewhere",
        "answers to overlay",
    ]


@pytest.mark.parametrize(
    ("rules", "chains"),
    [
        (HostRules(), []),
        (HostRules(exposed=(PLAIN,), no_masq_local=True), []),
        (HostRules(exposed=(OVERLAY,)), ["postrouting"]),
        (HostRules(joined=("docker0",)), ["joined"]),
    ],
)
def test_there_is_no_nat_chain_without_a_nat_rule(rules: HostRules, chains: list[str]) -> None:
    added = (each.get("add", {}).get("chain", {}) for each in ruleset.table(rules).replace())
    assert [each["name"] for each in added if each.get("type") == "nat"] == chains


def test_exposed_subnets() -> None:
    rules = HostRules(exposed=(OVERLAY, PLAIN), no_masq_local=True)
    assert comments(rules, "postrouting") == [
        "bridged packets keep their source",
        "no masquerade to local containers",
        "multicast from 10.32.0.0/12",
        "masquerade to 10.32.0.0/12",
        "masquerade from 10.32.0.0/12",
    ]
    assert comments(rules, "forward")[4:6] == ["exposed 10.32.0.0/12", "exposed 10.2.0.0/16"]
    assert {"masquerade": {"flags": "fully-random"}} in rule(rules, "masquerade to 10.32.0.0/12")
    elements = [
        each["add"]["element"]["elem"]
        for each in ruleset.table(rules).replace()
        if "element" in each.get("add", {})
    ]
    assert elements == [["10.2.0.1"]]


def test_two_addresses_of_one_subnet_make_one_set_of_rules() -> None:
    other = Exposed(IPv4Interface("10.32.0.2/12"))
    assert len(comments(HostRules(exposed=(OVERLAY, other)), "postrouting")) == 4


def test_with_a_policy_controller_we_accept_nothing_into_the_overlay() -> None:
    rules = HostRules(exposed=(OVERLAY,), expect_npc=True, strict=frozenset(Family))
    assert comments(rules, "forward") == [
        *TO_ROUTERS,
        "untranslatable from 10.32.0.0/12",
        "overlay to elsewhere",
        "answers to overlay",
    ]


def test_strict_drops_last() -> None:
    assert (
        comments(HostRules(strict=frozenset(Family)), "forward")[-1]
        == "what the host's policy drops"
    )


def test_input_protects_the_router() -> None:
    assert comments(HostRules(), "input") == [
        "answers",
        "past the bridge",
        "control port 6784 from elsewhere",
        "weave to router, tcp",
        "weave to router, udp",
    ]
    assert len(comments(HostRules(pods_to_router=True), "input")) == 3
    docker = HostRules(docker_bridge="docker0")
    assert "docker0 to router, udp" in comments(docker, "input")
    assert comments(docker, "forward")[6:8] == ["docker0 to routers", "docker to overlay"]


def test_forward_protects_the_routers_of_other_hosts() -> None:
    rules = HostRules(joined=("br0",), other_routers=(("192.0.2.7", 7000),))
    assert {"br0 to routers", "weave to routers"} <= set(comments(rules, "forward"))
    ends = rule(rules, "weave to routers on other ports")[-2]["match"]["right"]["set"]
    assert ends == [{"concat": ["192.0.2.7", port]} for port in (7000, 7001)]
    assert comments(rules, "spoofed") == ["br0 to router, spoofed"]
    assert "routers" not in str(comments(HostRules(pods_to_router=True), "forward"))


def test_every_rule_has_a_comment_of_its_own() -> None:
    rules = HostRules(
        exposed=(OVERLAY, PLAIN),
        no_masq_local=True,
        docker_bridge="docker0",
        strict=frozenset(Family),
    )
    found = comments_of(ruleset.table(rules))
    assert len(set(found)) == len(found)
    assert all(0 < len(comment) < 128 for _, comment in found)


def test_isolation_only_with_more_than_one_subnet() -> None:
    one = {"vethwepl1": port("10.1.0.1/24"), "vethwepl2": port("10.1.0.2/24")}
    assert "multicast" not in json.dumps(bridge_table(HostRules(ports=one)).replace())
    two = one | {"vethwepl2": port("10.0.0.1/8", "10.1.0.2/24")}
    _, members = bridge_table(HostRules(ports=two)).sets[multicast.MEMBERS_SET]
    assert members == {
        ("vethwepl1", "10.1.0.0", "10.1.0.255"),
        ("vethwepl2", "10.0.0.0", "10.255.255.255"),
    }


def test_port_security_skips_ports_with_unknown_mac() -> None:
    ports = {
        "vethwepl1": Port("02:00:00:00:00:01", port("10.1.0.1/24").addresses * 2),
        "vethwepl2": port("10.1.0.2/24"),
    }
    assert "secured" not in json.dumps(bridge_table(HostRules(ports=ports)).replace())
    commands = bridge_table(HostRules(port_security=True, ports=ports)).replace()
    elements = {
        found["name"]: found["elem"]
        for each in commands
        if (found := each.get("add", {}).get("element"))
    }
    assert elements == {
        "secured": ["vethwepl1"],
        "own-macs": [{"concat": ["vethwepl1", "02:00:00:00:00:01"]}],
        "own-addresses": [{"concat": ["vethwepl1", "10.1.0.1"]}],
    }


# ---- third-party chains ----


def chain(family: str, table: str, name: str, hook: str, kind: str = "filter") -> dict[str, Any]:
    described = {"family": family, "table": table, "name": name}
    return {"chain": described | {"type": kind, "hook": hook, "policy": "accept"}}


def test_third_party_chains() -> None:
    listing = [
        chain("ip", "filter", "FORWARD", "forward"),
        chain("ip", "filter", "INPUT", "input"),
        chain("ip", "weave", "forward", "forward"),
        chain("ip", "weave-storage", "forward", "forward"),
        chain("inet", "weave_npc", "forward", "forward"),
        chain("bridge", "weave", "to-host", "input"),
        chain("bridge", "x", "p", "prerouting"),
        chain("bridge", "x", "n", "postrouting", "nat"),
        chain("inet", "x", "p", "prerouting"),
        {"chain": {"family": "ip", "table": "filter", "name": "DOCKER"}},
        {"table": {"family": "ip", "name": "x"}},
    ]
    assert third_party_chains(listing) == [
        Chain("bridge", "x", "p", "prerouting"),
        Chain("inet", "x", "p", "prerouting"),
        Chain("ip", "filter", "FORWARD"),
    ]
    of_dns = chain("ip", "weave_dns", "keep_in", "prerouting", "nat")
    assert third_party_chains([of_dns], types=("nat",)) == []


FORWARD, NETWORK = Chain("ip", "filter", "FORWARD"), Overlay("weave", (OVERLAY.address.network,))
OUR_IN = '-A FORWARD -i weave -m comment --comment "weft weave" -j ACCEPT\n'
OUR_OUT = '-A FORWARD -o weave -m comment --comment "weft weave" -j ACCEPT\n'
THEIRS = (
    '-A FORWARD -i weave2 -m comment --comment "weft weave2" -j ACCEPT\n'
    "-A FORWARD -i weave -j ACCEPT\n"
    '-A FORWARD -m comment --comment "a \\" quote\n'
    "-A FORWARD -i eth0 -j DROP\n"
)


@pytest.mark.parametrize(
    ("text", "drops", "is_opened", "is_closed"),
    [
        ("-P FORWARD ACCEPT\n" + THEIRS, False, False, False),
        ("-P FORWARD DROP\n" + THEIRS, True, False, True),
        ("-P FORWARD DROP\n" + OUR_IN + OUR_IN + THEIRS, True, False, True),
        ("-P FORWARD DROP\n" + OUR_IN + THEIRS + OUR_OUT, True, False, False),
        ("-P FORWARD DROP\n" + THEIRS + OUR_IN + OUR_OUT, True, True, False),
        ("-P FORWARD DROP\n" + (OUR_IN + OUR_OUT) * 2, True, False, False),
        ("-P FORWARD DROP\n-A FORWARD -j DROP\n" + OUR_IN + OUR_OUT, True, False, True),
        ("-P FORWARD DROP\n-A FORWARD -j ACCEPT\n", False, False, False),
        ("-P FORWARD ACCEPT\n-A FORWARD -j RETURN\n-A FORWARD -j DROP\n", False, False, False),
        # as Red Hat's, and firewalld's with iptables
        ("-P FORWARD ACCEPT\n-A FORWARD -j REJECT --reject-with icmp-x\n", True, False, True),
    ],
)
def test_chains_that_drop(text: str, drops: bool, is_opened: bool, is_closed: bool) -> None:
    table = listed_table(text)
    planned = plan(FORWARD, table, NETWORK)
    assert planned.drops == drops
    assert (drops and not edits(FORWARD, table, "weave", planned.openings)) == is_opened
    assert judge(FORWARD, table, NETWORK).is_closed == is_closed


@pytest.mark.parametrize(
    ("rules", "aimed"),
    [
        (("-i weave -j DROP",), True),
        (("! -i eth0 -j REJECT --reject-with icmp-port-unreachable",), True),
        (("-i weave -o weave -m conntrack --ctstate NEW -j DROP",), True),
        # these have another purpose
        (("-i weave ! -o weave -j DROP", "-o weave2 -j DROP"), False),
        (("-i weave -d 192.0.2.1/32 -j DROP", "-m conntrack --ctstate INVALID -j DROP"), False),
        # something before them decides who may pass, or has let all pass
        (("-o weave -j WEAVE-NPC", "-o weave -j DROP"), False),
        (("-i weave -s 10.32.0.0/16 -j ACCEPT", "-i weave -j DROP"), False),
        (("-i weave -j ACCEPT", "-o weave -j DROP"), False),
        (("-m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT", "-o weave -j DROP"), True),
    ],
)
def test_rules_aimed_at_the_network(rules: tuple[str, ...], aimed: bool) -> None:
    text = "".join(f"-A FORWARD {each}\n" for each in rules)
    table = listed_table(f"-N WEAVE-NPC\n-A WEAVE-NPC -p tcp -j ACCEPT\n{text}")
    denies = judge(FORWARD, table, NETWORK).denies.values()
    assert [str(rule) for scope, rule in denies if scope is Scope.TOTAL] == [rules[-1]] * aimed
    assert not plan(FORWARD, table, NETWORK).drops


def test_bridges_that_docker_protects_are_found() -> None:
    text = (
        "-P PREROUTING ACCEPT\n-A PREROUTING -d 172.17.0.2/32 ! -i docker0 -j DROP\n"
        "-A PREROUTING -d 127.0.0.1/32 ! -i lo -p tcp -m tcp --dport 80 -j DROP\n"
        "-A PREROUTING ! -d 10.0.0.0/8 -i eth0 -j DROP\n-A PREROUTING ! -i eth1 -j ACCEPT\n"
        '-A PREROUTING -d 172.17.0.0/16 -i weave -m comment --comment "weft weave" -j ACCEPT\n'
    )
    found = [direct_access.shielded(each, "weave") for each in listed_table(text)]
    assert found == [{"docker0"}, set(), set(), set(), set()]


def test_backend() -> None:
    assert third_party.Backend.of({}) is third_party.Backend.AUTO
    assert third_party.Backend.of({"IPTABLES_BACKEND": "legacy"}) is third_party.Backend.LEGACY
    with pytest.raises(ConfigError, match="IPTABLES_BACKEND: 'ebtables' is not one of"):
        third_party.Backend.of({"IPTABLES_BACKEND": "ebtables"})


# ---- notifications ----


def test_decode_changes() -> None:
    datagram = bytes.fromhex(
        "38000000" "000a" "0000" "00000000" "00000000" "02000003" "0800010066" "6f6f00"
        "0800030000000000" "0c00040000000000" "00000002" "0800020000000000"
    )  # fmt: skip
    (change,) = nft_events.decode_changes(datagram)
    assert change == nft_events.TableChange(uapi.NFT_MSG_NEWTABLE, 2, "foo", generation=3)
    assert change.structural
    for end in range(len(datagram)):
        assert list(nft_events.decode_changes(datagram[:end])) == []


def test_any_bytes_are_decoded() -> None:
    rng = random.Random(1)
    for _ in range(2000):
        list(nft_events.decode_changes(rng.randbytes(rng.randrange(80))))
