"""Tests that ``weft doctor`` names the firewall rule that closes the node's ports.

Real packets confirm each diagnosis and each remedy.
"""

from __future__ import annotations

import os
import re
import shutil
import socket
import time
from collections.abc import Iterator
from contextlib import suppress
from ipaddress import IPv4Address
from pathlib import Path

import pytest

from tests.netns import firewalld, ufw
from tests.netns.encryption.test_host_keys import weft
from tests.netns.host.firewalld_checks import check_closed_ports, closed_ports, commands
from tests.netns.host.hosted import HOST, OUTSIDE, HostWithoutRouter
from tests.test_advice import is_harmful
from tests.tree import ROOT
from tests.waiting import until, until_sync
from weftnet.base.ip import Family
from weftnet.contract.warnings import from_report
from weftnet.doctor.check import FAIL, WARN, Check
from weftnet.doctor.ports import NodePorts, Peer
from weftnet.lab.host import Host
from weftnet.lab.lab import Lab

pytestmark = [pytest.mark.netns, pytest.mark.timeout(240)]

PORT = 6783
#: The addresses of the host and of its peer, by IP version.
ENDS = {4: (HOST, OUTSIDE), 6: ("2001:db8::1", "2001:db8::2")}
PORTS = ("TCP 6783", "UDP 6783", "UDP 6784")
INBOUND, OUTBOUND = ({f"{way} {each}" for each in PORTS} for way in ("inbound", "outbound"))
STATEFUL = "ct state established,related accept; iif lo accept; meta l4proto ipv6-icmp accept"
#: Packets between namespaces arrive before the call that sends them returns, or never.
SILENCE_S = 0.1


def chain(hook: str, rules: str, policy: str = "accept", before: str = "", table="inet t") -> str:
    head = f"type filter hook {hook} priority 0; policy {policy}"
    return f"nft 'table {table} {{ {before}\n chain c {{ {head}; {rules}; }}; }}'"


class FirewalledHost:
    """A host with a firewall, and a peer outside."""

    def __init__(self, world: HostWithoutRouter) -> None:
        self.world, self.sh, self.version = world, world.sh, 4
        for where, number in ((world.host, 1), (world.outside, 2)):
            world.sh(f"ip addr add 2001:db8::{number}/64 dev eth0 nodad", where)
        self.fix_neighbours(world.host, world.outside, 1)
        self.fix_neighbours(world.outside, world.host, 0)
        # the rule of the node's own table
        for hook in ("prerouting", "output"):
            rule = f"type filter hook {hook} priority raw; udp dport 6784 notrack"
            world.sh(f"nft 'table inet weave {{ chain {hook} {{ {rule}; }}; }}'")

    def fix_neighbours(self, here, there, end: int) -> None:
        mac = self.sh("ip -br link show eth0", there).split()[2]
        self.sh(
            ";".join(f"ip neigh add {e[end]} lladdr {mac} dev eth0" for e in ENDS.values()), here
        )

    def examine(self, ports: NodePorts | None = None) -> list[Check]:
        ports = ports or NodePorts(PORT, (Peer("h2", (ENDS[self.version][1],)),))
        return closed_ports(self.world.host, ports)

    def passes(self, what: str) -> bool:
        """Send a packet from a port of its own, so that conntrack knows nothing of it."""
        way, protocol, port = what.split()
        ends = [(self.world.host, 0), (self.world.outside, 1)]
        (server, end), (client, _) = ends if way == "inbound" else ends[::-1]
        address = ENDS[self.version][end], int(port)
        kind = socket.SOCK_STREAM if protocol == "TCP" else socket.SOCK_DGRAM

        def make() -> socket.socket:
            return socket.socket(Family.of(address[0]).af, kind)

        call = self.world.spaces.call
        with call(server, make) as receiver, call(client, make) as sender, suppress(OSError):
            receiver.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            receiver.bind(address)
            for each in (receiver, sender):
                each.settimeout(SILENCE_S)
            if protocol == "TCP":
                receiver.listen()
                sender.connect(address)
                receiver.accept()[0].close()
                return True
            sender.sendto(b"x", address)
            return receiver.recv(1) == b"x"
        return False

    def check(self, closed: set[str], prelude: str = "") -> list[Check]:
        """See that the doctor names just what is closed, and that its remedies open it."""
        found = self.examine()
        named = {
            f"{way} {port}"
            for each in found
            for way, ports in re.findall(r"blocks (\w+) ((?:[A-Z]+ \d+,? )+)", each.detail)
            for port in ports.strip().split(", ")
        }
        assert named == closed, found
        assert not [each for each in closed if self.passes(each)]
        for each in found:
            self.sh(prelude + commands(each)[-1])
        assert self.examine() == []
        assert [each for each in INBOUND | OUTBOUND if not self.passes(each)] == []
        return found


