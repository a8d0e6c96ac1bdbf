"""Tests of the web UI's HTTP routes, and of the records that the web UI shows."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from xml.etree import ElementTree as ET

import pytest
from msgspec.structs import replace

from tests.api.served import Served
from tests.api.views import SEEDED, THEM, US, forwarder, live, member, node, seen, target
from tests.ui.network import container
from tests.ui.views import overview
from weftnet.api.ui import counts
from weftnet.api.views.report import build
from weftnet.contract.ipc import FlowCacheReport, UnicastRoute
from weftnet.ipam.status import PeerShare
from weftnet.mesh.gossip.dns_wire import NEW, Name
from weftnet.nameserver.status import NamesView
from weftnet.ui.overview import Host, State


@pytest.fixture
def served(tmp_path: Path) -> Iterator[Served]:
    api = Served(tmp_path)
    with api.running():
        yield api


def test_the_web_ui_and_its_parts_are_served(served: Served) -> None:
    with served.client(tcp=True) as client:
        answer = client.get("/ui")
        assert answer.status_code == 200
        assert answer.headers["content-type"] == "text/html; charset=utf-8"
        policy = answer.headers["content-security-policy"]
        assert policy.startswith("default-src 'none'; script-src 'self'; style-src 'self'; ")
        assert "unsafe" not in policy
        for name, kind in (
            ("page.js", "text/javascript; charset=utf-8"),
            ("page.css", "text/css; charset=utf-8"),
            ("icon.svg", "image/svg+xml"),
        ):
            assert f"/ui/{name}" in answer.text
            part = client.get(f"/ui/{name}")
            assert (part.status_code, part.headers["content-type"]) == (200, kind)
            assert part.headers["x-content-type-options"] == "nosniff"
        for path in ("/", "/ui/"):
            assert client.get(path).headers["location"] == "/ui"
        for path in ("/ui/page", "/ui/__init__.py", "/ui/%2e%2e/page.py"):
            assert client.get(path).status_code in (301, 404)


def test_an_unchanged_page_is_not_sent_again(served: Served) -> None:
    with served.client() as client:
        tag = client.get("/ui").headers["etag"]
        again = client.get("/ui", headers={"If-None-Match": tag})
        assert (again.status_code, again.content) == (304, b"")
        served.view = node(member(peers=()))
        assert client.get("/ui", headers={"If-None-Match": tag}).status_code == 200


def test_other_sites_get_nothing(served: Served) -> None:
    with served.client(tcp=True) as client:
        for path in ("/ui", "/ui/picture.svg", "/ui/page.js"):
            answer = client.get(path, headers={"Host": "rebound.example"})
            assert answer.status_code == 403
            answer = client.get(path)
            assert answer.headers["cross-origin-resource-policy"] == "same-origin"
            assert "access-control-allow-origin" not in answer.headers
            assert client.post(path).status_code in (403, 405)


@pytest.mark.slow
def test_picture(served: Served) -> None:
    with served.client() as client:
        answer = client.get("/ui/picture.svg")
    assert answer.headers["content-type"] == "image/svg+xml"
    assert ET.fromstring(answer.text).tag == "{http://www.w3.org/2000/svg}svg"


def hosts(**changes: object) -> dict[str, Host]:
    """Return the hosts that a node sees, by name."""
    view = replace(seen(SEEDED), **changes)
    return {host.name: host for host in overview(view).hosts}


def test_states_of_hosts() -> None:
    assert {name: host.state for name, host in hosts().items()} == {
        "host1": State.HERE,
        "host2": State.CONNECTED,
    }
    pending = member(connections=(live(state="pending"),))
    assert hosts(membership=pending)["host2"].state is State.PENDING
    relayed = member(connections=())
    detour = (UnicastRoute(THEM.octets, bytes(6)),)
    snapshot = replace(node().snapshot, connections=(), unicast=detour)
    assert hosts(membership=relayed, snapshot=snapshot)["host2"].state is State.RELAYED


def test_a_lost_host_is_there_once() -> None:
    unreachable = replace(
        SEEDED,
        shares=(PeerShare(US, "host1", 1, True, True), PeerShare(THEM, "host2", 1, False, False)),
    )
    alone = member(peers=member().peers[:1], connections=(target("failed", "no route to host"),))
    address = alone.connections[0].address
    found = hosts(ipam=replace(seen(SEEDED).ipam, status=unreachable), membership=alone)  # type: ignore[type-var]
    assert [found["host2"].state, found[address].state] == [State.UNREACHABLE] * 2
    known = replace(alone, remembered={str(THEM): address})
    found = hosts(ipam=replace(seen(SEEDED).ipam, status=unreachable), membership=known)  # type: ignore[type-var]
    assert found.keys() == {"host1", "host2"}
    assert found["host2"].address == address.removesuffix(":6783")


def test_a_peer_that_was_never_reached() -> None:
    failed = member(connections=(live(), target("failed", "no route\x1b", 3)))
    host = hosts(membership=failed)["10.95.0.9:6783"]
    assert (host.state, host.fault) == (State.UNREACHABLE, "no route\x1b")
    trying = member(connections=(live(), target("connecting")))
    assert hosts(membership=trying)["10.95.0.9:6783"].state is State.CONNECTING


def test_a_container_also_receives_what_the_flow_cache_delivers() -> None:
    cache = FlowCacheReport(delivered_bytes={"veth1": 100})
    view = replace(node(), report=replace(node().report, flow_cache=cache))
    assert counts(build(view), (container("web1", 1, "veth1"),), {"veth1": (7, 3)})["veth1"] == (
        3,
        107,
    )


def test_traffic_of_hosts_and_containers() -> None:
    view = node(forwarders=(forwarder(tx_bytes=10, rx_bytes=20),))
    attached = (container("web1", 1, "veth1"), container("", 2, "gone"))
    read = counts(build(view), attached, {"veth1": (7, 3)})
    assert read == {str(THEM): (20, 10), "veth1": (3, 7)}  # sent by them, received by them


def test_owners_and_use_of_addresses() -> None:
    entries = tuple(
        replace(entry, free=free) for entry, free in zip(SEEDED.entries, (32767, 1), strict=True)
    )
    found = overview(seen(replace(SEEDED, entries=entries)))
    assert [(piece.owner, piece.used) for piece in found.pieces] == [
        (str(US), 1),
        (str(THEM), 32767),
    ]
    assert [*found.owned.values(), *found.used.values()] == [32768, 32768, 1, 32767]
    assert found.free() == 32766


def test_the_search_finds_names_on_other_hosts(served):
    entries = [
        (Name("db.weave.local.", int(THEM), "c1", 0x0A200009), NEW),
        (Name("db-old.weave.local.", int(THEM), "c2", 0x0A20000A), NEW._replace(tombstone=1)),
    ]
    served.view = node(names=NamesView("weave.local.", (), (), 1, 1, 0, lambda: entries, {}))
    with served.client() as client:
        found = client.get("/ui?find=DB").text.partition("Found (1)")[2]
        assert "db.weave.local" not in client.get("/ui").text
    assert all(f">{text}<" in found for text in ("db.weave.local", "10.32.0.9", "host2"))
    assert "db-old" not in found


def test_a_node_without_router_or_addresses(served: Served) -> None:
    served.view = node(up=False)
    with served.client() as client:
        text = client.get("/ui").text
    assert "not ready" in text
    assert "This node allocates no addresses." in text
