"""Tests of the semantics of ClusterNetworkPolicy: tiers, order, actions, and invalid policies."""

from __future__ import annotations

import json

import pytest

from tests.policy.world import ClusterFromYaml, cluster_policy, policy
from weftnet.policy.rules.cluster_policy import read_cluster_policy
from weftnet.policy.rules.describe import describe_rule
from weftnet.policy.rules.evaluator import Connection, End, Reason, Rules, decide
from weftnet.policy.rules.model import SCTP, TCP, UDP, Direction, Pod, Policy, PortRange, Tier

X = "subject: {namespaces: {matchLabels: {ns: x}}}\n"
FROM_Y = "from: [{namespaces: {matchLabels: {ns: y}}}]"
FROM_ALL = "from: [{namespaces: {}}]"
DENY_Y = f"{X}ingress: [{{action: Deny, {FROM_Y}}}]"
OTHERS = "xb xc ya yb yc za zb zc"


def test_a_pod_is_not_isolated_where_no_rule_matches() -> None:
    assert ClusterFromYaml(cluster_policy(DENY_Y)).reaching("x/a") == "xb xc za zb zc"


def test_admin_comes_before_network_policy() -> None:
    everything = policy("podSelector: {}\ningress: [{}]")
    assert ClusterFromYaml(cluster_policy(DENY_Y) + everything).reaching("x/a") == "xb xc za zb zc"
    accept = cluster_policy(f"{X}ingress: [{{action: Accept, {FROM_Y}}}]")
    assert ClusterFromYaml(accept + policy("podSelector: {}")).reaching("x/a") == "ya yb yc"


def test_pass_skips_the_rest_of_its_tier() -> None:
    first = cluster_policy(f"{X}ingress: [{{action: Pass, {FROM_Y}}}]", "first", priority=1)
    deny = cluster_policy(f"{X}ingress: [{{action: Deny, {FROM_ALL}}}]", "second", priority=2)
    assert ClusterFromYaml(first + deny).reaching("x/a") == "ya yb yc"
    peers = "[{namespaceSelector: {}, podSelector: {matchLabels: {pod: b}}}]"
    isolated = policy(f"podSelector: {{}}\ningress: [{{from: {peers}}}]")
    assert ClusterFromYaml(first + deny + isolated).reaching("x/a") == "yb"


def test_the_first_rule_and_the_lowest_priority_decide() -> None:
    rules = f"{X}ingress: [{{action: Accept, {FROM_Y}}}, {{action: Deny, {FROM_Y}}}]"
    assert ClusterFromYaml(cluster_policy(rules)).reaching("x/a") == OTHERS
    low = cluster_policy(DENY_Y, "z-first", priority=60)
    high = cluster_policy(f"{X}ingress: [{{action: Accept, {FROM_Y}}}]", "a", priority=50)
    assert ClusterFromYaml(low + high).reaching("x/a") == OTHERS
    assert ClusterFromYaml(low.replace("60", "40") + high).reaching("x/a") == "xb xc za zb zc"


def test_baseline_is_only_for_pods_without_network_policy() -> None:
    baseline = cluster_policy(DENY_Y, tier="Baseline")
    assert ClusterFromYaml(baseline).reaching("x/a") == "xb xc za zb zc"
    everything = policy("podSelector: {matchLabels: {pod: a}}\ningress: [{}]")
    world = ClusterFromYaml(baseline + everything)
    assert world.reaching("x/a") == OTHERS
    assert world.reaching("x/b") == "xa xc za zb zc"
    egress_only = policy("podSelector: {}\npolicyTypes: [Egress]\negress: [{}]")
    assert ClusterFromYaml(baseline + egress_only).reaching("x/a") == "xb xc za zb zc"


def test_accepted_egress_still_needs_the_destination() -> None:
    accept = cluster_policy(
        "subject: {namespaces: {}}\negress: [{action: Accept, to: [{namespaces: {}}]}]"
    )
    assert ClusterFromYaml(accept + policy("podSelector: {}")).reaching("x/a") == ""


def test_networks_match_every_address_in_them() -> None:
    deny = cluster_policy(f"{X}egress: [{{action: Deny, to: [{{networks: [0.0.0.0/0, '::/0']}}]}}]")
    world = ClusterFromYaml(deny)
    assert world.reached("x/a") == ""
    assert not world.allows("x/a", "192.0.2.1", 0, "ICMP")
    deny_networks = "{action: Deny, to: [{networks: [0.0.0.0/0]}]}"
    pods_first = f"{X}egress: [{{action: Pass, to: [{{namespaces: {{}}}}]}}, {deny_networks}]"
    world = ClusterFromYaml(cluster_policy(pods_first))
    assert world.reached("x/a") == OTHERS
    assert not world.allows("x/a", "192.0.2.1")


