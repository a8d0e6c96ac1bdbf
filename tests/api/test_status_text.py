"""Tests of status texts and the report in every state, compared with Weave Net 2.8.1's."""

from __future__ import annotations

import json
from typing import Any

import msgspec
import pytest

from tests.api.networks import ENDPOINTS, NETWORKS
from tests.api.views import THEM, US, decoded, forwarder, live, member, node, pair, sample, target
from weftnet.api.node_view import KnownNetworks
from weftnet.api.views import report, status
from weftnet.api.views.connections import own_connections
from weftnet.api.views.printable import json_bytes, json_text, printable
from weftnet.api.views.report import build
from weftnet.api.views.template import Template
from weftnet.base.names import PeerName
from weftnet.containers.attachments import AttachmentsView, Durations
from weftnet.contract.ipc import PathMtuChanged
from weftnet.contract.status import ConnectionRecord, LinkRecord, PeerRecord
from weftnet.contract.warnings import NodeWarning, WarningCode
from weftnet.host.service import HostView

STRANGER = PeerName.parse("ce:03::3")


def test_status_texts_match_the_vectors() -> None:
    view = node()
    for path, page in (
        ("/status/connections", status.connections),
        ("/status/peers", status.peers),
        ("/status/targets", status.targets),
    ):
        assert page(build(view)) == sample(path)["body"]


def test_summary_of_the_vectors() -> None:
    """Word for word up to the end of the router's section; ours comes behind it."""
    theirs = sample("/status")["body"].split("\n\n        Service: ipam")[0] + "\n"
    ours = status.summary(build(node()))
    assert ours.startswith(theirs)
    assert ours.removeprefix(theirs) == (
        "         Router: ready (pid 20, weave by vethwe-bridge)\n"
        "       Offloads: TCP joined, UDP joined, UDP segments to 1 of 1 peers\n"
    )


def test_summary_in_full() -> None:
    peers = (*pair(established=False), PeerRecord(str(STRANGER), "x", 1, 2, 2, ()))
    view = node(
        member(
            protocol_min_version=2,
            encryption=True,
            peer_discovery=False,
            targets=("a", "b:6783"),
            peers=peers,
            connections=(
                *(target("connecting"), target("failed", "no route"), target("waiting")),
                *(target("retrying", "x"), live(), live(state="pending"), live()),
            ),
            trusted_subnets=("10.0.0.0/8", "192.0.2.0/24"),
        ),
        mesh_warnings=(
            NodeWarning(WarningCode.NO_PASSWORD, "there is no password"),
            NodeWarning(WarningCode.NAME_COLLISION, "forged\n  Encryption: enabled"),
        ),
        up=False,
    )
    assert status.summary(build(view)) == (
        "        Version: 2.8.1 (version check update disabled)\n"
        "\n"
        "        Service: router\n"
        "       Protocol: weave 2\n"
        "           Name: ce:01:00:00:00:01(host1)\n"
        "     Encryption: enabled\n"
        "  PeerDiscovery: disabled\n"
        "        Targets: 2\n"
        "    Connections: 7 (2 established, 1 pending, 1 retrying, 1 failed, 1 connecting,"
        " 1 waiting)\n"
        "          Peers: 3 (with 2 pending connections)\n"
        " TrustedSubnets: 10.0.0.0/8, 192.0.2.0/24\n"
        "         Router: not running\n"
        "        Warning: forged\\x0a  Encryption: enabled [name-collision]\n"
        "        Warning: there is no password [no-password]\n"
    )


def test_peers_in_both_states() -> None:
    links = (
        LinkRecord(str(THEM), "h2", "b:1", True, True),
        LinkRecord(str(US), "h1", "c:1", False, False),
    )
    summary = status.summary(
        build(node(member(peers=(PeerRecord(str(STRANGER), "x", connections=links),))))
    )
    assert "          Peers: 1 (with 1 established, 1 pending connections)\n" in summary
    alone = status.summary(
        build(node(member(peers=(PeerRecord(str(US), "h1"),), connections=(), targets=())))
    )
    assert "          Peers: 1\n" in alone
    assert "    Connections: 0\n" in alone


