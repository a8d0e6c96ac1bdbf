"""Tests of ``weft doctor`` on real nodes, with faults of unknown cause and harmless oddities."""

from __future__ import annotations

import json
import signal
from contextlib import asynccontextmanager

import pytest

from tests.netns.mesh.test_peers_file import start_listed
from tests.netns.support import PASSWORD, netns
from tests.waiting import until
from weftnet.lab.host import weft_argv, weft_environment
from weftnet.lab.lab import Lab

pytestmark = netns()

PROOFS = {"node", "router", "state file", "peers", "containers", "route", "outbound NAT"}
DROP = "bpf da bytecode '1,6 0 0 2'"
#: Drops IPv4 packets of more than 1,000 bytes.
DROP_LARGE = "protocol ip bpf da bytecode '4,128 0 0 0,37 0 1 1000,6 0 0 2,6 0 0 0'"
DROP_TCP = "protocol ip bpf da bytecode '4,48 0 0 23,21 0 1 6,6 0 0 2,6 0 0 0'"


async def doctor(host):
    """Return the checks, after comparing the exit code with them."""
    argv = (*weft_argv(), "doctor", "--json", "--http-addr", host.http_socket)
    done = await host.run(*argv, check=False, env=weft_environment(), timeout_s=60)
    checks = json.loads(done.stdout)
    assert done.returncode == any(each["State"] == "fail" for each in checks)
    assert all(each["Remedy"] for each in checks if each["State"] != "ok")
    return checks


async def until_says(host, *expected):
    """Wait until the checks that are not ok are these: a state, a name and words of each."""
    found = []

    async def agrees():
        nonlocal found
        checks = await doctor(host)
        found = [each for each in checks if each["State"] != "ok"]
        return len(found) == len(expected) and all(
            (each["State"], each["Name"]) == (state, name) and words in each["Detail"]
            for each, (state, name, words) in zip(found, expected, strict=True)
        )

    try:
        await until(agrees, f"the doctor on {host.name} says {expected or 'that all is well'}")
    except AssertionError as err:
        raise AssertionError(f"{err}: {found}") from None
    return found


@asynccontextmanager
async def network(*options):
    """Yield two exposed hosts; the first has the containers a and b, the second has far."""
    async with Lab(2, containers=0) as lab:
        first, second = lab.hosts
        for host, peers in ((first, []), (second, [first.address])):
            host.sysctl({"net/ipv4/ip_forward": 1, "net/ipv6/conf/all/forwarding": 1})
            await host.start_weft(*options, peers=peers, ready_timeout_s=120)
        guests, ports = {}, {}
        for host, name in ((first, "a"), (first, "b"), (second, "far")):
            before = set(host.ports())
            guests[name] = lab.new_guest(host, name)
            await guests[name].attach()
            (ports[name],) = set(host.ports()) - before
        for host in lab.hosts:
            await host.expose()
        await lab.converged()
        await until_says(first)
        yield lab, guests, ports


def tc(port, direction, what):
    add = f"tc qdisc add dev {port} clsact; tc filter add dev {port} {direction} pref 1 {what}"
    return add, f"tc filter del dev {port} {direction} pref 1"


def nft(chain, rule):
    add = f"add table ip t; add chain ip t c {{ type {chain}; }}; add rule ip t c {rule}"
    return f"nft '{add}'", "nft delete table ip t"


async def stage(host, fault, *expected, on=None):
    await (on or host).run("sh", "-c", fault[0])
    found = await until_says(host, *expected)
    await (on or host).run("sh", "-c", fault[1])
    await until_says(host)
    return found


async def test_all_is_well_only_if_packets_have_passed():
    async with network() as (lab, guests, ports):
        first, _ = lab.hosts
        checks = {each["Name"]: each["Detail"] for each in await doctor(first)}
        assert checks.keys() >= {*PROOFS, "name server", "ports"}
        assert "reach 1 of 1 other hosts" in checks["peers"]
        assert checks["containers"].endswith("reach those of h2")
        assert checks["outbound NAT"].endswith(f"leave as {first.address}")

        fault = tc(ports["a"], "egress", DROP)
        cut_off = ("fail", "containers", f"host to a ({guests['a'].address})")
        await stage(first, fault, cut_off, ("warn", "name server", "queries from a to"))
        fault = nft("nat hook postrouting priority 50", "udp dport 9 snat to ip saddr")
        await stage(first, fault, ("fail", "outbound NAT", "untranslated"))


@pytest.mark.daily
async def test_faults_between_containers():
    async with network() as (lab, _, ports):
        first, second = lab.hosts
        isolate = "; ".join(f"bridge link set dev {ports[name]} isolated %s" for name in "ab")
        fault = isolate % ("on", "on"), isolate % ("off", "off")
        await stage(first, fault, ("fail", "containers", "not even ARP passes"))
        fault = tc(ports["far"], "egress", DROP_LARGE)
        # only the container's own host knows that it has not lowered its MTU
        await stage(first, fault, ("warn", "containers", "small packets pass"), on=second)
        await stage(second, fault, ("fail", "containers", "small packets pass"))
        fault = tc("vethwe-bridge", "egress", DROP)
        await stage(first, fault, ("fail", "peers", "the routers hear each other"))
        fault = tc(ports["far"], "egress", DROP_TCP)
        await stage(first, fault, ("warn", "containers", "pass, but TCP packets"), on=second)
        # the node does not read sets, so only the packets show what this rule does
        bogons = "add set ip t s { type ipv4_addr; flags interval; elements = { 10.0.0.0/8 }; }"
        add, remove = nft("filter hook forward priority 0", "ip saddr @s drop")
        fault = add.replace("add chain", f"{bogons}; add chain"), remove
        named = ("warn", "forward policy", "@s drop")
        await stage(first, fault, ("fail", "containers", "a filter of this host drops"), named)


