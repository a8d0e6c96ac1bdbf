"""Tests that above --flood-limit a host gets only its own ARP requests, and all else works.

The tests share six nodes. The last node has no container, and records which frames reach it.

Ref: docs/protocol/floods.md.
"""

from __future__ import annotations

import itertools
import socket
import struct
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack, asynccontextmanager, closing, contextmanager, suppress
from functools import partial
from ipaddress import ip_address
from pathlib import Path

import pytest

from tests.lab.numbered import BROADCAST, GROUP, NumberedTraffic, join_group
from tests.native.floods.network import arp, to_group
from tests.netns.addresses import STOP_PROBING
from tests.netns.support import counters, http_get, netns
from tests.releases import PREVIOUS, built
from tests.waiting import until
from tests.weave_net import WEAVE_NET
from weftnet.base.names import Mac
from weftnet.capture.tap import open_device
from weftnet.containers import mac_announcer
from weftnet.contract.floods import DIRECTED_MAC
from weftnet.lab import plan
from weftnet.lab.frames import describe
from weftnet.lab.guest import Guest
from weftnet.lab.host import Host
from weftnet.lab.lab import Lab
from weftnet.linux.devices import PORT
from weftnet.linux.gratuitous_arp import announcement

pytestmark = netns()

SEEDS = ",".join(plan.peer_name(index) for index in range(1, 5))
RANGE = ("--ipalloc-range=10.32.0.0/12", "--no-dns")
OPTIONS = (
    *RANGE,
    "--ipalloc-range6=fd00:32::/56",
    f"--ipalloc-init=seed={SEEDS}",
    "--flood-limit=4",
)
UDP_PORT = 5001
MARKER_TYPE = b"\x88\xb6"
both_families = pytest.mark.parametrize("group", ["239.1.2.3", "ff05::1:3"])
_numbers = itertools.count(1)


class FloodLab:
    """The lab, with a container on each of the first three hosts."""

    def __init__(self, lab: Lab) -> None:
        self.lab = lab
        self.hosts = lab.hosts
        self.bystander = lab.hosts[-1]
        self.pods: list[Guest] = []

    async def start_pod(self, host: Host, *words: str) -> Guest:
        """Attach a new container, which detects duplicates as real ones do."""
        guest = self.lab.new_guest(host, f"pod{next(_numbers)}")
        guest.sysctl({"net/ipv6/conf/default/accept_dad": 1})
        await guest.attach(*words)
        return guest

    @asynccontextmanager
    async def watching(self, sender: Guest) -> AsyncIterator[list[str]]:
        """Yield a list for what the bystander gets, up to a broadcast of ``sender`` at the end."""
        found: list[str] = []
        with self.bystander.capture(PORT) as capture:

            def has_marker() -> bool:
                send_frame(sender, b"\xff" * 6 + mac_of(sender).octets + MARKER_TYPE + bytes(46))
                return any(each.data[12:14] == MARKER_TYPE for each in capture.packets())

            yield found
            await until(has_marker, "a broadcast reaches the bystander")
            frames = (each.data for each in capture.packets() if not each.outgoing)
            found += [describe(one) for one in frames if one[12:14] != MARKER_TYPE]

    async def until_limited(self) -> None:
        """Wait until every node limits its floods."""
        for host in self.hosts:
            await until(partial(is_limiting, host), f"{host.name} limits its floods", poll_s=0.3)


async def is_limiting(host: Host) -> bool:
    return "Floods: limited" in await http_get(host, "/status")


@pytest.fixture(scope="module")
async def network(anyio_backend: object) -> AsyncIterator[FloodLab]:
    async with Lab(6, containers=0) as lab:
        await lab.start_weft(*OPTIONS)
        await lab.converged()
        found = FloodLab(lab)
        found.pods = [await found.start_pod(host) for host in lab.hosts[:3]]
        await found.until_limited()
        yield found


def mac_of(guest: Guest) -> Mac:
    return Mac.parse(guest.read(f"/sys/class/net/{guest.interface}/address"))


def send_frame(guest: Guest, frame: bytes) -> None:
    with guest.call(lambda: socket.socket(socket.AF_PACKET, socket.SOCK_RAW)) as sock:
        sock.bind((guest.interface, 0))
        sock.send(frame)


def udp_socket(guest: Guest, address: str) -> socket.socket:
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    return guest.call(lambda: socket.socket(family, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK))


