"""Tests that pods with the same policies share selections, and each still gets the right rules."""

from __future__ import annotations

import random

import pytest
from msgspec.structs import replace

from tests.policy.chance import Chance
from tests.policy.kernel import DUAL, V4, V6
from tests.policy.test_size import WEB, app, enforce, pod, policy
from weftnet.policy.kernel import selection
from weftnet.policy.kernel.layout import Tables
from weftnet.policy.knowledge.api_cache import ApiChanges
from weftnet.policy.knowledge.pod_addresses import Attached
from weftnet.policy.knowledge.scopes import peers_of
from weftnet.policy.rounds import HostState, Rounds
from weftnet.policy.rules.model import PodSelector
from weftnet.policy.rules.modes import Modes
from weftnet.policy.rules.objects import KnownPod


def entries(tables: Tables) -> set[tuple[str, ...]]:
    """Return the first chain of each address and port."""
    sets = (each for table in tables.both for each in table.sets.items())
    return {(name, *entry) for name, (kind, found) in sets if kind.is_map for entry in found}


@pytest.mark.parametrize("seed", range(10))
def test_each_pod_gets_the_chains_that_it_would_get_alone(seed: int) -> None:
    chance = Chance(rng := random.Random(seed))
    chance.start(16, DUAL, V4, V6)
    chance.policies = [chance.policy(number) for number in range(4)]
    rounds, before = Rounds(Modes()), [{}, {}, {}]
    for _ in range(6):
        chance.step()
        objects = [
            {key: KnownPod(each) for key, each in chance.pods.items() if rng.random() < 0.8},
            chance.namespaces,
            {str(each): each for each in chance.policies},
        ]
        changes = (
            {key: new.get(key) for key in old | new if old.get(key) != new.get(key)}
            for old, new in zip(before, objects, strict=True)
        )
        attached = tuple(
            Attached(f"{each.name}-{rng.randrange(2)}", each.addresses, each.key)
            for each in chance.pods.values()
            if rng.random() < 0.8
        )
        tables, before = rounds.run(ApiChanges(*changes), {}, HostState(attached)), objects
        expected = set()
        for each in attached:
            alone = Rounds(Modes()).run(ApiChanges(*objects), {}, HostState((each,)))
            expected |= entries(alone)
            assert tables.enforces(each.port) is alone.enforces(each.port)
        assert entries(tables) == expected


def test_the_selections_do_not_grow_with_the_pods(monkeypatch: pytest.MonkeyPatch) -> None:
    made, real = [], selection.Selection
    monkeypatch.setattr(selection, "Selection", lambda *args: made.append(args) or real(*args))
    counts = []
    for size in (2, 250):
        made.clear()
        rounds = enforce([policy("p", [(app(1), WEB)])], [pod(at) for at in range(size)])
        assert rounds.tables.pods == size
        counts.append(len(made))
    assert counts == [2, 2]


def test_replicas_are_matched_once_for_their_peers(monkeypatch: pytest.MonkeyPatch) -> None:
    policies = [
        policy("p", [(app(at + 5, space), WEB)], app(at, space), space)
        for at in range(2)
        for space in "xy"
    ]
    kinds = [pod(at, space) for at in range(2) for space in "xy"]
    pods = [replace(each, name=f"r{at}") for each in kinds for at in range(50)]
    expected = {need for each in kinds for need in peers_of([each], policies, {})}
    matched, real = [], PodSelector.matches
    monkeypatch.setattr(PodSelector, "matches", lambda *args: matched.append(args) or real(*args))
    assert peers_of(pods, policies, {}).keys() == expected
    assert (len(expected), len(matched)) == (4, len(kinds) * len(policies))
