"""Tests of the fast path: the kernel forwards known frames by VXLAN, the router all others.

Ref: docs/design/datapath.md, "The fast path"; docs/protocol/sleeve.md#fast-datapath.
"""

from __future__ import annotations

import json
import re
import socket
import sys
from collections.abc import AsyncIterator
from contextlib import closing
from pathlib import Path

import anyio
import pytest
from scapy.layers.inet import ICMP, IP, UDP

from tests.cached_stream import CLIENT, SERVER
from tests.kernel import underlays
from tests.netns.support import (
    PASSWORD,
    Pinging,
    TcpFlow,
    UdpFlow,
    counters,
    grown,
    has_interface,
    netns,
    new_container,
    send,
    stray_host,
)
from tests.waiting import until
from weftnet.lab.host import Host, weft_environment
from weftnet.lab.lab import Lab
from weftnet.native import lib

pytestmark = netns()

VXLAN_PORT = 6784
DEVICES = (f"vethwe-vx{VXLAN_PORT}", f"vethwe-up{VXLAN_PORT}")
BULK_BYTES = 50_000_000


async def overlays(host: Host) -> list[str]:
    """Return the overlay that each connection of a host uses."""
    return [each["Overlay"] for each in await host.connections()]


@pytest.fixture
async def lab() -> AsyncIterator[Lab]:
    """Connect two hosts whose kernels carry frames."""
    async with Lab(2) as built:
        await built.start_weft()
        await built.converged(overlay="fastdp")
        yield built


def vxlan_frames(packets: list[bytes]) -> list[bytes]:
    """Return the VXLAN headers and frames in captured packets."""
    return [
        packet[42:]
        for packet in packets
        if packet[12:14] == b"\x08\x00"
        and packet[23] == socket.IPPROTO_UDP
        and not int.from_bytes(packet[20:22], "big") & 0x1FFF  # later fragments have no ports
        and int.from_bytes(packet[36:38], "big") == VXLAN_PORT
    ]


@pytest.mark.alone
async def test_bulk_passes_without_the_router(lab: Lab, stream_tool: Path) -> None:
    one, other = lab.containers
    assert (await one.ping(other)).ok
    before = await counters(lab.hosts[0])
    with lab.hosts[0].capture() as capture:
        await send(stream_tool, TcpFlow(one, other, other.ipv4, bytes_=BULK_BYTES))
        await send(stream_tool, TcpFlow(other, one, one.ipv6, bytes_=BULK_BYTES))
        await send(stream_tool, UdpFlow(one, other, other.ipv4, count=200, size_max=6000, df=False))
        packets = [packet.data for packet in capture.packets()]
    after = await counters(lab.hosts[0])
    assert grown(before, after).get("captured_bytes", 0) < BULK_BYTES / 50
    assert sum(map(len, vxlan_frames(packets))) > 2 * BULK_BYTES
    (peer,) = (await lab.hosts[0].report())["Forwarders"]
    assert min(peer["TxBytes"], peer["RxBytes"]) > BULK_BYTES
    table = await lab.hosts[0].ask_weft("report", "--pkt-debug")
    kernel, router = map(int, re.findall(r"\((?:fastdp|sleeve)\) +(\d+)", table))
    assert kernel > BULK_BYTES / 1500 > router > 0
    ids = {
        each["Name"]: each["ShortID"] for each in (await lab.hosts[0].report())["Router"]["Peers"]
    }
    here, there = (ids[host.peer_name] for host in lab.hosts)
    vnis = {frame[:8] for frame in vxlan_frames(packets)}
    assert vnis == {
        b"\x08\0\0\0" + (to << 20 | source << 8).to_bytes(4, "big")
        for to, source in ((here, there), (there, here))
    }


@pytest.mark.parametrize("cipher", ["secretbox", "aes-256-gcm"])
async def test_encrypted_frames_never_take_plain_vxlan(cipher: str, stream_tool: Path) -> None:
    async with Lab(2) as lab:
        with lab.hosts[0].capture() as capture:
            await lab.start_weft(password=PASSWORD, cipher=cipher)
            one, other = lab.containers
            await send(stream_tool, TcpFlow(one, other, other.ipv4, bytes_=BULK_BYTES))
            packets = [packet.data for packet in capture.packets()]
        assert vxlan_frames(packets) == []
        (connection,) = await lab.hosts[0].connections()
        if cipher == "aes-256-gcm":
            assert "is faster in the router" in connection["NotFast"]
        elif connection["Overlay"] == "sleeve":
            assert "this kernel has no ESP" in connection["NotFast"]
            assert not any(has_interface(lab.hosts[0], name) for name in DEVICES)


