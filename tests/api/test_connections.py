"""Tests that status, metrics and the web UI show the path to each peer."""

from __future__ import annotations

from msgspec.structs import replace

from tests.api.views import THEM, forwarder, member, node, pair
from tests.ui.views import details, overview
from weftnet.api.views import connections, metrics, status
from weftnet.api.views.printable import json_text
from weftnet.api.views.report import build
from weftnet.api.views.warnings import warnings
from weftnet.base.names import PeerName
from weftnet.contract.ipc import UnicastRoute
from weftnet.contract.status import PeerRecord

DIRECT, RELAYED, IDLE, LOST = (PeerName.parse(f"ce:0{n}:00:00:00:0{n}") for n in range(3, 7))


def network(*, is_thin=False, has_paths=True):
    others = (DIRECT, RELAYED, IDLE, LOST)
    peers = (*pair(), *(PeerRecord(str(name), f"host{n}") for n, name in enumerate(others, 3)))
    view = node(member(peers=peers, thin_mesh=is_thin))
    routes = tuple(UnicastRoute(each.octets, THEM.octets) for each in (THEM, *others[:3]))
    path = forwarder(peer=DIRECT.octets, nick="host3", addr="203.0.113.3:6783", nat=True)
    return replace(
        view,
        snapshot=replace(view.snapshot, unicast=routes, paths=has_paths),
        report=replace(view.report, paths=(path,), relayed={RELAYED.octets: 'a "NAT"\x1b'}),
    )


def test_status_has_a_line_for_each_peer():
    first_frame = "a direct path opens with the first frame"
    connection, *others = status.connections(build(network())).splitlines()
    assert connection == status.connections(build(node())).rstrip("\n")
    assert [" ".join(each.split()) for each in others] == [
        f"<> 203.0.113.3:6783 direct sleeve {DIRECT}(host3) nat=true mtu=1438",
        f".. - relayed {RELAYED}(host4) via={THEM}(host2) reason=\"a 'NAT'\\x1b\"",
        f'.. - idle {IDLE}(host5) via={THEM}(host2) reason="{first_frame}"',
        f'.. - unreachable {LOST}(host6) reason="no chain of established connections leads there"',
    ]
    counts = "Paths: 1 connection, 1 direct, 1 relayed, 1 idle, 1 unreachable (thin mesh)\n"
    assert counts in status.summary(build(network(is_thin=True)))
    assert "Paths" not in status.summary(build(node()))


def test_a_node_without_paths_says_so():
    record = connections.peer_paths(network(has_paths=False))[3]
    assert (record.route, record.via) == ("relayed", str(THEM))
    assert record.reason == "direct paths are turned off on this node"


def test_metrics_of_a_thin_mesh_only_count_idle_peers():
    full, thin = (
        metrics.exposition(build(network(is_thin=each))).decode() for each in (False, True)
    )
    assert f'weft_peer_tx_bytes_total{{nickname="host3",peer="{DIRECT}"}} 8000' in thin
    assert f'route="relayed",via="{THEM}"}} 1' in thin
    assert 'weft_routes{route="idle"} 1' in thin
    assert (str(IDLE) in full, str(IDLE) in thin) == (True, False)


def test_the_web_ui_names_the_relay():
    direct, idle, relayed = (details(overview(network()), each) for each in (DIRECT, IDLE, RELAYED))
    assert (direct["State"], idle["State"]) == ("direct", "idle")
    assert direct["Direct path"] == "through a NAT"
    assert (relayed["State"], relayed["Relayed by"]) == ("relayed by host2", "host2")


def test_loss_is_shown_everywhere():
    view = node(forwarders=(forwarder(loss=0.6, lossy=True, degraded="lossy"),))
    assert status.connections(build(view)).endswith(' mtu=1438 loss=60% degraded="lossy"\n')
    assert '"Loss":0.6' in json_text(connections.own_connections(view))
    sample = f'weft_peer_loss_ratio{{nickname="host2",peer="{THEM}"}} 0.6\n'
    assert sample in metrics.exposition(build(view)).decode()
    assert details(overview(view), THEM)["Packet loss"] == "60 %"
    (warning,) = warnings(view)
    assert (warning.code, warning.text.endswith("(host2) (60%)")) == ("link-lossy", True)


def test_a_detour_around_a_lossy_link_has_that_reason():
    view = node(forwarders=(forwarder(lossy=True),))
    detour = replace(view.snapshot, unicast=(UnicastRoute(THEM.octets, DIRECT.octets),))
    (path,) = connections.peer_paths(replace(view, snapshot=detour))
    assert (path.route, path.reason) == ("relayed", "its connection loses many packets")


def test_a_stray_loss_changes_no_line_that_scripts_read():
    view = node(forwarders=(forwarder(loss=0.02),))
    assert (status.connections(build(view)), warnings(view)) == (
        status.connections(build(node())),
        [],
    )
    assert b"weft_peer_loss_ratio{" not in metrics.exposition(build(node())), "unknown is not zero"


def test_status_says_what_is_still_flooded():
    assert "Floods" not in status.summary(build(node()))
    assert "Floods: limited, except multicast\n" in status.summary(build(node(limits_floods=True)))
