"""Tests of DNS names with IPv6 addresses: responses, gossip, unicasts and the state file."""

from __future__ import annotations

import random
from ipaddress import IPv4Address, ip_address, ip_network

import anyio
import dns.flags
import dns.message
import dns.rcode
import msgspec
import pytest

from tests.nameserver.responders import addresses, ask, responder, scoped, tables
from tests.nameserver.world import NOW, ONE, TWO, US, Clock, SimulatedDnsPeer
from weftnet.base.names import PeerName
from weftnet.mesh.gossip.dns_wire import NEW, Name, State, parse_address
from weftnet.nameserver import catch_up
from weftnet.nameserver.catch_up import BATCH, PAUSE_S
from weftnet.nameserver.channel import EARLY_S
from weftnet.nameserver.directory import Directory
from weftnet.nameserver.domain import Domain
from weftnet.nameserver.registry import OwnedNames, Row
from weftnet.nameserver.resolvers import parse
from weftnet.nameserver.responder import Responder
from weftnet.nameserver.store import NameStore
from weftnet.nameserver.wire import WIRE4, WIRE6, encode_request
from weftnet.state.store import StateStore

MAPPED = "fd00:32::a20:1"
WEB = Name("web.weave.local.", int(ONE), "c0ffee", int(ip_address(MAPPED)))
NAMES = {"both": ["10.32.0.1", MAPPED], "old": ["10.32.0.2"], "a.new": ["fd00:32::a20:3"]}


def reverse(address: str) -> str:
    return f"{ip_address(address).reverse_pointer}."


def message(*entries: tuple[Name, State], wire=WIRE6) -> bytes:
    return wire.encode_message(NOW, wire.encode_entries(entries))


# Responses ---------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("name", "kind", "found"),
    [
        ("both", "A", ["10.32.0.1"]),
        ("both", "AAAA", [MAPPED]),
        ("old", "AAAA", []),
        ("a.new", "A", []),
        ("a.new", "AAAA", ["fd00:32::a20:3"]),
        ("new", "AAAA", []),
    ],
)
def test_a_name_has_the_records_of_its_families_and_no_error_for_others(name, kind, found):
    response = ask(responder(NAMES), f"{name}.weave.local.", kind)
    assert (response.rcode(), addresses(response)) == (dns.rcode.NOERROR, found)


def test_many_addresses_are_truncated_by_their_own_length():
    ours = responder({"many": [f"fd00::{number:x}" for number in range(1, 41)]})
    response = ask(ours, "many", "AAAA", use_edns=False)
    assert (len(addresses(response)), bool(response.flags & dns.flags.TC)) == (17, True)
    assert len(addresses(ask(ours, "many", "AAAA", tcp=True))) == 40


def test_a_change_of_the_ipv6_table_ends_cached_responses():
    both = tables(NAMES)
    ours = Responder(Directory(both, Domain()), 1, random.Random(1))
    query = dns.message.make_query("both", "AAAA").to_wire()
    assert ours.respond(query) == ours.cached(query)
    both[1].forget({int(ONE)})
    assert ours.cached(query) is None


def test_reverse_names():
    networks = [ip_network("10.32.0.0/12"), ip_network("fd00:32::a20:0/108")]
    ours = Responder(Directory(tables(NAMES), Domain()), 1, random.Random(1), networks=networks)
    for name in (reverse(MAPPED), reverse(MAPPED).upper()):
        assert str(ask(ours, name, "PTR").answer[0][0]) == "both.weave.local."
    assert ask(ours, reverse("fd00:32::a20:2"), "PTR").rcode() == dns.rcode.NXDOMAIN
    whole = reverse(MAPPED)
    foreign = (reverse("2001:db8::1"), reverse("::a20:1"), reverse("::a20:9"))
    for name in (*foreign, whole[2:], f"0.{whole}", f"0{whole}", f"x{whole[1:]}", "ip6.arpa."):
        assert ours.respond(dns.message.make_query(name, "PTR").to_wire()) is None, name


def test_a_container_of_docker_gets_the_mapped_addresses_in_its_subnets():
    ours = scoped("10.40.2.0/24", "fd00:32::a28:200/120")
    assert addresses(ask(ours, "db", "AAAA")) == ["fd00:32::a28:202"]
    assert addresses(ask(ours, "far", "AAAA")) == []


def test_resolvers_are_compared_in_one_spelling():
    text = "nameserver FD00:0::0035\nnameserver fd00::35\nnameserver fe80::1%eth0\n"
    assert parse(text.encode()).servers == ("fd00::35", "fe80::1%eth0")


# Messages ----------------------------------------------------------------------------------------


def test_the_form_on_the_wire():
    row = [WEB.hostname, WEB.origin, WEB.container, ip_address(MAPPED).packed, 3, NOW]
    head = b"\1" + NOW.to_bytes(8, "big")
    assert message((WEB, State(3, NOW))) == head + msgspec.msgpack.encode([row])
    later = head + msgspec.msgpack.encode([[*row, "appended"]])
    assert WIRE6.decode(later) == (NOW, [(WEB, State(3, NOW))])


def test_each_channel_takes_only_its_family():
    ipv4, ipv6 = (
        SimulatedDnsPeer(US, ONE).channel,
        SimulatedDnsPeer(US, ONE, has_prefix=True).channel,
    )
    ipv4.on_gossip(message((WEB._replace(addr=1 << 40), NEW), wire=WIRE4), 0.0)
    ipv6.on_gossip(message((WEB._replace(addr=0x0A200001), NEW)), 0.0)
    assert (len(ipv4.table), len(ipv6.table)) == (0, 0)


