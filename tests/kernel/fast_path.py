"""Scenarios that run whole nodes with the fast path on Debian's kernel.

``WEFT_ESP_S`` sets the minimum time, in seconds, during which IPsec is broken repeatedly.
"""

from __future__ import annotations

import itertools
import os
import re
import time
from contextlib import suppress
from typing import Any, Final
from unittest.mock import patch

import anyio
import anyio.to_thread

from tests.kernel.esp import Talk, by_esp, unencrypted
from tests.kernel.hosts import status
from tests.kernel.traffic import Datagrams, tcp_arrives
from tests.netns.mesh.uplinks import Uplinks
from tests.netns.support import Pinging
from weftnet.base import timer_scale
from weftnet.base.ip import Family
from weftnet.lab.host import Host
from weftnet.lab.lab import Lab
from weftnet.lab.process import CommandError
from weftnet.mesh.transport import DEAD_HOST_S

ESP_S: Final = float(os.environ.get("WEFT_ESP_S", "0"))
_PATIENCE_S: Final = 300.0
_BREAKS: Final = (
    ("xfrm policy flush", "xfrm state flush"),
    ("xfrm policy flush",),
    ("xfrm state flush",),
)


async def _start(lab: Lab, **how: Any) -> None:
    async def start(host: Host) -> None:
        await host.start_weft(peers=lab.targets(host), ready_timeout_s=_PATIENCE_S, **how)

    async with anyio.create_task_group() as tasks:
        for host in lab.hosts:
            tasks.start_soon(start, host)
    await lab.wait_connected(_PATIENCE_S)


async def _shows(host: Host, text: str) -> str:
    """Wait until the host's connections match a pattern; return them."""
    limit, found = time.monotonic() + _PATIENCE_S, ""
    while True:
        with suppress(CommandError):  # the node is not ready while its router starts
            found = await status(host, "/connections")
        if re.search(text, found):
            return found
        assert time.monotonic() < limit, found
        await anyio.sleep(0.5)


async def without_the_vxlan_module() -> None:
    """Check that the routers forward all frames and say why, until the module is loaded."""
    modprobe = ("modprobe", "-d", "/run")
    await anyio.run_process((*modprobe, "-r", "vport-vxlan", "vxlan"))
    try:
        async with Lab(2) as lab:
            await _start(lab)
            await tcp_arrives(lab.containers[0], lab.containers[1])
            for host in lab.hosts:
                found = await _shows(host, "not-fastdp=")
                assert " sleeve " in found, found
                assert "load the module vxlan" in found, found
            await anyio.run_process((*modprobe, "vxlan"))
            for host in lab.hosts:
                await _shows(host, "established +fastdp ")
            await tcp_arrives(lab.containers[0], lab.containers[1])
    finally:
        await anyio.run_process((*modprobe, "-a", "vxlan", "vport-vxlan"))


async def broken_ipsec() -> str:
    """Break IPsec while containers talk in both directions; return what the underlay has seen."""
    # before Linux 6.2 a capture cannot hold datagrams that cross the switch in one piece
    async with Lab(2, underlay_offloads=False) as lab:
        with lab.hosts[0].capture() as capture:
            await _start(lab, password="correct horse battery", cipher="secretbox")
            await _fall_back_to_tcp(lab)
            begun, seen, sealed = time.monotonic(), 0, 0
            for count in itertools.count(1):
                await _break(lab, lab.hosts[count % 2], _BREAKS[(count - 1) % len(_BREAKS)])
                packets = capture.take()
                assert unencrypted(packets) == []
                assert by_esp(packets) >= 100
                seen, sealed = seen + len(packets), sealed + by_esp(packets)
                if (elapsed_s := time.monotonic() - begun) >= ESP_S:
                    break
                lab.hosts[0].kill_router()  # the next connection has new keys
                await anyio.sleep(1.0)
    return f"{count} breaks in {elapsed_s:.0f} s: {seen} packets, {sealed} by ESP, none unencrypted"