@pytest.fixture
def site() -> Iterator[FirewalledHost]:
    with HostWithoutRouter() as world:
        yield FirewalledHost(world)


BANNED = f"set s {{ type ipv4_addr; flags interval; elements = {{ {OUTSIDE}/31 }}; }};"
SERVICES = "set s { type inet_service; elements = { 22, 6783 }; };"
KILL_SWITCH = "-A OUTPUT ! -o wg0 -m mark ! --mark 0xca6c -m addrtype ! --dst-type LOCAL -j REJECT"
CLOSED = {
    "policy": (chain("input", f"{STATEFUL}; tcp dport 22 accept", "drop"), INBOUND),
    "stateless": (chain("input", "tcp dport 22 accept", "drop"), INBOUND),
    "last rule": (chain("input", f"{STATEFUL}; tcp dport 22 accept; reject"), INBOUND),
    "only UDP": (chain("input", "meta l4proto udp drop"), INBOUND - {"inbound TCP 6783"}),
    "reset": (chain("input", "ct state new reject with tcp reset"), {"inbound TCP 6783"}),
    "SYN": ("iptables-nft -A INPUT -p tcp --syn -j DROP", {"inbound TCP 6783"}),
    "named ports": (
        chain("input", f"{STATEFUL}; tcp dport @s accept; udp dport @s accept", "drop", SERVICES),
        {"inbound UDP 6784"},
    ),
    "VXLAN is never new": (
        chain("input", f"{STATEFUL}; ct state new th dport 6783-6784 accept", "drop"),
        {"inbound UDP 6784"},
    ),
    "verdict map": (
        chain("input", "iifname vmap { lo : accept, eth0 : goto z }", before="chain z { drop; };"),
        INBOUND,
    ),
    "another subnet": (chain("input", f"{STATEFUL}; ip saddr 10.0.0.0/8 accept", "drop"), INBOUND),
    "another interface": (chain("input", f"{STATEFUL}; iifname wg* accept", "drop"), INBOUND),
    "interval of a set": (chain("prerouting", "ip saddr @s drop", before=BANNED), INBOUND),
    "ingress": (
        chain("ingress device eth0", "udp dport 6783 drop", table="netdev t"),
        {"inbound UDP 6783"},
    ),
    "raw": (
        "iptables-nft -t raw -A PREROUTING -p tcp --dport 6000:7000 -j DROP",
        {"inbound TCP 6783"},
    ),
    "legacy": ("iptables-legacy -P INPUT DROP", INBOUND),
    "two tools": (f"iptables-legacy -P INPUT DROP; {chain('input', STATEFUL, 'drop')}", INBOUND),
    "output": (chain("output", f"{STATEFUL}; oifname tun0 accept", "drop"), OUTBOUND),
    "kill switch of wg-quick": (f"iptables-nft {KILL_SWITCH}", OUTBOUND),
}
ALLOW = "-p tcp -m multiport --dports 22,6783 -j ACCEPT"
OPEN = {
    "subnet": chain("input", "ip saddr 192.0.2.0/24 accept", "drop"),
    "interface": chain("input", "iifname eth* accept", "drop"),
    "own address": chain("input", f"ip daddr {HOST} accept", "drop"),
    "set": chain("input", "ip saddr != @s drop", before=BANNED),
    "ban of another host": chain("input", "ip saddr { 192.0.2.1, 192.0.2.3-192.0.2.9 } drop"),
    "ban from SSH": f"iptables-nft -A INPUT -s {OUTSIDE} -p tcp --dport 22 -j REJECT",
    "other family": chain("input", "meta nfproto ipv6 drop; ip6 nexthdr tcp drop"),
    "rate limit": chain("input", "limit rate 1000/second burst 99 packets accept", "drop"),
    "concatenation": chain("input", "iifname . ip saddr { eth0 . 192.0.2.2 } accept", "drop"),
    "named map": chain(
        "input",
        "iifname vmap @m",
        "drop",
        "map m { type ifname : verdict; elements = { eth0 : accept }; };",
    ),
    "mark of another table": chain("prerouting", "meta mark set 7 accept", table="ip u")
    + ";"
    + chain("input", "meta mark 7 accept", "drop"),
    "exemption from a kill switch": f"iptables-nft {KILL_SWITCH};"
    "iptables-nft -t mangle -A OUTPUT -d 192.0.2.0/24 -j MARK --set-mark 0xca6c",
    "dormant": chain("input", "drop", before="flags dormant;"),
    "ingress of another device": chain("ingress device weave", "drop", table="netdev t"),
    "return": "iptables-nft -N c; iptables-nft -A c -i eth0 -j RETURN; iptables-nft -A c -j DROP;"
    "iptables-nft -A INPUT -j c",
    "multiport": f"iptables-legacy -A INPUT {ALLOW}; iptables-legacy -A INPUT -p tcp --syn -j DROP",
}