@pytest.mark.alone
async def test_a_killed_router_leaves_no_black_hole(lab: Lab) -> None:
    one, other = lab.containers
    async with Pinging(one, other) as ping:
        await anyio.sleep(0.3)
        lab.hosts[1].kill_router()
        await ping.back()
        await lab.converged(overlay="fastdp")
        await anyio.sleep(0.3)
    assert ping.longest_gap_s < 2.0


@pytest.mark.usefixtures("short_timers")
async def test_a_closed_port_leads_back_to_the_sleeve(lab: Lab) -> None:
    """If a firewall drops VXLAN, the router forwards the frames until VXLAN passes again."""
    one, other = lab.containers
    host = lab.hosts[0]
    table = "add table ip closed; add chain ip closed input { type filter hook input priority 0; }"
    rule = f"add rule ip closed input udp dport {VXLAN_PORT} drop"
    await host.run("nft", f"{table}; {rule}")
    await lab.converged(overlay="sleeve")
    assert (await one.ping(other, count=3)).ok

    async def is_on_hold() -> bool:
        (peer,) = await host.connections()
        return bool(peer["NotFast"] == "VXLAN heartbeats have stopped")

    await until(is_on_hold, "the heartbeats time out, after the echoes")
    await host.run("nft", "delete table ip closed")
    await lab.converged(overlay="fastdp")


async def test_a_container_that_moves_is_found(lab: Lab) -> None:
    """A container moves to another host with its address and MAC; a third one finds it at once."""
    one, other = lab.containers
    watcher = new_container(lab, lab.hosts[0], 5)
    assert (await watcher.ping(other)).ok
    other.host.ip(f"link del {other.port}")
    moved = new_container(lab, lab.hosts[0], 1, home=other.host.index)
    assert moved.ipv4 == other.ipv4
    await moved.run("ping", "-c1", "-W1", watcher.ipv4, check=False)
    assert (await one.ping(moved, count=3)).ok
    assert (await watcher.ping(moved, count=3)).ok


@pytest.mark.daily
@pytest.mark.parametrize(
    "options",
    [(), ("--no-fastdp",)],
    ids=["fastdp", "sleeve"],
)
@pytest.mark.alone
async def test_traffic_follows_a_container_that_moves_under_load(options: tuple[str]) -> None:
    """The new host receives the container's frames until the last moment, as it would in a loop."""
    async with Lab(3) as lab:
        await lab.start_weft(*options)
        await lab.converged(overlay="sleeve" if options else "fastdp")
        far, mover, near = lab.containers
        async with Pinging(near, mover), Pinging(far, mover) as ping:
            mover.host.ip(f"link del {mover.port}")
            moved = new_container(lab, near.host, 1, home=mover.host.index)
            # not the request that it has just sent from its old host
            await moved.run("ping", "-c1", "-W0.1", "10.32.0.250", check=False)
            await ping.back()
        print(f"longest gap {ping.longest_gap_s:.2f} s")
        assert ping.longest_gap_s < lib.WN_FDB_TAKEOVER_S / 2
        assert ping.duplicates == 0


@pytest.mark.daily
@pytest.mark.parametrize("kind", ["id 7", "external nolearning noudpcsum udp6zerocsumrx"])
async def test_it_waits_for_another_holder_of_its_port(kind: str) -> None:
    """The second kind is that of Weave Net's datapath, beside which no device can be created."""
    async with Lab(2) as lab:
        host = lab.hosts[0]
        host.ip(f"link add other type vxlan {kind} dstport {VXLAN_PORT}")
        host.ip("link set other up")
        await lab.start_weft()
        (peer,) = await host.connections()
        assert peer["Overlay"] == "sleeve"
        assert f"UDP port {VXLAN_PORT} is in use" in peer["NotFast"]
        assert await overlays(lab.hosts[1]) == ["sleeve"]

        one, other = lab.containers
        host.ip("link delete other")
        await lab.converged(overlay="fastdp")
        assert [each["Address"] for each in await host.connections()] == [peer["Address"]]
        assert (await one.ping(other, size=3000)).ok

        async def is_cached() -> bool:
            await other.run(*SERVER)
            await one.run(*CLIENT, other.ipv4)
            return bool((await host.report())["FlowCache"]["Packets"] > 100)

        await until(is_cached, "the flow cache uses the new fast path")


