"""Tests that ``weft doctor`` finds closed ports, and of the advice for unreachable hosts.

Real packets confirm each remedy.
"""

from __future__ import annotations

import os
import re
from pathlib import Path

import pytest

from tests.lab.nat import public_address, put_behind_nat
from tests.netns import firewalld, ufw
from tests.netns.encryption.test_host_keys import weft
from tests.netns.host.firewalld_checks import check_closed_ports
from tests.netns.host.port_checks import dials, follow, until_check
from tests.test_advice import is_harmful
from tests.waiting import until
from weftnet.contract.warnings import from_report
from weftnet.lab.lab import Lab

pytestmark = [pytest.mark.netns, pytest.mark.timeout(240)]


STATEFUL = "ct state established,related accept; iif lo accept; meta l4proto ipv6-icmp accept"


def chain(hook: str, rules: str, policy: str = "accept", before: str = "", table="inet t") -> str:
    head = f"type filter hook {hook} priority 0; policy {policy}"
    return f"nft 'table {table} {{ {before}\n chain c {{ {head}; {rules}; }}; }}'"


def put_on_path(path: Path, command: str, monkeypatch: pytest.MonkeyPatch) -> None:
    path.write_text(f'#!/bin/sh\n{command} "$@"\n')
    path.chmod(0o755)
    monkeypatch.setenv("PATH", str(path.parent), prepend=os.pathsep)


@pytest.mark.anyio
@pytest.mark.parametrize("underlay", ["ipv4", pytest.param("ipv6", marks=pytest.mark.daily)])
async def test_the_remedy_opens_the_ports_in_each_chain(underlay) -> None:
    tool = {"ipv4": "iptables", "ipv6": "ip6tables"}[underlay]
    async with Lab(2, containers=0, underlay=underlay) as lab:
        first, second = lab.hosts
        await first.start_weft()
        await until_check(first, "ports", "ok", "were not tested")
        await second.start_weft(peers=[first.address])
        await until_check(first, "ports", "ok", "TCP 6783 is open to h2")
        await until_check(second, "ports", "ok", "TCP 6783 is open to h1")
        for host in lab.hosts:
            assert host.weft is not None
            assert "connection closed" not in host.weft.stderr()
            assert all("[no-password]" in each for each in host.alarms())

        rule = "-A INPUT -p tcp --syn -j DROP"
        rules = (chain("input", STATEFUL, "drop"), f"{tool}-nft {rule}", f"{tool}-legacy {rule}")
        await first.run("sh", "-ec", ";".join(rules))
        found = await until_check(first, "ports", "warn", f"closed to h2 ({second.address})")
        assert "security group" in found["Remedy"]
        await until_check(second, "ports", "warn", "this host cannot dial h1")
        await follow(first, found, "nft insert rule inet t c tcp dport 6783 accept")
        assert dials(second, first)


@pytest.mark.anyio
@pytest.mark.daily
@pytest.mark.parametrize(("port", "hook"), [(6783, "input"), (6784, "input"), (6784, "output")])
async def test_heartbeats_show_a_closed_udp_port(port: int, hook: str) -> None:
    async with Lab(2, containers=0) as lab:
        first, _ = lab.hosts
        await first.run("sh", "-c", chain(hook, f"udp dport {port} drop"))
        await lab.start_weft(connect_timeout_s=None)
        found = await until_check(first, "ports", "warn", f"heartbeats on UDP {port}")
        await follow(first, found, "nft insert")
        await until_check(first, "ports", "ok", "no closed UDP port")


@pytest.mark.anyio
@pytest.mark.daily
async def test_a_host_behind_nat_is_no_fault() -> None:
    async with Lab(2, containers=0) as lab:
        public, private = lab.hosts
        await put_behind_nat(lab, [private])
        await public.start_weft()
        await private.start_weft(peers=[public.address])
        await until_check(private, "ports", "ok", f"its NAT {public_address(private)} passes no")
        await until_check(public, "ports", "ok", "TCP 6783 is open to h2")


@pytest.mark.anyio
@pytest.mark.daily
@pytest.mark.skipif(not ufw.IS_THERE, reason="ufw is not unpacked")
async def test_ufw_closes_the_ports_and_dns(tmp_path, monkeypatch) -> None:
    put_on_path(tmp_path / "ufw", ufw.install(tmp_path / "root"), monkeypatch)
    async with Lab(2, containers=0) as lab:
        host, peer = lab.hosts
        await host.start_weft()
        await peer.start_weft(peers=[host.address])
        await lab.new_guest(host, "client").attach()
        await host.expose()
        await host.run("ufw", "--force", "enable", timeout_s=120)
        await follow(host, await until_check(host, "ports", "warn", "closed to h2"), "ufw allow")
        assert dials(peer, host)
        found = await until_check(host, "name server", "fail", "from containers")
        await follow(host, found, "ufw allow in on weave ")
        await until_check(host, "name server", "ok", "it responds")


@pytest.mark.anyio
@pytest.mark.daily
@pytest.mark.skipif(not firewalld.IS_THERE, reason="firewalld is not unpacked")
async def test_firewalld(tmp_path, monkeypatch) -> None:
    own = firewalld.Firewalld()
    own.put_on_path(tmp_path, monkeypatch)
    await check_closed_ports(own)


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
        await until_check(first, "ports", "warn", f"this host cannot dial {second.address}")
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
