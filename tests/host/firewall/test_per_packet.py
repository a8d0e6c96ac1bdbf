"""Tests of detecting firewall rules that must see every packet, with real packet filters."""

# ruff: noqa: E501 - one case per line

from __future__ import annotations

import shlex
import shutil
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from functools import partial
from pathlib import Path

import anyio
import pytest

from tests.host.netns_host import in_netns, sh
from tests.tree import ROOT
from weftnet.base.ip import Family
from weftnet.contract.ipc import PerPacketReasons
from weftnet.host.firewall import per_packet_watch
from weftnet.host.firewall.chain_analysis import Chain
from weftnet.host.firewall.chain_rules import listed_table
from weftnet.host.firewall.per_packet import Traffic, search
from weftnet.host.firewall.per_packet_watch import PerPacketWatch
from weftnet.linux.packet_filter.nft_events import NftEvents

VECTORS = Path(ROOT, "tests/vectors/packet-filters")
BOTH_IPTABLES = pytest.mark.parametrize(
    "iptables",
    [
        pytest.param(each, marks=pytest.mark.skipif(not shutil.which(each), reason=f"no {each}"))
        for each in ("iptables-nft", "iptables-legacy")
    ],
)


@contextmanager
def checking() -> Iterator[Callable[[], Awaitable[PerPacketReasons]]]:
    with NftEvents() as events:
        yield partial(PerPacketWatch("weave", 6784, print).check, events)


