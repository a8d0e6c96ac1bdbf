"""Tests that the IPAM simulations detect errors: each must fail if a rule of the merge is disabled.

Further tests show that the planned events really occur in the simulations: Weave Net nodes exit,
and Weftnet nodes refuse messages and lose ranges.
"""

from __future__ import annotations

from collections.abc import Callable

import pytest

from tests.sim.ipam.lives import KINDS, EventPlan, live
from tests.sim.ipam.net import SimulatedIpamNet
from tests.sim.ipam.operators import History, operate
from tests.sim.ipam.weave_peer import WeaveNode
from weftnet.base.errors import WeftError
from weftnet.ipam.allocator.hold_down import HoldDown
from weftnet.ipam.allocator.outside import OutsideLists
from weftnet.ipam.allocator.queue import RequestQueue
from weftnet.ipam.allocator.state import LocalState
from weftnet.ipam.ring import merge
from weftnet.ipam.store import RingEntry

pytestmark = [pytest.mark.sim, pytest.mark.timeout(240), pytest.mark.slow]

#: Few, so that a missing rule shows early.
LIVES = 12

Disable = Callable[[pytest.MonkeyPatch], None]


def _without_claims(patch: pytest.MonkeyPatch) -> None:
    """Keep nodes from requesting the addresses in use here from their new owners."""
    patch.setattr(RequestQueue, "claim_unconfirmed", lambda *_: None)


def _without_hold_down(patch: pytest.MonkeyPatch) -> None:
    """Allocate from taken-over space at once, without a hold-down."""
    patch.setattr(HoldDown, "begin", lambda *_, **__: None)


def _without_announcements(patch: pytest.MonkeyPatch) -> None:
    """Keep nodes from announcing which addresses of others are in use on their hosts."""
    patch.setattr(OutsideLists, "on_broadcast", lambda *_: None)


def _without_r2(patch: pytest.MonkeyPatch) -> None:
    """Leave lost ranges among the free addresses (without rule R2)."""
    patch.setattr(LocalState, "_disown", lambda *_: None)


def _without_r3(patch: pytest.MonkeyPatch) -> None:
    """Let both owners keep their entry in a tie, as Weave Net does (without rule R3)."""
    patch.setattr(merge, "tie_winner", lambda my, their, _: _as_weave(my, their))


def _as_weave(my: RingEntry, their: RingEntry) -> RingEntry:
    return my if my.free >= their.free else their


def _without_raising(patch: pytest.MonkeyPatch) -> None:
    """Let a node win a tie without raising its version."""
    rule = merge.tie_winner
    patch.setattr(merge, "tie_winner", lambda my, their, _: rule(my, their, -1))


def _without_clamping(patch: pytest.MonkeyPatch) -> None:
    """Leave the numbers of free addresses as they are after a split (hazard H7)."""
    patch.setattr(merge, "_clamp", lambda *_: None)


@pytest.mark.parametrize(
    ("disable", "kind"),
    [
        (_without_claims, "steals"),
        (_without_r2, "lies"),
        (_without_r2, "steals"),
        (_without_r3, "twice"),
        (_without_raising, "weave_twice"),
        (_without_clamping, "restores"),
    ],
)
def test_simulation_fails_without_a_merge_rule(
    monkeypatch: pytest.MonkeyPatch, disable: Disable, kind: str
) -> None:
    disable(monkeypatch)
    with pytest.raises((AssertionError, WeftError)):
        _lives(kind)


@pytest.mark.parametrize(
    ("disable", "kind"),
    [(_without_hold_down, "seize"), (_without_announcements, "seize")],
)
def test_operator_simulation_fails_without_a_precaution(
    monkeypatch: pytest.MonkeyPatch, disable: Disable, kind: str
) -> None:
    disable(monkeypatch)
    with pytest.raises(AssertionError):
        _operate(kind)


def _operate(kind: str) -> None:
    for seed in range(LIVES):
        operate(History(seed, kind))


def _lives(kind: str) -> list[SimulatedIpamNet]:
    return [live(EventPlan(seed, **KINDS[kind])) for seed in range(LIVES)]  # type: ignore[arg-type]


def test_simulations_cover_the_planned_faults() -> None:
    refused = panics = 0
    for kind in ("lies", "weave_twice"):
        for net in _lives(kind):
            refused += sum(node.refused for node in net.nodes.values())
            panics += sum(n.panics for n in net.nodes.values() if isinstance(n, WeaveNode))
    assert refused
    assert panics
