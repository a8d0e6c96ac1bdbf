"""Tests of which clients may query the node's DNS server, over real links."""

import socket
import subprocess

import anyio
import dns.message
import dns.rcode
import pytest

from tests.nameserver.responders import for_all, responder
from tests.native.namespace import in_new_netns
from tests.waiting import until_sync
from weftnet.base.address_plan import parse_plan
from weftnet.base.ip import Family
from weftnet.nameserver.clients import Clients
from weftnet.nameserver.forwarder import DnsForwarder
from weftnet.nameserver.resolvers import HostResolvers
from weftnet.nameserver.server import DnsServer

QUERY = dns.message.make_query("web.weave.local.", "A").to_wire()


def ip(*commands):
    subprocess.run(["ip", "-batch", "-"], input="\n".join(commands), text=True, check=True)


def add_link(name, kind, address):
    ip(f"link add {name} type {kind}", f"addr add {address} dev {name}", f"link set {name} up")


def responses(listen, clients, *targets):
    """Query a server at each target, by a connected socket as resolvers use it."""

    async def run():
        forwarder = DnsForwarder(HostResolvers(lambda: "/dev/null"), lambda _: False, clients, 1)
        found = []
        with DnsServer((listen, 53), for_all(responder()), forwarder, clients) as server:
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(server.run)
                for source, target in targets:
                    with (
                        socket.socket(Family.of(target).af, socket.SOCK_DGRAM) as sock,
                        anyio.fail_after(5),
                    ):
                        sock.bind((source, 0))
                        sock.connect((target, 53))
                        sock.send(QUERY)
                        await anyio.wait_readable(sock)
                        found.append(dns.message.from_wire(sock.recv(512)).rcode())
                tasks.cancel_scope.cancel()
        return found

    return anyio.run(run)


@in_new_netns
def test_only_the_host_and_its_containers_may_query():
    ip("link set lo up")
    add_link("weave", "bridge", "10.32.0.1/12")
    add_link("docker0", "bridge", "172.17.0.1/16")
    add_link("br0", "bridge", "192.0.2.1/24")
    add_link("eth1", "veth", "198.51.100.1/24")
    ip("route add default via 192.0.2.254")
    clients = Clients(1024, "weave")
    inside = ("127.0.0.1", "192.0.2.1", "10.40.0.7", "172.17.0.2")
    outside = ("192.0.2.99", "203.0.113.5", "198.51.100.2")
    assert [each for each in (*inside, *outside) if clients.allows(each)] == list(inside)
    (warning,) = clients.warnings()
    assert (warning.code, warning.subject) == ("dns-client-refused", "198.51.100.2")
    ip("link del docker0")
    clients.links_changed()
    assert not clients.allows("172.17.0.2")
    assert all(map(Clients(1024).allows, outside))


@in_new_netns
def test_ipv6_clients_follow_the_same_rules():
    ip("link set lo up")
    add_link("weave", "bridge", "fd00:32::a20:1/108 nodad")
    add_link("br0", "bridge", "2001:db8:1::1/64 nodad")
    add_link("eth1", "veth", "2001:db8:2::1/64 nodad")
    ip("addr add 192.0.2.1/24 dev br0", "route add default via 192.0.2.254")
    clients = Clients(1024, "weave")
    inside = ("::1", "fd00:32::a28:7")
    outside = ("2001:db8:1::99", "2001:db8:2::2", "2001:db8:3::1", "fe80::1")
    assert [each for each in (*inside, *outside) if clients.allows(each)] == list(inside)


@pytest.mark.parametrize(
    ("bridge", "greedy", "same", "other"),
    [
        ("weave", "10.32.0.5", "fd00:32::a20:5", "fd00:32::a20:6"),
        ("weave", "fd00:17::2", "fd00:17::2", "fd00:17::3"),
        (None, "2001:db8::1", "2001:db8::2", "2001:db8:0:1::1"),
        (None, "fd00:32::a20:5", "10.32.0.5", "fd00:32::a20:6"),
    ],
)
def test_a_client_has_one_share_for_all_its_addresses(bridge, greedy, same, other):
    clients = Clients(1024, bridge, parse_plan("fd00:32::/56"))
    while clients.take(greedy):
        pass
    assert (clients.take(same), clients.take(other)) == (False, True)
    clients.release(same, 2)
    assert clients.take(greedy)


@in_new_netns
def test_a_client_that_may_not_query_gets_refused(monkeypatch: pytest.MonkeyPatch):
    ip("link set lo up")
    clients = Clients(1024, "weave")
    monkeypatch.setattr(clients, "allows", "127.0.0.2".__eq__)
    targets = [(source, "127.0.0.1") for source in ("127.0.0.2", "127.0.0.3")]
    assert responses("127.0.0.1", clients, *targets) == [dns.rcode.NOERROR, dns.rcode.REFUSED]


@in_new_netns
def test_on_all_addresses_the_response_comes_from_the_one_queried():
    ip("link set lo up")
    targets = [("127.0.0.1", target) for target in ("127.0.0.7", "127.0.0.8")]
    assert responses("0.0.0.0", Clients(1024), *targets) == [dns.rcode.NOERROR] * 2
    ip("addr add fd00::7 dev lo nodad", "addr add fd00::8 dev lo nodad")
    # even without DAD, the kernel adds their routes from a work queue
    show = ["ip", "-6", "route", "show", "table", "local"]
    until_sync(lambda: subprocess.check_output(show).count(b"fd00::") == 2, "both are local")
    targets = [("::1", target) for target in ("fd00::7", "fd00::8")]
    with socket.socket(type=socket.SOCK_DGRAM) as ipv4:
        ipv4.bind(("0.0.0.0", 53))
        assert responses("::", Clients(1024), *targets) == [dns.rcode.NOERROR] * 2
