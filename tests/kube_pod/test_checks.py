"""Tests of the checks of the Nodes and of the pod address range, and of their remedies."""

from __future__ import annotations

import json
import random
from ipaddress import IPv4Network, IPv6Network

import pytest
from msgspec.structs import replace

from tests.api.views import SEEDED
from weftnet.base.address_plan import parse_plan
from weftnet.contract.warnings import NodeWarning, WarningCode
from weftnet.host.overlap import HostRoute
from weftnet.kube_api.nodes import ClusterNode, read_node
from weftnet.kube_pod.checks import RangeCheck, find_overlaps, other_pod_ranges, unusable_address
from weftnet.kube_pod.cluster_member import EventFilter
from weftnet.options.variables import SETTINGS, in_pod_terms

RANGE = IPv4Network("10.32.0.0/12")


def nodes(*addresses: str) -> list[ClusterNode]:
    return [ClusterNode(f"n{at}", str(at), one, None) for at, one in enumerate(addresses)]


def with_spec(spec: object) -> ClusterNode:
    return read_node(json.dumps({"metadata": {"name": "n", "uid": "u"}, "spec": spec}).encode())


@pytest.mark.parametrize(
    ("spec", "is_wrong"),
    [
        ({}, False),
        ({"podCIDR": "10.32.1.0/24"}, False),
        ({"podCIDR": "fd00::/64", "podCIDRs": ["fd00::/64", "10.32.1.0/24"]}, False),
        ({"podCIDR": "10.244.1.0/24"}, True),
        ({"podCIDR": "fd00::/64", "podCIDRs": ["fd00::/64", "10.244.1.0/24"]}, True),
    ],
)
def test_the_clusters_pod_range(spec: object, is_wrong: bool) -> None:
    found = next(other_pod_ranges(with_spec(spec), RANGE), None)
    assert (found is not None) == is_wrong
    assert found is None or ("10.244.1.0/24" in found.text and "IPALLOC_RANGE" in found.remedy)


@pytest.mark.parametrize(
    ("families", "cidrs", "remedies"),
    [
        ("both", ["10.32.1.0/24", "fd00:32:0:1::/64"], []),
        ("both", ["10.32.1.0/24"], []),
        ("both", ["10.244.1.0/24", "fd00:244::/64"], ["IPALLOC_RANGE", "IPALLOC_RANGE6"]),
        ("ipv6", ["10.244.1.0/24", "fd00:32::/64"], []),
        ("ipv6", ["10.32.1.0/24"], ["IPALLOC_RANGE"]),
        ("ipv4", ["fd00:32::/64"], ["IPALLOC_RANGE6"]),
    ],
)
def test_pod_ranges_by_family(families: str, cidrs: list[str], remedies: list[str]) -> None:
    plan = parse_plan("fd00:32::/56", families)
    found = other_pod_ranges(with_spec({"podCIDRs": cidrs}), RANGE, plan)
    assert [each.remedy.split()[1] for each in found] == remedies


def test_any_pod_cidr_is_read() -> None:
    rng = random.Random(6)
    for _ in range(500):
        text = list("10.244.1.0/24")
        text[rng.randrange(len(text))] = rng.choice("0123456789./:- x")
        list(other_pod_ranges(with_spec({"podCIDR": "".join(text)}), RANGE))


@pytest.mark.parametrize(
    ("addresses", "text"),
    [
        ([""], ""),
        (["192.0.2.1", "", "192.0.2.2", "192.0.2.2"], ""),
        (["", "192.0.2.1", ""], "without an IP address cannot be dialled: n0, n2"),
        (["10.0.2.15"] * 5, "10.0.2.15 cannot be dialled: n0, n1, n2 and 2 more"),
    ],
)
def test_a_node_reports_its_own_address(addresses: list[str], text: str) -> None:
    cluster = nodes(*addresses)
    alike = [each.name for each in cluster if each.address == addresses[0]]
    found = unusable_address(cluster[0], alike, len(cluster))
    assert (found is not None) == bool(text)
    assert found is None or (found.text.endswith(text) and "--node-ip" in found.remedy)