def test_a_stored_protocol_without_a_port_means_all_ports() -> None:
    rule = {"action": "Deny", "from": [{"namespaces": {}}], "protocols": [{"udp": {}}]}
    spec = {"tier": "Admin", "priority": 1, "subject": {"namespaces": {}}, "ingress": [rule]}
    found = read_cluster_policy(json.dumps({"metadata": {"name": "c"}, "spec": spec}).encode())
    assert found.rules[Direction.INGRESS][0].ports == (PortRange(UDP),)


def test_protocols() -> None:
    protocols = (
        "[{tcp: {destinationPort: {range: {start: 80, end: 81}}}}, "
        "{udp: {destinationPort: {range: {start: 1, end: 65535}}}},"
        " {sctp: {destinationPort: {number: 9003}}}, {destinationNamedPort: admin}]"
    )
    world = ClusterFromYaml(
        cluster_policy(f"{X}ingress: [{{action: Deny, {FROM_ALL}, protocols: {protocols}}}]")
    )
    denied = [port for port in (79, 80, 81, 82) if not world.allows("y/a", "x/a", port, TCP)]
    assert denied == [80, 81]
    assert not world.allows("y/a", "x/a", 4711, UDP)
    assert not world.allows("y/a", "x/a", 9003, SCTP)
    assert world.allows("y/a", "x/a", 9004, SCTP)
    assert world.allows("y/a", "x/a", 0, "ICMP")


def test_missing_namespace_selector_matches_all_namespaces() -> None:
    peers = "[{pods: {podSelector: {matchLabels: {pod: b}}}}]"
    world = ClusterFromYaml(cluster_policy(f"{X}ingress: [{{action: Deny, from: {peers}}}]"))
    assert world.reaching("x/a") == "xc ya yc za zc"


def test_hairpin_traffic_is_filtered() -> None:
    """This happens through a Service; packets to its own address never leave the pod."""
    world = ClusterFromYaml(cluster_policy(f"{X}ingress: [{{action: Deny, {FROM_ALL}}}]"))
    assert not world.allows("x/a", "x/a")


@pytest.mark.parametrize(
    ("rule", "expected"),
    [
        ({"action": "Accept", "from": [{"planets": {}}]}, Reason.NO_POLICY),
        ({"action": "Deny", "from": [{"planets": {}}]}, Reason.RULE),
        ({"action": "Pass", "from": [{"planets": {}}]}, Reason.RULE),
        ({"action": "Explode", "from": [{"namespaces": {}}]}, Reason.RULE),
        (
            {"action": "Pass", "from": [{"namespaces": {}}], "protocols": [{"quic": {}}]},
            Reason.RULE,
        ),
    ],
)
def test_unknown_fields_fail_closed(rule: object, expected: Reason) -> None:
    spec = {"tier": "Admin", "priority": 1, "subject": {"namespaces": {}}, "ingress": [rule]}
    found = read_cluster_policy(json.dumps({"metadata": {"name": "c"}, "spec": spec}).encode())
    assert found.problem.startswith("spec.ingress[0]")
    one, other = Pod("x", "a"), Pod("x", "b")
    decision = decide(Rules.of([found], {"x": {}}), Connection(End(pod=one), End(pod=other)))
    assert decision.ingress.reason is expected
    assert decision.allowed is (expected is Reason.NO_POLICY)


def test_malformed_spec() -> None:
    found = read_cluster_policy(b'{"metadata": {"name": "c"}, "spec": {"tier": 7}}')
    assert (found.name, found.tier, found.rules) == ("c", Tier.ADMIN, {})
    assert "spec.tier" in found.problem


NODES = """
---
kind: NodeList
items:
- metadata: {name: one, labels: {role: control}}
  status: {addresses: [{address: 192.0.2.1}, {address: one}, {address: "fd00::1"}]}
- metadata: {name: two}
  status: {addresses: [{address: 192.0.2.2}, {address: 198.51.100.2}]}
"""


def reaches_own_node(world: ClusterFromYaml, port: int) -> bool:
    rules = Rules.of(world.read.policies, world.namespaces, nodes=world.nodes)
    own = End("192.0.2.1", is_node=True)
    return decide(rules, Connection(world.end("x/a"), own, "TCP", port)).allowed


