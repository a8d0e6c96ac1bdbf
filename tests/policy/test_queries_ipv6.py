"""Tests of ``weft policy explain`` and ``matrix`` with IPv6 and mixed-family endpoints."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from tests.control.processes import weft
from tests.policy.shop import CLOSED, admin, cluster_of, netpol, pod, service, workload
from weftnet.base.address_plan import parse_plan
from weftnet.base.errors import ConfigError
from weftnet.policy.queries.explain import explain
from weftnet.policy.queries.grid import table
from weftnet.policy.queries.matrix import find_changes, find_matrix

PLAN = parse_plan("fd00:32::/56")
NODE = """---
{apiVersion: v1, kind: Node, metadata: {name: one},
 status: {addresses: [{address: '2001:DB8::1'}, {address: 192.0.2.1}]}}
"""


def egress_to(*cidrs: str) -> str:
    blocks = ", ".join(f"{{ipBlock: {{cidr: '{each}'}}}}" for each in cidrs)
    return netpol(f"podSelector: {{}}, policyTypes: [Egress], egress: [{{to: [{blocks}]}}]")


def dual(name: str, number: int) -> str:
    addresses = f"podIPs: [{{ip: 'FD00:7::0A20:{number}'}}, {{ip: 10.32.0.{number}}}]"
    return pod(name, f"app: {name}", "here").replace("podIP: here", addresses)


def test_an_ip_block_applies_only_to_its_own_family() -> None:
    cluster = cluster_of(egress_to("0.0.0.0/0"), dual("web", 1), dual("db", 2))
    found = explain(cluster, "shop/web", "shop/db", "80")
    assert [line for line in found.lines() if "→" in line] == [
        "shop/web → shop/db, TCP 80: depends; IPv4 and IPv6 differ",
        "  shop/web → shop/db, TCP 80, by IPv4: allowed",
        "  shop/web → shop/db, TCP 80, by IPv6: denied",
    ]
    ends = ("10.32.0.2", "fd00:7::a20:2", "[FD00:7:0::A20:2]", "2001:db8::9", "example.com")
    outcomes = [explain(cluster, "shop/web", each, "icmpv6").outcome for each in ends]
    assert outcomes == ["allowed", "denied", "denied", "denied", "depends"]
    assert explain(cluster, "shop/web", ends[2]).subject == "shop/web → shop/db"


def test_families_that_agree_are_one_result() -> None:
    found = explain(cluster_of(CLOSED, dual("web", 1), dual("db", 2)), "shop/web", "shop/db", "80")
    assert (found.subject, found.result, found.cases) == (
        "shop/web → shop/db, TCP 80",
        "denied",
        [],
    )


def test_a_service_is_reached_by_the_families_of_its_addresses() -> None:
    for addresses, outcome in (("'fd00:96::a'", "denied"), ("'fd00:96::a', 10.96.0.9", "depends")):
        front = service("front", f"selector: {{app: db}}, clusterIPs: [{addresses}]", "port: 80")
        cluster = cluster_of(egress_to("0.0.0.0/0"), dual("web", 1), dual("db", 2), front)
        assert explain(cluster, "shop/web", "shop/front", "80").outcome == outcome
        assert explain(cluster, "shop/web", "fd00:96::a", "80").outcome == "denied"


def test_nodes_have_both_families() -> None:
    for peer, outcome in (("{nodes: {}}", "denied"), ("{networks: [192.0.2.1/32]}", "depends")):
        web = dual("web", 1).replace("spec: {}", "spec: {nodeName: two}")
        cluster = cluster_of(admin("namespaces: {}", peer), web, NODE)
        assert explain(cluster, "shop/web", "node/one", "22").outcome == outcome
        assert "2001:db8::1 is Node one" in explain(cluster, "shop/web", "2001:db8::1").notes
        assert explain(cluster, "node/one", "shop/web", "22").allowed


def test_ends_without_a_common_family() -> None:
    cluster = cluster_of(CLOSED, pod("old", "", "10.32.0.1"))
    for ends in (("shop/old", "2001:db8::9"), ("2001:db8::9", "shop/old")):
        with pytest.raises(ConfigError, match="shop/old has only IPv4"):
            explain(cluster, *ends)


def test_templates_get_the_families_of_options_of_running_pods_or_of_the_other_end() -> None:
    objects = egress_to("10.0.0.0/8", "fd00:7::/56"), workload("web"), workload("db")
    plain = cluster_of(*objects)
    found = explain(plain, "shop/web", "shop/db", "80")
    assert found.allowed
    assert any(each.startswith("pods get no IPv6 addresses") for each in found.assumed)
    assert explain(plain, "shop/web", "fd00:7::1", "80").allowed
    assert explain(plain.with_plan(PLAN), "shop/web", "shop/db", "80").outcome == "depends"
    found = explain(cluster_of(*objects, dual("other", 1)), "shop/web", "shop/db", "80")
    assert found.allowed
    assert any("fd00:7::a20:0/108" in each for each in found.assumed)


def test_the_matrix_and_its_changes_name_the_families_that_differ() -> None:
    before, after = (
        cluster_of(egress_to(*each), workload("web")).with_plan(PLAN)
        for each in (["0.0.0.0/0"], ["0.0.0.0/0", "::/0"])
    )
    assert list(table(find_matrix(before))) == [
        "FROM \\ TO    1  2",
        "1 shop/web   a  a",
        "2 (outside)  *  .",
        "",
        ".  nothing",
        "*  everything",
        "a  everything by IPv4; nothing by IPv6",
        "note: IPv4 and IPv6 differ: shop/web → (outside), shop/web → shop/web",
    ]
    assert not find_matrix(after).notes
    first, *_ = table(find_changes(before, after))
    assert first == "opens  shop/web → shop/web: nothing by IPv4; everything by IPv6"


@pytest.mark.slow
def test_the_commands(tmp_path: Path) -> None:
    (file := tmp_path / "shop.yaml").write_text(egress_to("0.0.0.0/0") + workload("web"))
    options = "-f", str(file), "--ipalloc-range6", "fd00:32::/56"
    query = "policy", "explain", *options, "shop/web", "example.com", "443"
    assert weft(*query).returncode == 3
    assert weft(*query, "--ip-families", "ipv6").returncode == 1
    *_, differing, same = json.loads(weft("policy", "matrix", *options, "--json").stdout)["Allowed"]
    assert differing["Families"] == {"IPv4": "everything", "IPv6": "nothing"}
    assert set(same) == {"Source", "Destination", "Ports", "Partly"}
