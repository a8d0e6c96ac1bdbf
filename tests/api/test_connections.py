"""Status, metrics and web UI show the path to each peer."""

from __future__ import annotations

from msgspec.structs import replace

from tests.api.views import THEM, forwarder, member, node, pair
from weftnet.api.node_view import FloodsView, PeerView
from weftnet.api.views import connections, metrics, status
from weftnet.api.views.overview import overview
from weftnet.base.names import PeerName
from weftnet.contract.ipc import UnicastRoute

DIRECT, RELAYED, IDLE, LOST = (PeerName.parse(f"ce:0{n}:00:00:00:0{n}") for n in range(3, 7))


def network(*, is_thin=False, has_paths=True):
    others = (DIRECT, RELAYED, IDLE, LOST)
    peers = (*pair(), *(PeerView(name, f"host{n}") for n, name in enumerate(others, 3)))
    view = node(member(peers=peers, is_thin=is_thin))
    routes = tuple(UnicastRoute(each.octets, THEM.octets) for each in (THEM, *others[:3]))
    path = forwarder(peer=DIRECT.octets, nick="host3", addr="203.0.113.3:6783", nat=True)
    return replace(
        view,
        snapshot=replace(view.snapshot, unicast=routes, paths=has_paths),
        report=replace(view.report, paths=(path,), relayed={RELAYED.octets: 'a "NAT"\x1b'}),
    )


def test_status_has_a_line_for_each_peer():
    first_frame = "a direct path opens with the first frame"
    connection, *others = status.connections(network()).splitlines()
    assert connection == status.connections(node()).rstrip("\n")
    assert [" ".join(each.split()) for each in others] == [
        f"<> 203.0.113.3:6783 direct sleeve {DIRECT}(host3) nat=true mtu=1438",
        f".. - relayed {RELAYED}(host4) via={THEM}(host2) reason=\"a 'NAT'\\x1b\"",
        f'.. - idle {IDLE}(host5) via={THEM}(host2) reason="{first_frame}"',
        f'.. - unreachable {LOST}(host6) reason="no chain of established connections leads there"',
    ]
    counts = "Paths: 1 connection, 1 direct, 1 relayed, 1 idle, 1 unreachable (thin mesh)\n"
    assert counts in status.summary(network(is_thin=True))
    assert "Paths" not in status.summary(node())


def test_a_node_without_paths_says_so():
    record = connections.path_records(network(has_paths=False))[3]
    assert (record["Route"], record["Via"]) == ("relayed", str(THEM))
    assert record["Reason"] == "direct paths are turned off on this node"


def test_metrics_of_a_thin_mesh_only_count_idle_peers():
    full, thin = (metrics.exposition(network(is_thin=each)).decode() for each in (False, True))
    assert f'weft_peer_tx_bytes_total{{nickname="host3",peer="{DIRECT}"}} 8000' in thin
    assert f'route="relayed",via="{THEM}"}} 1' in thin
    assert 'weft_routes{route="idle"} 1' in thin
    assert (str(IDLE) in full, str(IDLE) in thin) == (True, False)


def test_the_web_ui_names_the_relay():
    hosts = {each.key: each for each in overview(network(), None, {}).hosts}
    assert (hosts[str(DIRECT)].state, hosts[str(IDLE)].state) == ("direct path", "idle")
    assert ("Direct path", "through a NAT") in hosts[str(DIRECT)].path
    assert hosts[str(RELAYED)].path[0] == ("Relayed by", "host2")


def test_status_says_what_is_still_flooded():
    assert "Floods" not in status.summary(node(floods=FloodsView("the network is small")))
    limited = FloodsView(multicast_flooded="the network has old routers", groups=3)
    line = "limited, except multicast (the network has old routers); groups with listeners here: 3"
    assert f"Floods: {line}\n" in status.summary(node(floods=limited))
