"""Tests of detecting firewall rules that must see every packet, with real packet filters."""

# ruff: noqa: E501 - one case per line

from __future__ import annotations

import shlex
import shutil
import socket
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import anyio
import pytest

from tests.host.netns_host import sh
from tests.native.namespace import in_new_netns
from weftnet.base.ip import Family
from weftnet.linux.packet_filter.per_packet import nftables, watch
from weftnet.linux.packet_filter.per_packet.watch import PerPacketRules, Scanner

VECTORS = Path(__file__).parents[1] / "vectors" / "packet-filters"
BOTH_IPTABLES = pytest.mark.parametrize(
    "iptables",
    [
        pytest.param(each, marks=pytest.mark.skipif(not shutil.which(each), reason=f"no {each}"))
        for each in ("iptables-nft", "iptables-legacy")
    ],
)


def scanning(family: Family = Family.IPV4) -> closing[Scanner]:
    return closing(Scanner("weave", 6784, family))


def nft(text: str) -> None:
    sh(f"nft {shlex.quote(text)}")


def expression_of(reason: str) -> str:
    assert not reason or reason.startswith("a rule in "), reason
    return reason.partition("(")[2].removesuffix(")")


def cases(text: str) -> Iterator[tuple[str, str, list[str]]]:
    """Yield expected expression, place and rules of each line."""
    for line in text.strip().splitlines():
        expected, place, *rules = (each.strip() for each in line.split(" | "))
        yield expected.strip("-"), place, rules


NFT = """
limit | forward | limit rate over 10 mbytes/second drop
limit | forward | ct state established limit rate 100/second accept | drop
limit | forward | limit name slow drop
limit | forward | ip saddr 10.0.0.1 accept | limit rate 9/second drop | ip saddr 10.0.0.2 accept | drop
limit | forward | limit rate 1/second meta mark set 1
limit | forward | limit rate 1/second jump dropping
limit | forward | iifname "wea*" oifname "weave" goto limited
limit | forward | ip daddr vmap { 10.0.0.1 : jump limited, 10.0.0.2 : drop }
limit | forward | ct state vmap { established : jump limited, new : accept }
limit | forward | ip saddr @rates drop
limit | input | ct state established accept | udp dport 6000-7000 limit rate 9/second drop
limit | input | udp dport { 53, 6700-6800 } limit rate 9/second drop
limit | input | udp dport != { 53, 123 } limit rate 9/second drop
limit | output | ct state new limit rate 9/second drop
limit | prerouting priority raw | ct state established accept | tcp dport 1 limit rate 9/second drop
quota | forward | quota over 1 mbytes drop
quota | forward | quota name monthly
meter | forward | update @meters { ip saddr limit rate over 9/second } drop
numgen | forward | numgen random mod 100 < 5 drop
meta random | forward | meta random < 1000 drop
meta length | postrouting | meta length 100-200 drop
ct bytes | forward | ct bytes > 1000000 ip dscp set cs1
payload | forward | ip length 100 drop
payload | forward | @th,160,32 0x47455420 drop
tcp flags | forward | tcp flags & psh == psh drop
tcp option | forward | tcp option sack exists drop
log | forward | log group 5
nftrace | prerouting | meta nftrace set 1
- | forward | counter | counter name total | ip daddr 10.0.0.1 tcp dport 80 drop
- | forward | ct state established,related accept | limit rate 9/second drop
- | forward | ct state { established, related } accept | limit rate 9/second drop
- | forward | ct state vmap { established : accept, invalid : jump limited } | jump limited
- | forward | ct state new limit rate over 9/second drop
- | forward | ct state != established jump limited
- | forward | tcp flags syn limit rate over 9/second drop
- | forward | tcp flags & (fin|syn|rst|psh|ack|urg) == 0 log drop
- | forward | tcp flags syn tcp option maxseg size set rt mtu
- | forward | icmp type echo-request limit rate over 9/second drop
- | forward | limit rate over 9/second meta l4proto { icmp, icmpv6 } drop
- | forward | ip6 saddr ::1 limit rate over 9/second drop
- | forward | ip frag-off & 0x1fff != 0 limit rate over 9/second drop
- | forward | iifname "docker0" jump limited
- | forward | iifname { "eth0", "eth1" } jump limited
- | forward | iifname "weave" accept | jump limited
- | forward | limit rate 3/minute log | limit rate 3/minute jump logging
- | forward | ip saddr 10.0.0.1 log drop
- | forward | ip saddr 10.0.0.1 accept | log | limit rate 5/second reject | drop
- | forward | meta mark set 1 ip dscp set cs1 ct mark set 2
- | forward | update @meters { ip saddr }
- | input | tcp dport 22 jump limited | udp dport { 53, 7000-8000 } jump limited
- | input | udp dport 6783-6784 accept | jump limited
- | input | meta pkttype broadcast jump limited
"""
NFT6 = """
limit | forward | ip6 saddr ::1 limit rate over 9/second drop
limit | forward | ip6 nexthdr udp limit rate over 9/second drop
limit | forward | exthdr frag missing limit rate over 9/second drop
limit | input | ct state established accept | udp dport 6784 limit rate 9/second drop
payload | forward | ip6 length 100 drop
- | forward | ip saddr 10.0.0.1 limit rate over 9/second drop
- | forward | ip6 nexthdr icmpv6 jump limited | icmpv6 type echo-request jump limited
- | forward | rt type 0 jump limited | frag more-fragments 1 jump limited
- | forward | ip6 daddr ::1 drop | ip6 hoplimit 1 drop | ip6 flowlabel 7 drop | ip6 dscp set cs1
"""


