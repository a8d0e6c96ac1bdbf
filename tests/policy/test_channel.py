"""Tests of pod announcements between two nodes of a real mesh, and of confirmations."""

from __future__ import annotations

import math
import random
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from types import SimpleNamespace

import anyio
import pytest

from tests.mesh.loopback import HOST, running_nodes
from tests.waiting import until
from weftnet.mesh.interface import Mesh
from weftnet.policy.knowledge import confirmations
from weftnet.policy.knowledge.channel import PodChannel
from weftnet.policy.knowledge.claims import ClaimStore
from weftnet.policy.knowledge.pod_addresses import Attached, PodRef
from weftnet.policy.rules.model import Pod
from weftnet.policy.rules.objects import KnownPod

pytestmark = pytest.mark.anyio

PODS = [Attached("vethwepl1", ("10.32.0.1",), "x/a", "uid-a")]


def shown(name: str, *addresses: str) -> KnownPod:
    return KnownPod(Pod("x", name, addresses=addresses), f"uid-{name}")


def _channel(mesh: Mesh) -> PodChannel:
    unused = dict.fromkeys(("on_knowledge", "on_claim", "holder"), lambda *_, **__: None)
    return PodChannel(mesh, SimpleNamespace(**unused))


@asynccontextmanager
async def _channels() -> AsyncIterator[list[PodChannel]]:
    async with running_nodes(2) as nodes:
        channels = [_channel(each.node) for each in nodes]
        await nodes[1].node.connect([HOST.format(1)])
        await until(lambda: all(len(each.node.routes.frame_routes()) == 2 for each in nodes))
        yield channels


async def _request(channel: PodChannel, asked: PodChannel) -> None:
    """Ask for a confirmation. A node sends the number in its record, which is left out here."""
    source, target = (each._mesh.peers.ourself.name for each in (channel, asked))
    owe = partial(asked.confirmations.owe, source)
    await channel.confirmations.request(lambda: frozenset([target]), owe)


async def _waits(channel: PodChannel, asked: PodChannel) -> bool:
    """Return whether a container's start waits, and cancel it."""
    with anyio.move_on_after(0.1) as scope:
        await _request(channel, asked)
    return scope.cancelled_caught


@pytest.mark.fake_clock
async def test_a_confirmation_ends_the_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(confirmations, "CONFIRM_S", 60)
    applied = anyio.Event()

    async def apply() -> None:
        await anyio.sleep(1)
        applied.set()

    async with _channels() as (one, other), anyio.create_task_group() as tasks:
        tasks.start_soon(other.confirmations.confirm, apply)
        with anyio.fail_after(15):
            await _request(one, other)
        assert applied.is_set()
        tasks.cancel_scope.cancel()


@pytest.mark.fake_clock
async def test_the_start_after_a_cancelled_one_waits_too() -> None:
    async with _channels() as (one, other):
        assert [await _waits(one, other), await _waits(one, other)] == [True, True]


@pytest.mark.fake_clock
async def test_a_silent_node_delays_one_start(monkeypatch: pytest.MonkeyPatch) -> None:
    async with _channels() as (one, other):
        with monkeypatch.context() as patch:
            patch.setattr(confirmations, "CONFIRM_S", 0.01)
            await _request(one, other)
        assert not await _waits(one, other)


async def test_a_new_neighbour_gets_pods_and_withdrawals() -> None:
    gone = Attached("vethwepl2", ("10.32.0.2",), "x/b", "uid-b")
    async with running_nodes(2) as nodes:
        one, other = (_channel(each.node) for each in nodes)
        for pods in ([*PODS, gone], [], PODS):
            one.set_pods(pods, lambda _: False)
        await nodes[1].node.connect([HOST.format(1)])
        await until(lambda: bool(other.claims.holders("10.32.0.1")))
        assert other.claims.take_changes({"x/a": shown("a"), "x/b": shown("b")}) == {
            "10.32.0.1": {PODS[0].ref: True},
            "10.32.0.2": {gone.ref: False},
        }


async def test_a_node_repeats_what_the_api_has_wrong_about_its_pods() -> None:
    pods = {
        each.pod.key: each
        for each in (
            shown("a"),
            shown("right", "10.32.0.2"),
            shown("stuck", "10.32.0.3"),
            shown("adopted", "10.32.0.4"),
            shown("foreign", "192.0.2.5"),
        )
    }
    right, adopted = (
        Attached("", ("10.32.0.2",), "x/right", "uid-right"),
        Attached("", ("10.32.0.4",)),
    )

    def correct(*, repeat: bool) -> None:
        one.correct(pods.values(), lambda address: address.startswith("10."), repeat=repeat)

    def claims() -> dict[str, dict[str, bool]]:
        return {key: found for key, each in pods.items() if (found := other.claims.of_pod(each))}

    wanted = {"x/a": {"10.32.0.1": True}, "x/stuck": {"10.32.0.3": False}}
    async with _channels() as (one, other):
        one.set_pods([*PODS, right, adopted], lambda _: False)
        correct(repeat=False)
        await until(lambda: claims() == wanted | {"x/right": {"10.32.0.2": True}})
        other.claims.expire(math.inf)  # as on a node that starts later
        assert not claims()
        correct(repeat=True)
        await until(claims)
        assert claims() == wanted


async def test_only_the_pods_that_the_api_has_wrong_are_examined() -> None:
    pods = [shown(f"p{at}", f"10.32.0.{at}") for at in range(250)]
    attached = [Attached("", each.pod.addresses, each.pod.key, each.uid) for each in pods]
    examined: list[str] = []
    async with running_nodes(1) as (running,):
        channel = _channel(running.node)
        channel.set_pods(attached[1:], lambda _: False)
        channel.correct(pods, lambda address: examined.append(address) is None)
    assert examined == ["10.32.0.0"]


async def test_the_pods_that_are_skipped_need_no_correction() -> None:
    addresses = ["10.32.0.1", "10.32.0.2"]

    def history(channel: PodChannel) -> list[object]:
        rng, states = random.Random(1), []

        def some() -> tuple[str, ...]:
            return tuple(rng.sample(addresses, rng.choice((0, 1, 1, 1, 2))))

        def ref() -> tuple[str, str]:
            name = rng.choice("aaab")
            return f"x/{name}", rng.choice(("", "old", *[f"uid-{name}"] * 4))

        for _ in range(3000):
            if rng.random() < 0.5:
                channel.claims.expire(math.inf)
            attached = [Attached("", some(), *ref()) for _ in range(rng.randrange(3))]
            channel.set_pods(attached, lambda _: False)
            for each in some():
                channel.claims.put(each, PodRef(*ref()), 0, has=rng.random() < 0.6)
            pods = [shown(name, *some()) for name in "ab"]
            channel.correct(pods, lambda _: True)
            states.append((channel.complete(), [channel.claims.of_pod(each) for each in pods]))
        return states

    async with running_nodes(2) as nodes:
        one, other = (_channel(each.node) for each in nodes)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(ClaimStore, "only_confirms", lambda *_: False)
            whole = history(other)
        assert history(one) == whole
