"""Tests that each option, check and repair for frames on the underlay works on sleeve and on VXLAN.

The table is in docs/design/datapath.md#the-same-rules-on-both-paths. tests/kernel has its column
for ESP. Each host has a public link with the default route, and a private one that is routed by
source; the nodes have a password, and trust the private addresses.
"""

from __future__ import annotations

import socket

import anyio
import pytest

from tests.netns.security.senders import COUNT, injected
from tests.netns.support import PASSWORD, counters, grown, netns, stray_host
from tests.waiting import until
from weftnet.lab.host import weft_environment
from weftnet.lab.lab import Lab

pytestmark = netns()

SECRET = b"secret!!"
STRANGER = "10.99.0.200"
VXLAN = "vethwe-vx6784"
both = pytest.mark.parametrize("path", ["sleeve", "fastdp"], scope="module")


def options(path: str) -> tuple[str, ...]:
    return ("--no-fastdp",) if path == "sleeve" else ()


@pytest.fixture(scope="module")
async def lab(path, anyio_backend):
    async with Lab(2) as built:
        first, second = built.hosts
        first.ip(f"link add eth1 type veth peer eth1 netns {second.namespace.net_path}")
        for host, other in ((first, second), (second, first)):
            host.ip(
                f"addr add 198.51.100.{host.index}/24 dev eth1",
                "link set eth1 up",
                f"addr add 203.0.113.{host.index}/32 dev lo",
                f"route add default via {other.address}",
                f"rule add from 203.0.113.{host.index} table 100",
                f"route add default via 198.51.100.{other.index} table 100",
            )
        for host in built.hosts:
            host.public, host.address = host.address, f"203.0.113.{host.index}"
            peers = [] if host is first else [first.address]
            trusted = ("--trusted-subnets", "203.0.113.0/24")
            await host.start_weft(*options(path), *trusted, peers=peers, password=PASSWORD)
        await built.wait_connected()
        await built.converged(overlay=path)
        built.stranger = built.new_node("stranger")
        stray_host(built.switch, built.stranger, STRANGER)
        built.stranger.ip(f"route add default via {first.public}")
        yield built


async def talk(lab: Lab) -> None:
    one, other = lab.containers
    await one.run("ping", "-c3", "-i.1", "-w10", "-p", SECRET.hex(), other.ipv4, timeout_s=20.0)


@both
@pytest.mark.smoke
async def test_unencrypted_frames_stay_between_the_trusted_addresses(lab, path) -> None:
    with lab.hosts[0].capture("eth0") as public, lab.hosts[0].capture("eth1") as private:
        await talk(lab)
        assert not any(SECRET in each.data for each in public.packets())
        ends = {each.data[26:34] for each in private.packets() if SECRET in each.data}
    assert ends == {bytes([203, 0, 113, n, 203, 0, 113, 3 - n]) for n in (1, 2)}


@both
@pytest.mark.smoke
async def test_a_strangers_frames_are_dropped_counted_and_named(lab, path) -> None:
    first = lab.hosts[0]
    before = await counters(first)
    assert await injected(lab, lab.stranger, path, lab.containers[0]) == 0
    assert grown(before, await counters(first))["drop_wrong_address"] == COUNT
    assert f"from the wrong address, {STRANGER}" in await first.weft_status("connections")


@both
async def test_only_the_address_of_host_accepts_frames(lab, path) -> None:
    first, second = lab.hosts
    for to, expected in ((first.address, COUNT), (first.public, 0)):
        how = {"to": to, "posing_as": second.address}
        assert await injected(lab, lab.stranger, path, lab.containers[0], **how) == expected


@both
async def test_marks_of_frames_and_of_datagrams_do_not_mix(lab, path) -> None:
    host = lab.hosts[0]
    await host.run(
        "nft",
        """table bridge marks {
            chain frames {
                type filter hook prerouting priority 0; meta mark 9 drop; meta mark set 7;
            }
        }
        table ip marks {
            chain datagrams { type filter hook input priority 0; meta mark set 9; }
        }""",
    )
    host.ip("rule add pref 1 fwmark 7 blackhole")
    await talk(lab)
    for each in lab.hosts:
        assert [one["Overlay"] for one in await each.connections()] == [path]
    host.ip("rule del pref 1")
    await host.run("nft", "delete table bridge marks; delete table ip marks")


@both
async def test_removed_filters_and_changed_devices_are_restored(lab, path) -> None:
    host = lab.hosts[0]
    for device in ("vethwe-bridge", VXLAN):
        await host.run("tc", "qdisc", "del", "dev", device, "clsact", check=path == "fastdp")
    await host.run("ip", "link", "set", VXLAN, "mtu", "100", check=path == "fastdp")
    await talk(lab)

    async def kernel_forwards() -> bool:
        before = (await host.report())["Forwarders"][0]["KernelTxFrames"]
        await talk(lab)
        return (await host.report())["Forwarders"][0]["KernelTxFrames"] > before

    if path == "fastdp":
        await until(kernel_forwards, "the hook is back")
        await until(lambda: host.mtu(VXLAN) > 60_000, "the MTU is back")


@both
@pytest.mark.parametrize("side", ["ingress", "egress"])
async def test_a_third_party_tc_filter_leads_to_the_sleeve(lab, path, side) -> None:
    """It ends the classification, so that frames never meet our programs."""
    host = lab.hosts[0]
    place = ("dev", VXLAN if (side, path) == ("ingress", "fastdp") else "vethwe-bridge")
    await lab.converged(overlay=path)
    await host.run("tc", "qdisc", "add", *place, "clsact", check=False)
    await host.run("tc", "filter", "add", *place, side, "pref", "1", "bpf", "bytecode", "1,6 0 0 1")
    try:
        assert await lab.converged(overlay="sleeve") < 10.0
        await talk(lab)
        if path == "fastdp":
            (connection,) = await host.connections()
            assert f"comes first on {place[1]} {side} (bpf, pref 1)" in connection["NotFast"]
    finally:  # the next test has the same hosts
        await host.run("tc", "filter", "del", *place, side, "pref", "1")
    await lab.converged(overlay=path)


