"""Who may query the node, on real links."""

import socket
import subprocess

import anyio
import dns.message
import dns.rcode
import pytest

from tests.nameserver.test_responder import responder
from tests.native.namespace import in_new_netns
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
        with DnsServer((listen, 53), responder(), forwarder, clients) as server:
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(forwarder.run)
                tasks.start_soon(server.run)
                for source, target in targets:
                    with socket.socket(type=socket.SOCK_DGRAM) as sock, anyio.fail_after(5):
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
