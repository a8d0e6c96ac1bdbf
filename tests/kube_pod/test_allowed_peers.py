"""Tests of which hosts may join a cluster that has no password, and of the related warnings."""

from __future__ import annotations

import json
import random
from ipaddress import IPv4Network

import pytest

from weftnet.base.errors import ConfigError
from weftnet.control.membership.mesh_warnings import WARNING_S
from weftnet.kube_api.events import REPEAT_S
from weftnet.kube_api.nodes import read_node
from weftnet.kube_pod.allowed_peers import (
    KEPT_MAX,
    OPEN_S,
    AllowedPeers,
    Known,
    parse_allowed,
)
from weftnet.kube_pod.node_gate import NAMED_MAX, Refusals

NODE, DELETED, OUTSIDE, STRANGER = (f"192.0.2.{number}" for number in (1, 2, 3, 4))
ALL = (NODE, DELETED, OUTSIDE, STRANGER)


def admitted(rule: AllowedPeers, now: float = 0.0) -> list[str]:
    return [ip for ip in ALL if rule.admits(ip, now)]


@pytest.mark.parametrize(
    ("text", "wanted"),
    [
        (" ", [NODE, OUTSIDE]),
        ("none", [NODE]),
        ("All", list(ALL)),
        (f"{STRANGER}, 10.0.0.0/8", [NODE, STRANGER]),
        ("10.0.0.1 192.0.2.2/31", [NODE, DELETED, OUTSIDE]),
    ],
)
def test_the_variable_replaces_the_kept_peers(text: str, wanted: list[str]) -> None:
    known = Known(nodes=frozenset({NODE}), kept=frozenset({OUTSIDE}))
    assert admitted(AllowedPeers(parse_allowed(text), known)) == wanted


@pytest.mark.parametrize(
    "text", ["host1", "192.0.2.7/2", "fd00::1/8", "none,all", "192.0.2.1:6783"]
)
def test_a_wrong_value_is_named(text: str) -> None:
    with pytest.raises(ConfigError, match=r'^ALLOWED_PEERS: ".+" is neither'):
        parse_allowed(text)


def test_every_address_of_a_node_counts() -> None:
    given = [("InternalIP", NODE), ("InternalIP", "fd00::1"), ("InternalIP", DELETED)]
    given += [("ExternalIP", OUTSIDE), ("Hostname", STRANGER), ("ExternalIP", "FD00:0::2")]
    given += [("InternalIP", each) for each in ("fe80::1", "::", "::ffff:192.0.2.9", "fd00::3%a")]
    status = {"addresses": [{"type": kind, "address": address} for kind, address in given]}
    raw = json.dumps({"metadata": {"name": "n", "uid": "u"}, "status": status})
    assert read_node(raw.encode()).addresses == (NODE, DELETED, OUTSIDE, "fd00::1", "fd00::2")


@pytest.mark.parametrize(
    ("text", "is_admitted"),
    [("all", True), ("10.0.0.0/8,fd00::/64", True), ("FD00:0::7", True), ("0.0.0.0/0", False)],
)
def test_a_network_admits_its_own_family(text: str, is_admitted: bool) -> None:
    assert AllowedPeers(parse_allowed(text), Known()).admits("fd00::7", 0.0) == is_admitted


def test_a_new_node_admits_nobody_until_the_nodes_are_listed() -> None:
    rule = AllowedPeers(None, Known())
    assert admitted(rule) == []
    rule.set_nodes([NODE, DELETED])
    rule.connected(ALL, 0)
    assert admitted(rule) == [NODE, DELETED]
    rule.set_nodes([NODE])
    assert admitted(rule) == admitted(AllowedPeers(None, rule.known)) == [NODE]


def test_no_peer_is_kept_before_the_nodes_are_listed() -> None:
    rule = AllowedPeers(None, Known(was_open=True))
    rule.connected(ALL, 0)
    assert (admitted(rule), rule.kept) == (list(ALL), frozenset())
    rule.set_nodes([NODE])
    rule.connected([NODE, OUTSIDE], 1)
    assert admitted(AllowedPeers(None, rule.known), OPEN_S) == [NODE, OUTSIDE]


def test_after_weave_net_everybody_may_join_for_a_while() -> None:
    known = Known(was_open=True, since=1000)
    assert admitted(AllowedPeers((IPv4Network(NODE),), known), 1000) == [NODE]
    rule = AllowedPeers(None, known)
    rule.set_nodes([NODE, DELETED])
    rule.set_nodes([NODE])
    assert admitted(rule, 1001) == [NODE, OUTSIDE, STRANGER]
    rule.connected([DELETED, OUTSIDE], 1001)
    rule.connected([STRANGER], 1000 + OPEN_S)
    assert admitted(rule, 1000 + OPEN_S) == [NODE, OUTSIDE]
    assert admitted(rule, 0) == [NODE, OUTSIDE], "a clock that was set back opens nothing"
    rule.connected((f"10.0.{at // 256}.{at % 256}" for at in range(2 * KEPT_MAX)), 1001)
    assert len(rule.kept) == KEPT_MAX
    assert OUTSIDE in rule.kept


def test_a_kept_peer_that_becomes_a_node_leaves_with_it() -> None:
    rule = AllowedPeers(None, Known(kept=frozenset({OUTSIDE})))
    rule.set_nodes([NODE, OUTSIDE])
    rule.set_nodes([NODE])
    rule.keep([OUTSIDE])  # the ConfigMap still has it
    assert admitted(rule) == [NODE]


def test_strangers_cause_few_events() -> None:
    refusals, rng, texts = Refusals(), random.Random(1), set[str]()
    for now in range(int(REPEAT_S)):
        refusals.add(f"10.0.0.{rng.randrange(256)}", now)
        texts |= {each.line for each in refusals.warnings(now, lambda _: False)}
    assert len(texts) == NAMED_MAX + 1
    assert all("ALLOWED_PEERS" in text for text in texts)
    assert not list(refusals.warnings(REPEAT_S, lambda _: True)), "they have become Nodes"
    assert not list(refusals.warnings(REPEAT_S + WARNING_S, lambda _: False))


def test_an_address_stays_while_any_node_has_it() -> None:
    rule = AllowedPeers(None, Known())
    rule.set_nodes([NODE, NODE])
    rule.change_node([NODE], [DELETED])
    assert rule.known.nodes == {NODE, DELETED}
    rule.change_node([NODE], [])
    assert not rule.admits(NODE, 0)