@pytest.mark.daily
async def test_faults_of_the_host():
    async with network() as (lab, guests, _):
        first, second = lab.hosts
        fault = nft("filter hook prerouting priority -300", "iifname weave udp dport 53 drop")
        await first.run("sh", "-c", fault[0])
        failed = {each["Name"]: each for each in await doctor(first) if each["State"] == "fail"}
        assert "from containers" in failed["name server"]["Detail"]
        await first.run("sh", "-c", fault[1])

        guests["a"].ip(f"route add default via {(await first.expose())[0]}")
        rule = f"ip daddr {second.address} udp dport 9"
        fault = nft("filter hook prerouting priority -300", f"{rule} notrack")
        await stage(first, fault, ("warn", "outbound NAT", f"from a ({guests['a'].address}) to"))
        # a deny that the node has read is the operator's intent
        await first.run("iptables", "-I", "FORWARD", "-d", second.address, "-j", "DROP")

        async def is_untested():
            checks = {each["Name"]: each["Detail"] for each in await doctor(first)}
            return f"no packet from {guests['a'].address}" in checks["outbound NAT"]

        await until(is_untested, "the doctor says what it could not test")
        await until_says(first)
        await first.run("iptables", "-D", "FORWARD", "-d", second.address, "-j", "DROP")

        first.ip("tuntap add vpn7 mode tun", "link set vpn7 up")
        for target, name in ((guests["a"].address, "route"), (second.address, "peers")):
            first.ip(f"route add {target} dev vpn7")

            async def is_named(name=name, target=target):
                words = f"routes {target} by vpn7"
                found = (each for each in await doctor(first) if words in each["Detail"])
                return [(each["State"], each["Name"]) for each in found] == [("fail", name)]

            await until(is_named, f"the doctor names the route to {target}")
            first.ip(f"route del {target} dev vpn7")
        await until_says(first)


@pytest.mark.daily
async def test_both_families_are_proved():
    async with network("--ipalloc-range6=fd00:32::/56") as (lab, guests, ports):
        first, second = lab.hosts
        fault = tc(ports["far"], "egress", f"protocol ipv6 {DROP}")
        # a firewall in the container may drop neighbour solicitations too
        await stage(first, fault, ("warn", "containers", "to far (fd00:32:"), on=second)

        guests["a"].sysctl({"net/ipv6/conf/all/disable_ipv6": 1})
        (changed,) = await until_says(first, ("warn", "audit", f"address {guests['a'].ipv6}/"))
        assert changed["Detail"].endswith("is missing")
        await until_says(second, ("warn", "containers", "to a (fd00:32:"))


@pytest.mark.daily
async def test_a_node_that_hangs_has_died_or_was_stopped():
    async with Lab(1, containers=0) as lab:
        (host,) = lab.hosts
        host.sysctl({"net/ipv4/ip_forward": 1})
        await until_says(host)
        await host.start_weft(peers=[], attach=False, ready_timeout_s=120)
        await until_says(host)
        for kill, name in ((host.kill_router, "router"), (host.kill_control, "node")):
            kill(signal.SIGSTOP)
            try:
                (hung,) = (each for each in await doctor(host) if each["State"] == "fail")
            finally:
                kill(signal.SIGCONT)
            assert (hung["Name"], "does not respond" in hung["Detail"]) == (name, True)
        await host.kill_weft()
        await until_says(host, ("fail", "node", "has died"))
        await host.start_weft(peers=[], attach=False, ready_timeout_s=120)
        assert await host.stop_weft() == 0
        await until_says(host, ("warn", "node", "is stopped"))


@pytest.mark.daily
async def test_a_host_that_is_down_elsewhere_is_a_warning():
    async with network() as (lab, _, _):
        first, second = lab.hosts
        lab.partition(first, second)
        checks = await doctor(first)
        assert {each["State"] for each in checks} == {"ok", "warn"}
        (peers,) = (each for each in checks if each["Name"] == "peers")
        assert peers["Detail"].startswith("no response from h2")

        lab.heal()
        assert await first.stop_weft() == 0
        await until_says(first, ("fail", "node", "reach no other host now: 2"))


@pytest.mark.daily
async def test_a_node_with_a_peers_file():
    async with Lab(2) as lab:
        for host in lab.hosts:
            host.sysctl({"net/ipv4/ip_forward": 1})
        await start_listed(lab, password=PASSWORD)
        await until_says(lab.hosts[0])
        (peers,) = (each for each in await doctor(lab.hosts[0]) if each["Name"] == "peers")
        assert "reach 1 of 1" in peers["Detail"]
