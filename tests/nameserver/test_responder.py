"""Tests of DNS responses, compared with Weave Net's, and of the size limits of clients."""

from __future__ import annotations

import random
from collections import Counter
from ipaddress import IPv4Address, ip_network
from typing import Any

import dns.flags
import dns.message
import dns.name
import dns.rcode
import dns.rdatatype
import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.golden import load
from tests.nameserver.responders import ADDRESSES, addresses, ask, responder, scoped, tables
from tests.nameserver.world import ONE
from weftnet.nameserver.directory import Directory
from weftnet.nameserver.domain import Domain
from weftnet.nameserver.responder import (
    DATAGRAM_LEN_MAX,
    Responder,
    error_response,
)

VECTORS = load("dns_queries")


@pytest.mark.parametrize("vector", VECTORS["queries"], ids=lambda vector: vector["name"])
def test_queries_of_the_vectors(vector: dict[str, Any]) -> None:
    ours = responder()
    query, theirs = bytes.fromhex(vector["query"]), bytes.fromhex(vector["response"])
    response = ours.respond(query, tcp=vector["tcp"])
    wanted = dns.message.from_wire(theirs)
    if wanted.rcode() == dns.rcode.SERVFAIL:
        assert response is None  # the upstream resolver did not answer Weave Net
        return
    assert response is not None
    found = dns.message.from_wire(response)
    assert found.id == wanted.id
    assert found.question == wanted.question
    if vector["name"] == "weave.local":  # Weave Net denies its own domain, against RFC 8020
        assert (wanted.rcode(), found.rcode()) == (dns.rcode.NXDOMAIN, dns.rcode.NOERROR)
        return
    assert found.rcode() == wanted.rcode()
    if wanted.flags & dns.flags.TC:
        # names are compressed here, so more addresses fit
        assert found.flags == wanted.flags
        assert len(addresses(found)) > len(addresses(wanted))
        assert set(addresses(found)) < set(ADDRESSES["many"])
    else:
        assert found.flags == wanted.flags
        assert found.answer == wanted.answer


def test_many_addresses_by_size() -> None:
    ours = responder({"many": [f"10.32.1.{number}" for number in range(100)]})
    for payload, least in ((0, 29), (512, 28), (700, 40), (1232, 73), (65535, 100)):
        options: dict[str, Any] = {"use_edns": 0, "payload": payload} if payload else {}
        response = ask(ours, "many.weave.local.", **options)
        assert len(addresses(response)) >= least
        assert bool(response.flags & dns.flags.TC) == (least < 100)
        assert (response.edns >= 0) == bool(payload)
    assert len(addresses(ask(ours, "many.weave.local.", tcp=True))) == 100


@pytest.mark.slow
@given(st.integers(1, 400), st.integers(0, 5000))
def test_no_response_exceeds_the_clients_payload_size(count: int, payload: int) -> None:
    ours = responder({"many": [f"10.32.{at >> 8}.{at & 255}" for at in range(count)]})
    query = dns.message.make_query("many.weave.local.", "A", use_edns=0, payload=payload).to_wire()
    limit = min(max(payload, 512), DATAGRAM_LEN_MAX)
    for response in (ours.respond(query), ours.cached(query)):
        assert response is not None
        assert len(response) <= limit
        whole = len(addresses(dns.message.from_wire(response))) == count
        assert whole or len(response) + 16 > limit  # no further address fits


def test_every_address_comes_first_equally_often() -> None:
    ours = responder()
    query = dns.message.make_query("multi.weave.local.", "A").to_wire()
    assert ours.cached(query) is None
    first = ours.respond(query)
    assert first is not None
    seen = Counter[str]()
    for number in range(30):
        response = ours.cached(number.to_bytes(2, "big") + query[2:])
        assert response is not None
        found = dns.message.from_wire(response)
        assert found.id == number
        assert set(addresses(found)) == set(ADDRESSES["multi"])
        seen[addresses(found)[0]] += 1
    assert set(seen.values()) == {10}


def test_addresses_of_this_host_come_first_if_asked_for() -> None:
    theirs, ours = ["10.32.0.1", "10.32.0.2"], ["10.33.0.1", "10.33.0.2", "10.33.0.3"]
    known = tables({"web": theirs})
    for address in ours:
        known[0].add("web.weave.local.", "c", int(IPv4Address(address)))
    served = Responder(Directory(known, Domain()), 1, random.Random(1), prefer_local=True)
    query = dns.message.make_query("web.weave.local.", "A").to_wire()
    orders = set()
    for _ in range(6):
        response = served.cached(query) or served.respond(query)
        assert response is not None
        found = addresses(dns.message.from_wire(response))
        assert set(found[:3]) == set(ours)
        assert set(found[3:]) == set(theirs)
        orders.add(tuple(found))
    assert len(orders) == 6


def test_a_table_change_flushes_the_cache() -> None:
    known = tables({"web": ["10.32.0.1"]})
    served = Responder(Directory(known, Domain()), 1, random.Random(1))
    query = dns.message.make_query("web.weave.local.", "A").to_wire()
    served.respond(query)
    assert served.cached(query) is not None
    known[0].add("web.weave.local.", "c", 7)
    assert served.cached(query) is None
    assert len(addresses(ask(served, "web.weave.local."))) == 2


def test_an_unqualified_name_is_resolved_in_the_domain() -> None:
    response = ask(responder(), "WEB.")
    assert addresses(response) == ["10.32.0.1"]
    assert response.answer[0].name.to_text() == "WEB."
    assert ask(responder(), "intranet.").rcode() == dns.rcode.NXDOMAIN


