"""Tests of the semantics of NetworkPolicy, case by case."""

from __future__ import annotations

import pytest

from tests.policy.world import ClusterFromYaml, policy
from weftnet.policy.rules.evaluator import Reason
from weftnet.policy.rules.model import SCTP, TCP, UDP, Direction

EVERYBODY = "xa xb xc ya yb yc za zb zc"
OTHERS = "xb xc ya yb yc za zb zc"


def test_pods_that_no_policy_selects_are_open() -> None:
    world = ClusterFromYaml(policy("podSelector: {matchLabels: {pod: a}}"))
    assert world.reaching("x/a") == ""
    assert world.reaching("x/b") == "xa xc ya yb yc za zb zc"
    assert world.reaching("y/a") == "xa xb xc yb yc za zb zc"


def test_a_direction_is_isolated_by_policy_types_alone() -> None:
    both = ClusterFromYaml(policy("podSelector: {}\npolicyTypes: [Ingress, Egress]"))
    assert both.reaching("x/a") == both.reached("x/a") == ""
    egress = ClusterFromYaml(policy("podSelector: {}\npolicyTypes: [Egress]"))
    assert egress.reached("x/a") == ""
    assert egress.reaching("x/a") == "ya yb yc za zb zc"  # those of x may not send


@pytest.mark.parametrize(
    ("spec", "directions"),
    [
        ("podSelector: {}", {Direction.INGRESS}),
        ("podSelector: {}\ningress: []", {Direction.INGRESS}),
        ("podSelector: {}\negress: [{}]", {Direction.INGRESS, Direction.EGRESS}),
        ("podSelector: {}\negress: []", {Direction.INGRESS}),
        ("podSelector: {}\npolicyTypes: [Ingress]\negress: [{}]", {Direction.INGRESS}),
    ],
)
def test_missing_policy_types_follow_from_the_rules(spec: str, directions: set[str]) -> None:
    (found,) = ClusterFromYaml(policy(spec)).read.policies
    assert set(found.rules) == directions


def test_policies_add_up() -> None:
    first = policy("podSelector: {}\ningress: [{ports: [{port: 80}]}]", "one")
    second = policy("podSelector: {}\ningress: [{ports: [{port: 81}]}]", "two")
    world = ClusterFromYaml(first + second + policy("podSelector: {}", "deny"))
    assert world.reaching("x/a", 80) == world.reaching("x/a", 81) == OTHERS
    assert world.reaching("x/a", 82) == ""


def test_both_ends_have_to_allow() -> None:
    open_ingress = policy("podSelector: {}\ningress: [{}]", "open", "y")
    closed_egress = policy("podSelector: {matchLabels: {pod: a}}\npolicyTypes: [Egress]")
    world = ClusterFromYaml(open_ingress + closed_egress)
    decision = world.decide("x/a", "y/a")
    assert not decision.allowed
    assert not decision.egress.allowed
    assert decision.ingress.allowed
    assert world.allows("x/b", "y/a")


@pytest.mark.parametrize("spec", ["ingress: []", "policyTypes: [Ingress]"])
def test_no_rule_allows_nothing(spec: str) -> None:
    assert ClusterFromYaml(policy(f"podSelector: {{}}\n{spec}")).reaching("x/a") == ""


@pytest.mark.parametrize("rule", ["{}", "{from: []}", "{from: [], ports: []}", "{ports: []}"])
def test_an_empty_rule_allows_everything(rule: str) -> None:
    world = ClusterFromYaml(policy(f"podSelector: {{}}\ningress: [{rule}]"))
    assert world.reaching("x/a", 4711, UDP) == OTHERS
    assert world.allows("192.0.2.1", "x/a", 0, "ICMP")


@pytest.mark.parametrize(
    ("peers", "expected"),
    [
        ("[{podSelector: {matchLabels: {pod: b}}}]", "xb"),
        ("[{podSelector: {}}]", "xb xc"),
        ("[{namespaceSelector: {matchLabels: {ns: y}}}]", "ya yb yc"),
        ("[{namespaceSelector: {}}]", OTHERS),
        (
            "[{namespaceSelector: {matchLabels: {ns: y}}, podSelector: {matchLabels: {pod: b}}}]",
            "yb",
        ),
        (
            "[{namespaceSelector: {matchLabels: {ns: y}}}, {podSelector: {matchLabels: {pod: b}}}]",
            "xb ya yb yc",
        ),
        ("[{namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: z}}}]", "za zb zc"),
        (
            "[{namespaceSelector: {matchExpressions: [{key: ns, operator: NotIn, values: [x]}]}}]",
            "ya yb yc za zb zc",
        ),
        (
            "[{podSelector: {matchExpressions: [{key: pod, operator: In, values: [b, c]}]}}]",
            "xb xc",
        ),
        ("[{podSelector: {matchExpressions: [{key: role, operator: DoesNotExist}]}}]", "xb xc"),
        ("[{podSelector: {matchExpressions: [{key: role, operator: Exists}]}}]", ""),
        (
            "[{podSelector: {matchExpressions: [{key: role, operator: NotIn, values: [q]}]}}]",
            "xb xc",
        ),
    ],
)
def test_peer_selectors(peers: str, expected: str) -> None:
    world = ClusterFromYaml(policy(f"podSelector: {{}}\ningress: [{{from: {peers}}}]"))
    assert world.reaching("x/a") == expected


