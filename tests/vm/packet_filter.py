"""Checks that the rules of the node's own tables act on packets.

Ref: docs/reference/host.md#the-packet-filter.
"""

from __future__ import annotations

import select
import socket
import struct
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from typing import Final

from tests.netns.flow_cache.pair import ComparedTraffic
from tests.policy.domains.packets import resolved
from tests.vm.probes import PORT, address_of, expect, source_seen
from tests.waiting import until
from weftnet.base.ip import Family, pack
from weftnet.lab.node import Node
from weftnet.policy.domains.interception import Diverted, Interception

_GROUPS: Final = {Family.IPV4: "239.7.7.7", Family.IPV6: "ff05::7"}
_ROUTER_PORT: Final = 6783


@contextmanager
def _member(node: Node, interface: str, family: Family) -> Iterator[socket.socket]:
    """Open a socket that has joined the group, and that gets no local copy of what it sends."""
    index = struct.pack("i", node.call(lambda: socket.if_nametoindex(interface)))
    group = pack(_GROUPS[family])
    with node.call(lambda: socket.socket(family.af, socket.SOCK_DGRAM)) as end:
        end.bind(("", PORT))
        if family is Family.IPV4:
            end.setsockopt(socket.IPPROTO_IP, socket.IP_ADD_MEMBERSHIP, group + bytes(4) + index)
            end.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_IF, bytes(8) + index)
            end.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_LOOP, 0)
        else:
            end.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_JOIN_GROUP, group + index)
            end.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_IF, index)
            end.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_LOOP, 0)
        yield end


def _has_datagram(end: socket.socket) -> bool:
    return bool(select.select([end], [], [], 0.2)[0])


async def _send_until_received(
    sender: socket.socket, receiver: socket.socket, family: Family
) -> None:
    def arrives() -> bool:
        sender.sendto(b"multicast", (_GROUPS[family], PORT))
        return _has_datagram(receiver)

    await until(arrives, "multicast reaches the sender's subnet")


async def multicast_stays_in_its_subnet(traffic: ComparedTraffic, family: Family) -> None:
    """Send from a local pod, a remote pod and the host, next to a container of another subnet."""
    network = traffic.cached
    stranger = network.lab.new_guest(network.hosts["h1"], f"stranger{family.version}")
    await stranger.attach(f"10.45.{family.version}.2/24")
    stranger.sysctl({f"net/ipv4/conf/{each}/rp_filter": 0 for each in ("all", stranger.interface)})
    try:
        for name, interface in (("a", "eth0"), ("c", "eth0"), ("h1", "weave")):
            with (
                _member(stranger, stranger.interface, family) as outside,
                _member(network.pods["b"], "eth0", family) as inside,
                _member(network.nodes[name], interface, family) as sender,
            ):
                await _send_until_received(sender, inside, family)
                assert not _has_datagram(outside), f"multicast of {name} reaches another subnet"
    finally:
        await stranger.detach()
        stranger.end()


async def multicast_does_not_return(traffic: ComparedTraffic, family: Family) -> None:
    """Send by a port in hairpin mode."""
    pods = traffic.cached.pods
    with _member(pods["a"], "eth0", family) as sender, _member(pods["b"], "eth0", family) as other:
        await _send_until_received(sender, other, family)
        assert not _has_datagram(sender), "the sender receives its own multicast"


async def port_security_drops_other_sources(traffic: ComparedTraffic, family: Family) -> None:
    """Send from an address that the pod was not given, and then from its own."""
    client, server = (traffic.cached.pods[name] for name in "ab")
    own = address_of(client, family)
    other = "10.46.0.9" if family is Family.IPV4 else "fd00:32::a2e:9"
    target = address_of(server, family), PORT
    expect(source_seen(client, server, *target), own)  # so that no datagram waits for ARP
    with server.call(lambda: socket.socket(family.af, socket.SOCK_DGRAM)) as receiver:
        receiver.bind(target)
        receiver.settimeout(10)
        for source in (other, own):
            with client.call(lambda: socket.socket(family.af, socket.SOCK_DGRAM)) as sender:
                sender.setsockopt(socket.IPPROTO_IP, socket.IP_TRANSPARENT, 1)
                sender.bind((source, 0))
                sender.sendto(b"x", target)
        expect(receiver.recvfrom(1)[1][0], own)


async def only_outbound_traffic_is_masqueraded(traffic: ComparedTraffic) -> None:
    """Connect to pods, and to the other host's underlay address."""
    pods, (first, second) = traffic.cached.pods, traffic.cached.lab.hosts
    for server in (pods["b"], pods["c"]):
        expect(source_seen(pods["a"], server, server.ipv4), pods["a"].ipv4)
    expect(source_seen(pods["a"], second, second.address), first.address)


async def pods_do_not_reach_routers(traffic: ComparedTraffic) -> None:
    """Connect to each host, through the chains ``input`` and ``forward``."""
    pod = traffic.cached.pods["a"]
    for host in traffic.cached.lab.hosts:
        assert source_seen(pod, host, host.address), f"{host.name} is unreachable"
        expect(source_seen(pod, host, host.address, _ROUTER_PORT), None)


async def a_forward_policy_of_drop_is_opened(traffic: ComparedTraffic) -> None:
    """Set the policy as Docker and ufw do."""
    network, pods = traffic.cached, traffic.cached.pods
    with ExitStack() as undoing:
        network.run("h2", "iptables-nft -P FORWARD DROP")
        undoing.callback(network.run, "h2", "iptables-nft -P FORWARD ACCEPT")
        await until(lambda: source_seen(pods["a"], pods["c"], pods["c"].ipv4), "a reaches c")


async def a_deleted_table_is_restored(traffic: ComparedTraffic) -> None:
    """Delete the table that masquerades."""
    network, (first, second) = traffic.cached, traffic.cached.lab.hosts
    network.run(first.name, "nft delete table ip weave")
    await until(
        lambda: source_seen(network.pods["a"], second, second.address) == first.address,
        "the pod is masqueraded again",
    )


async def saved_rules_load_at_boot(traffic: ComparedTraffic) -> None:
    """Load a host's ruleset where none of its interfaces exists."""
    network, pods = traffic.cached, traffic.cached.pods
    family = Family.IPV6
    with _member(pods["a"], "eth0", family) as sender, _member(pods["b"], "eth0", family) as other:
        await _send_until_received(sender, other, family)  # puts the port into a set
    saved = network.run("h1", "nft list ruleset")
    await network.lab.new_node("booted").run("nft", "-f", "-", stdin=saved.encode())


async def dns_responses_are_diverted_by_rules_that_load(traffic: ComparedTraffic) -> None:
    """Use nft_queue, which not every kernel that runs the other suites has."""
    lab, address = traffic.cached.lab, "127.0.0.1"
    node = lab.new_node("diverting")

    def divert() -> bytes:
        with closing(Interception()) as interception, socket.socket(type=socket.SOCK_DGRAM) as dns:
            ends = frozenset({address}), frozenset({(address, 53)})
            interception.divert(Diverted(*ends, frozenset({"a.example", "b.example"})))
            dns.bind((address, 53))
            interception.beat()
            dns.sendto(resolved("a.example", "192.0.2.1"), (address, PORT))
            expect(len(interception.queue.packets()), 1)
            assert b'"xt"' not in subprocess.check_output(["nft", "-j", "list", "ruleset"])
            return subprocess.check_output(["nft", "list", "ruleset"])

    await node.run("nft", "-f", "-", stdin=node.call(divert))