def send(guest: Guest, address: str) -> None:
    with udp_socket(guest, address) as sock:
        sock.sendto(b"hello", (address, UDP_PORT))


@contextmanager
def listening(guest: Guest, address: str) -> Iterator[socket.socket]:
    """Yield a socket for an address of the container, or for a group, which it joins."""
    with udp_socket(guest, address) as sock:
        sock.bind((address, UDP_PORT))
        if (group := ip_address(address)).is_multicast:
            index = struct.pack("i", guest.call(lambda: socket.if_nametoindex(guest.interface)))
            if group.version == 4:
                sock.setsockopt(
                    socket.IPPROTO_IP, socket.IP_ADD_MEMBERSHIP, group.packed + bytes(4) + index
                )
            else:
                sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_JOIN_GROUP, group.packed + index)
        yield sock


def has_received(sock: socket.socket) -> bool:
    """Empty a socket; return whether it had a datagram."""
    found = False
    with suppress(BlockingIOError):
        while sock.recv(100):
            found = True
    return found


async def delivered(sender: Guest, sock: socket.socket) -> float:
    """Send to a socket's address until a datagram arrives; return the seconds that took."""
    has_received(sock)

    def arrives() -> bool:
        send(sender, sock.getsockname()[0])
        return has_received(sock)

    return await until(arrives, f"datagrams reach {sock.getsockname()[0]}")


async def reaches(client: Guest, *addresses: str) -> bool:
    return all([(await client.ping(each, count=1, wait_s=10.0)).ok for each in addresses])


async def count(host: Host, counter: str) -> int:
    return (await counters(host))[counter]


@pytest.mark.parametrize("index", [3, 4], ids=["seeded space", "donated space"])
async def test_a_pod_is_found_without_a_flood(network: FloodLab, index: int) -> None:
    client, pod = network.pods[0], await network.start_pod(network.hosts[index])
    async with network.watching(client) as seen:
        assert await reaches(client, pod.ipv4, pod.ipv6)
    assert [each for each in seen if client.ipv4 in each or client.ipv6 in each] == []


async def test_a_fixed_address_is_found_by_its_list(network: FloodLab) -> None:
    net = next(_numbers)
    one = await network.start_pod(network.hosts[0], f"10.9.{net}.1/24", f"fd99:{net}::1/64")
    await network.start_pod(network.hosts[1], f"10.9.{net}.2/24", f"fd99:{net}::2/64")
    before = await count(one.host, "flooded_requests")
    assert await reaches(one, f"10.9.{net}.2", f"fd99:{net}::2")
    assert await count(one.host, "flooded_requests") == before


@pytest.mark.parametrize("address", ["10.47.0.9/12", "fd00:32::a2f:a/108"])
async def test_a_moved_address_is_found_by_the_second_request(
    network: FloodLab, address: str
) -> None:
    client, first, second = network.pods
    ip = address.partition("/")[0]
    change = f"{address} dev ethwe" + (" nodad" if ":" in ip else "")
    before = await count(client.host, "flooded_requests")
    first.ip(f"addr add {change}")
    assert await reaches(client, ip)
    assert await count(client.host, "flooded_requests") > before
    first.ip(f"addr del {address} dev ethwe")
    second.ip(f"addr add {change}")
    send_frame(second, announcement(mac_of(second), ip_address(ip)))

    async def is_updated() -> bool:
        return str(mac_of(second)) in (await client.run("ip", "neigh", "show", ip)).stdout

    # An echo request that leaves before the announcement arrives goes to the old MAC address.
    await until(is_updated, "the announcement reaches the client")
    async with network.watching(second):
        assert await reaches(client, ip)
    client.ip(f"neigh del {ip} dev ethwe")
    assert await reaches(client, ip)
    second.ip(f"addr del {address} dev ethwe")
    client.ip(f"neigh del {ip} dev ethwe")


async def test_a_mac_that_moves_is_followed(network: FloodLab) -> None:
    client, mac, address = network.pods[0], "0a:00:00:00:00:09", "10.47.0.11"
    client.ip(f"neigh replace {address} lladdr {mac} dev ethwe nud permanent")
    for host in network.hosts[3:5]:
        pod = await network.start_pod(host)
        pod.ip(f"addr add {address}/12 dev ethwe", f"link set ethwe address {mac}")
        with listening(pod, address) as sock:
            waited_s = await delivered(client, sock)
        print(f"the MAC address was found after {waited_s:.2f} s")
        await pod.detach()


