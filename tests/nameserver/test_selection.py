"""Tests of the addresses that a shared name gets, and of the names of hosts and single replicas."""

from __future__ import annotations

import random
from ipaddress import ip_address, ip_interface, ip_network

import dns.message
import dns.rcode
import pytest
from msgspec.structs import replace

from tests.nameserver.responders import addresses, ask
from tests.nameserver.world import NOW
from weftnet.base.ip import Family
from weftnet.contract.networks import NetworkEndpoint
from weftnet.mesh.gossip.dns_wire import NEW, Name
from weftnet.nameserver.directory import Directory, Membership, Runtime, Scope
from weftnet.nameserver.domain import Domain
from weftnet.nameserver.hosts import NamedHost
from weftnet.nameserver.responder import Responder, ScopedResponder
from weftnet.nameserver.table import NameTable

SHOP = Membership("shop", (ip_network("10.40.0.0/24"), ip_network("fd00::/120")), isolated=True)
HOSTS = [NamedHost(n, f"h{n}.host", (int(ip_address(f"192.0.2.{n}")),)) for n in (1, 2, 3)]
HOSTS.append(NamedHost(9, "laptop.host", (int(ip_address("192.0.2.9")),), is_client=True))
BOTH = ["10.40.0.1", "10.40.0.2"]


class Service:
    """The replicas "shop-app-1" of the hosts 1 and 2, as the host 3 knows them."""

    def __init__(self):
        tables = [NameTable(3, each) for each in Family]
        self.directory = Directory(tables, Domain(), lambda: HOSTS)
        self.directory.set_isolated(["shop"])
        self._endpoints = {}
        for origin in (1, 2):
            own = ip_interface(f"10.40.0.{origin}/24"), ip_interface(f"fd00::{origin}/120")
            names = "shop-app-1", "app"
            endpoint = NetworkEndpoint("shop", f"c{origin}", names[0], own, names)
            self._endpoints[origin] = endpoint
            self.directory.change_endpoints(origin, (), [endpoint])
            for table, address in zip(tables, own, strict=True):
                for version, name in enumerate(names):
                    entry = Name(f"{name}.shop.weave.local.", origin, f"c{origin}", int(address))
                    table.merge([(entry, NEW._replace(version=version))], NOW)

    def change(self, origin, **fields):
        gone = self._endpoints[origin]
        self._endpoints[origin] = replace(gone, **fields)
        self.directory.change_endpoints(origin, [gone], [self._endpoints[origin]])

    def client(self, runtime, *networks, forwards=True):
        if runtime is None:  # a program on the host
            return Responder(self.directory, 1, random.Random(1))
        scope = Scope(networks or (SHOP,), runtime, forwards)
        return ScopedResponder(self.directory, scope, 1, random.Random(1))


@pytest.fixture
def service():
    return Service()


def resolve(client, name, kind="A"):
    """Resolve a name as the server does, which tries the cache first."""
    query = dns.message.make_query(name, kind).to_wire()
    return sorted(addresses(dns.message.from_wire(client.cached(query) or client.respond(query))))


def targets(response):
    return sorted(f"{each.target}:{each.port}" for rrset in response.answer for each in rrset)


@pytest.mark.parametrize(
    ("runtime", "name"),
    [
        *((runtime, name) for runtime in Runtime for name in ("app", "app.weave.local")),
        (Runtime.DOCKER, "app.shop"),
        (None, "app.shop.weave.local"),
    ],
)
def test_a_shared_name_leads_to_the_replicas_that_can_serve(service, runtime, name):
    client = service.client(runtime)
    assert resolve(client, name) == BOTH
    service.change(1, ready=False)
    assert resolve(client, name) == ["10.40.0.2"]
    assert resolve(client, name, "AAAA") == ["fd00::2"]
    service.directory.set_unreachable(frozenset([2]))
    assert resolve(client, name) == BOTH  # none is left
    service.change(1, ready=True)
    assert resolve(client, name) == ["10.40.0.1"]
    service.directory.set_unreachable(frozenset())
    assert resolve(client, name) == BOTH


def test_an_external_address_does_not_depend_on_the_host_that_has_added_it(service):
    entries = [(Name("nas.weave.local.", n, "weave:extern", n), NEW) for n in (1, 2)]
    service.directory.tables[0].merge(entries, NOW)
    service.directory.set_unreachable(frozenset([2]))
    assert resolve(service.client(None), "nas.weave.local") == ["0.0.0.1", "0.0.0.2"]


def test_the_holder_keeps_its_name_while_it_cannot_serve(service):
    service.change(1, unique=True, term=1, ready=False)
    service.change(2, unique=True)
    service.directory.set_unreachable(frozenset([1]))
    assert resolve(service.client(Runtime.DOCKER), "app") == ["10.40.0.1"]


def test_a_ceded_name_is_not_left_to_dockers_resolver(service):
    for origin in (1, 2):
        service.change(origin, names=(), ceded=("app",), term=0)
    client = service.client(Runtime.DOCKER)
    assert ask(client, "app").rcode() == dns.rcode.NXDOMAIN
    assert client.lacks_name(dns.message.make_query("app", "A").to_wire())
    assert resolve(client, "app.h2.host.weave.local") == ["10.40.0.2"]


@pytest.mark.parametrize("runtime", [*Runtime, None])
def test_each_replica_has_a_name_whether_or_not_it_is_ready(service, runtime):
    client, app = service.client(runtime), "app" if runtime else "app.shop"
    service.change(2, ready=False)
    assert resolve(client, f"{app}.H2.host.weave.local") == ["10.40.0.2"]
    assert resolve(client, f"{app}.host.weave.local") == BOTH
    found = targets(ask(client, f"_9100._tcp.{app}.weave.local", "SRV"))
    label = "shop-app-1" if runtime is Runtime.PODMAN else "shop-app-1.shop"
    assert found == [f"{label}.h{n}.host.weave.local.:9100" for n in (1, 2)]
    assert [resolve(client, each.partition(":")[0]) for each in found] == [BOTH[:1], BOTH[1:]]


def test_hosts_have_names(service):
    client = service.client(Runtime.DOCKER)
    assert resolve(client, "h2.host.weave.local") == ["192.0.2.2"]
    assert resolve(client, "laptop.host.weave.local") == ["192.0.2.9"]
    assert resolve(client, "h2.host.weave.local", "AAAA") == []
    assert resolve(client, "host.weave.local") == ["192.0.2.1", "192.0.2.2", "192.0.2.3"]
    found = targets(ask(client, "_6782._tcp.host.weave.local", "SRV"))
    assert found == [f"h{n}.host.weave.local.:6782" for n in (1, 2, 3)]


@pytest.mark.parametrize(
    "name",
    ["host", "h4.host.weave.local", "app.h3.host.weave.local", "_65536._tcp.app.weave.local"],
)
def test_other_names_do_not_exist(service, name):
    assert ask(service.client(Runtime.OTHER), name, "SRV").rcode() == dns.rcode.NXDOMAIN


@pytest.mark.parametrize(
    "name",
    [
        "app.shop.host.weave.local",
        "app.shop.h1.host.weave.local",
        "_80._tcp.app.shop.weave.local",
        "host.weave.local",
    ],
)
def test_an_internal_network_learns_nothing_of_other_networks_or_the_hosts(service, name):
    other = Membership("blog", (ip_network("10.41.0.0/24"),), isolated=True, internal=True)
    client = service.client(Runtime.DOCKER, other, forwards=False)
    assert ask(client, name, "SRV").rcode() == dns.rcode.NXDOMAIN
