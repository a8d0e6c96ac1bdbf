"""Tests with real packets that the operator's deny rules still apply to containers.

The node overrides only a firewall's default policies.
"""

from __future__ import annotations

import socket
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.netns import firewalld, ufw
from tests.netns.host.firewalld_checks import check_denies_hold
from tests.netns.host.hosted import SILENCE_S, HostServiceThread, HostWithoutRouter, expose, serve
from tests.waiting import until_sync
from weftnet.contract.warnings import WarningCode

pytestmark = [pytest.mark.netns, pytest.mark.timeout(240)]

#: A container and a machine outside, by IP version.
TARGETS = {4: ("10.32.0.11", "192.0.2.2"), 6: ("fd00:32::a20:b", "2001:db8::2")}
ALL = (*TARGETS[4], *TARGETS[6])
OPEN, DENIED, DENIED_LATER = 80, 81, 82


class HostWithServers:
    """A dual-stack host whose container connects to servers at the targets."""

    def __init__(self, world: HostWithoutRouter) -> None:
        self.world, self.sh = world, world.sh
        world.spaces.sysctl(world.host, {"net/ipv6/conf/all/forwarding": 1})
        world.sh("ip addr add fe80::7/64 dev weave nodad")
        for where, number in ((world.host, 1), (world.outside, 2)):
            for prefix in ("2001:db8", "fe80"):
                world.sh(f"ip addr add {prefix}::{number}/64 dev eth0 nodad", where)
        world.sh("ip route add default via 192.0.2.2")
        self.client, self.server = (
            world.container(n, f"10.32.0.{n}/12", f"fd00:32::a20:{n:x}/108 nodad") for n in (10, 11)
        )
        for gateway in ("10.32.0.1", "fd00:32::a20:1"):
            world.sh(f"ip route add default via {gateway}", self.client)
        for where, address in zip((self.server, world.outside) * 2, ALL, strict=True):
            for port in (OPEN, DENIED, DENIED_LATER):
                world.listen(where, address, port)
        self.served: HostServiceThread

    def start(self) -> None:
        self.served = serve(self.world)
        expose(self.served)

    def reaches(self, address: str, port: int) -> bool:
        timeout = () if port == OPEN else (SILENCE_S / 2,)
        return self.world.connect(self.client, address, port, *timeout)

    def check(self, targets: tuple[str, ...], denied: int) -> None:
        for address in targets:
            assert self.reaches(address, OPEN), address
            assert not self.reaches(address, denied), address

    def warnings(self) -> str:
        found = self.served.service.view().warnings
        return "\n".join(each.line for each in found if each.code.startswith("packet-filter"))


@pytest.fixture
def site() -> Iterator[HostWithServers]:
    with HostWithoutRouter() as world:
        yield HostWithServers(world)


@pytest.mark.parametrize("kind", ["nft", "legacy"])
def test_iptables_after_an_upgrade(site: HostWithServers, kind: str) -> None:
    def both(*commands: str) -> None:
        site.sh(";".join(f"ip{v}tables-{kind} {each}" for v in ("", 6) for each in commands))

    both("-P FORWARD DROP", "-N user", "-A FORWARD -j user")
    both(f"-A user -p tcp --dport {DENIED} -j REJECT")
    # where earlier releases put them
    both(
        *(f"-I FORWARD -{side} weave -m comment --comment 'weft weave' -j ACCEPT" for side in "io")
    )
    assert site.world.connect(site.client, ALL[0], DENIED)
    assert site.reaches(ALL[0], OPEN)
    done = threading.Event()
    with (
        site.world.spaces.call(site.client, lambda: socket.socket(type=socket.SOCK_DGRAM)) as udp,
        ThreadPoolExecutor(1) as pool,
    ):

        def send() -> None:
            while not done.wait(0.0005):
                udp.sendto(b"x", (ALL[0], 9))

        sending = pool.submit(send)
        try:
            site.start()
        finally:
            done.set()
        sending.result()
    assert "policy DROP 0 packets" in site.sh(f"iptables-{kind} -nvL FORWARD")
    site.check(ALL, DENIED)
    both(f"-A FORWARD -p tcp --dport {DENIED_LATER} -j REJECT")
    took_s = until_sync(lambda: site.warnings().count(f"{DENIED_LATER} -j") == 4, "named")
    assert took_s < 30
    site.check(ALL, DENIED_LATER)
    assert site.sh(f"iptables-{kind} -S").count("weft weave") == 2
    assert WarningCode.PACKET_FILTER_FAILED not in site.warnings()