async def test_a_reused_address_is_announced(network: FloodLab) -> None:
    client, host = await network.start_pod(network.hosts[0]), network.hosts[3]
    await client.run(*STOP_PROBING)
    pod = await network.start_pod(host)
    assert await reaches(client, pod.ipv4, pod.ipv6)
    await pod.detach()
    mac = str(mac_of(await network.start_pod(host, f"{pod.ipv4}/12")))

    async def is_updated() -> bool:
        return (await client.run("ip", "neigh")).stdout.count(mac) >= 2

    await until(is_updated, "the client has the new MAC address without asking")


async def test_one_flood_finds_a_silent_container(network: FloodLab) -> None:
    sender, silent = network.pods[1], await network.start_pod(network.hosts[2])
    silent.sysctl({"net/ipv6/conf/ethwe/disable_ipv6": 1})
    # The sender's router misses the announcement of this MAC address, which only its own host sees.
    mac = Mac.parse(f"0a:00:00:00:08:{next(_numbers):02x}")
    silent.ip(f"link set ethwe address {mac}")
    send_frame(silent, mac_announcer.announcement(mac.octets, DIRECTED_MAC))
    sender.ip(f"neigh replace {silent.ipv4} lladdr {mac} dev ethwe nud permanent")

    async def is_known_to(host: Host) -> bool:
        return str(mac) in str((await host.report())["Router"]["MACs"])

    await until(partial(is_known_to, silent.host), "its own router knows the container")
    assert not await is_known_to(sender.host)
    with listening(silent, silent.ipv4) as sock:
        async with network.watching(sender) as seen:
            send(sender, silent.ipv4)
            await until(partial(is_known_to, sender.host), "the listener's router has answered")
            await delivered(sender, sock)
    assert len([each for each in seen if sender.ipv4 in each]) == 1


async def captures(sender: Guest, receiver: Guest | Host, interface: str, group: str) -> None:
    """Send to a group until a packet socket on an interface gets a datagram."""
    with receiver.capture(interface) as capture:

        def arrives() -> bool:
            send(sender, group)
            frames = (each.data for each in capture.packets())
            return any(ip_address(group).packed in each and b"hello" in each for each in frames)

        await until(arrives, f"{interface} gets the traffic of {group}")


@both_families
async def test_a_program_that_joins_no_group_receives(network: FloodLab, group: str) -> None:
    await captures(network.pods[0], network.pods[1], "ethwe", group)


@both_families
async def test_a_listener_whose_reports_are_dropped_receives(network: FloodLab, group: str) -> None:
    pod = await network.start_pod(network.hosts[3])
    chain = "chain out { type filter hook output priority 0; meta l4proto != udp drop; }"
    await pod.run("nft", f"table inet test {{ {chain}; }}")
    with listening(pod, group) as sock:
        await delivered(network.pods[0], sock)


async def test_listeners_that_the_kernel_does_not_list_receive_after_a_crash(
    network: FloodLab,
) -> None:
    """A sandbox with its own network stack, and a guest on another program's port.

    Each has reported its group once, and answers no query.
    """
    sender, host, group = network.pods[0], network.hosts[3], "239.1.2.5"
    sandbox = await network.start_pod(host)
    send_frame(sandbox, membership_report(sandbox, group))
    await host.kill_weft()
    await host.start_weft(*OPTIONS, peers=[network.hosts[0].address])
    await network.until_limited()
    await captures(sender, sandbox, "ethwe", group)

    # A silent port that is made now is what a router sees once it has forgotten the listener's MAC.
    with closing(host.call(partial(open_device, "guest"))):
        host.ip("link set guest master weave up")
        await captures(sender, host, "guest", "239.1.2.6")


def membership_report(guest: Guest, group: str) -> bytes:
    """Return an IGMPv2 report of a container."""
    body = b"\x16\0\0\0" + ip_address(group).packed
    return to_group(group, body, guest.ipv4, mac_of(guest).octets, proto=socket.IPPROTO_IGMP)


async def test_a_joined_lan_gets_every_request(network: FloodLab) -> None:
    sender, host = network.pods[0], network.hosts[4]
    host.ip(
        "link add lan type veth peer name far", "link set far up", "link set lan master weave up"
    )
    unused = (str(ip_address(sender.ipv4) + 1000 + n) for n in itertools.count())
    with host.capture("far") as capture:

        def arrives() -> bool:
            send_frame(sender, arp(next(unused), sender.ipv4, mac_of(sender).octets))
            return any(f"tell {sender.ipv4}" in describe(each.data) for each in capture.packets())

        await until(arrives, "the LAN gets a first request for an address of the sender's host")
    host.ip("link del lan")