@pytest.mark.parametrize(
    ("network", "device", "remedy", "holds_back"),
    [
        ("10.32.0.0/24", "eth1", "set IPALLOC_RANGE", [True, False, False]),
        ("10.32.0.0/24", "cni0", "'ip link delete cni0'", [True, True, False]),
        ("10.32.0.0/26", "tunl0", "'ip route delete 10.32.0.0/26'", [True, True, False]),
        ("10.32.0.0/26", "", "'ip route delete 10.32.0.0/26'", [True, False, False]),
        ("10.0.0.0/8", "eth1", "'--allow-overlap 10.0.0.0/8'", [False, False, False]),
    ],
)
def test_routes_into_the_range(
    network: str, device: str, remedy: str, holds_back: list[bool]
) -> None:
    """``holds_back``: in a new cluster, on a new node, and on a node that has served pods."""
    route = HostRoute(IPv4Network(network), device)
    (found,) = find_overlaps(RANGE, [route, route], [])
    assert remedy in found.warning.remedy
    free = tuple(replace(each, free=each.size) for each in SEEDED.entries)
    used = (*free[:-1], replace(free[-1], free=free[-1].size - 1))
    states = [
        replace(SEEDED, entries=entries, active_ips=active)
        for entries, active in ((free, 0), (used, 0), (used, 1))
    ]
    assert [found.holds_back(each) for each in states] == holds_back
    assert not list(find_overlaps(RANGE, [route], [], [route.network]))


def test_nodes_in_the_range() -> None:
    cluster = nodes("192.0.2.1", "", "10.40.0.7")
    cluster.append(ClusterNode("n6", "", "192.0.2.6", None, addresses=("fd00:32::a28:7",)))
    ranges = (RANGE, IPv6Network("fd00:32::/56"))
    check, lenient = RangeCheck(ranges, "weave", ()), RangeCheck(ranges, "weave", ranges)
    for node in cluster:
        check.node_changed(None, node)
        lenient.node_changed(None, node)
    found, found6 = check.overlaps()
    assert found.warning.code is WarningCode.RANGE_OVERLAP
    assert found.warning.text.endswith("Nodes: n2 (10.40.0.7)")
    assert found6.warning.text.endswith("Nodes: n6 (fd00:32::a28:7)")
    check.node_changed(cluster[2], replace(cluster[2], address="192.0.2.2"))
    check.node_changed(cluster[3], None)
    assert check.overlaps() == lenient.overlaps() == []


def test_hosts_in_the_prefix() -> None:
    prefix = IPv6Network("fd00:32::/56")
    routes = [HostRoute(each, "eth0") for each in (RANGE, IPv6Network("fd00:32::a28:0/112"))]
    (route,) = (each.warning for each in find_overlaps(prefix, routes, []))
    assert route.subject == "fd00:32::a28:0/112"
    assert route.remedy.startswith("set IPALLOC_RANGE6 to")
    assert parse_plan(route.remedy.partition("such as ")[2].partition(";")[0]).prefix
    assert not list(find_overlaps(prefix, routes, [], [each.network for each in routes]))


@pytest.mark.parametrize(
    ("text", "reworded"),
    [
        ("use a larger --ipalloc-range", "use a larger IPALLOC_RANGE"),
        ("kubectl delete --cascade=orphan", "kubectl delete --cascade=orphan"),
        ("--plugin-dir: /a--b: full", "the volume cni-bin: /a--b: full"),
        ("the host's rules; run 'a --port 1'", "the host's rules; run 'a --port 1'"),
        (
            "give --no-dns",
            f"give --no-dns; a pod takes options from EXTRA_ARGS in the ConfigMap {SETTINGS}",
        ),
    ],
)
def test_options_in_the_terms_of_a_pod(text: str, reworded: str) -> None:
    assert in_pod_terms(text) == reworded


def test_a_peer_that_is_being_updated_causes_no_event() -> None:
    one, two = (NodeWarning(WarningCode.UDP_BLOCKED, "", subject=peer) for peer in "12")
    loop = NodeWarning(WarningCode.LAN_LOOP, "")
    events = EventFilter()
    assert events.select([one, loop, NodeWarning(WarningCode.NO_PASSWORD, "")]) == [loop]
    assert events.select([two]) == []
    assert events.select([one, two]) == [two]