_PEER = "ce:02:00:00:00:02(host2)"
_HOSTILE = r"ce:02:00:00:00:02(\x1b[2Jhost2\u202e)"
_DEGRADED = r"""rtt=0.038ms degraded="PMTU below '1438'\x0a" """.strip()
_LATER = "2023-11-14 22:14:02 +0000 UTC"
_HEAD = "-> 10.95.0.2:6783        established "


@pytest.mark.parametrize(
    ("connection", "changes", "line"),
    [
        (
            live(),
            {"rtt_us": 7400, "echoes": False},
            f"{_HEAD}sleeve {_PEER} mtu=1438 ack-time=7.4ms",
        ),
        (live(), {}, f"{_HEAD}sleeve ce:02:00:00:00:02(host2) mtu=1438"),
        (
            live(encrypted=True),
            {"cipher": "aes-256-gcm", "rtt_us": 421, "mtu": 1414},
            (
                f"{_HEAD}encrypted   sleeve {_PEER} encrypted=true mtu=1414"
                " cipher=aes-256-gcm rtt=0.42ms"
            ),
        ),
        (
            live(trusted=True, outbound=False, address="10.95.0.2:44843"),
            {"rtt_us": 38, "degraded": 'PMTU below "1438"\n'},
            f"<- 10.95.0.2:44843       established unencrypted sleeve {_PEER} mtu=1438 {_DEGRADED}",
        ),
        (
            live(state="pending", nick="\x1b[2Jhost2\u202e"),
            {},
            f"-> 10.95.0.2:6783        pending     sleeve {_HOSTILE} mtu=1438",
        ),
        (target("connecting"), {}, "-> 10.95.0.9:6783        connecting   "),
        (
            target("retrying", "connection refused"),
            {},
            "-> 10.95.0.9:6783        retrying    connection refused ",
        ),
        (
            target("failed", "no route to host", 12.0),
            {},
            f"-> 10.95.0.9:6783        failed      no route to host, retry: {_LATER} ",
        ),
        (
            target("failed", "connected to ourself"),
            {},
            "-> 10.95.0.9:6783        failed      connected to ourself, retry: never ",
        ),
        (
            target("waiting", retry_in_s=0.1),
            {},
            "-> 10.95.0.9:6783        waiting     until: 2023-11-14 22:13:51 +0000 UTC ",
        ),
    ],
)
def test_connection_lines(connection: ConnectionRecord, changes: dict[str, Any], line: str) -> None:
    view = node(member(connections=(connection,)), forwarders=(forwarder(**changes),))
    assert status.connections(build(view)) == f"{line}\n"
    (record,) = json.loads(json_text(own_connections(view)))
    assert list(record)[:5] == ["Address", "Outbound", "State", "Info", "Attrs"]
    assert record["State"] == connection.state
    assert (record["Name"] is None) == (connection.name is None) == (record["Attrs"] is None)
    assert printable(record["Info"]) in line or not record["Info"]


def test_what_the_mtu_is_taken_from() -> None:
    view = node(up=False)
    assert status.connections(build(view)).endswith("(host2) \n"), "nothing is known"
    measured = PathMtuChanged(THEM.octets, 1300, 1400)
    view = node(up=False, path_mtus={THEM.octets: measured})
    assert status.connections(build(view)).endswith(" mtu=1300\n"), "what was measured"
    assert status.connections(build(node())).endswith(" mtu=1438\n"), "what the router says"


def test_report_of_the_vectors() -> None:
    """Every key of the original's, in its order; every value that is not of its own machine."""
    theirs = json.loads(sample("/report", accept="application/json")["body"])
    ours = json.loads(json_text(build(node())))
    assert [key for key in ours if key in theirs] == ["Ready", "Version", "VersionCheck", "Router"]
    for key in ("Ready", "Version", "VersionCheck"):
        assert ours[key] == theirs[key]
    router, original = ours["Router"], theirs["Router"]
    assert [key for key in router if key in original] == list(original)
    different = {"Interface", "CaptureStats", "MACs", "Connections", "Peers"}
    for key in original.keys() - different:
        assert router[key] == original[key], key
    assert router["Peers"] == sorted(original["Peers"], key=lambda peer: str(peer["Name"]))
    assert list(router["CaptureStats"]) == list(original["CaptureStats"])
    assert [list(mac) for mac in router["MACs"]] == [list(original["MACs"][0])]
    (connection,), (same,) = router["Connections"], original["Connections"]
    assert {key: connection[key] for key in same} == same


