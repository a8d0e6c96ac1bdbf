"""Tests that an address without a known pod gets no more access than any pod would."""

from __future__ import annotations

import operator
import random
from itertools import product

import pytest
from msgspec.structs import replace

from tests.policy.chance import ALIASES, ONLY_PODS, POD_RANGES, PORTS, UNATTRIBUTED, Chance
from tests.policy.world import ClusterFromYaml, cluster_policy, policy
from weftnet.policy.knowledge.scopes import CLUSTER, Need, is_by_records, peers_of
from weftnet.policy.rules.describe import describe_verdict
from weftnet.policy.rules.evaluator import Connection, End, Rules, decide
from weftnet.policy.rules.model import ALL_PODS, TCP, NamedPort, Pod


@pytest.mark.slow
@pytest.mark.parametrize("ranges", [POD_RANGES, ()])
def test_unwatched_pods_get_no_extra_access_and_watching_more_changes_nothing(
    ranges: tuple,
) -> None:
    def passes(own: End, other: End, port: int) -> list[bool]:
        egress = decide(rules, Connection(own, other, TCP, port)).egress
        ingress = decide(rules, Connection(other, own, TCP, port)).ingress
        return [each.allowed or each.audited for each in (egress, ingress)]

    def is_watched(pod: Pod, need: Need) -> bool:
        if is_by_records(need) and not ranges:
            return True
        if isinstance(need, NamedPort):
            return any(each.name == need.name for each in pod.ports)
        return need == CLUSTER or (need != ALL_PODS and need.matches(pod, rules.namespaces))

    for number in range(400):
        chance = Chance(random.Random(number))
        chance.start(5)
        rules = replace(
            Rules.of(chance.policies, chance.namespaces), pod_ranges=ranges, only_pods=ranges
        )
        pod, *others = chance.pods.values()
        own = End(pod.addresses[0], pod)
        needs = peers_of([pod], rules.policies, rules.namespaces, denies_unwatched=bool(ranges))
        for other, port in product(others, PORTS):
            unknown, known = (passes(own, End(UNATTRIBUTED, each), port) for each in (None, other))
            if ranges:
                assert all(map(operator.le, unknown, known, strict=False)), number
            if not any(is_watched(other, each) for each in needs):
                assert unknown == known, number


@pytest.mark.parametrize("action", ["Deny", "Pass"])
def test_hosts_and_known_pods_are_not_concerned(action: str) -> None:
    world = ClusterFromYaml(
        cluster_policy(f"""
        subject: {{namespaces: {{}}}}
        egress:
        - {{action: {action}, to: [{{namespaces: {{matchLabels: {{ns: z}}}}}}]}}
        - {{action: Accept, to: [{{networks: [0.0.0.0/0]}}]}}
        """)
    )
    rules = replace(Rules.of(world.read.policies, world.namespaces, ALIASES), pod_ranges=POD_RANGES)
    unknown, *others = (
        decide(rules, Connection(world.end("x/a"), world.end(each), TCP, 80)).egress
        for each in ("10.33.0.1", "x/b", "192.0.2.9", *ALIASES)
    )
    assert not unknown.allowed
    assert "the other end may be such a pod" in describe_verdict(unknown)
    assert all(each.allowed for each in others)


def test_a_rule_for_all_pods_matches_the_addresses_that_only_pods_have() -> None:
    world = ClusterFromYaml(
        policy("{podSelector: {}, ingress: [{from: [{namespaceSelector: {}}]}]}")
    )
    rules = Rules.of(world.read.policies, world.namespaces, ALIASES)
    rules = replace(rules, pod_ranges=POD_RANGES, only_pods=ONLY_PODS)
    allowed = [
        each
        for each in (UNATTRIBUTED, "10.33.0.1", "192.0.2.9", *ALIASES)
        if decide(rules, Connection(End(each), world.end("x/a"), TCP, 80)).allowed
    ]
    assert allowed == [UNATTRIBUTED]
