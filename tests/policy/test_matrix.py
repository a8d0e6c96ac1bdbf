"""Tests of the connectivity matrix and its changes: agreement with the evaluator, and output."""

from __future__ import annotations

import random
import xml.etree.ElementTree as ET
from itertools import product

import pytest
from msgspec.structs import replace

from tests.policy.chance import ALIASES, OWN, PORTS, Chance
from tests.policy.manifests import read_manifests
from tests.policy.shop import CLOSED, admin, cluster_of, namespace, netpol, pod, workload
from weftnet.base.errors import ConfigError
from weftnet.base.ip import Family
from weftnet.policy.queries import matrix
from weftnet.policy.queries.cluster import Cluster, Member, decode_cluster, encode_cluster
from weftnet.policy.queries.grid import picture, table
from weftnet.policy.queries.matrix import OTHERS, OUTSIDE, Cell, Grouping, find_changes, find_matrix
from weftnet.policy.queries.ports import open_ports, port_range
from weftnet.policy.rules.addresses import preferred
from weftnet.policy.rules.evaluator import Connection, End, Rules, decide
from weftnet.policy.rules.model import PROTOCOLS, Direction, Pod
from weftnet.policy.rules.modes import Modes

FROM_API = "ingress: [{from: [{podSelector: {matchLabels: {app: api}}}], ports: [{port: 5432}]}]"
DB = netpol(f"podSelector: {{matchLabels: {{app: db}}}}, {FROM_API}", "db")
SHOP = DB, workload("api"), workload("db"), workload("web")
PROBES = [*product(PROTOCOLS, (*PORTS, 1, 8010, 8011, 65535)), ("ICMP", 0)]


def listed(cells: list[Cell], family: Family = Family.IPV4) -> set[tuple[str, str, str, int]]:
    """Return the probes between two pods that the texts of these cells name."""
    found = set()
    for cell, (protocol, port) in product(cells, PROBES):
        text = cell.families[str(family)].removesuffix(" (partly)") if cell.families else cell.ports
        parts = dict(each.partition(" ")[::2] for each in text.split(" and "))
        ranges = [each.split("-") for each in (parts.get(protocol) or "0-65535").split(", ")]
        is_in = protocol in parts and any(int(r[0]) <= port <= int(r[-1]) for r in ranges)
        if (is_in or "everything" in parts) and OUTSIDE not in (cell.source, cell.destination):
            found.add((cell.source, cell.destination, protocol, port))
    return found


def evaluated(cluster: Cluster, family: Family) -> set[tuple[str, str, str, int]]:
    pods = [each.pod for each in cluster.members]
    rules = cluster.rules(pods)
    return {
        (one.key, other.key, *probe)
        for one, other, probe in product(pods, pods, PROBES)
        for ends in [
            (
                End(preferred(one.addresses, family), replace(one, name="x")),
                End(preferred(other.addresses, family), other),
            )
        ]
        if decide(rules, Connection(*ends, *probe)).allowed
    }


def snapshot(chance: Chance) -> Cluster:
    members = tuple(map(Member, chance.pods.values()))
    return Cluster("chance", "10.32.0.0/12", tuple(chance.policies), members, chance.namespaces)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(25))
def test_it_agrees_with_the_evaluator(seed: int) -> None:
    chance = Chance(random.Random(seed))
    families = ((Family.IPV4,), tuple(Family), (Family.IPV6,))[seed % 3]
    chance.start(6, families)
    before = snapshot(chance)
    for _ in range(4):
        chance.step()
    after = snapshot(chance)
    allowed = find_matrix(decode_cluster(b"".join(encode_cluster(before)))).allowed
    changes = find_changes(before, after)
    for family in families:
        old, new = evaluated(before, family), evaluated(after, family)
        assert listed(allowed, family) == old
        assert listed(changes.opened, family) == new - old
        assert listed(changes.closed, family) == old - new


@pytest.mark.parametrize("seed", range(25))
def test_open_ports_towards_the_own_node_agree_with_the_evaluator(seed: int) -> None:
    chance = Chance(random.Random(seed))
    chance.start(4)
    modes = Modes(own_node=bool(seed % 2))
    rules = Rules.of(chance.policies, chance.namespaces, ALIASES, chance.nodes, modes)
    for one, address in product(chance.pods.values(), (*OWN, "169.254.20.10")):
        ends = End(one.addresses[0], one), End(address, is_node=True, node_address=OWN[0])
        found, _ = open_ports(rules, Direction.EGRESS, *ends)
        for protocol, port in PROBES:
            expected = decide(rules, Connection(*ends, protocol, port)).allowed
            assert bool(found & port_range(protocol, port, port)) is expected


