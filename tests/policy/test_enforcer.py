"""Tests of the policy tables in a real kernel: updates, and repairs after third-party changes."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial

import anyio
import pytest

from tests.host.netns_host import in_netns, ruleset, sh
from tests.policy.kernel import tables
from tests.waiting import until
from weftnet.base.errors import NftError
from weftnet.linux.packet_filter import nft
from weftnet.policy.kernel.enforcer import Enforcer
from weftnet.policy.kernel.layout import Tables

CLOSED = "podSelector: {}"
OPEN = "podSelector: {}\ningress: [{}]"
DAMAGE = [
    "nft delete table inet weave_npc",
    "nft flush ruleset",
    "nft flush chain inet weave_npc forward",
    "nft insert rule inet weave_npc forward accept",
    "nft flush map inet weave_npc ingress",
    "nft delete table bridge weave_npc",
]


@asynccontextmanager
async def watched(enforcer: Enforcer) -> AsyncIterator[None]:
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(enforcer.watch)
        await anyio.sleep(0.05)
        yield
        tasks.cancel_scope.cancel()


@in_netns
async def test_external_changes_are_repaired() -> None:
    lapses: list[str] = []
    enforcer = Enforcer(on_lapse=lambda: lapses.append(ruleset()))
    await enforcer.apply(lambda: tables(CLOSED))
    before = ruleset()
    async with watched(enforcer):
        for number, damage in enumerate(DAMAGE, 1):
            lapses.clear()
            sh(damage)
            await until(lambda wanted=number: enforcer.repairs == wanted, damage)  # type: ignore[misc]
            await until(lambda: ruleset() == before, damage)
            assert lapses[0] != before, "a lapse is reported before its repair"
        assert not enforcer.problem


@in_netns
async def test_own_changes_and_other_tables_are_left_alone() -> None:
    enforcer = Enforcer()
    async with watched(enforcer):
        for spec in (CLOSED, OPEN, "", CLOSED) * 3:
            await enforcer.apply(partial(tables, spec))
            sh("nft add table ip other; nft delete table ip other")
        await anyio.sleep(0.2)
    assert enforcer.repairs == 0


@in_netns
async def test_other_programs_commit_during_an_own_transaction() -> None:
    enforcer, transact = Enforcer(), nft.transact

    def racing(command: str):
        async def run(commands: list[nft.Command]) -> None:
            patch.undo()
            await transact(commands)
            sh(command)

        return run

    async with watched(enforcer):
        for spec, command in ((CLOSED, "nft add table ip other"), (OPEN, DAMAGE[0])):
            assert enforcer.repairs == 0
            with pytest.MonkeyPatch.context() as patch:
                patch.setattr(nft, "transact", racing(command))
                await enforcer.apply(partial(tables, spec))
            await anyio.sleep(0.2)
        await until(lambda: "table inet weave_npc" in ruleset(), "repaired")


@in_netns
async def test_rules_stay_and_the_next_process_takes_them_over() -> None:
    await Enforcer().apply(lambda: tables(CLOSED))
    before = ruleset()
    successor = Enforcer(on_lapse=lambda: pytest.fail("the rules have not lapsed"))
    async with watched(successor):
        await anyio.sleep(0.1)
        assert ruleset() == before
        await successor.apply(lambda: tables(CLOSED))
        assert ruleset() == before


@in_netns
async def test_the_next_process_notices_missing_rules() -> None:
    lapses: list[str] = []
    removals = ["true", *(each for each in DAMAGE if "insert" not in each and "map" not in each)]
    for damage in removals:
        sh(damage)
        await Enforcer(on_lapse=partial(lapses.append, damage)).apply(lambda: tables(CLOSED))
    assert lapses == removals


@pytest.mark.slow
@in_netns
async def test_a_refused_change_is_tried_again() -> None:
    enforcer = Enforcer()
    await enforcer.apply(lambda: tables(CLOSED))
    before = ruleset()

    async def refuse(_: object) -> None:
        raise NftError("change", "nftables", "out of memory")

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(nft, "transact", refuse)
        with pytest.raises(NftError):
            await enforcer.apply(lambda: tables(OPEN))
    assert "out of memory" in enforcer.problem
    assert ruleset() == before
    async with watched(enforcer):
        await until(lambda: not enforcer.problem, "tried again")
    assert ruleset() != before


@in_netns
async def test_counters() -> None:
    enforcer = Enforcer()
    await enforcer.apply(Tables)
    assert await enforcer.counters() == {}
    await enforcer.apply(lambda: tables(OPEN))
    assert await enforcer.counters() == {"accepted/x/p": 0, "denied/x/p": 0}
    for family in ("inet", "bridge"):
        sh(f"nft add counter {family} weave_npc more packets 21 bytes 5")
    assert (await enforcer.counters())["more"] == 42
