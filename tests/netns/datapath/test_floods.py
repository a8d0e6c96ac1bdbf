"""Tests that above --flood-limit a host gets only the frames it needs, and all else still works.

The tests share six nodes. The last node has no container, and records which frames reach it.

Ref: docs/protocol/floods.md.
"""

from __future__ import annotations

import itertools
import socket
import struct
from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack, asynccontextmanager, contextmanager, suppress
from ipaddress import ip_address

import pytest

from tests.netns.addresses import STOP_PROBING
from tests.netns.support import counters, http_get, netns
from tests.waiting import until
from tests.weave_net import WEAVE_NET
from weftnet.base.names import Mac
from weftnet.lab import plan
from weftnet.lab.frames import describe
from weftnet.lab.guest import Guest
from weftnet.lab.host import Host
from weftnet.lab.lab import Lab
from weftnet.linux.devices import PORT
from weftnet.linux.gratuitous_arp import announcement
from weftnet.router.floods import igmp_query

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
QUERIER = igmp_query()[6:12]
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
            found += [
                describe(one)
                for one in frames
                if one[6:12] != QUERIER and one[12:14] != MARKER_TYPE
            ]

    async def wait_for_listeners(self, sender: Guest) -> None:
        """Wait until every host has said that it does not listen to some group."""

        async def stays_here() -> bool:
            before = await counters(sender.host)
            send(sender, "239.255.0.99")
            async with self.watching(sender):
                pass
            after = await counters(sender.host)
            grew = (after[name] > before[name] for name in ("contained_frames", "directed_frames"))
            return tuple(grew) == (True, False)

        await until(stays_here, "all hosts have learned their listeners", poll_s=0.3)


@pytest.fixture(scope="module")
async def network(anyio_backend: object) -> AsyncIterator[FloodLab]:
    async with Lab(6, containers=0) as lab:
        await lab.start_weft(*OPTIONS, mesh=True)
        await lab.converged()
        found = FloodLab(lab)
        found.pods = [await found.start_pod(host) for host in lab.hosts[:3]]
        await found.wait_for_listeners(found.pods[0])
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


async def settled(guest: Guest) -> None:
    """Wait until the kernel has sent the last frames for a new interface."""

    async def has_link_local() -> bool:
        return "fe80" in (await guest.run("ip", "-6", "addr", "show", "-tentative")).stdout

    await until(has_link_local, "duplicate address detection ends", poll_s=0.2)


@pytest.mark.parametrize("index", [3, 4], ids=["seeded space", "donated space"])
async def test_a_pod_starts_and_is_found_without_a_flood(network: FloodLab, index: int) -> None:
    client = network.pods[0]
    async with network.watching(client) as seen:
        pod = await network.start_pod(network.hosts[index])
        assert await reaches(client, pod.ipv4, pod.ipv6)
        await settled(pod)
    assert seen == []
    assert mac_of(pod).octets[3:] == ip_address(pod.ipv4).packed[1:]


async def test_a_fixed_address_is_found_by_its_list(network: FloodLab) -> None:
    one = await network.start_pod(network.hosts[0], "10.9.0.1/24", "fd99::1/64")
    await network.start_pod(network.hosts[1], "10.9.0.2/24", "fd99::2/64")
    before = await count(one.host, "flooded_requests")
    assert await reaches(one, "10.9.0.2", "fd99::2")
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


async def test_a_reused_address_is_announced_only_after_another_mac(network: FloodLab) -> None:
    client, host = await network.start_pod(network.hosts[0]), network.hosts[3]
    await client.run(*STOP_PROBING)
    await settled(client)
    pod = await network.start_pod(host)
    derived, words = mac_of(pod), (f"{pod.ipv4}/12",)
    pod.ip("link set ethwe address 0a:00:00:00:00:07")
    assert await reaches(client, pod.ipv4, pod.ipv6)
    await settled(pod)
    await pod.detach()

    pod = await network.start_pod(host, *words)

    async def is_updated() -> bool:
        return (await client.run("ip", "neigh")).stdout.count(str(derived)) >= 2

    await until(is_updated, "the client has the new MAC address without asking")
    await settled(pod)
    await pod.detach()
    async with network.watching(client) as seen:
        pod = await network.start_pod(host, *words)
        assert await reaches(client, pod.ipv4, pod.ipv6)
    assert (seen, mac_of(pod)) == ([], derived)


async def test_a_mac_is_not_shared_with_a_container_that_gave_up_its_address(
    network: FloodLab,
) -> None:
    host = network.hosts[3]
    first = await network.start_pod(host)
    address = f"{first.ipv4}/12"
    await first.attach("10.9.0.3/24")
    await first.detach(address)
    second = await network.start_pod(host, address)
    assert mac_of(second) != mac_of(first)
    assert await reaches(network.pods[0], second.ipv4)
    await settled(second)


@pytest.mark.parametrize("group", ["239.1.2.3", "ff05::1:3"])
async def test_a_group_reaches_only_its_listeners(network: FloodLab, group: str) -> None:
    sender, *listeners = network.pods
    async with network.watching(sender) as seen:
        with ExitStack() as held:
            for listener in listeners:
                waited_s = await delivered(sender, held.enter_context(listening(listener, group)))
                print(f"a fresh join got traffic after {waited_s:.2f} s")
    assert seen == []