def test_nodes_stand_for_all_their_addresses() -> None:
    api = "protocols: [{tcp: {destinationPort: {number: 6443}}}]"
    accept = f"{{action: Accept, to: [{{nodes: {{matchLabels: {{role: control}}}}}}], {api}}}"
    world = ClusterFromYaml(
        cluster_policy(f"{X}egress: [{accept}, {{action: Deny, to: [{{nodes: {{}}}}]}}]") + NODES
    )
    addresses = ("192.0.2.1", "192.0.2.2", "198.51.100.2", "192.0.2.3")
    assert [world.allows("x/a", each, 6443) for each in addresses] == [True, False, False, True]
    assert not world.allows("x/a", "192.0.2.1", 22)
    assert reaches_own_node(world, 6443)
    assert not reaches_own_node(world, 22)
    assert world.allows("node", "x/a")


@pytest.mark.parametrize(
    ("tier", "peers", "isolated", "expected"),
    [
        ("Admin", "{networks: [0.0.0.0/0]}", False, True),
        ("Admin", "{networks: [0.0.0.0/0]}, {nodes: {matchLabels: {role: none}}}", False, True),
        ("Admin", "{nodes: {}}", True, False),
        ("Baseline", "{nodes: {}}", False, False),
        ("Baseline", "{nodes: {}}", True, True),
    ],
)
def test_only_rules_about_nodes_keep_a_pod_from_its_own(
    tier: str, peers: str, isolated: bool, expected: bool
) -> None:
    text = cluster_policy(f"{X}egress: [{{action: Deny, to: [{peers}]}}]", tier=tier) + NODES
    if isolated:
        text += policy("podSelector: {}\npolicyTypes: [Egress]")
    assert reaches_own_node(ClusterFromYaml(text), 22) is expected


def with_peer(peer: object, action: str = "Accept", direction: str = "egress") -> Policy:
    """Return a policy with a rule for this peer, and a second rule that denies all egress."""
    rule = {"action": action, "to" if direction == "egress" else "from": [peer]}
    rules: dict[str, list[object]] = {direction: [rule]}
    rules.setdefault("egress", []).append({"action": "Deny", "to": [{"networks": ["0.0.0.0/0"]}]})
    spec = {"tier": "Admin", "priority": 1, "subject": {"namespaces": {}}, **rules}
    return read_cluster_policy(json.dumps({"metadata": {"name": "c"}, "spec": spec}).encode())


def reaches_name(found: Policy, *names: str) -> bool:
    connection = Connection(End(pod=Pod("x", "a")), End("192.0.2.1", names=names))
    return decide(Rules.of([found], {"x": {}}), connection).allowed


@pytest.mark.parametrize(
    ("pattern", "expected"),
    [
        ("kubernetes.io", ["kubernetes.io"]),
        ("Kubernetes.IO.", ["kubernetes.io"]),
        ("blog.kubernetes.io", ["blog.kubernetes.io"]),
        ("*.kubernetes.io", ["blog.kubernetes.io", "latest.blog.kubernetes.io"]),
        ("my_blog.kubernetes.io", []),
    ],
)
def test_domain_names_match_whole_labels(pattern: str, expected: list[str]) -> None:
    found = with_peer({"domainNames": [pattern]})
    names = ["kubernetes.io", "blog.kubernetes.io", "latest.blog.kubernetes.io"]
    names += ["my-kubernetes.io", "kubernetes.io.example.org"]
    assert found.problem == ""
    assert [name for name in names if reaches_name(found, name)] == expected
    assert not reaches_name(found)


def test_domain_names_are_described() -> None:
    rule, _ = with_peer({"domainNames": ["b.io", "*.A.io."]}).rules[Direction.EGRESS]
    assert describe_rule(rule, Direction.EGRESS) == "allow to *.a.io or b.io"


@pytest.mark.parametrize(
    "name",
    ["", "io", "*", "*.io", "**.a.io", "a.*.io", "*a.b.io", "a..io", "-a.io", "_a.io", "a.io\n"],
)
def test_a_malformed_domain_name_allows_nothing(name: str) -> None:
    found = with_peer({"domainNames": ["good.io", name]})
    assert found.problem.startswith("spec.egress[0].to[0].domainNames[1]: ")
    assert not reaches_name(found, "good.io")


@pytest.mark.parametrize(
    ("found", "problem"),
    [
        (with_peer({"domainNames": ["a.io"]}, "Deny"), "with the action Accept"),
        (with_peer({"domainNames": ["a.io"]}, "Pass"), "with the action Accept"),
        (with_peer({"domainNames": ["a.io"]}, direction="ingress"), "only be destinations"),
        (with_peer({"domainNames": []}), "1 to 25 names"),
        (with_peer({"domainNames": ["a.io"] * 26}), "1 to 25 names"),
        (with_peer({"domainNames": ["a.io"], "networks": ["0.0.0.0/0"]}), "several kinds"),
    ],
)
def test_misplaced_domain_names_fail_closed(found: Policy, problem: str) -> None:
    assert problem in found.problem
    assert not reaches_name(found, "a.io")