@pytest.mark.parametrize(
    ("name", "kind"),
    [
        ("example.org.", "A"),
        (".", "NS"),
        ("com.", "DNSKEY"),
        ("local.", "SOA"),
        ("weave.local.", "DS"),
        ("notweave.local.", "A"),
        ("99.0.32.10.in-addr.arpa.", "PTR"),
        ("32.10.in-addr.arpa.", "SOA"),
        ("x.0.32.10.in-addr.arpa.", "PTR"),
        ("300.0.32.10.in-addr.arpa.", "PTR"),
        ("1.0.0.0.ip6.arpa.", "PTR"),
    ],
)
def test_queries_that_are_forwarded(name: str, kind: str) -> None:
    assert responder().respond(dns.message.make_query(name, kind).to_wire()) is None


def test_reverse_names() -> None:
    ours = responder({"web": ["10.32.0.1"], "also": ["10.32.0.1"]})
    response = ask(ours, "1.0.32.10.IN-ADDR.ARPA.", "PTR")
    assert [str(each) for rrset in response.answer for each in rrset] == ["also.weave.local."]
    other = ask(ours, "1.0.32.10.in-addr.arpa.", "SOA")
    assert (other.rcode(), other.answer) == (dns.rcode.NOERROR, [])


def test_malformed_queries() -> None:
    ours = responder()
    query = dns.message.make_query("web.weave.local.", "A").to_wire()
    assert ours.respond(query[:11]) == b""
    assert ours.respond(query[:2] + b"\x80" + query[3:]) == b""  # a response
    for broken in (query[:-3], query[:5] + b"\0" + query[6:]):
        assert ours.respond(broken) == query[:2] + b"\x81\x81" + bytes(8)  # FORMERR, header only
    update = query[:2] + b"\x28" + query[3:]
    assert ours.respond(update) == error_response(update, dns.rcode.NOTIMP)
    chaos = ask(ours, "web.weave.local.", "A", rdclass="CH")
    assert (chaos.rcode(), chaos.answer) == (dns.rcode.NOERROR, [])


@given(st.binary(max_size=100))
def test_any_bytes_get_a_response_an_error_or_nothing(data: bytes) -> None:
    ours = responder()
    ours.cached(data)
    response = ours.respond(data)
    if response:
        assert response[:2] == data[:2]
        assert response[2] & 0x80
        dns.message.from_wire(response, ignore_trailing=False)


@pytest.mark.parametrize("edns", [-1, 0])
def test_an_error_response_repeats_the_question_and_edns(edns):
    query = dns.message.make_query("WWW.example.org.", "AAAA", use_edns=edns)
    found = dns.message.from_wire(error_response(query.to_wire(), dns.rcode.SERVFAIL))
    assert (found.id, found.rcode(), found.edns) == (query.id, dns.rcode.SERVFAIL, edns)
    assert [each.to_text() for each in found.question] == ["WWW.example.org. IN AAAA"]


@given(st.lists(st.binary(max_size=70), max_size=6), st.binary(max_size=20))
def test_an_error_response_to_any_question_parses(labels, rest):
    name = b"".join(bytes((len(label),)) + label for label in labels)
    dns.message.from_wire(error_response(b"id\1\0\0\1" + bytes(6) + name + rest, 2))


def test_a_name_with_names_below_it_exists():
    known = tables({"db.prod": ["10.32.0.1"]})
    ours = Responder(Directory(known, Domain()), 1, random.Random(1))
    for name in ("weave.local.", "Prod.weave.local.", "prod."):
        found = ask(ours, name)
        assert (found.rcode(), found.answer) == (dns.rcode.NOERROR, [])
    known[0].forget({int(ONE)})
    assert ask(ours, "prod.weave.local.").rcode() == dns.rcode.NXDOMAIN
    assert ask(ours, "weave.local.").rcode() == dns.rcode.NOERROR
    (soa,) = ask(ours, "weave.local.", "SOA").answer
    assert soa.to_text() == "weave.local. 1 IN SOA weave.local. weave.local. 1 1 1 1 1"


def test_reverse_queries_for_unused_addresses_of_the_range_stay_here():
    networks = [ip_network("10.32.0.0/12")]
    ours = Responder(Directory(tables({}), Domain()), 1, random.Random(1), networks=networks)
    assert ask(ours, "255.255.47.10.in-addr.arpa.", "PTR").rcode() == dns.rcode.NXDOMAIN
    assert ours.respond(dns.message.make_query("0.0.48.10.in-addr.arpa.", "PTR").to_wire()) is None


@pytest.mark.parametrize("name", ["db", "DB", "db.shop"])
def test_a_container_of_docker_gets_the_addresses_in_its_subnets(name):
    (records,) = ask(scoped("10.40.1.0/24"), name).answer
    assert [each.address for each in records] == ["10.40.1.2"]
    assert not ask(scoped("10.40.1.0/24"), name, "AAAA").answer


@pytest.mark.parametrize("name", ["far", "unknown", "shop", "example.org", "."])
def test_other_names_are_left_to_dockers_resolver(name):
    assert scoped("10.40.1.0/24").respond(dns.message.make_query(name, "A").to_wire()) is None


def test_a_change_of_subnets_ends_cached_responses():
    ours, query = scoped("10.40.2.0/24"), dns.message.make_query("far", "A").to_wire()
    assert ours.respond(query) == ours.cached(query)
    ours.set_scope(scoped().scope)
    assert ours.cached(query) is None


@given(st.binary(max_size=80))
def test_any_query_of_a_container_of_docker(rest):
    response = scoped("10.40.1.0/24").respond(bytes(4) + b"\0\1" + bytes(6) + rest)
    assert response is None or response[2] & 0x80