async def test_a_join_floods_nothing_and_one_flood_finds_a_listener(network: FloodLab) -> None:
    sender, listener = network.pods[1], network.pods[2]
    await settled(await network.start_pod(sender.host, "10.9.0.4/24"))  # a second subnet
    sender.ip(f"neigh replace {listener.ipv4} lladdr {mac_of(listener)} dev ethwe nud permanent")
    with listening(sender, "239.1.2.4") as ipv4, listening(sender, "ff05::1:4") as ipv6:
        await sender.host.stop_weft()
        listener.ip("neigh flush dev ethwe")
        async with network.watching(listener) as seen:
            await sender.host.start_weft(*OPTIONS, peers=[network.hosts[0].address])
            await sender.host.wait_established(5)
            await network.wait_for_listeners(listener)
        # its two listeners may report before the joining host has all records
        assert [one for one in seen if "224.0.0.22" not in one and "ff02::16" not in one] == []
        for sock in (ipv4, ipv6):  # the new router knows of them only by its queries
            await delivered(network.pods[0], sock)

    silent = await network.start_pod(listener.host)
    sender.ip(f"neigh replace {silent.ipv4} lladdr {mac_of(silent)} dev ethwe nud permanent")

    async def is_located() -> bool:
        return str(mac_of(silent)) in str((await sender.host.report())["Router"]["MACs"])

    await settled(silent)
    assert not await is_located()
    with listening(silent, silent.ipv4) as sock:
        async with network.watching(sender) as seen:
            send(sender, silent.ipv4)
            await until(is_located, "the listener's router has answered")
            await delivered(sender, sock)
    assert len(seen) == 1

    async with network.watching(sender) as seen:  # what is unused is known across the restart
        await network.start_pod(sender.host)
    assert seen == []


async def test_a_listener_that_drops_queries_keeps_its_groups_through_a_crash(
    network: FloodLab,
) -> None:
    sender, host = network.pods[0], network.hosts[3]
    pod = await network.start_pod(host)
    pod.sysctl(  # so that no repetition of a report reaches the next router
        {
            "net/ipv4/conf/ethwe/igmpv3_unsolicited_report_interval": 10,
            "net/ipv6/conf/ethwe/mldv2_unsolicited_report_interval": 10,
        }
    )
    chain = "chain in { type filter hook input priority 0; meta l4proto != udp drop; }"
    await pod.run("nft", f"table inet test {{ {chain}; }}")

    async def has_status(text: str) -> bool:
        return text in await http_get(host, "/status")

    with ExitStack() as held:
        sockets = [held.enter_context(listening(pod, each)) for each in ("239.1.2.5", "ff05::1:5")]
        with listening(pod, "239.1.2.6") as left_meanwhile:
            await delivered(sender, left_meanwhile)
            await host.kill_weft()
        sockets += [held.enter_context(listening(pod, each)) for each in ("239.1.2.7", "ff05::1:7")]
        await host.start_weft(*OPTIONS, peers=[network.hosts[0].address])
        await until(
            lambda: has_status("listeners here: 4"), "the host lists the groups", poll_s=0.3
        )
        await network.wait_for_listeners(sender)
        for sock in sockets:
            await delivered(sender, sock)

    host.ip("tuntap add guest mode tap", "link set guest master weave up")
    await host.stop_weft()
    await host.start_weft(*OPTIONS, peers=[network.hosts[0].address])
    await until(lambda: has_status("behind guest"), "a VM's groups count as unknown", poll_s=0.3)
    host.ip("link del guest")


async def test_a_joined_lan_gets_every_group_and_no_query(network: FloodLab) -> None:
    sender, host = network.pods[0], network.hosts[4]
    host.ip(
        "link add lan type veth peer name far", "link set far up", "link set lan master weave up"
    )
    with host.capture("far") as capture:

        def arrives() -> bool:
            send(sender, "239.7.7.7")
            return any("239.7.7.7" in describe(each.data) for each in capture.packets())

        await until(arrives, "the LAN gets a group that nobody has joined")
        capture.clear()
        await host.stop_weft()
        await host.start_weft(*OPTIONS, peers=[network.hosts[0].address])

        async def is_limiting() -> bool:
            return await count(host, "contained_frames") > 0

        await network.start_pod(host)
        await until(is_limiting, "the new router limits floods")
        assert [each for each in capture.packets() if each.data[6:12] == QUERIER] == []


@pytest.mark.smoke
async def test_three_hosts_limit_their_floods() -> None:
    async with Lab(3, containers=0) as lab:
        seeds = "--ipalloc-init=seed=" + ",".join(host.peer_name for host in lab.hosts)
        await lab.start_weft(*RANGE, seeds, "--flood-limit=2", mesh=True)
        await lab.converged()
        network = FloodLab(lab)
        client, server = [await network.start_pod(host) for host in lab.hosts[:2]]
        await network.wait_for_listeners(client)
        async with network.watching(client) as seen:
            assert await reaches(client, server.ipv4)
            with listening(server, "239.1.2.3") as sock:
                await delivered(client, sock)
        assert [each for each in seen if f"tell {client.ipv4}" in each or "239.1.2.3" in each] == []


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