@pytest.mark.parametrize("family", Family)
@in_new_netns
def test_rules_of_nftables(family: Family) -> None:
    wrong = []
    with scanning(family) as scanner:
        for expected, hook, rules in cases(NFT if family is Family.IPV4 else NFT6):
            priority = "" if "priority" in hook else "priority 0"
            nft(f"""flush ruleset; table inet t {{
                limit slow {{ rate over 9/second; }}; quota monthly {{ 9 mbytes; }}
                counter total {{ }}
                set meters {{ type ipv4_addr; flags dynamic, timeout; timeout 1m; }}
                set rates {{ type ipv4_addr; limit rate 1/second; }}
                chain limited {{ limit rate over 9/second drop; }}
                chain logging {{ log; return; }}
                chain dropping {{ drop; }}
                chain c {{ type filter hook {hook} {priority}; {"; ".join(rules)}; }}
            }}""")
            if expression_of(reason := scanner.find()) != expected:
                wrong.append((rules, reason))
    assert not wrong


IPTABLES = """
limit | filter | FORWARD -m limit --limit 9/s -j ACCEPT | FORWARD -j DROP
limit | filter | FORWARD -i wea+ -g sub | sub -m limit --limit 9/s -j DROP
limit | filter | FORWARD ! -i eth0 -j sub | sub -m limit --limit 9/s -j RETURN | sub -j DROP
limit | filter | INPUT -p udp -m multiport --dports 53,6000:7000 -m limit -j DROP
limit | filter | INPUT -m state --state ESTABLISHED -j ACCEPT | INPUT -m limit -j DROP
limit | raw | PREROUTING -m conntrack --ctstate ESTABLISHED -j ACCEPT | PREROUTING -p tcp -m limit -j DROP
limit | filter | FORWARD -m conntrack --ctstate DNAT -m limit -j DROP
hashlimit | filter | FORWARD -m hashlimit --hashlimit-above 9/s --hashlimit-name h -j DROP
quota | filter | FORWARD -m quota --quota 9999 -j ACCEPT
connbytes | mangle | FORWARD -m connbytes --connbytes 9: --connbytes-dir both --connbytes-mode bytes -j MARK --set-mark 1
NFQUEUE | filter | FORWARD -j NFQUEUE --queue-bypass | FORWARD -j DROP
TEE | mangle | PREROUTING -j TEE --gateway 127.0.0.2
statistic | filter | OUTPUT -m statistic --mode random --probability 0.1 -j DROP
string | filter | FORWARD -p tcp -m string --algo bm --string secret -j REJECT
u32 | filter | FORWARD -m u32 --u32 0&0xFFFF=0x100 -j DROP
length | filter | FORWARD -m length --length 100 -j DROP
recent | filter | FORWARD -m recent --set
tcp flags | filter | FORWARD -p tcp --tcp-flags PSH PSH -j DROP
LOG | filter | FORWARD -j LOG
- | filter | FORWARD | FORWARD -s 10.0.0.1 -m comment --comment limit -j DROP
- | filter | FORWARD -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT | FORWARD -j NFQUEUE
- | filter | FORWARD -m state --state ESTABLISHED -j ACCEPT | FORWARD -j NFQUEUE
- | filter | FORWARD -m conntrack ! --ctstate ESTABLISHED -j NFQUEUE
- | filter | FORWARD -p tcp --syn -j sub | FORWARD -p icmp -j sub | FORWARD -f -j sub | sub -j NFQUEUE
- | filter | FORWARD -o docker0 -j NFQUEUE | FORWARD ! -i weave -j NFQUEUE
- | filter | INPUT -p tcp -j NFQUEUE | INPUT -p udp --dport 53 -j NFQUEUE
- | filter | INPUT -p udp -m multiport --dports 53,7000:8000 -j NFQUEUE
- | filter | INPUT -m pkttype --pkt-type multicast -j NFQUEUE
- | filter | FORWARD -s 10.0.0.1 -j sub | sub -j LOG | sub -j DROP
- | mangle | FORWARD -p tcp --tcp-flags SYN,RST SYN -j TCPMSS --clamp-mss-to-pmtu
- | nat | PREROUTING -m statistic --mode random --probability 0.5 -j DNAT --to 10.0.0.1
"""
IP6TABLES = """
limit | filter | FORWARD -s ::1 -j ACCEPT | FORWARD -m limit --limit 9/s -j ACCEPT | FORWARD -j DROP
limit | filter | FORWARD -i wea+ -g sub | FORWARD -j DROP | sub -m limit --limit 9/s -j DROP
limit | filter | INPUT -p udp --dport 6784 -m limit -j DROP
length | filter | FORWARD -m length --length 100 -j DROP
- | filter | FORWARD -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT | FORWARD -j NFQUEUE
- | filter | FORWARD -p icmpv6 --icmpv6-type 128 -j sub | FORWARD ! -i weave -j sub | sub -j NFQUEUE
- | filter | FORWARD -m rt --rt-type 0 -j sub | FORWARD -m frag --fragmore -j sub | sub -j NFQUEUE
- | mangle | FORWARD -m hl --hl-eq 255 -j DROP | FORWARD -j HL --hl-set 9
- | nat | PREROUTING -m statistic --mode random --probability 0.5 -j DNAT --to fd00::1
"""