def test_lists_without_elements_are_null_in_the_report() -> None:
    """As in the vectors: ``sessions.json``, hosts that nobody gave a target."""
    alone = PeerRecord(str(US), "host1")
    view = node(member(targets=(), connections=(), peers=(alone,)))
    router = json.loads(json_text(build(view)))["Router"]
    assert (router["Targets"], router["Connections"]) == (None, None)
    assert router["Peers"][0]["Connections"] is None
    assert router["TrustedSubnets"] == []
    assert list(build(view).router.targets) == []
    assert json.loads(json_text(own_connections(view))) == []
    template = "{{.Router.Targets}} {{len .Router.Targets}} {{json .Router.Targets}}"
    more = "{{range .Router.Connections}}x{{else}} none{{end}}{{if .Router.Targets}}x{{end}}"
    assert Template(template + more).render(build(view)) == "[] 0 null none"


def test_records_say_what_the_text_says() -> None:
    view = node(
        member(
            encryption=True,
            connections=(live(encrypted=True), target("failed", "refused", 12.0)),
        ),
        mesh_warnings=(NodeWarning(WarningCode.UDP_BLOCKED, "beware"),),
        forwarders=(forwarder(cipher="secretbox", rtt_us=1500, pmtu_bytes=1500, degraded="x"),),
    )
    secure, failed = json.loads(json_text(own_connections(view)))
    assert secure["Attrs"] == {"encrypted": True, "mtu": 1438, "name": "sleeve"}
    assert (secure["Cipher"], secure["RTTMilliseconds"]) == ("secretbox", 1.5)
    assert (secure["PathMTU"], secure["Degraded"], secure["Encrypted"]) == (1500, "x", True)
    assert (failed["Error"], failed["RetryAt"]) == ("refused", "2023-11-14T22:14:02Z")
    assert failed.keys() == secure.keys()
    summary = json.loads(json_text(report.summary(build(view))))
    assert summary["Router"]["Connections"] == {"established": 1, "failed": 1}
    assert summary["Router"]["PeerConnections"] == {"established": 2}
    assert summary["Warnings"] == ["beware"]


def test_peers_that_the_host_warns_of_have_their_nicknames() -> None:
    text = "ce:02:00:00:00:02 joins the same LAN, as ce:09:00:00:00:09 does"
    host = HostView((), {}, (NodeWarning(WarningCode.LAN_LOOP, text),))
    said = "ce:02:00:00:00:02(host2) joins the same LAN, as ce:09:00:00:00:09 does"
    assert f"Warning: {said} [lan-loop]\n" in status.summary(build(node(host=host)))
    assert said in decoded(node(host=host))["Warnings"]


def test_ports_that_somebody_keeps_changing() -> None:
    warnings = (NodeWarning(WarningCode.PORT_CHANGED, "port vethwepl1 keeps changing"),)
    view = node(containers=AttachmentsView(1, 0, Durations(), Durations(), 9, warnings))
    assert f"        Warning: {warnings[0]} [port-changed]\n" in status.summary(build(view))


def test_json_is_safe_on_a_terminal() -> None:
    hostile = 'a\x1b\x7f\x9b\u202e\u2028"\\'
    text = json_text({"nick": hostile})
    assert text.isprintable()
    assert json.loads(text) == {"nick": hostile}
    indented = json_bytes({"nick": hostile}, indent=4).decode()
    assert indented == f'{{\n    "nick": {json_text(hostile)}\n}}'
    assert printable("a\x00\x9b\u202e\U000e0001é") == "a\\x00\\x9b\\u202e\\U000e0001é"


def test_networks_and_containers_of_all_hosts_add_one_line() -> None:
    view = msgspec.structs.replace(node(), networks=KnownNetworks(NETWORKS, ENDPOINTS))
    before, line, after = status.summary(build(view)).partition(
        "       Networks: 3, with 4 containers on all hosts\n"
    )
    assert line
    assert before + after == status.summary(build(node()))
    assert report.summary(build(view))["AllHosts"] == {"Networks": 3, "Containers": 4}