async def test_a_snooping_node_of_0_6_0_is_a_neighbour_and_is_upgraded_and_rolled_back() -> None:
    async with Lab(3, containers=0) as lab:
        staying, changing, _ = lab.hosts
        staying.code = changing.code = await built(PREVIOUS)
        seeds = "--ipalloc-init=seed=" + ",".join(host.peer_name for host in lab.hosts)
        options = (*RANGE, seeds, "--flood-limit=2")
        await lab.start_weft(*options)
        await lab.converged()
        network = FloodLab(lab)
        await network.until_limited()
        pods = [await network.start_pod(host) for host in lab.hosts]
        assert mac_of(pods[1]).octets[3:] == ip_address(pods[1].ipv4).packed[1:]

        async def has_published(host: Host) -> bool:
            return "listeners here: 1" in await http_get(host, "/status")

        async def replace(code: Path | None, *more: str) -> None:
            """Replace the second node while all containers send to each other."""
            changing.code = code
            standby = await changing.stand_by(*options, *more, peers=[staying.address])
            destinations = [BROADCAST, GROUP, *(each.ipv4 for each in pods)]
            with NumberedTraffic(pods, destinations, per_s=20) as traffic:
                await changing.hand_over(standby)
                await network.until_limited()
                await until(partial(traffic.is_arriving, time.monotonic()), "all flows arrive")
            assert [each for each in traffic.flows() if each.lost or each.doubled] == []
            assert "control link" not in standby.stderr()

        with ExitStack() as members:
            for each in pods:
                members.enter_context(join_group(each))
            for host in (staying, changing):
                await until(partial(has_published, host), "0.6.0 lists the group", poll_s=0.3)
            await replace(None, "--no-multicast-snooping")  # as from a unit or a pod's EXTRA_ARGS
            assert await has_published(staying)
            before = await count(staying, "directed_frames")
            for receiver in pods[1:]:
                await captures(pods[0], receiver, "ethwe", "239.7.7.7")
            assert await count(staying, "directed_frames") > before
            pods[0].ip("neigh flush dev ethwe")
            assert await reaches(pods[0], pods[1].ipv4, (await network.start_pod(changing)).ipv4)
            await replace(staying.code)


@pytest.mark.smoke
async def test_three_hosts_limit_their_floods() -> None:
    async with Lab(3, containers=0) as lab:
        seeds = "--ipalloc-init=seed=" + ",".join(host.peer_name for host in lab.hosts)
        await lab.start_weft(*RANGE, seeds, "--flood-limit=2")
        await lab.converged()
        network = FloodLab(lab)
        client, server = [await network.start_pod(host) for host in lab.hosts[:2]]
        await network.until_limited()
        async with network.watching(client) as seen:
            assert await reaches(client, server.ipv4)
            with listening(server, "239.1.2.3") as sock:
                await delivered(client, sock)
        assert [each for each in seen if f"{server.ipv4}, tell {client.ipv4}" in each] == []
        assert any("239.1.2.3" in each for each in seen)


async def test_weave_net_relays_requests_and_gets_every_group() -> None:
    async with Lab(3, "line", containers=0) as lab:
        lab.hosts[1].code = WEAVE_NET
        seeds = "--ipalloc-init=seed=" + ",".join(host.peer_name for host in lab.hosts)
        for host in lab.hosts:
            limit = () if host.code else ("--flood-limit=2",)
            await host.start_weft(*RANGE, seeds, "--no-discovery", *limit, peers=lab.targets(host))
        await lab.hosts[1].wait_established(2)
        one, old, other = [await FloodLab(lab).start_pod(host) for host in lab.hosts]

        async def is_directed() -> bool:
            one.ip("neigh flush dev ethwe")
            with old.capture("ethwe") as capture:
                assert await reaches(one, other.ipv4)
                asked = f"who has {other.ipv4}, tell {one.ipv4}"
                return not any(asked in describe(each.data) for each in capture.packets())

        await until(is_directed, "a request passes the legacy peer by", poll_s=4.0)
        assert await count(one.host, "directed_frames")
        assert await reaches(one, old.ipv4)
        with listening(old, "239.1.2.3") as near, listening(other, "239.1.2.3") as far:
            for sock in (near, far):
                await delivered(one, sock)