@BOTH_IPTABLES
@pytest.mark.parametrize("family", Family)
@in_new_netns
def test_rules_of_iptables(iptables: str, family: Family) -> None:
    wrong, iptables = [], iptables.replace("ip", family.nft)
    for expected, table, rules in cases(IPTABLES if family is Family.IPV4 else IP6TABLES):
        lines = "\n".join([f"*{table}", ":sub -", *(f"-A {each}" for each in rules), "COMMIT"])
        sh(f"echo {shlex.quote(lines)} | {iptables}-restore")
        with scanning(family) as scanner:
            if expression_of(reason := scanner.find()) != expected:
                wrong.append((rules, reason))
        sh(f"{iptables} -t {table} -F")
    assert not wrong


@BOTH_IPTABLES
@in_new_netns
def test_usual_programs_leave_the_cache_on(iptables: str) -> None:
    sh(f"{iptables}-restore < {VECTORS}/host.iptables; nft -f {VECTORS}/host.nft")
    with scanning() as scanner, scanning(Family.IPV6) as scanner6:
        assert scanner.find() == scanner6.find() == ""
        sh(f"{iptables} -I DOCKER-USER -m limit --limit 9/s -j DROP")
        table = "table ip" if iptables.endswith("nft") else iptables
        expected = f"a rule in {table} filter, chain DOCKER-USER needs each packet (limit)"
        assert scanner.find() == expected
        sh(f"{iptables} -D DOCKER-USER 1")
        assert scanner.find() == ""


@pytest.mark.skipif(not shutil.which("ebtables-nft"), reason="no ebtables-nft")
@pytest.mark.parametrize("family", Family)
@in_new_netns
def test_rules_of_ebtables(family: Family) -> None:
    (other,) = set(Family) - {family}
    with scanning(family) as scanner:
        for rule, expected in (
            ("-p ARP --limit 9/s -j DROP", ""),
            (f"-p {other} --limit 9/s -j DROP", ""),
            (f"-p {family} --{family.nft}-proto sctp --limit 9/s -j DROP", ""),
            (f"-p {family} --{family.nft}-proto tcp --limit 9/s -j DROP", "limit"),
        ):
            sh(f"ebtables-nft -A FORWARD {rule}")
            assert expression_of(scanner.find()) == expected, rule