async def test_it_is_refused_without_the_right_to_load_programs() -> None:
    async with Lab(2) as lab:
        first, second = lab.hosts
        await first.start_weft(peers=[])
        argv = [*second.launch_argv(peers=[first.address]), "--no-password"]
        without = ("setpriv", "--bounding-set=-bpf,-sys_admin", "--inh-caps=-all")
        second.weft = second.spawn(*without, *argv, env=weft_environment())
        await first.wait_established(1)
        second.attach()
        await lab.wait_connected()
        (peer,) = await second.connections()
        assert peer["Overlay"] == "sleeve"
        assert "BPF" in peer["NotFast"]


async def test_rules_of_the_host_apply_on_the_fast_path() -> None:
    """Port security at the sender, and another controller's policy at the receiver."""
    async with Lab(2) as lab:
        await lab.start_weft("--expect-npc", "--port-security")
        await lab.converged(overlay="fastdp")
        one, other = (lab.new_guest(host, f"pod{host.index}") for host in lab.hosts)
        for guest in (one, other):
            await guest.attach()
        assert (await one.ping(other, count=20)).ok
        (peer,) = (await one.host.report())["Forwarders"]
        assert peer["KernelTxFrames"] >= 15

        one.ip(f"address add 10.47.0.9/12 dev {one.interface}")
        with other.capture(other.interface) as capture:
            await one.run("ping", "-c3", "-i.1", "-W.5", "-I10.47.0.9", other.ipv4, check=False)
            assert not any(bytes([10, 47, 0, 9]) in each.data for each in capture.packets())

        chain = "add chain ip npc forward { type filter hook forward priority 10; }"
        rule = f"add rule ip npc forward ip daddr {other.ipv4} ct state new drop"
        await other.host.run("nft", f"add table ip npc; {chain}; {rule}")
        assert not (await one.ping(other, count=3)).ok
        assert (await other.ping(one, count=3)).ok


async def test_no_fastdp_leaves_nothing_of_it() -> None:
    async with Lab(2) as lab:
        await lab.start_weft("--no-fastdp")
        (peer,) = await lab.hosts[0].connections()
        assert (peer["Overlay"], peer["NotFast"]) == ("sleeve", "--no-fastdp")
        assert not any(has_interface(lab.hosts[0], name) for name in DEVICES)