@pytest.mark.parametrize("name", CLOSED)
def test_closed_ports_are_named_and_the_remedy_opens_them(site: FirewalledHost, name: str) -> None:
    rules, closed = CLOSED[name]
    site.sh(rules)
    site.check(closed)


@pytest.mark.parametrize("name", OPEN)
def test_no_false_alarm(site: FirewalledHost, name: str) -> None:
    site.sh(OPEN[name])
    site.check(set())


@pytest.mark.parametrize(
    "rules",
    [
        "ip6tables-nft -P INPUT DROP",
        chain("input", f"{STATEFUL}; ip saddr @s accept", "drop", BANNED),
        chain("input", "ip6 saddr 2001:db8::2 drop"),
    ],
    ids=["ip6tables", "only IPv4 is allowed", "ban"],
)
def test_an_ipv6_underlay(site: FirewalledHost, rules: str) -> None:
    site.sh(rules)
    site.check(set())
    site.version = 6
    site.check(INBOUND)


def test_it_fails_only_where_the_network_is_broken(site: FirewalledHost) -> None:
    def states(*peers: Peer) -> list[str]:
        return [each.state for each in site.examine(NodePorts(PORT, peers))]

    peer, other = Peer("h2", (OUTSIDE,)), Peer("h3", ("192.0.2.3",))
    lost = Peer("h2", (OUTSIDE,), is_reachable=False)
    site.sh(chain("input", STATEFUL, "drop"))
    assert (states(), states(peer), states(lost)) == ([WARN], [WARN], [FAIL])
    site.sh("nft delete table inet t;" + chain("input", f"ip saddr {OUTSIDE} drop"))
    assert (states(), states(peer, other), states(peer)) == ([], [WARN], [FAIL])
    assert states(Peer("h2", (OUTSIDE, "2001:db8::2"), is_reachable=False)) == []
    site.sh("nft delete table inet t;" + chain("input", "udp dport 6783 drop"))
    assert states(lost) == [WARN]


def test_vxlan_is_tracked_if_the_node_installs_no_rules(site: FirewalledHost) -> None:
    site.sh("nft delete table inet weave;" + CLOSED["VXLAN is never new"][0])
    with site.world.spaces.call(
        site.world.host, lambda: socket.socket(type=socket.SOCK_DGRAM)
    ) as udp:
        udp.bind(("", PORT + 1))
        assert site.examine(NodePorts(PORT, is_running=True)) == []
    assert site.passes("inbound UDP 6784")


def test_without_peers_any_source_counts(site: FirewalledHost) -> None:
    site.sh(chain("input", f"{STATEFUL}; ip saddr 127.0.0.0/8 accept", "drop"))
    ports = NodePorts.of(None, 7000, ["0.0.0.0:6782", "127.0.0.1:6781"])
    own, metrics = site.examine(ports)
    assert "inbound TCP 7000, UDP 7000, UDP 7001 from all hosts" in own.detail
    assert metrics.state == WARN
    assert not site.passes("inbound TCP 6782")
    site.sh(commands(metrics)[0])
    assert site.passes("inbound TCP 6782")
    site.sh("nft add rule inet t c ip saddr 198.51.100.0/24 accept")
    assert site.examine(ports) == []


