"""Tests of the web UI's search, and of the tables of networks and containers that it filters."""

from __future__ import annotations

import hashlib
from ipaddress import IPv4Interface

import pytest
from msgspec.structs import replace

from tests.api.networks import ENDPOINTS, NETWORKS, endpoint
from tests.ui.network import SimulatedMeshView, name_of
from tests.ui.views import overview, table, text
from weftnet.api.views.network_records import NetworksView
from weftnet.contract.members import MemberRecord, MemberRole, MembersView
from weftnet.contract.networks import NetworkEndpoint
from weftnet.host.service import HostView
from weftnet.mesh.gossip.dns_wire import NEW, Name
from weftnet.nameserver.status import NamesView
from weftnet.ui.overview import Container
from weftnet.ui.page import ROWS_MAX, page
from weftnet.ui.search import Query

PERSIAN = "\u0633\u0631\u0648\u0631\u200c\u0647\u0627"


def app(number: int) -> NetworkEndpoint:
    ident = hashlib.sha256(str(number).encode()).hexdigest()
    address = IPv4Interface(f"10.32.64.{number}/16")
    return NetworkEndpoint("weave", ident, f"app-{number}", (address,))


def shown(find: str = "", networks=NETWORKS, endpoints=None):
    """Return the page of h1, whose key contains "db". The fifth host is dead."""
    names = [(Name("db.weave.local.", int(name_of(1)), "c1", 0x0A200009), NEW)]
    names += [(Name("db-old.weave.local.", int(name_of(1)), "c2", 1), NEW._replace(tombstone=1))]
    node = replace(
        SimulatedMeshView(["h1", "h2", "h3", PERSIAN, "h5"], unreachable={4}).view(),
        host=HostView(("10.32.0.77/16",), {}),
        names=NamesView("weave.local.", (), (), 1, 1, 0, lambda: names, {}),
        members=MembersView(
            "", True, "", (MemberRecord(str(name_of(0)), "h1", "db" * 32, MemberRole.ADMIN),)
        ),
    )
    others = [endpoint("weave", name, "10.32.70.1/16") for name in ("a-db", "db", "shop_backup")]
    endpoints = endpoints or {**ENDPOINTS, name_of(2): [*map(app, range(1, 226)), *others]}
    own = Container(b"shop-app-1".hex(), "shop-app-1", "eth0", ("10.32.4.1/22",))
    listed = NetworksView(node, networks, endpoints, ()).listed()
    return page(overview(node, containers=[own], networks=listed), Query(find=find))


def test_exact_matches_come_first_and_parts_of_ids_do_not_match():
    assert sum("db" in app(number).container for number in range(1, 226)) > 30
    root = shown("db")
    assert [row[:3] for row in table(root, "hits")] == [
        ["db", "container", "h3"],
        ["shop-db-1 (db)", "container", "h2"],
        ["db.weave.local", "DNS name", "h2"],
        ["a-db", "container", "h3"],
    ]
    assert text(root, "matches") == "4 matches"
    assert [row[0] for row in table(root, "endpoints")] == ["db", "shop-db-1", "a-db"]
    assert table(root, "list") == []


@pytest.mark.parametrize(
    ("find", "name", "host"),
    [
        (" App-1 ", "app-1", "h3"),
        ("app-1.", "app-1", "h3"),
        ("\uff44\uff42", "db", "h3"),
        ("DB.weave.local.", "db.weave.local", "h2"),
        ("10.32.64.1", "app-1", "h3"),
        ("10.32.64.", "app-1", "h3"),
        (app(7).container, f"app-7 ({app(7).container[:12]})", "h3"),
        (app(7).container[:6], f"app-7 ({app(7).container[:12]})", "h3"),
        ("10.32.0.77", "h1", "h1"),
        ("10.99.0.1", "h2", "h2"),
        (str(name_of(2)), f"h3 ({name_of(2)})", "h3"),
        (PERSIAN, PERSIAN, PERSIAN),
        (PERSIAN.replace("\u200c", ""), PERSIAN, PERSIAN),
        ("10.32.250.1", "10.32.250.1", "h5 (unreachable)"),
    ],
)
def test_the_best_match_names_its_host(find, name, host):
    first = table(shown(find), "hits")[0]
    assert (first[0], first[2]) == (name, host)


def test_a_container_on_two_networks_is_one_match():
    assert table(shown("shop-app"), "hits") == [
        ["shop-app-1", "container", "h1", "10.32.4.1/22 10.32.8.1/22"]
    ]


def test_the_link_of_a_network_lists_only_its_containers():
    (link,) = (one for one in shown().iter("a") if one.text == "shop_back")
    assert link.get("href") == "/ui?find=network%3Ashop_back"
    assert [row[0] for row in table(shown("network:shop_back"), "endpoints")] == [
        *("shop-app-1", "shop-db-1")
    ]
    assert "shop_backup" in text(shown("shop_back"), "endpoints")


def test_the_containers_of_a_dead_host_are_said_to_be_missing():
    root = shown("was-on-h5")
    assert text(root, "matches") == "0 matches"
    for section in ("hits", "endpoints"):
        assert "the containers of hosts that are not reachable (h5)" in text(root, section)
    assert table(shown(), "networks")[1][-1] == "h1, h2, h5 (unreachable)"


def test_a_node_without_networks_says_that_it_knows_only_its_own_containers():
    root = page(overview(SimulatedMeshView.of(2).view(), containers=[]), Query(find="db"))
    assert "only the containers of its own host" in text(root, "hits")


def test_numbers_in_names_are_sorted_by_value_as_the_commands_do():
    wanted = [f"app-{number}" for number in range(1, 101)]
    assert [row[0] for row in table(shown("app-"), "endpoints")][:100] == wanted
    endpoints = {name_of(1): [app(number) for number in range(100, 0, -1)]}
    view = NetworksView(SimulatedMeshView.of(2).view(), (), endpoints, ())
    assert [one.label for one in view.endpoints()["Endpoints"]] == wanted


def test_the_tables_are_bounded_and_the_search_finds_the_rest():
    networks = [replace(NETWORKS[0], name=f"n{index}") for index in range(500)]
    endpoints = {name_of(1): [endpoint(one.name, "db", "10.32.4.1/22") for one in networks]}
    root = shown("", networks, endpoints)
    assert (len(table(root, "networks")), len(table(root, "endpoints"))) == (ROWS_MAX, ROWS_MAX)
    assert text(root, "networks-title") == "Networks (200 of 501)"
    assert [row[1] for row in table(shown("n499", networks, endpoints), "endpoints")] == ["n499"]