async def start_without_host(lab: Lab, *more: str) -> None:
    """Start both nodes so that they may use any address."""
    for host in lab.hosts:
        argv = host.launch_argv(peers=lab.targets(host), password=PASSWORD)
        del argv[argv.index("--host") : argv.index("--host") + 2]
        host.weft = host.spawn(*argv, *more, env=weft_environment())
        await until(lambda host=host: "forwarding" in host.weft.stderr(), "it starts")
        host.attach()


@pytest.mark.parametrize("overlay", ["sleeve", "fastdp"])
async def test_a_neighbour_moves_but_not_out_of_the_trusted_subnets(overlay) -> None:
    async with Lab(2) as lab:
        await start_without_host(lab, *options(overlay), "--trusted-subnets", "10.99.0.0/29")
        await lab.converged(overlay=overlay)
        await lab.wait_connected()
        first, second = lab.hosts
        second.ip(f"addr del {second.address}/24 dev eth0", "addr add 10.99.0.5/24 dev eth0")
        await talk(lab)
        await lab.converged(overlay=overlay)

        second.ip("addr del 10.99.0.5/24 dev eth0", "addr add 10.99.0.77/24 dev eth0")
        await anyio.sleep(1.5)
        with first.capture() as underlay:
            one, other = lab.containers
            await other.run("ping", "-c3", "-i.1", "-W1", "-p", SECRET.hex(), one.ipv4, check=False)
            assert not any(SECRET in each.data for each in underlay.packets())


@pytest.mark.usefixtures("short_timers")
@pytest.mark.parametrize("overlay", ["sleeve", "fastdp"])
async def test_a_neighbour_behind_nat_whose_mapping_changes(overlay) -> None:
    """The second host translates its own datagrams, to an address that the connection lacks."""
    async with Lab(2) as lab:
        first, second = lab.hosts
        await lab.start_weft(*options(overlay))
        await lab.converged(overlay=overlay)
        second.ip("addr add 10.99.0.9/24 dev eth0")
        await second.run(
            "nft",
            """table ip nat1 {
                chain out {
                    type filter hook postrouting priority 200;
                    udp dport { 6783, 6784 } ip saddr set 10.99.0.9
                }
                chain in {
                    type filter hook prerouting priority -400;
                    ip daddr 10.99.0.9 ip protocol udp ip daddr set 10.99.0.2
                }
            }""",
        )

        async def followed() -> bool:
            return "10.99.0.9" in str((await first.report())["Forwarders"])

        await until(followed, "a heartbeat shows the address")
        await talk(lab)
        await lab.converged(overlay=overlay)


@pytest.mark.parametrize("overlay", ["sleeve", "fastdp"])
async def test_long_packets_without_df_reach_a_narrow_weave_net(overlay, monkeypatch) -> None:
    """The second node plays it: it names no ciphers, and its bridge drops what is too long."""
    async with Lab(2) as lab:
        first, second = lab.hosts
        await first.start_weft(*options(overlay), peers=[])
        played = "import weftnet.crypto.ciphers as ciphers\nciphers.offer = str\n"
        (second.run_path / "sitecustomize.py").write_text(played)
        monkeypatch.setenv("PYTHONPATH", f"/run/{second.name}")
        await second.start_weft(mtu=1376, peers=[first.address])
        await lab.wait_connected()
        await lab.converged(overlay=overlay)
        one, other = lab.containers
        other.sysctl({"net/ipv4/icmp_echo_ignore_broadcasts": 0})
        before = await counters(second)
        for size, target in ((1380, "10.47.255.255"), (3000, "10.47.255.255"), (3000, other.ipv4)):
            done = await one.run("ping", "-b", "-Mdont", "-c1", "-w5", f"-s{size}", target)
            assert f"from {other.ipv4}" in done.stdout
        # unlike Weave Net, this node would have fragmented them for its bridge
        assert "fragmented_frames" not in grown(before, await counters(second))


async def test_containers_reach_no_router_on_another_port_nor_by_a_joined_bridge() -> None:
    """The sleeve only: the fast path needs the same port at both ends."""
    async with Lab(2, containers=0) as lab:
        first, second = lab.hosts
        await first.start_weft("--port", "7000", peers=[])
        await second.start_weft(peers=[f"{first.address}:7000"])
        await second.wait_established(1)
        container = lab.new_guest(second, "c2")
        await container.attach()
        second.sysctl({"net/ipv4/ip_forward": 1})
        container.ip(f"route add default via {(await second.expose())[0]}")
        second.ip("link add lan up type bridge", "addr add 172.20.0.1/24 dev lan")
        await second.weft_command("attach-bridge", "lan")
        container.ip("route add 172.20.0.1 dev ethwe")

        async def are_applied() -> bool:
            rules = (await second.run("nft", "list", "table", "ip", "weave")).stdout
            return "other ports" in rules and "spoofed" in rules

        await until(are_applied, "the rules follow")
        assert (await container.ping(first.address, wait_s=5.0)).ok
        for router in ((first.address, 7000), ("172.20.0.1", 6783)):
            with pytest.raises(TimeoutError):
                container.call(lambda to=router: socket.create_connection(to, 0.5))