CROWDSEC = f"cscli decisions delete --ip {OUTSIDE}"
TIMED = f"type ipv4_addr; flags timeout; elements = {{ {OUTSIDE} timeout 1h }};"
BANS = {
    "CrowdSec, nftables": (
        chain("input", "ip saddr @a drop", before=f"set a {{ {TIMED} }};", table="ip crowdsec"),
        CROWDSEC,
    ),
    "CrowdSec, ipset": (
        (
            f"ipset create crowdsec-blacklists hash:net timeout 300;"
            f"ipset add crowdsec-blacklists {OUTSIDE};"
            "iptables-nft -A INPUT -m set --match-set crowdsec-blacklists src -j DROP"
        ),
        CROWDSEC,
    ),
}


@pytest.mark.parametrize("name", BANS)
def test_a_ban_names_the_peer(site: FirewalledHost, name: str) -> None:
    rules, unban = BANS[name]
    site.sh(rules)
    assert site.examine(NodePorts(PORT, (Peer("h3", ("192.0.2.3",)),))) == []
    (found,) = site.check(INBOUND)
    assert f"from h2 ({OUTSIDE}): no connection is possible" in found.detail
    assert commands(found)[0] == unban
    assert not site.passes("inbound TCP 22")


FAIL2BAN = ROOT / "build/packages/fail2ban"


@pytest.mark.skipif(not FAIL2BAN.exists(), reason="fail2ban is not unpacked")
@pytest.mark.parametrize("action", ["iptables-allports", "nftables-allports"])
def test_fail2ban(site: FirewalledHost, tmp_path: Path, action: str) -> None:
    settings = tmp_path / "etc"
    shutil.copytree(FAIL2BAN / "etc/fail2ban", settings, ignore=shutil.ignore_patterns("jail.d"))
    (settings / "jail.conf").write_text(f"[j]\nenabled = true\nfilter =\naction = {action}\n")
    (settings / "fail2ban.local").write_text(
        f"[DEFAULT]\ndbfile = None\nlogtarget = {tmp_path}/log\n"
        f"socket = {tmp_path}/s\npidfile = {tmp_path}/pid\n"
    )
    python = f"PYTHONPATH={FAIL2BAN}/usr/lib/python3/dist-packages /usr/bin/python3 -B"
    client = f"{python} {FAIL2BAN}/usr/bin/fail2ban-client -c {settings}"
    site.sh(f"{client} start >{tmp_path}/output 2>&1")
    try:
        site.sh(f"{client} set j banip {OUTSIDE}")
        until_sync(site.examine, "the ban is named")
        (found,) = site.examine()
        assert f"inbound TCP 6783 from h2 ({OUTSIDE})" in found.detail
        assert not site.passes("inbound TCP 6783")
        site.sh(commands(found)[0].replace("fail2ban-client", client))
        site.check(set())
    finally:
        site.sh(f"{client} stop")


def test_many_peers_and_long_ban_lists(site: FirewalledHost, tmp_path: Path) -> None:
    peers = tuple(Peer(f"h{n}", (str(IPv4Address("198.18.0.0") + n),)) for n in range(1000))
    banned = [str(IPv4Address("100.64.0.0") + 2 * n) for n in range(50_000)]
    (tmp_path / "set").write_text(f"add element inet t s {{ {','.join(banned)}, 198.18.0.7 }}")
    rules = "".join(f"-A INPUT -s {each} -j DROP\n" for each in (*banned[:2000], "198.18.3.9"))
    (tmp_path / "rules").write_text(f"*filter\n{rules}COMMIT\n")
    site.sh(chain("input", "ip saddr @s drop", before="set s { type ipv4_addr; };"))
    site.sh(f"nft -f {tmp_path}/set; iptables-nft-restore {tmp_path}/rules")
    site.sh(f"ip route add default via {OUTSIDE}")

    def cpu_s() -> float:
        times = os.times()
        return time.process_time() + times.children_user + times.children_system

    before_s = cpu_s()
    found = site.examine(NodePorts(PORT, peers))
    took_s = cpu_s() - before_s
    print(took_s)
    assert took_s < 1
    assert sorted(re.findall(r"from (h\d+)", str(found))) == ["h7", "h777"]