@pytest.mark.parametrize("data", [b"", b"\1", b"\2", b"\2\x91\x01", b"\3" * 20, message()[:-1] * 2])
def test_malformed_messages_are_counted(data):
    channel = SimulatedDnsPeer(US, ONE, has_prefix=True).channel
    channel.on_unicast(ONE, data, 0.0)
    channel.on_broadcast(ONE, data, 0.0)
    assert (channel.damaged, channel.take_unicasts()) == (2, [])


@pytest.mark.parametrize("text", ["::1", "::10.32.0.1", "fe80::1%eth0", "fd00::1/64", "10.32", ""])
def test_texts_that_are_no_address_of_an_entry(text):
    assert parse_address(text) is None


# Requests ----------------------------------------------------------------------------------------


def requests(router: SimulatedDnsPeer) -> list[tuple[PeerName, bytes]]:
    router.clock.now += PAUSE_S
    return router.channel.take_unicasts()


def test_a_peer_responds_only_with_what_the_other_lacks():
    clock = Clock()
    ours = SimulatedDnsPeer(US, clock=clock, has_prefix=True)
    theirs = SimulatedDnsPeer(ONE, US, clock=clock, has_prefix=False)
    theirs.channel.add(WEB.hostname, WEB.container, WEB.addr)
    ours.meet(ONE)
    assert ours.channel.take_unicasts() == [], "a neighbour's table may still come"
    ((peer, request),) = requests(ours)
    assert (peer, requests(ours)) == (ONE, [])
    theirs.channel.on_unicast(US, request, 0.0)
    ((_, response),) = theirs.channel.take_unicasts()
    ours.channel.on_unicast(ONE, response, 0.0)
    assert ours.state() == {WEB: NEW}

    ours.held[ONE].uid += 1  # it has restarted
    ours.channel.topology_changed()
    ((_, request),) = requests(ours)
    theirs.channel.on_unicast(US, request, 0.0)
    assert theirs.channel.take_unicasts() == []


def test_a_network_without_ipv6_sends_nothing():
    ours = SimulatedDnsPeer(US, has_prefix=False)
    ours.meet(ONE)
    assert (ours.woken, requests(ours), ours.channel.complete()) == (0, [], None)


def test_the_entries_of_a_rolled_back_router_are_removed_for_good():
    ours = SimulatedDnsPeer(US, ONE, has_prefix=True)
    ours.channel.on_gossip(message((WEB, NEW)), 0.0)
    ours.channel.set_legacy_peers([ONE])
    assert ours.state() == {}
    ours.channel.on_gossip(message((WEB, NEW)), 0.0)  # of a neighbour that does not know yet
    assert (ours.state(), requests(ours)) == ({}, [])
    ours.channel.set_legacy_peers([])  # it was only cut off
    assert [peer for peer, _ in requests(ours)] == [ONE]


def test_requests_are_paced():
    ours = SimulatedDnsPeer(US, *map(PeerName.from_int, range(1, BATCH + 2)), has_prefix=True)
    ours.channel.topology_changed()
    assert len(requests(ours)) == BATCH
    assert ours.channel.take_unicasts() == []
    assert (len(requests(ours)), ours.channel.has_unicasts) == (1, False)


def asked_by(*peers: PeerName, known: bool) -> SimulatedDnsPeer:
    ours = SimulatedDnsPeer(ONE, *(peers if known else ()), has_prefix=False)
    ours.channel.add(WEB.hostname, WEB.container, WEB.addr)
    for peer in peers:
        ours.channel.on_unicast(peer, encode_request({int(ONE): bytes(16)}), 0.0)
    return ours


def test_a_response_waits_for_a_route_but_not_for_ever():
    ours = asked_by(US, TWO, known=False)
    assert requests(ours) == []
    ours.meet(US)
    assert ours.channel.take_unicasts() == [(US, message((WEB, NEW)))]
    ours.clock.now += EARLY_S
    assert (requests(ours), ours.channel.has_unicasts) == ([], False)


def test_responses_cannot_fill_the_send_queue(monkeypatch):
    monkeypatch.setattr(catch_up, "RESPONSE_BYTES_MAX", 2 * len(message((WEB, NEW))))
    ours = asked_by(*map(PeerName.from_int, range(1, 6)), known=True)
    assert [len(requests(ours)) for _ in range(4)] == [2, 2, 1, 0]


# The state file ----------------------------------------------------------------------------------


def test_stored_names_keep_the_form_that_releases_without_ipv6_read(tmp_path):
    rows = {Row(WEB.hostname, WEB.addr), Row(WEB.hostname, int(IPv4Address("10.32.0.1")))}
    held = {"web": OwnedNames(rows, is_attached=True, primary=WEB.hostname)}
    with StateStore.open(f"{tmp_path}/") as state:
        anyio.run(NameStore(state).save, held)
        assert NameStore(state).load() == held
        ((text,),) = state.rows("SELECT value FROM setting WHERE key = 'names:web'")
    # they skip each line whose second word is not an IPv4 address
    assert text.split("\n") == [
        "attached",
        "web.weave.local. 10.32.0.1",
        f"web.weave.local. {MAPPED}",
        "primary web.weave.local.",
    ]