def test_the_table() -> None:
    assert list(table(find_matrix(cluster_of(*SHOP)))) == [
        "FROM \\ TO    1  2  3  4",
        "1 shop/api   *  a  *  *",
        "2 shop/db    *  .  *  *",
        "3 shop/web   *  .  *  *",
        "4 (outside)  *  .  *  .",
        "",
        ".  nothing",
        "*  everything",
        "a  TCP 5432",
    ]


def test_policies_without_pods_are_named() -> None:
    (note,) = find_matrix(cluster_of(DB, workload("api"))).notes
    assert note == "policies whose pods are not in shop.yaml, so not shown: shop/db"


def test_a_group_whose_pods_differ_says_so_and_hides_no_change() -> None:
    before = cluster_of(*SHOP)
    by = Grouping.NAMESPACE
    assert Cell("shop", "shop", "everything", partly=True) in find_matrix(before, by=by).allowed
    after = cluster_of(*SHOP, DB.replace("5432", "6432"))
    changes = find_changes(before, after, by=by)
    assert changes.opened == [Cell("shop", "shop", "TCP 6432", partly=True)]
    assert changes.closed == [Cell("shop", "shop", "TCP 5432", partly=True)]


def test_changes_of_workloads_and_deleted_policies() -> None:
    running = pod("job-h-1", "app: job, pod-template-hash: h", "10.32.0.1")
    before = cluster_of(*SHOP, running, namespace("shop", "weft/policy: audit"))

    def lines(text: str, *, prune: bool = False) -> list[str]:
        after = before.applied(read_manifests({"new": text.encode()}), prune=prune)
        return [each for each in table(find_changes(before, after)) if "in audit mode" not in each]

    assert lines(workload("job", "app: api")) == ["opens  shop/job → shop/db: TCP 5432"]
    assert lines(workload("job")) == ["the change opens and closes nothing"]
    assert "opens  shop/new → shop/web: everything" in lines(workload("new"))
    assert "opens  shop/web → shop/db: everything" in lines(workload("job"), prune=True)
    assert "closes (outside) → shop/web: everything" in lines(CLOSED)
    assert "audit mode ends" in lines(namespace("shop", ""))[-1]


def test_domain_names_are_destinations() -> None:
    names = admin("namespaces: {}", '{domainNames: ["*.example.com"]}', "Accept")
    rest = admin("namespaces: {}", "{networks: [0.0.0.0/0]}", priority=2)
    found = find_matrix(cluster_of(names, rest, workload("web")))
    assert [each for each in found.allowed if each.source != OUTSIDE] == [
        Cell("shop/web", "(*.example.com)", "everything")
    ]


def test_large_clusters_are_summarised_or_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    members = tuple(Member(Pod(f"n{n % 10}", f"w{n}"), is_template=True) for n in range(600))
    cluster = Cluster("large", "10.32.0.0/12", members=members)
    assert find_matrix(cluster).groups == [*(f"n{n}" for n in range(10)), OUTSIDE]
    assert find_matrix(cluster, ["n1"]).groups[60:] == [OTHERS, OUTSIDE]
    with pytest.raises(ConfigError, match="601 rows, and the limit is 500"):
        find_matrix(cluster, by=Grouping.WORKLOAD)
    monkeypatch.setattr(matrix, "CHANGES_MAX", 1000)
    closed = cluster.applied(read_manifests({"new": CLOSED.replace("shop", "n1").encode()}))
    changes = find_changes(cluster, closed)
    assert (changes.by, len(changes.closed)) == (Grouping.NAMESPACE, 11)


def test_names_stay_text_in_the_picture() -> None:
    member = Member(Pod("shop", '<script>&"é\x1b'))
    text = picture(find_matrix(Cluster("f", "10.32.0.0/12", members=(member,), notes=("<b>",))))
    assert text.isascii()
    root = ET.fromstring(text)
    assert {each.tag.rpartition("}")[2] for each in root.iter()} == {
        "svg",
        "g",
        "rect",
        "text",
        "title",
        "path",
    }
    assert {'shop/<script>&"é\ufffd', "note: <b>"} <= {each.text for each in root.iter()}