@asynccontextmanager
async def watching() -> AsyncIterator[Callable[[], Awaitable[PerPacketReasons]]]:
    """Run the task, and yield a function that waits for what it publishes next."""
    send, published = anyio.create_memory_object_stream[PerPacketReasons](9)
    with send, published, anyio.fail_after(30):
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(PerPacketWatch("weave", 6784, send.send_nowait).run)
            yield published.receive
            tasks.cancel_scope.cancel()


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
limit | forward | ip daddr vmap @ways
limit | forward | ip saddr { 10.0.0.1 limit rate 1/second, 10.0.0.2 } drop
limit | forward | iifname vmap { "weave" comment "x" : jump limited }
limit | forward | iifname vmap { "weave" : jump limited, * : drop }
tcp flags | forward | tcp flags & (syn|ack) == { syn, rst } accept | limit rate over 9/second drop
quota | forward | quota name monthly ip protocol icmp drop
log | forward | log ip protocol icmp drop
quota | forward | quota over 1 mbytes drop
quota | forward | quota name monthly
limit | forward | update @meters { ip saddr limit rate over 9/second } drop
numgen | forward | numgen random mod 100 < 5 drop
meta random | forward | meta random < 1000 drop
meta length | postrouting | meta length 100-200 drop
ct bytes | forward | ct bytes > 1000000 ip dscp set cs1
ip length | forward | ip length 100 drop
payload | forward | @th,160,32 0x47455420 drop
tcp flags | forward | tcp flags & psh == psh drop
tcp option | forward | tcp option sack exists drop
log | forward | log group 5
meta nftrace | prerouting | meta nftrace set 1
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
- | forward | ct state new ip saddr @rates drop
- | prerouting priority mangle | tcp dport 80 ct state new limit rate 9/second drop
- | input | tcp dport 22 jump limited | udp dport { 53, 7000-8000 } jump limited
- | input | udp dport 6783-6784 accept | jump limited
- | input | meta pkttype broadcast jump limited
"""
NFT6 = """
limit | forward | ip6 saddr ::1 limit rate over 9/second drop
limit | forward | ip6 nexthdr udp limit rate over 9/second drop
limit | forward | exthdr frag missing limit rate over 9/second drop
limit | input | ct state established accept | udp dport 6784 limit rate 9/second drop
ip6 length | forward | ip6 length 100 drop
- | forward | ip saddr 10.0.0.1 limit rate over 9/second drop
- | forward | ip6 nexthdr icmpv6 jump limited | icmpv6 type echo-request jump limited
- | forward | rt type 0 jump limited | frag more-fragments 1 jump limited
- | forward | ip6 daddr ::1 drop | ip6 hoplimit 1 drop | ip6 flowlabel 7 drop | ip6 dscp set cs1
"""


@pytest.mark.parametrize("family", Family)
@in_netns
async def test_rules_of_nftables(family: Family) -> None:
    wrong = []
    with checking() as check:
        for expected, hook, rules in cases(NFT if family is Family.IPV4 else NFT6):
            priority = "" if "priority" in hook else "priority 0"
            nft(f"""flush ruleset; table inet t {{
                limit slow {{ rate over 9/second; }}; quota monthly {{ 9 mbytes; }}
                counter total {{ }}; map ways {{ type ipv4_addr : verdict; }}
                set meters {{ type ipv4_addr; flags dynamic, timeout; timeout 1m; }}
                set rates {{ type ipv4_addr; limit rate 1/second; }}
                chain limited {{ limit rate over 9/second drop; }}
                chain logging {{ log; return; }}
                chain dropping {{ drop; }}
                chain c {{ type filter hook {hook} {priority}; {"; ".join(rules)}; }}
            }}""")
            if expression_of(reason := (await check())[family is Family.IPV6]) != expected:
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
string | filter | FORWARD -m string --algo bm --string secret -j LOG
tcp option | filter | FORWARD -p tcp --tcp-option 5 -j DROP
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
@in_netns
async def test_rules_of_iptables(iptables: str, family: Family) -> None:
    wrong, iptables = [], iptables.replace("ip", family.nft)
    for expected, table, rules in cases(IPTABLES if family is Family.IPV4 else IP6TABLES):
        lines = "\n".join([f"*{table}", ":sub -", *(f"-A {each}" for each in rules), "COMMIT"])
        sh(f"echo {shlex.quote(lines)} | {iptables}-restore")
        with checking() as check:
            if expression_of(reason := (await check())[family is Family.IPV6]) != expected:
                wrong.append((rules, reason))
        sh(f"{iptables} -t {table} -F")
    assert not wrong


@BOTH_IPTABLES
@in_netns
async def test_usual_programs_leave_the_cache_on(iptables: str) -> None:
    sh(f"{iptables}-restore < {VECTORS}/host.iptables; nft -f {VECTORS}/host.nft")
    with checking() as check:
        assert await check() == ("", "")
        sh(f"{iptables} -I DOCKER-USER -m limit --limit 9/s -j DROP")
        table = "table ip" if iptables.endswith("nft") else iptables
        expected = f"a rule in {table} filter, chain DOCKER-USER needs each packet (limit)"
        assert await check() == (expected, "")
        sh(f"{iptables} -D DOCKER-USER 1")
        assert await check() == ("", "")


@pytest.mark.skipif(not shutil.which("ebtables-nft"), reason="no ebtables-nft")
@pytest.mark.parametrize("family", Family)
@in_netns
async def test_rules_of_ebtables(family: Family) -> None:
    (other,) = set(Family) - {family}
    with checking() as check:
        for rule, expected in (
            ("-p ARP --limit 9/s -j DROP", ""),
            (f"-p {other} --limit 9/s -j DROP", ""),
            (f"-p {family} --{family.nft}-proto tcp --log -j DROP", ""),
            (f"-p {family} --{family.nft}-proto tcp --limit 9/s -j DROP", "limit"),
        ):
            sh(f"ebtables-nft -A FORWARD {rule}")
            assert expression_of((await check())[family is Family.IPV6]) == expected, rule


@pytest.mark.parametrize(
    ("rule", "expected"),
    [
        ("-p IPv4 --logical-in weave --ip-proto tcp -j DROP", None),
        ("-p ARP --limit 9/sec --limit-burst 5 -j DROP", None),
        ("-p 0x800 -s 2:0:0:0:0:1 --limit 9/sec --limit-burst 5 -j DROP", "limit"),
        ('--log-level notice --log-prefix "" -j CONTINUE', "log"),
        ("--string secret -j DROP", "string"),
        ("-j newer", "newer"),
    ],
)
def test_listings_of_legacy_ebtables(rule: str, expected: str | None) -> None:
    table = listed_table(f"Bridge chain: FORWARD, entries: 1, policy: ACCEPT\n{rule}\n")
    chain = Chain("bridge", "filter", "FORWARD", is_legacy=True)
    found = search([chain], table, Traffic("weave", 6784, Family.IPV4), str)
    assert found == (expected and ("FORWARD", expected))


@in_netns
async def test_which_tables_and_chains_count() -> None:
    with checking() as check:
        for table, hook, counts in (
            ("ip t", "filter hook forward", (True, False)),
            ("ip t", "route hook output", (True, False)),
            ("ip6 t", "filter hook forward", (False, True)),
            ("inet t", "filter hook forward", (True, True)),
            ("bridge t", "filter hook forward", (True, True)),
            ("netdev t", "filter hook ingress device lo", (True, True)),
            ("ip t", "nat hook prerouting", (False, False)),
            ("ip nat", "filter hook forward", (True, False)),
            ("inet weave_npc", "filter hook forward", (False, False)),
            ("ip weave", "filter hook forward", (False, False)),
            ("ip6 weave", "filter hook forward", (False, False)),
        ):
            chain = f"chain c {{ type {hook} priority 0; limit rate over 9/second drop; }}"
            nft(f"flush ruleset; table {table} {{ {chain}; }}")
            assert tuple(map(bool, await check())) == counts, (table, hook)


@in_netns
async def test_each_kind_of_change_is_noticed() -> None:
    nft("""table ip t {
        set hosts { type ipv4_addr; flags dynamic; }
        chain sub { }; chain limited { limit rate over 9/second drop; }
        chain c { type filter hook input priority 0; ip saddr @hosts drop; jump sub; }
    }""")
    with checking() as check:
        for change, counts in (
            ("add element ip t hosts { 10.0.0.1 counter }", False),
            ("add element ip t hosts { 10.0.0.2 limit rate 9/second }", True),
            ("flush chain ip t c; add rule ip t c jump sub", False),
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
            assert bool((await check())[0]) == counts, change


@in_netns
async def test_rules_of_nft_in_a_table_of_iptables() -> None:
    """iptables-nft lists each of the first rules as if it had no such condition."""
    sh("iptables-nft -A FORWARD -s 10.0.0.1 -j DROP")
    with checking() as check:
        for rules, expected in (
            (["udp length 100 counter drop"], "udp length"),
            (
                ["ip saddr { 10.0.0.1, 10.0.0.3 } counter accept", "limit rate 9/second drop"],
                "limit",
            ),
        ):
            nft(
                "; ".join(
                    [
                        "flush chain ip filter FORWARD",
                        *(f"add rule ip filter FORWARD {each}" for each in rules),
                    ]
                )
            )
            assert expression_of((await check())[0]) == expected


@pytest.mark.slow
@in_netns
async def test_only_changed_filter_tables_are_read(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    sh(f"nft -f {VECTORS}/host.nft; iptables-nft-restore < {VECTORS}/host.iptables")
    read: list[str] = []
    real = vars(per_packet_watch)["read_table"]
    monkeypatch.setattr(
        per_packet_watch,
        "read_table",
        lambda chains: read.append(chains[0].table) or real(chains),
    )
    with checking() as check:
        assert await check() == ("", "")
        assert sorted(read) == ["f2b-table", "filter", "firewalld", "mangle", "raw"]
        read.clear()
        nft("add chain ip kube-proxy s; add element inet f2b-table addr-set-sshd { 192.0.2.8 }")
        sh("iptables-nft -t nat -N KUBE-SEP-2")
        assert (await check(), read) == (("", ""), [])
        # more notifications than the socket holds, and the one that counts comes last
        rules = "".join(f"add rule ip kube-proxy s tcp dport {n} drop\n" for n in range(1, 20_000))
        last = "insert rule inet firewalld filter_FORWARD quota over 1 mbytes drop\n"
        (tmp_path / "rules").write_text(rules + last)
        sh(f"nft -f {tmp_path}/rules")
        assert expression_of((await check())[0]) == "quota"
        assert "kube-proxy" not in read


@pytest.mark.skipif(not shutil.which("iptables-legacy"), reason="no iptables-legacy")
@in_netns
async def test_a_legacy_rule_replaced_by_one_of_the_same_size(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(per_packet_watch, "_POLL_S", 0.05)
    monkeypatch.setattr(per_packet_watch, "_REREAD_S", 0.2)
    sh("iptables-legacy -A OUTPUT -p icmp -m limit -j DROP")
    async with watching() as published:
        assert await published() == ("", "")
        sh("iptables-legacy -R OUTPUT 1 -p udp -m limit -j DROP")
        assert expression_of((await published())[0]) == "limit"


@pytest.mark.skipif(not shutil.which("iptables-legacy"), reason="no iptables-legacy")
@in_netns
async def test_a_table_without_its_tool_counts_unless_it_is_empty(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def check_without_tools() -> PerPacketReasons:
        with monkeypatch.context() as patch, checking() as check:
            patch.setenv("PATH", "/nonexistent")
            return await check()

    sh("iptables-legacy -S; iptables-legacy -t raw -S; ip6tables-legacy -t mangle -S")
    assert await check_without_tools() == ("", "")
    sh("ip6tables-legacy -t mangle -A FORWARD")
    ipv4, ipv6 = await check_without_tools()
    assert not ipv4
    assert "cannot be read" in ipv6
    assert "ip6tables-legacy not found" in ipv6
    nft("table ip t { chain c { type filter hook forward priority 0; }; }")
    assert "install nft" in (await check_without_tools())[0]


@in_netns
async def test_the_task_publishes_each_change() -> None:
    async with watching() as published:
        assert await published() == ("", "")
        nft("table ip6 t { chain c { type filter hook forward priority 0; log; }; }")
        assert await published() == ("", "a rule in table ip6 t, chain c needs each packet (log)")
        nft("flush ruleset")
        assert await published() == ("", "")