async def _fall_back_to_tcp(lab: Lab) -> None:
    """Block UDP under ESP until frames go over TCP. ESP has to resume afterwards."""
    one, other = lab.containers
    rule = ("INPUT", "-p", "udp", "-j", "DROP")
    await _shows(one.host, " fastdp ")
    await one.host.run("iptables-legacy", "-I", *rule, timeout_s=60.0)
    await tcp_arrives(one, other, length=1000)
    await _shows(one.host, "frames go over TCP")
    await one.host.run("iptables-legacy", "-D", *rule, timeout_s=60.0)


async def _break(lab: Lab, victim: Host, commands: tuple[str, ...]) -> None:
    one, other = lab.containers
    with Talk(one, other) as there, Talk(other, one) as back:

        def talk() -> None:
            there.until_received(other.ipv4, 100)
            back.until_received(one.ipv4, 100)

        for host in lab.hosts:
            await _shows(host, " fastdp ")
        talk()
        await tcp_arrives(one, other)
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(anyio.to_thread.run_sync, lambda: victim.ip(*commands))
            for _ in range(200):
                there.send(other.ipv4)
                back.send(one.ipv4)
                await anyio.sleep(0.005)
        await _shows(victim, "IPsec was removed")
        there.forget()
        back.forget()
        talk()


async def renewed_keys() -> str:
    """Send numbered datagrams both ways while the keys are renewed five times."""
    async with Lab(2, underlay_offloads=False) as lab:
        with patch.dict(os.environ, {timer_scale.VARIABLE: "0.15"}):
            await _start(lab, password="correct horse battery", cipher="secretbox")
        for host in lab.hosts:
            await _shows(host, " fastdp ")
        one, other = lab.containers
        await tcp_arrives(one, other)
        flows = Datagrams(one, other, 200), Datagrams(other, one, 200)
        seen, sealed = set[str](), 0
        with lab.hosts[0].capture() as capture:
            while len(seen) < 2 * 6:
                async with anyio.create_task_group() as tasks:
                    for flow in flows:
                        tasks.start_soon(anyio.to_thread.run_sync, flow.stream, 200, 400)
                listed = (await lab.hosts[0].run("ip", "xfrm", "state")).stdout
                keys = re.findall(r"aead \S+ (\w+)", listed)
                assert 2 <= len(keys) <= 4
                seen.update(keys)
                packets = capture.take()
                assert unencrypted(packets) == []
                sealed += by_esp(packets)
        sent = sum(flow.sent for flow in flows)
        assert [flow.lost() for flow in flows] == [0, 0]
        assert sealed >= sent, f"only {sealed} of {sent} datagrams went by ESP"
    return f"{sent} datagrams by ESP under {len(seen)} keys, none lost"


async def changed_route() -> str:
    """Give a host with ESP a better default route, and take that away again."""
    gaps = []
    async with Lab(2, underlay="both", underlay_offloads=False) as lab:
        mover, peer = lab.hosts
        uplinks = Uplinks(lab, mover, Family.IPV4)
        await mover.run("ethtool", "-K", "eth1", "tx", "off", timeout_s=60.0)
        lab.switch.sysctl({"net/ipv4/conf/all/rp_filter": 1})
        for host, peers in ((mover, []), (peer, [mover.address])):
            how: dict[str, Any] = {"password": "correct horse battery", "cipher": "secretbox"}
            await host.start_weft(peers=peers, ready_timeout_s=_PATIENCE_S, **how)
        await lab.wait_connected(_PATIENCE_S)
        await _shows(peer, " fastdp ")
        one, other = lab.containers
        for change, uplink in ((uplinks.add_route, "eth1"), (uplinks.remove_route, "eth0")):
            with mover.capture(uplink) as capture, Talk(one, other) as talk:
                async with Pinging(one, other) as ping:
                    change("eth1")
                    address = re.escape(uplinks.address(uplink))
                    await _shows(peer, rf"{address}:\d+ +established encrypted +fastdp ")
                    await _shows(mover, " fastdp ")
                    talk.until_received(other.ipv4, 100)
                packets = capture.take()
            assert unencrypted(packets) == []
            assert by_esp(packets) >= 100
            gaps.append(ping.longest_gap_s)
    assert max(gaps) < DEAD_HOST_S / 2, gaps
    return f"longest gaps: {gaps[0]:.2f} s and {gaps[1]:.2f} s"