def test_ip_block_with_except() -> None:
    block = "ipBlock: {cidr: 10.32.0.0/24, except: [10.32.0.11/32]}"
    one = policy(f"podSelector: {{}}\ningress: [{{from: [{{{block}}}]}}]")
    world = ClusterFromYaml(one)
    assert world.reaching("x/a") == "xb xc yb yc za zb zc"
    assert not world.allows("192.0.2.1", "x/a")
    rest = "podSelector: {}\ningress: [{from: [{ipBlock: {cidr: 10.32.0.11/32}}]}]"
    assert ClusterFromYaml(one + policy(rest, "two")).reaching("x/a") == OTHERS


def test_ports_by_number_range_and_name() -> None:
    spec = """
    podSelector: {}
    ingress:
    - ports:
      - {port: 8000, endPort: 8010}
      - {port: admin}
      - {protocol: UDP}
      - {port: 53, protocol: SCTP}
    """
    world = ClusterFromYaml(policy(spec))
    tried = (80, 81, 7999, 8000, 8010, 8011)
    assert [port for port in tried if world.allows("y/a", "x/a", port)] == [81, 8000, 8010]
    assert world.allows("y/a", "x/a", 4711, UDP)
    assert world.allows("y/a", "x/a", 53, SCTP)
    assert not world.allows("y/a", "x/a", 54, SCTP)


def container(spec: str, name: str, *, kind: str = "containers") -> str:
    meta = f"{{name: {name}, namespace: y}}"
    return f"---\n{{kind: Pod, metadata: {meta}, spec: {{{kind}: [{spec}]}}}}\n"


def test_a_name_is_looked_up_in_the_receiving_pod() -> None:
    port = "name: admin, containerPort: 9"
    world = ClusterFromYaml(
        policy("podSelector: {}\negress: [{ports: [{port: admin}]}]")
        + container(f"{{ports: [{{{port}}}]}}", "q")
        + container(f"{{ports: [{{{port}, protocol: UDP}}]}}", "r")
        + container(f"{{restartPolicy: Always, ports: [{{{port}}}]}}", "s", kind="initContainers")
        + container(f"{{ports: [{{{port}}}]}}", "t", kind="initContainers")  # has ended before
    )
    assert world.allows("x/a", "y/a", 81)
    assert not world.allows("x/a", "y/a", 9)
    assert [who for who in "qrst" if world.allows("x/a", f"y/{who}", 9)] == ["q", "s"]
    assert not world.allows("x/a", "192.0.2.1", 81)


def test_protocols_are_matched_separately() -> None:
    world = ClusterFromYaml(
        policy("podSelector: {}\ningress: [{ports: [{port: 80, protocol: SCTP}]}]")
    )
    assert world.reaching("x/a", 80, SCTP) == OTHERS
    assert world.reaching("x/a", 80, TCP) == world.reaching("x/a", 80, UDP) == ""


def test_icmp_passes_where_a_rule_has_no_ports() -> None:
    ports = ClusterFromYaml(policy("podSelector: {}\ningress: [{ports: [{port: 80}]}]"))
    assert not ports.allows("y/a", "x/a", 0, "ICMP")
    without = ClusterFromYaml(
        policy("podSelector: {}\ningress: [{from: [{namespaceSelector: {}}]}]")
    )
    assert without.allows("y/a", "x/a", 0, "ICMP")


def test_the_own_node_always_passes() -> None:
    world = ClusterFromYaml(policy("podSelector: {}\npolicyTypes: [Ingress, Egress]"))
    assert world.decide("node", "x/a").ingress.reason is Reason.OWN_NODE
    assert world.allows("node", "x/a")
    assert world.allows("x/a", "node")
    assert not world.allows("192.0.2.1", "x/a")


def test_a_pod_reaches_itself() -> None:
    world = ClusterFromYaml(policy("podSelector: {}\npolicyTypes: [Ingress, Egress]"))
    assert world.allows("x/a", "x/a")


def test_host_network_pods_count_as_the_node() -> None:
    host = "---\n{kind: Pod, metadata: {name: h, namespace: x}, spec: {hostNetwork: true}}"
    world = ClusterFromYaml(
        policy("podSelector: {}\ningress: [{from: [{podSelector: {}}]}]") + host
    )
    assert "x/h" not in world.pods


@pytest.mark.parametrize("phase", ["Succeeded", "Failed"])
def test_finished_pod_matches_no_selector(phase: str) -> None:
    status = f"{{phase: {phase}, podIP: 10.32.0.2}}"
    over = f"---\n{{kind: Pod, metadata: {{name: o, namespace: x}}, status: {status}}}"
    world = ClusterFromYaml(policy("podSelector: {}") + over)
    assert "x/o" not in world.pods


def test_a_policy_reaches_no_further_than_its_namespace() -> None:
    world = ClusterFromYaml(policy("podSelector: {matchLabels: {pod: a}}", namespace="y"))
    assert world.reaching("y/a") == ""
    assert world.reaching("x/a") == "xb xc ya yb yc za zb zc"
    assert EVERYBODY.replace("za ", "") == world.reaching("z/a")


def test_the_decision_names_its_rule() -> None:
    rules = "podSelector: {}\ningress: [{ports: [{port: 1}]}, {from: [{namespaceSelector: {}}]}]"
    verdict = ClusterFromYaml(policy(rules)).decide("y/a", "x/a").ingress
    assert verdict.reason is Reason.RULE
    assert str(verdict.policy) == "NetworkPolicy x/p"
    assert verdict.rule is not None
    assert verdict.rule.number == 2