@pytest.mark.daily
async def test_the_sleeve_forwards_frames_through_a_vpn(stream_tool: Path) -> None:
    async with Lab(2) as lab, underlays.vpn(*lab.hosts):
        await lab.start_weft()
        one, other = lab.containers
        await send(stream_tool, TcpFlow(one, other, other.ipv4, bytes_=BULK_BYTES // 10))
        for host in lab.hosts:
            (peer,) = await host.connections()
            assert peer["Overlay"] == "sleeve"
            assert "TUN device vpn0" in peer["NotFast"]


@pytest.mark.daily
@pytest.mark.usefixtures("short_timers")
async def test_a_route_that_moves_into_a_vpn_ends_the_fast_path() -> None:
    async with Lab(2) as lab:
        one, other = lab.hosts
        one.ip("tuntap add vpn0 mode tun", "link set vpn0 up")
        await lab.start_weft()
        await lab.converged(overlay="fastdp")
        # the sleeve and the connection keep their route, so that only the lookup shows the change
        one.ip(
            f"route add {other.address} dev {one.uplink} table 7",
            "rule add dport 6783-6784 table 7",
            "rule add sport 6783 table 7",
        )
        await anyio.sleep(2)
        one.ip(f"route add {other.address} dev vpn0")

        async def is_noticed() -> bool:
            return any("TUN device" in str(each["NotFast"]) for each in await one.connections())

        await until(is_noticed, "the new route is noticed")


async def follows_before_a_heartbeat(host: Host, mtu: int) -> None:
    """Wait for a new connection's MTU. Its next heartbeat is almost ten seconds away."""

    async def followed() -> bool:
        return f" mtu={mtu} " in await host.weft_status("connections")

    waited = await until(followed, f"the MTU is {mtu}")
    assert waited < 5.0


@pytest.mark.daily
@pytest.mark.parametrize(
    "change",
    [
        "link set eth0 mtu 1400",
        "route add {peer}/32 dev eth0 mtu 1400",
    ],
    ids=["link", "route"],
)
@pytest.mark.alone
async def test_a_path_that_gets_narrower_is_followed_at_once(
    lab: Lab, stream_tool: Path, change: str
) -> None:
    host, peer = lab.hosts
    one, other = lab.containers
    assert (await one.ping(other)).ok
    host.ip(change.format(peer=peer.address))
    with closing(one.spawn("ping", "-c", "25", "-i", "0.2", "-s", "1410", other.ipv4)):
        await follows_before_a_heartbeat(host, 1338)
    await send(stream_tool, TcpFlow(one, other, other.ipv4, bytes_=BULK_BYTES // 10))
    assert await overlays(host) == ["fastdp"]


@pytest.mark.daily
@pytest.mark.parametrize("narrow", [True, False], ids=["true", "forged"])
@pytest.mark.alone
async def test_icmp_that_the_kernel_ignores_leads_to_a_test(lab: Lab, *, narrow: bool) -> None:
    host, peer = lab.hosts
    host.call(lambda: Path("/proc/sys/net/ipv4/ip_no_pmtu_disc").write_text("2"))
    if narrow:
        lab.switch.ip(f"link set {peer.port} mtu 1396")  # a bridge allows 4 more, for a VLAN tag
    quoted = IP(src=host.address, dst=peer.address) / UDP(sport=50000, dport=VXLAN_PORT)
    message = bytes(ICMP(type=3, code=4, nexthopmtu=1400) / quoted)
    before = await counters(host)
    icmp = peer.call(lambda: socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_ICMP))
    with icmp:
        icmp.sendto(message, (host.address, 0))

    async def tested() -> bool:
        return grown(before, await counters(host)).get("sent_bytes", 0) > 1400

    waited = await until(tested, "the path is tested")
    assert waited < 5.0
    await follows_before_a_heartbeat(host, 1338 if narrow else 1438)


async def test_a_stop_removes_devices_and_hooks(lab: Lab) -> None:
    host = lab.hosts[0]
    assert all(has_interface(host, name) for name in DEVICES)
    await host.stop_weft()
    assert not any(has_interface(host, name) for name in DEVICES)
    hooks = (await host.run("tc", "filter", "show", "dev", "vethwe-bridge", "egress")).stdout
    assert "weft" not in hooks


async def test_bulk_where_the_uplink_takes_no_segments(lab: Lab, stream_tool: Path) -> None:
    """Without checksum offload, the router would have to send each datagram by itself."""
    for host in lab.hosts:
        await host.run("ethtool", "-K", host.uplink, "tx", "off")
    one, other = lab.containers
    before = await counters(lab.hosts[0])
    await send(stream_tool, TcpFlow(one, other, other.ipv4, bytes_=BULK_BYTES))
    assert grown(before, await counters(lab.hosts[0])).get("captured_bytes", 0) < BULK_BYTES / 50


@pytest.mark.smoke
async def test_a_peer_by_the_specification_exchanges_frames_with_us() -> None:
    """The peer builds its VXLAN datagrams without our code, by the specification."""
    async with Lab(2) as lab:
        await lab.start_weft()
        node = lab.new_node("spec")
        stray_host(lab.switch, node, "10.99.0.77")
        one, other = lab.containers
        argv = (
            "-m",
            "tests.netns.datapath.fastdp_peer",
            lab.hosts[0].address,
            one.ipv4,
            other.ipv4,
        )
        done = await node.run(sys.executable, *argv, env=weft_environment(), timeout_s=80.0)
        found = json.loads(done.stdout)
        assert found["offered"] == ["fastdp", "sleeve"]
        assert [0, 0] in found["acks"], "its VXLAN heartbeat was acknowledged"
        assert found["uid_ok"]
        assert found["length_ok"]
        assert "stray" not in found
        assert found["near"] == 0, "the answer of a container came over VXLAN"
        assert found["far"] is not None, "a frame for another host was relayed, and its answer"