@in_new_netns
def test_which_tables_and_chains_count() -> None:
    with scanning() as scanner, scanning(Family.IPV6) as scanner6:
        for table, hook, counts in (
            ("ip t", "filter hook forward", (True, False)),
            ("ip t", "route hook output", (True, False)),
            ("ip6 t", "filter hook forward", (False, True)),
            ("inet t", "filter hook forward", (True, True)),
            ("bridge t", "filter hook forward", (True, True)),
            ("netdev t", "filter hook ingress device lo", (True, True)),
            ("ip t", "nat hook prerouting", (False, False)),
            ("inet weave_npc", "filter hook forward", (False, False)),
            ("ip weave", "filter hook forward", (False, False)),
            ("ip6 weave", "filter hook forward", (False, False)),
        ):
            chain = f"chain c {{ type {hook} priority 0; limit rate over 9/second drop; }}"
            nft(f"flush ruleset; table {table} {{ {chain}; }}")
            assert (bool(scanner.find()), bool(scanner6.find())) == counts, (table, hook)


@in_new_netns
def test_each_kind_of_change_is_noticed() -> None:
    nft("""table ip t {
        map ways { type ipv4_addr : verdict; }; set ports { type inet_service; }
        chain sub { }; chain limited { limit rate over 9/second drop; }
        chain c { type filter hook input priority 0; ip daddr vmap @ways
            udp dport @ports jump limited; jump sub; }
    }""")
    with scanning() as scanner:
        for change, counts in (
            ("add element ip t ports { 53 }", False),
            ("add element ip t ports { 6784 }", True),
            ("flush set ip t ports", False),
            ("add element ip t ways { 10.0.0.1 : goto limited }", True),
            ("delete element ip t ways { 10.0.0.1 }", False),
            ("rename chain ip t sub other", False),
            ("add rule ip t other jump limited", True),
            ("add table ip t { flags dormant; }", False),
            ("add table ip t", True),
            ("add chain ip t c { policy drop; }", False),
            ("add chain ip t c { policy accept; }", True),
            ("flush chain ip t c; delete chain ip t c; add chain ip t c", False),
            ("add rule ip t c jump limited", False),
        ):
            nft(change)
            assert bool(scanner.find()) == counts, change


@pytest.mark.slow
@in_new_netns
def test_chains_behind_nat_are_never_decoded(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    sh(f"nft -f {VECTORS}/host.nft")
    decoded: list[object] = []
    with scanning() as scanner:
        assert scanner.find() == ""
        real = vars(nftables)["decode_rule"]
        monkeypatch.setattr(nftables, "decode_rule", lambda *a: decoded.append(a) or real(*a))
        nft("add chain ip kube-proxy s; add rule ip kube-proxy services numgen inc mod 2 0 goto s")
        assert (scanner.find(), decoded) == ("", [])
        # more notifications than the socket holds, and the one that counts comes last
        rules = "".join(f"add rule ip kube-proxy s tcp dport {n} drop\n" for n in range(1, 20_000))
        last = "insert rule ip kube-proxy filter-forward quota over 1 mbytes drop\n"
        (tmp_path / "rules").write_text(rules + last)
        sh(f"nft -f {tmp_path}/rules")
        assert expression_of(scanner.find()) == "quota"
        assert len(decoded) < 100


@pytest.mark.skipif(not shutil.which("iptables-legacy"), reason="no iptables-legacy")
@in_new_netns
def test_a_legacy_rule_replaced_by_one_of_the_same_size() -> None:
    sh("iptables-legacy -A OUTPUT -p icmp -m limit -j DROP")
    with scanning() as scanner, socket.socket(type=socket.SOCK_DGRAM) as counted:
        assert scanner.find() == ""
        counted.sendto(b"x", ("127.0.0.1", 9))
        sh("iptables-legacy -R OUTPUT 1 -p udp -m limit -j DROP")
        deadline = time.monotonic() + 20
        while not scanner.find():
            assert time.monotonic() < deadline
            time.sleep(0.02)


@in_new_netns
def test_rules_are_polled_only_while_flows_are_cached(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watch, "_POLL_S", 0.01)
    monkeypatch.setattr(watch, "_POLL_WHILE_OFF_S", 0.01)

    async def main() -> None:
        send, changes = anyio.create_memory_object_stream[str](9)
        rules = PerPacketRules("weave", 6784, Family.IPV4, lambda: send.send_nowait(rules.reason))
        with send, changes, anyio.fail_after(20):
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(rules.run)
                nft("table ip t { chain c { type filter hook forward priority 0; log; }; }")
                await anyio.sleep(0.1)
                assert rules.reason == ""
                rules.set_active(True)
                assert expression_of(await changes.receive()) == "log"
                rules.set_active(False)
                nft("flush ruleset")
                assert await changes.receive() == ""
                tasks.cancel_scope.cancel()

    anyio.run(main)
