"""Tests of frames over TCP between real nodes.

Ref: docs/protocol/paths.md#frames-over-tcp.
"""

from __future__ import annotations

import os
import signal
from pathlib import Path

import pytest

from tests.lab.nat import put_behind_nat
from tests.netns.node.successors import ENDED_S, stand_by
from tests.netns.support import (
    PASSWORD,
    Pinging,
    TcpFlow,
    counters,
    http_get,
    netns,
    proc_file,
    send,
)
from tests.waiting import until
from tests.weave_net import WEAVE_NET
from weftnet.lab.host import Host
from weftnet.lab.lab import Lab
from weftnet.mesh.targets import SILENT_S

pytestmark = netns()

FALLS_BACK_S, RETURNS_S = 15.0, 30.0


async def block_udp(host: Host, *hooks: str) -> None:
    """Drop UDP at these hooks; at "output", sends fail with EPERM."""
    for hook in hooks:
        chain = f"chain {hook} {{ type filter hook {hook} priority -10; meta l4proto udp drop; }}"
        await host.run("nft", f"table inet blocked {{ {chain}; }}")


async def streams_of(host: Host) -> list[dict]:
    found = await host.connections()
    over_tcp = [each for each in found if each.get("Overlay") == "tcp"]
    assert {each["NotFast"] for each in over_tcp} <= {"frames go over TCP"}, "whatever the cipher"
    return [each for each in over_tcp if each["State"] == "established"]


async def until_ping(one: Host, other: Host) -> float:
    async def passes() -> bool:
        return (await one.containers[0].ping(other.containers[0], count=1, wait_s=0.3)).ok

    return await until(passes, f"{one.name} reaches {other.name}")


async def return_to_udp(blocked: Host, other: Host) -> None:
    async def closed() -> bool:
        listed = await blocked.run("ss", "-Ht", "state", "established", "sport 6783 or dport 6783")
        return len(listed.stdout.splitlines()) == 1

    assert not await closed()
    async with Pinging(blocked.containers[0], other.containers[0]) as ping:
        await blocked.run("nft", "delete table inet blocked")
        assert await until(closed, "the stream is closed", poll_s=0.5) < RETURNS_S
        await ping.back()
    assert (ping.missing, ping.duplicates) == ([], 0)
    for host in (blocked, other):
        assert not await streams_of(host)
        assert "udp-blocked" not in await host.weft_status()


def cpu_s(pid: int) -> float:
    fields = proc_file(pid, "stat").rpartition(b")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


@pytest.mark.smoke
@pytest.mark.usefixtures("short_timers")
async def test_frames_go_over_tcp_where_udp_is_blocked() -> None:
    async with Lab(2) as lab:
        one, other = lab.hosts
        await block_udp(one, "input", "output")
        await lab.start_weft(connect_timeout_s=None)
        await until_ping(one, other)
        assert [each["Name"] for each in await streams_of(one)] == [other.peer_name]


@pytest.mark.daily
async def test_udp_is_lost_one_way_and_comes_back(stream_tool: Path) -> None:
    async with Lab(2, underlay="ipv6") as lab:
        await lab.start_weft()
        await lab.converged(overlay="fastdp")
        (one, other), (source, target) = lab.hosts, lab.containers
        await block_udp(one, "output")
        assert await until_ping(one, other) < FALLS_BACK_S
        assert (await source.ping(target, size=source.mtu("eth0") - 28, dont_fragment=True)).ok

        assert ", tcp, unencrypted\n" in await one.ask_weft("ping", "-c1", other.name)

        controls = [host.pids("control")[0] for host in lab.hosts]
        before = sum(map(cpu_s, controls))
        await send(stream_tool, TcpFlow(source, target, target.ipv4, seconds=3.0))
        assert sum(map(cpu_s, controls)) - before < 0.2
        for host in lab.hosts:
            assert host.weft is not None
            assert "neighbour is silent" not in host.weft.stderr().split("frames go over TCP", 1)[1]
            assert host.weft.stderr().count("send failed") <= 1
            assert "established tcp " in await host.weft_status("connections")
            assert "open UDP port 6783" in await host.weft_status()
            assert 'state="established",type="tcp"} 1' in await http_get(host, "/metrics")

        await return_to_udp(one, other)
        await lab.converged(overlay="fastdp")
        assert [(await host.connections())[0]["MTU"] for host in lab.hosts] == [1418, 1418]


@pytest.mark.usefixtures("short_timers")
async def test_the_pipeline_behind_nat_reaches_weave_net_with_renewed_keys(
    stream_tool: Path,
) -> None:
    async with Lab(3) as lab:
        old, relay, guest = lab.hosts
        old.code = WEAVE_NET
        await put_behind_nat(lab, [guest], random_ports=True)
        await block_udp(guest, "input", "output")
        await old.start_weft(peers=[], password=PASSWORD)
        await relay.start_weft(peers=[old.address], password=PASSWORD)
        await guest.start_weft("--loops", "none", peers=[relay.address], password=PASSWORD)
        await until_ping(guest, old)
        assert [each["Name"] for each in await streams_of(guest)] == [relay.peer_name]
        (inside,), (outside,) = guest.containers, old.containers
        before = (await counters(guest))["keys_renewed"]
        for source, target in ((inside, outside), (outside, inside)):
            await send(stream_tool, TcpFlow(source, target, target.ipv4, bytes_=20_000_000))

        async def renewed() -> bool:
            return (await counters(guest))["keys_renewed"] > before

        await until(renewed, "the key is renewed over TCP")
        assert (await inside.ping(outside)).ok
        assert old.weft is not None
        assert "header not recognised" not in old.weft.stderr()


@pytest.mark.daily
async def test_frames_go_on_after_a_handover_and_the_death_of_the_peer() -> None:
    async with Lab(3) as lab:
        *others, guest = lab.hosts
        await block_udp(guest, "input", "output")
        await lab.start_weft(password=PASSWORD)
        (stream,) = await streams_of(guest)
        far, near = sorted(others, key=lambda host: host.peer_name == stream["Name"])
        old = guest.weft
        assert old is not None
        guest.weft = await stand_by(lab, guest)
        async with Pinging(guest.containers[0], far.containers[0]) as ping:
            assert await old.stop(signal.SIGTERM, ENDED_S) == 0
            assert "handed over" in old.stderr()
            old.close()
            await ping.back()
        print(f"longest gap {ping.longest_gap_s:.3f} s")
        assert ping.longest_gap_s < SILENT_S / 2, "UDP is not waited for again"

        lab.split([near], [far, guest])
        waited_s = await until_ping(guest, far)
        print(f"another peer after {waited_s:.1f} s")
        assert waited_s < FALLS_BACK_S
