"""Tests that rules grow in proportion to the policies, and that no namespace exceeds its share."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from tests.policy.chance import both
from weftnet.policy.kernel import limits
from weftnet.policy.knowledge.api_cache import ApiChanges
from weftnet.policy.knowledge.pod_addresses import Attached
from weftnet.policy.rounds import HostState, Rounds
from weftnet.policy.rules.evaluator import Connection, End, decide
from weftnet.policy.rules.labels import IN, NOT_IN, Requirement, selector
from weftnet.policy.rules.model import (
    TCP,
    Block,
    Direction,
    Pod,
    PodSelector,
    Policy,
    PortRange,
    Rule,
    Tier,
)
from weftnet.policy.rules.modes import Modes
from weftnet.policy.rules.objects import KnownPod

WEB = (PortRange(TCP, 80, 80), PortRange(TCP, 443, 443))


def pod(number: int, namespace: str = "x") -> Pod:
    address = f"10.{32 + ord(namespace) % 16}.{number >> 8}.{number & 255}"
    return Pod(namespace, f"p{number}", {"app": f"a{number}"}, addresses=(address,))


def app(number: int, namespace: str = "x", operator: str = IN) -> PodSelector:
    return PodSelector(selector(Requirement("app", operator, (f"a{number}",))), namespace)


def address(number: int) -> Block:
    return Block(((2 * number, 2 * number),))


def port(number: int) -> tuple[PortRange, ...]:
    return (PortRange(TCP, number + 1, number + 1),)


def ports(number: int) -> tuple[PortRange, ...]:
    return (PortRange(TCP, number + 1, number + 2),)


def policy(name: str, rules, subject: PodSelector | None = None, namespace: str = "x") -> Policy:
    ingress = tuple(Rule(at, peers=(one,), ports=on) for at, (one, on) in enumerate(rules, 1))
    subject = subject or PodSelector(namespace=namespace)
    return Policy(Tier.NETWORK, name, subject, {Direction.INGRESS: ingress}, namespace)


def enforce(policies: list[Policy], local: list[Pod], remote: list[Pod] = ()) -> Rounds:
    pods = {each.key: KnownPod(each) for each in (*local, *remote)}
    api = ApiChanges(pods, {name: {} for name in "wxyz"}, {str(each): each for each in policies})
    host = HostState(tuple(Attached(each.key, each.addresses, each.key) for each in local))
    rounds = Rounds(Modes())
    rounds.run(api, {}, host)
    return rounds


def size(rounds: Rounds) -> tuple[int, int]:
    """Return the number of rules and of sets in the inet table."""
    table = rounds.tables.routed
    return sum(len(each.rules) for each in table.chains.values()), len(table.sets)


@pytest.mark.parametrize("peer", [address, app])
def test_rules_with_the_same_ports_share_a_set(peer) -> None:
    few, many = (
        size(enforce([policy("p", ((peer(at), WEB) for at in range(count)))], [pod(0)]))
        for count in (10, 1000)
    )
    assert few == many


def test_many_rules_with_blocks_and_single_ports_share_a_set() -> None:
    few, many = (
        size(enforce([policy("p", ((address(at), port(at)) for at in range(count)))], [pod(0)]))
        for count in (50, 1000)
    )
    assert few == many


def test_a_block_and_a_few_ports_need_no_set() -> None:
    rules = ((address(at), (*ports(at + 1000), *WEB)) for at in range(500))
    _, sets = size(enforce([policy("p", rules)], [pod(0)]))
    assert sets == size(enforce([policy("p", ())], [pod(0)]))[1]


def test_a_policy_is_not_copied_for_pods_with_policies_of_their_own() -> None:
    shared = policy("shared", ((address(at), ports(at)) for at in range(200)))
    own = [policy(f"own{at}", [(address(at), WEB)], app(at)) for at in range(50)]
    rules, _ = size(enforce([shared, *own], [pod(at) for at in range(50)]))
    assert rules < 200 + 50 * 10


@pytest.mark.parametrize(
    ("limit", "rules"),
    [
        ("RULES_MAX", [(address(at), ports(at)) for at in range(60)]),
        ("SETS_MAX", [(app(at), port(at)) for at in range(60)]),
        ("ELEMENTS_MAX", [(app(at, operator=NOT_IN), port(at)) for at in range(3)]),
    ],
)
def test_a_policy_past_a_limit_closes_its_pods_and_no_others(monkeypatch, limit, rules) -> None:
    monkeypatch.setattr(limits, limit, 100)
    monkeypatch.setattr(limits, "ELEMENTS_PER_POD", 0)
    policies = [
        policy("large", rules),
        policy("small", [(app(1), WEB)]),
        policy("other", [(app(1), WEB)], namespace="y"),
    ]
    rounds = enforce(policies, [pod(0), pod(0, "y")], [pod(at) for at in range(1, 40)])
    (name,) = rounds.compiler.closed
    assert name == "NetworkPolicy x/large"
    assert "more than 100" in rounds.compiler.closed[name].problem
    assert size(rounds) == size(enforce(policies[1:], [pod(0), pod(0, "y")]))

    def allowed(number: int) -> bool:
        ends = (End(each.addresses[0], each) for each in (pod(1), pod(0)))
        return decide(rounds.rules, Connection(*ends, TCP, number)).allowed

    assert [allowed(number) for number in (80, 1, 2)] == [True, False, False]


def test_a_policy_that_fits_still_does_with_both_families(monkeypatch) -> None:
    monkeypatch.setattr(limits, "SETS_MAX", 100)
    dual = replace(pod(0), addresses=both(*pod(0).addresses))
    for local in (pod(0), dual, replace(dual, addresses=dual.addresses[1:])):
        policies = (policy("p", [(app(at), port(at)) for at in range(count)]) for count in (45, 55))
        assert [len(enforce([each], [local]).compiler.closed) for each in policies] == [0, 1]


def test_the_largest_namespaces_give_way_when_the_node_is_full(monkeypatch) -> None:
    monkeypatch.setattr(limits, "RULES_MAX", 100)
    policies = [
        policy("p", [(address(at), ports(at)) for at in range(count)], namespace=name)
        for name, count in zip("wxyz", (44, 45, 43, 30), strict=True)
    ]
    rounds = enforce(policies, [pod(0, name) for name in "wxyz"])
    assert list(rounds.compiler.closed) == ["NetworkPolicy x/p"]


def test_a_remote_pod_changes_only_elements() -> None:
    rounds = enforce([policy("p", [(app(1), WEB), (app(2), port(1))])], [pod(0)], [pod(2)])
    tables, (one,) = rounds.tables, pod(1).addresses
    for live in (one for each in tables.both for one in each.changed_sets()):
        live.commit()
    host = HostState((Attached("x/p0", pod(0).addresses, "x/p0"),), rounds.rules.aliases)
    assert rounds.run(ApiChanges({"x/p1": KnownPod(pod(1))}), {}, host) is tables
    for table in tables.both:
        assert [(live.added, live.deleted) for live in table.changed_sets()] == [({one}, set())]
    assert rounds.changed == {one}
