"""Tests of a node's status texts and report, compared with golden text and Weave Net's keys."""

from __future__ import annotations

import json

from msgspec.structs import replace

from tests.api.views import THEM, decoded, forwarder, live, member, node, pair
from weftnet.api.node_view import NodeView
from weftnet.api.views import status
from weftnet.api.views.printable import json_text
from weftnet.api.views.report import build
from weftnet.base.names import PeerName
from weftnet.contract.ipc import PathMtuChanged, UnicastRoute
from weftnet.contract.status import LinkRecord, PeerRecord

THIRD = PeerName.parse("ce:03:00:00:00:03")


def _view(*, up: bool = True) -> NodeView:
    """Return the view of host1 in a line of three hosts."""
    one, two = pair()
    onward = LinkRecord(str(THIRD), "host3", "10.95.0.3:7000", True, True)
    back = LinkRecord(str(THEM), "host2", "10.95.0.2:41000", False, True)
    peers = (
        one,
        replace(two, connections=(*two.connections, onward)),
        PeerRecord(str(THIRD), "host3", 3, 3, 2, (back,)),
    )
    connection = live(state="established" if up else "pending")
    membership = member(
        peers=peers, connections=(connection,), peer_discovery=False, protocol_min_version=2
    )
    view = node(membership, forwarders=(forwarder(mtu=1410),), up=up, version="1.2.3")
    routes = (*view.snapshot.unicast, UnicastRoute(THIRD.octets, THEM.octets))
    return replace(view, snapshot=replace(view.snapshot, unicast=routes))


def test_summary() -> None:
    assert status.summary(build(_view())) == (
        "        Version: 1.2.3 (version check update disabled)\n"
        "\n"
        "        Service: router\n"
        "       Protocol: weave 2\n"
        "           Name: ce:01:00:00:00:01(host1)\n"
        "     Encryption: disabled\n"
        "  PeerDiscovery: disabled\n"
        "        Targets: 1\n"
        "    Connections: 1 (1 established)\n"
        "          Peers: 3 (with 4 established connections)\n"
        " TrustedSubnets: none\n"
        "         Router: ready (pid 20, weave by vethwe-bridge)\n"
        "          Paths: 1 connection, 1 relayed\n"
        "       Offloads: TCP joined, UDP joined, UDP segments to 1 of 1 peers\n"
    )


def test_summary_without_a_router() -> None:
    text = status.summary(build(_view(up=False)))
    assert "         Router: not running\n" in text
    assert "    Connections: 1 (1 pending)\n" in text


def test_connections() -> None:
    assert status.connections(build(_view(up=False))).startswith(
        "-> 10.95.0.2:6783        pending     sleeve ce:02:00:00:00:02(host2) \n"
    )
    assert status.connections(build(_view())).startswith(
        "-> 10.95.0.2:6783        established sleeve ce:02:00:00:00:02(host2) mtu=1410\n"
    )


def test_measured_mtu_without_a_report() -> None:
    neighbour = bytes.fromhex("ce0200000002")
    path_mtus = {neighbour: PathMtuChanged(neighbour, 1300, 1400)}
    measured = replace(_view(up=False), path_mtus=path_mtus)
    assert status.connections(build(measured)).splitlines()[0].endswith(" mtu=1300")


def test_peers_and_targets() -> None:
    assert status.peers(build(_view())) == (
        "ce:01:00:00:00:01(host1)\n"
        "   -> 10.95.0.2:6783        ce:02:00:00:00:02(host2)              established\n"
        "ce:02:00:00:00:02(host2)\n"
        "   <- 10.95.0.1:44843       ce:01:00:00:00:01(host1)              established\n"
        "   -> 10.95.0.3:7000        ce:03:00:00:00:03(host3)              established\n"
        "ce:03:00:00:00:03(host3)\n"
        "   <- 10.95.0.2:41000       ce:02:00:00:00:02(host2)              established\n"
    )
    assert status.targets(build(_view())) == "10.95.0.2\n"


def test_report() -> None:
    body = json.loads(json_text(build(_view())))
    router = body["Router"]
    assert body["Ready"] is True
    assert (router["Name"], router["NickName"]) == ("ce:01:00:00:00:01", "host1")
    assert router["UnicastRoutes"] == [
        {"Dest": "ce:01:00:00:00:01", "Via": "00:00:00:00:00:00"},
        {"Dest": "ce:02:00:00:00:02", "Via": "ce:02:00:00:00:02"},
        {"Dest": "ce:03:00:00:00:03", "Via": "ce:02:00:00:00:02"},
    ]
    assert router["BroadcastRoutes"][:2] == [
        {"Source": "ce:01:00:00:00:01", "Via": ["ce:02:00:00:00:02"]},
        {"Source": "ce:02:00:00:00:02", "Via": None},
    ]
    (connection,) = router["Connections"]
    assert list(connection.items())[:5] == [
        ("Address", "10.95.0.2:6783"),
        ("Outbound", True),
        ("State", "established"),
        ("Info", "sleeve ce:02:00:00:00:02(host2)"),
        ("Attrs", {"mtu": 1410, "name": "sleeve"}),
    ]
    assert router["MACs"] == [
        {
            "Mac": "62:66:3f:b7:2e:c1",
            "Name": "ce:02:00:00:00:02",
            "NickName": "host2",
            "LastSeen": "2023-11-14T22:13:20Z",
        }
    ]
    assert router["Interface"] == "vethwe-bridge (via tap)"
    assert len(router["Peers"]) == 3
    assert body["Counters"]["drop_stp"] == 2
    assert (body["Capture"], body["Loops"], body["BridgeRepairs"]) == ("tap", "one", 1)
    assert body["UptimeSeconds"] == 12.5


def test_report_without_a_router() -> None:
    body = decoded(_view(up=False))
    assert body["Ready"] is False
    assert body["Counters"] == {}
    assert body["Router"]["Interface"] is None
    assert body["Router"]["Port"] == 6783
