"""Tests of which names a DNS client can resolve, depending on its networks and its runtime.

Ref: docs/protocol/dns.md#scopes.
"""

import random
from ipaddress import ip_address, ip_interface, ip_network

import dns.message
import dns.rcode
import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from tests.nameserver.responders import addresses, ask, tables
from tests.nameserver.world import ONE
from weftnet.contract.networks import NetworkEndpoint
from weftnet.nameserver.directory import Directory, Membership, Runtime, Scope
from weftnet.nameserver.domain import Domain
from weftnet.nameserver.responder import ScopedResponder

RANGE = ip_network("10.32.0.0/12")
WEAVE = Membership("weave", (RANGE,))
SHARED = Membership("shared", (RANGE,))
PROD = Membership("prod", (ip_network("10.42.1.0/24"), ip_network("fd00::/120")), isolated=True)
TEST = Membership("test", (ip_network("10.42.2.0/24"),), isolated=True)
BRIDGE = Membership("blog", (ip_network("172.18.0.0/16"),), is_ours=False)
EVERY_RUNTIME = pytest.mark.parametrize("runtime", Runtime)


def endpoint(network, names, *cidrs):
    return NetworkEndpoint(network, "c", "", (*map(ip_interface, cidrs),), (*names.split(),))


ENDPOINTS = [
    endpoint("prod", "prod-db db mail.example.org", "10.42.1.2/24", "fd00::2/120"),
    endpoint("test", "db", "10.42.2.2/24"),
    endpoint("weave", "db proxy", "10.32.0.2/12"),
    endpoint("shared", "db", "10.32.0.3/12"),
    endpoint("narrow", "cart", "10.40.1.2/24"),
]
LISTED = {
    "db": ["10.32.0.2", "10.32.0.3"],
    "db.prod": ["10.42.1.2"],
    "proxy": ["10.32.0.2", "10.32.0.9"],  # the second is on an old node
    "cart": ["10.40.1.2"],
}


def directory():
    made = Directory(tables(LISTED), Domain())
    made.tables[0].add("printer.weave.local.", "weave:extern", int(ip_address("192.0.2.7")))
    made.set_isolated(["prod", "test"])
    made.change_endpoints(int(ONE), (), ENDPOINTS)
    return made


def client(runtime, *networks, forwards=True, known=None):
    scope = Scope(networks, runtime, forwards)
    return ScopedResponder(known or directory(), scope, 1, random.Random(1), networks=[RANGE])


def query(name, kind="A"):
    return dns.message.make_query(name, kind).to_wire()


def found(responder, name, kind="A"):
    response = responder.respond(query(name, kind))
    return sorted(addresses(dns.message.from_wire(response))) if response else []


@EVERY_RUNTIME
@pytest.mark.parametrize("name", ["db", "DB", "db.weave.local"])
def test_each_network_has_its_own_db(runtime, name):
    for member, own in zip((PROD, TEST, WEAVE, SHARED), ENDPOINTS, strict=False):
        assert found(client(runtime, member), name) == [str(own.addresses[0].ip)]
    assert found(client(runtime, PROD), name, "AAAA") == ["fd00::2"]


@EVERY_RUNTIME
@pytest.mark.parametrize("search", ["", ".weave.local", ".dns.podman"])
def test_no_search_domain_crosses_the_border_of_an_isolated_network(runtime, search):
    for name in ("prod-db", "db.prod", "mail.example.org"):
        assert not found(client(runtime, TEST, WEAVE), name + search)
    assert not found(client(runtime, TEST), "proxy" + search)


@EVERY_RUNTIME
def test_released_names(runtime):
    assert found(client(runtime, WEAVE), "proxy") == LISTED["proxy"]
    assert found(client(runtime, SHARED), "proxy") == LISTED["proxy"]
    assert found(client(runtime, WEAVE), "cart.weave.local") == ["10.40.1.2"]
    assert found(client(runtime, TEST), "printer.weave.local") == ["192.0.2.7"]


@pytest.mark.parametrize("runtime", [Runtime.DOCKER, Runtime.PODMAN])
def test_a_subnet_inside_that_of_the_client_is_another_network(runtime):
    assert not found(client(runtime, WEAVE), "cart")


def test_dockers_rules():
    ours = client(Runtime.DOCKER, TEST, PROD)
    assert found(ours, "db") == ["10.42.2.2"]
    assert not found(ours, "db", "AAAA")
    for name in ("db.prod", "Mail.example.org", "mail.example.org.prod"):
        assert found(ours, name) == ["10.42.1.2"]
    linked = client(Runtime.DOCKER, TEST, replace(PROD, links=(("db", "prod-db"),)))
    assert found(linked, "db") == ["10.42.1.2"]
    assert client(Runtime.DOCKER, BRIDGE, TEST).respond(query("db")) is None
    assert found(client(Runtime.DOCKER, TEST, BRIDGE), "db") == ["10.42.2.2"]


def test_podmans_rules():
    ours = client(Runtime.PODMAN, TEST, PROD)
    assert found(ours, "db") == found(ours, "db.dns.podman") == ["10.42.1.2", "10.42.2.2"]
    assert ours.respond(query("db.prod")) is None
    assert ask(ours, "example.org.dns.podman").rcode() == dns.rcode.NXDOMAIN


@pytest.mark.parametrize("address", ["10.42.1.2", "fd00::2"])
def test_reverse_names(address):
    def names(*scope):
        response = client(*scope).respond(query(ip_address(address).reverse_pointer, "PTR"))
        answer = dns.message.from_wire(response).answer if response else []
        return [str(each) for records in answer for each in records]

    assert names(Runtime.DOCKER, PROD) == ["prod-db.prod."]
    assert names(Runtime.PODMAN, PROD) == ["prod-db.", "db.", "mail.example.org."]
    assert names(Runtime.DOCKER, WEAVE) == []


@EVERY_RUNTIME
@given(rest=st.binary(max_size=60))
def test_nothing_leaves_an_internal_network(runtime, rest):
    ours = client(runtime, PROD, forwards=False)
    usual = (query("example.org"), query("org", "NS"), query("x.weave.local", "DS"))
    for each in (*usual, bytes(4) + b"\0\1" + bytes(6) + rest):
        assert ours.respond(each) is not None


def test_a_change_of_endpoints_ends_cached_responses():
    known = directory()
    ours = client(Runtime.DOCKER, TEST, known=known)
    assert ours.cached(query("db")) is None
    assert found(ours, "db")
    assert ours.cached(query("db"))
    known.change_endpoints(int(ONE), ENDPOINTS, ())
    assert ours.cached(query("db")) is None
    assert not found(ours, "db")
    assert not known.container_at(int(ip_address("10.42.2.2")))