@pytest.mark.skipif(not ufw.IS_THERE, reason="ufw is not unpacked")
@pytest.mark.parametrize(
    ("version", "settings", "closed"),
    [
        (4, ["limit 22/tcp"], INBOUND),
        (4, ["default allow", "deny 6783/tcp", "deny 6784"], INBOUND - {"inbound UDP 6783"}),
        (4, [f"deny from {OUTSIDE}", "allow 6783"], INBOUND),
        (4, ["allow from 192.0.2.0/24", "default reject outgoing"], OUTBOUND),
        (6, ["allow from 192.0.2.0/24"], INBOUND),
    ],
    ids=["default", "denied ports", "denied host", "outbound", "IPv6"],
)
def test_ufw(
    site: FirewalledHost, tmp_path: Path, version: int, settings: list[str], closed
) -> None:
    prelude = f'ufw() {{ {ufw.install(tmp_path / "ufw")} "$@"; }};'
    site.version = version
    site.sh(prelude + ";".join(f"ufw {each}" for each in (*settings, "--force enable")))
    for each in site.check(closed, prelude):
        assert all(one.startswith("ufw ") for one in commands(each)[0].split(" && "))


async def examine_node(host: Host) -> list[Check]:
    return closed_ports(host.namespace, NodePorts.of(await host.report(), 0))


@pytest.mark.anyio
async def test_two_hosts_with_closed_ports_connect_after_the_remedy() -> None:
    async with Lab(2, containers=0) as lab:
        first, second = lab.hosts
        await lab.start_weft()
        await first.wait_established(1)
        await second.wait_established(1)
        for host in lab.hosts:
            assert await examine_node(host) == []
            await host.run("sh", "-c", chain("input", STATEFUL, "drop"))
        (found,) = await examine_node(first)
        assert found.state == WARN
        assert f"TCP 6783, UDP 6783, UDP 6784 from {second.name} ({second.address})" in found.detail
        await second.stop_weft()
        await second.start_weft(peers=[first.address])

        async def fails() -> bool:
            return [each.state for each in await examine_node(second)] == [FAIL]

        await until(fails, "the check fails")
        await second.run("sh", "-c", commands((await examine_node(second))[0])[0])
        await first.run("sh", "-c", commands(found)[0])
        await first.wait_established(1)
        await second.wait_established(1)
        assert await examine_node(first) == await examine_node(second) == []


@pytest.mark.anyio
@pytest.mark.skipif(not firewalld.IS_THERE, reason="firewalld is not unpacked")
async def test_firewalld() -> None:
    await check_closed_ports(firewalld.Firewalld())


@pytest.mark.anyio
async def test_a_refused_connection_gets_other_advice_than_a_silent_host() -> None:
    async with Lab(2, containers=0) as lab:
        first, second = lab.hosts
        await second.run("sh", "-c", chain("input", "tcp dport 7000 reject with icmpx no-route"))
        await first.start_weft(peers=[second.address, f"{second.address}:7000"])
        remedies: dict[str, str] = {}

        async def warns_of_both() -> bool:
            found = from_report(await first.report())
            remedies.update(
                (each.subject, each.remedy) for each in found if each.code == "peer-unreachable"
            )
            return len(remedies) == 2

        await until(warns_of_both, "both targets have a warning", timeout_s=120, poll_s=0.5)
        assert remedies[second.address].startswith("no node listens at TCP port 6783 there")
        silent = remedies[f"{second.address}:7000"]
        assert silent.startswith("check that its node runs, and that TCP port 7000 is open on both")
        assert not [each for each in remedies.values() if is_harmful(each)]
        pinged = await weft(first, "ping", second.address)
        said = pinged.stdout + pinged.stderr
        assert "'weft doctor'" in said
        assert "rmpeer" not in said


@pytest.mark.anyio
@pytest.mark.daily
@pytest.mark.parametrize("is_admin", [False, True], ids=["member", "admin"])
async def test_the_last_remedy_removes_a_host_with_a_key(is_admin: bool) -> None:
    async with Lab(2, containers=0) as lab:
        first, second = lab.hosts
        await lab.start_weft(keys=True, connect_timeout_s=None)
        await second.wait_established(1)
        await second.expose()
        if is_admin:
            assert (await weft(first, "admin", "add", second.name)).returncode == 0
        await second.stop_weft()

        async def remedies() -> list[str]:
            found = from_report(await first.report())
            return [each.remedy for each in found if each.code == "owner-unreachable"]

        async def warns() -> bool:
            return bool(await remedies())

        await until(warns, "the owner is named")
        (remedy,) = await remedies()
        done = await weft(first, *re.findall("'weft ([^']+)'", remedy)[-1].split())
        assert done.returncode == 0, done.stderr
        assert await remedies() == []
        assert (await first.report())["Members"]["Counts"]["revoked"] == 1