@pytest.mark.parametrize("family", ["inet", "bridge"])
def test_nftables_with_a_default_in_a_called_chain(site: HostWithServers, family: str) -> None:
    site.sh(
        f"nft 'table {family} t {{ chain zone {{ tcp dport {DENIED} drop; counter drop; }};"
        " chain f { type filter hook forward priority -9; policy drop; jump zone; }; }'"
    )
    targets = ALL if family == "inet" else ALL[::2]
    site.start()
    site.check(targets, DENIED)
    site.sh(f"nft add rule {family} t f tcp dport {DENIED_LATER} drop")
    until_sync(lambda: f"'tcp dport {DENIED_LATER} drop'" in site.warnings(), "named")
    site.check(targets, DENIED_LATER)


def test_ebtables(site: HostWithServers) -> None:
    site.sh("ebtables-nft -P FORWARD DROP")
    site.start()
    site.sh(f"ebtables-nft -A FORWARD -p IPv4 --ip-proto tcp --ip-dport {DENIED} -j DROP")
    until_sync(lambda: "bridge filter FORWARD: the rule" in site.warnings(), "named")
    site.check(ALL[:1], DENIED)


def test_a_chain_that_also_guards_the_host(site: HostWithServers) -> None:
    site.sh(
        f"iptables -N all; iptables -A all -p tcp --dport {DENIED} -j REJECT;"
        "iptables -A all -j REJECT; iptables -A FORWARD -j all"
    )
    site.world.listen(site.world.host, "0.0.0.0", DENIED_LATER)
    site.start()
    site.check(TARGETS[4], DENIED)
    site.sh("iptables -A INPUT -j all")
    until_sync(lambda: "the chain all, which other rules call too" in site.warnings(), "named")
    site.check(ALL[:1], DENIED)
    assert not site.reaches("10.32.0.1", DENIED_LATER)


@pytest.mark.skipif(not ufw.IS_THERE, reason="ufw is not unpacked")
def test_ufw(site: HostWithServers, tmp_path: Path) -> None:
    command = ufw.install(tmp_path / "ufw")
    site.sh(f"{command} --force enable")
    site.start()
    assert site.warnings() == ""
    site.sh(f"{command} route deny proto tcp to any port {DENIED}")
    site.check(ALL, DENIED)
    assert "-c 0 0 " in site.sh("iptables -v -S ufw-after-logging-forward")  # no false [UFW BLOCK]
    site.sh(f"{command} default reject routed")  # reloads

    def is_settled() -> bool:
        named = site.warnings().splitlines()
        is_named = len(named) == 2 and all("-user-forward: the rule" in each for each in named)
        return is_named and site.sh("iptables -S; ip6tables -S").count("weft weave") == 4

    until_sync(is_settled, "the deny is named in both families")
    site.check(ALL, DENIED)


@pytest.mark.anyio
@pytest.mark.skipif(not firewalld.IS_THERE, reason="firewalld is not unpacked")
async def test_firewalld_without_its_command(monkeypatch: pytest.MonkeyPatch) -> None:
    """The node in the image asks by D-Bus; tests/versions has the tests with firewall-cmd."""
    monkeypatch.setenv("DBUS_SYSTEM_BUS_ADDRESS", "unix:path=/run/dbus/system_bus_socket")
    await check_denies_hold(firewalld.Firewalld())
